"""Native reads agree with the Python path while files change and data moves."""

import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from dwd.model.units import KIB, MIB
from tests.cluster.remote_mounts import counters as node_counters
from tests.harness.sizes import size
from tests.mount.leases import stopped
from tests.mount.native_reads import native_share, read_counts, uncached, until_native
from tests.mount.volume import durably, run, wait_until
from tests.mount.warmup import counters
from tests.sharing.workers import kill_worker, reload_worker
from tests.unit.fixtures.storage_node import flip

pytestmark = [pytest.mark.mount, pytest.mark.slow]

STEP = 128 * KIB


def test_one_of_two_mounts_answers_95_percent_of_the_reads_in_c(deployment, two_mounts):
    durably(two_mounts[1] / "f", content := os.urandom(20 * MIB + 1))
    assert native_share(two_mounts[0].parent, two_mounts[0] / "f", content) >= 0.95
    wait_until(lambda: any(node_counters([deployment.admin], "dwfs_direct_read_bytes_total")), "the daemon counts them")


def overwrite(path, data, rng):
    offset, new = rng.randrange(MIB), rng.randbytes(rng.choice((9, 70_000, MIB)))
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), new, offset)
    return data[:offset] + new + data[offset + len(new) :]


def truncate(path, data, rng):
    os.truncate(path, length := rng.randrange(2 * MIB, 3 * MIB))
    return data[:length].ljust(length, b"\0")


def append(path, data, rng):
    with path.open("ab") as file:
        file.write(new := rng.randbytes(100_000))
    return data + new


def punch(path, data, rng):
    run("fallocate", "--punch-hole", "--offset", str(offset := rng.randrange(MIB)), "--length", "300000", path)
    return data[:offset] + bytes(300_000) + data[offset + 300_000 :]


def clone(path, data, rng):
    durably(path.with_name("source"), new := rng.randbytes(MIB))
    with path.with_name("source").open("rb") as source, path.open("r+b") as target:
        assert os.copy_file_range(source.fileno(), target.fileno(), MIB) == MIB
    return new + data[MIB:]


def whole(pread):
    return b"".join(pread(offset, STEP) for offset in range(0, 4 * MIB, STEP))


def compare_during(change, path, writer, reference, rng):
    """Change a file that is being read natively. A read gets the old or the new bytes, and afterward the new."""
    durably(writer, before := rng.randbytes(3 * MIB))
    changed, seen = threading.Event(), set()

    def keep_reading():
        with uncached(path) as concurrent:
            while not changed.is_set():
                seen.update((offset, concurrent(offset, STEP)) for offset in range(0, 2 * MIB, STEP))

    with (
        uncached(path) as native,
        uncached(reference) as python,
        path.open("rb") as cached,
        ThreadPoolExecutor() as pool,
    ):
        until_native(path.parent, native)
        assert os.pread(cached.fileno(), 4 * MIB, 0) == before
        reading = pool.submit(keep_reading)
        try:
            after = change(writer, before, rng)
            assert whole(native) == whole(python) == os.pread(cached.fileno(), 4 * MIB, 0) == after, change.__name__
        finally:
            changed.set()
        reading.result()
    for offset, data in seen:
        old, new = before[offset : offset + STEP], after[offset : offset + STEP]
        assert data in {old, new} or all(byte in pair for byte, *pair in zip(data, old, new, strict=True))


@pytest.mark.parametrize("writer", ["the reading mount", "another mount"])
def test_both_paths_agree_during_changes_and_recalls(volume, writer):
    """A mount with strict atime answers every read in Python."""
    reference, rng = volume.mount("-o", "strictatime", at="reference"), random.Random(1)
    for index, change in enumerate((overwrite, truncate, append, punch, clone) * size(1, 10)):
        path = volume.path / f"{index}"
        compare_during(
            change, path, path if writer == "the reading mount" else reference / path.name, reference / path.name, rng
        )
    assert read_counts(reference)[1] == 0


def test_a_lone_mount_reads_its_own_changes(volume):
    for change in (overwrite, truncate, append, punch, clone):
        compare_during(change, *[volume.path / change.__name__] * 3, random.Random(2))


@pytest.mark.parametrize("replace_worker", [reload_worker, pytest.param(kill_worker, marks=pytest.mark.long)])
def test_native_reads_continue_with_the_next_worker(volume, replace_worker):
    durably(volume.path / "f", content := os.urandom(3 * MIB))
    is_replaced = threading.Event()

    def keep_reading():
        while not is_replaced.is_set():
            assert whole(pread) == content

    with uncached(volume.path / "f") as pread, ThreadPoolExecutor() as pool:
        until_native(volume.path, pread)
        reading = pool.submit(keep_reading)
        try:
            replace_worker(volume.path)
        finally:
            is_replaced.set()
        reading.result()
        until_native(volume.path, pread)


def data_shards(volume):
    return set(volume.data.rglob("shards/*/*.0"))


def test_a_damaged_shard_is_reconstructed_and_repaired(volume):
    durably(volume.path / "f", content := os.urandom(3 * MIB))
    shard = max(data_shards(volume), key=os.path.getsize)
    intact = shard.read_bytes()
    with uncached(volume.path / "f") as pread:
        until_native(volume.path, pread)
        flip(shard)
        assert whole(pread) == content
    assert counters(volume.path).returned_reads > 0
    wait_until(lambda: shard.exists() and shard.read_bytes() == intact, "the repair")


def test_a_read_that_hangs_is_answered_by_the_daemon_and_does_not_hold_up_the_unmount(volume):
    """The open of a FIFO blocks. The daemon, which is paused meanwhile, finds the shard."""
    durably(volume.path / "f", content := os.urandom(3 * MIB))
    with uncached(volume.path / "f") as pread, ThreadPoolExecutor() as pool:
        until_native(volume.path, pread)
        shard = max(data_shards(volume), key=os.path.getsize)
        with stopped(volume.daemon()):
            kept = shard.rename(volume.root / "kept")
            os.mkfifo(shard)
            reading = pool.submit(whole, pread)
            wait_until(lambda: counters(volume.path).returned_reads, "Python takes the read back")
            kept.rename(shard)
        assert reading.result() == whole(pread) == content
    volume.unmount()


def test_reads_follow_data_that_compaction_has_moved(volume):
    durably(volume.path / "f", content := os.urandom(8 * MIB))
    old = data_shards(volume)
    os.truncate(volume.path / "f", 2 * MIB)  # the segment is now mostly dead
    with uncached(volume.path / "f") as pread:
        until_native(volume.path, pread)

        def has_moved():
            assert whole(pread) == content[: 2 * MIB]
            return not old & data_shards(volume)

        wait_until(has_moved, "the old segment is deleted")
        assert whole(pread) == content[: 2 * MIB]
        until_native(volume.path, pread)
