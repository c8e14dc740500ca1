"""Reads that wait for a brick leave the kernel and pyfuse3 enough requests for other reads."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dwd.model.units import KIB, MIB
from tests.harness.external import new_prefix
from tests.harness.s3_proxy import HANG_UP
from tests.mount.volume import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

READERS = 110  # above the kernel's congestion threshold and pyfuse3's default number of workers


def test_a_file_is_read_while_many_readers_wait_for_a_brick(mock_server, store, volumes):
    volume, data = volumes(), os.urandom(READERS * 128 * KIB)
    volume.data.mkdir(exist_ok=True)
    (volume.data / "dwd.toml").write_text("checkpoint_interval_s = 0\ncache_mib = 0\n")
    volume.mount("--brick", new_prefix())
    volume.announce("BUCKET_UNAVAILABLE|SEGMENTS_LOST|brick 1001")
    (volume.path / "stalled").write_bytes(data)
    with (volume.path / "sparse").open("wb") as sparse:  # the daemon needs no brick for it
        sparse.truncate(8 * MIB)
    volume.remount()
    descriptor, threads = os.open(volume.path / "stalled", os.O_RDONLY), []

    def read(offset):
        threads.append(threading.get_native_id())
        return os.pread(descriptor, 16, offset) == data[offset : offset + 16]

    def is_waiting(thread):
        return Path(f"/proc/self/task/{thread}/syscall").read_text().split()[1:2] == [hex(descriptor)]

    mock_server.fault = lambda _: HANG_UP
    with open(descriptor, "rb"), ThreadPoolExecutor(READERS) as pool:
        try:
            reads = [pool.submit(read, offset) for offset in range(0, len(data), 128 * KIB)]
            wait_until(lambda: sum(map(is_waiting, threads)) == READERS, "all readers wait")
            assert (volume.path / "sparse").read_bytes() == bytes(8 * MIB)
            assert not any(future.done() for future in reads)
        finally:
            mock_server.fault = store
        assert all(future.result() for future in reads)
