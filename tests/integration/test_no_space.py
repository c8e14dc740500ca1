"""A small disk that fills up: writes fail only with ENOSPC, and deletions free space again."""

import errno
import json
import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from dwd.model.ids import InodeNumber
from dwd.model.units import KIB, MIB
from dwd.statemachine.schema.commands import SetAttributes
from tests.integration.conftest import MakeDaemon
from tests.integration.daemon import Daemon, dwd, wait_until
from tests.integration.metrics_page import scrape
from tests.integration.mount_client import MountClient, Refused, make_file

pytestmark = [
    pytest.mark.long,
    pytest.mark.mount,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to mount a small disk"),
]


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 256 MiB."""
    yield from _tmpfs(tmp_path / "small", "256m")


@pytest.fixture
def tiny_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 40 MiB."""
    yield from _tmpfs(tmp_path / "tiny", "40m")


def _tmpfs(path: Path, size: str) -> Iterator[Path]:
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", path], check=True)
    yield path
    subprocess.run(["umount", "--lazy", path], check=True)


def fill(client: MountClient, name: bytes) -> int:
    """Write until the volume is full, and return the number of bytes stored."""
    number = client.make(name).number
    stored = 0
    for size in (4 * MIB, 256 * KIB):
        data = os.urandom(size)
        while _fits(client, number, stored, data):
            stored += size
    return stored


def _fits(client: MountClient, number: InodeNumber, offset: int, data: bytes) -> bool:
    try:
        client.store(number, offset, data)
    except Refused as refusal:
        if refusal.number != errno.ENOSPC:
            raise
        return False
    return True


def fill_disk(ballast: Path) -> None:
    """Use up all remaining space on the disk."""
    with ballast.open("ab", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(64 * KIB))


def available(client: MountClient) -> int:
    """Return the available space that is reported to a new mount."""
    return client.reconnect().available


def test_a_full_volume_refuses_and_recovers(make_daemon: MakeDaemon, small_disk: Path) -> None:
    """Bricks and metadata share one disk. When it is full, reads and unlink still work and the space is reclaimed."""
    daemon = make_daemon(data=small_disk / "data").start()
    client = daemon.client()
    available_bytes = available(client)
    assert available_bytes > 60 * MIB
    for _ in range(2):
        stored = fill(client, b"big")
        assert stored > available_bytes * 0.8
        inode = client.lookup(b"big")
        assert inode is not None
        assert inode.size == stored
        assert len(client.read(inode.number, stored - 1000, 1000)) == 1000
        assert client.make(b"a small thing").size == 0
        daemon.assert_fsck_clean()
        daemon.restart()
        client.reconnect()
        client.unlink(b"a small thing")
        client.unlink(b"big")
        client.release(*client.reconnect().orphans)
        wait_until(lambda: not daemon.shards())
        wait_until(lambda: available(client) > available_bytes * 0.9)
    daemon.assert_fsck_clean()


def test_pipelined_stores_do_not_overrun_the_reserve(make_daemon: MakeDaemon, small_disk: Path) -> None:
    """Concurrent stores see each other's reservations, so some are refused and the log keeps its reserve."""
    daemon = make_daemon(data=small_disk / "data").start()
    client = daemon.client()
    number = client.make(b"f").number
    data = os.urandom(4 * MIB)
    refused = 0
    for batch in range(8):
        waiting = [client.send(client.store_request(number, (8 * batch + i) * 4 * MIB, data), data) for i in range(8)]
        for correlation in waiting:
            refused += getattr(client.wait_for_reply(correlation).reply, "number", 0) == errno.ENOSPC
    assert refused
    for i in range(50):
        client.make(b"%d" % i)
    assert daemon.is_alive()
    daemon.assert_fsck_clean()


def test_low_metadata_space_refuses_creation_but_allows_deletion(
    make_daemon: MakeDaemon, tiny_disk: Path, tmp_path: Path
) -> None:
    """Deletion also works after a restart."""
    bricks = [argument for i in range(3) for argument in ("--brick", str(tmp_path / f"b{i}"))]
    daemon = make_daemon(*bricks, data=tiny_disk / "data").start()
    client = daemon.client()
    made: list[bytes] = []

    def fill_inline() -> None:
        for i in range(5000):
            number = client.make(b"%d" % i).number
            made.append(b"%d" % i)
            client.store_inline(number, 0, os.urandom(60_000))

    with pytest.raises(Refused) as refusal:
        fill_inline()
    assert refusal.value.number == errno.ENOSPC
    daemon.restart()
    client.reconnect()
    for name in made:
        client.unlink(name)
    client.release(*client.reconnect().orphans)
    wait_until(lambda: daemon.statistics()["orphans.waiting"] == 0)
    client.barrier()
    daemon.assert_fsck_clean()
    assert daemon.is_alive()


def test_creating_a_volume_on_a_full_disk_fails_with_the_cause(tiny_disk: Path) -> None:
    """It succeeds once space is freed."""
    fill_disk(tiny_disk / "ballast")
    result = dwd("serve", "--json", "--data", tiny_disk / "data", "--bricks", "1", timeout_s=60)
    assert result.code in {3, 4}, result
    assert "No space" in result.out or "no space left" in result.out or "full" in result.out, result.out
    (tiny_disk / "ballast").unlink()
    daemon = Daemon(tiny_disk / "data")
    try:
        daemon.start()
        daemon.client()
    finally:
        daemon.end()


def _health(daemon: Daemon) -> dict[str, str]:
    findings = json.loads(dwd("health", "detail", "--data", daemon.data, "--json").out)["findings"]
    return {finding["code"]: finding["evidence"] for finding in findings if finding["subject"] == "log"}


def _repeat_until_refused(change: Callable[[int], object], ballast: Path) -> int:
    """Return how many changes succeed while another program takes every byte that becomes free."""
    for count in range(20_000):
        fill_disk(ballast)
        try:
            change(count)
        except Refused as refusal:
            if refusal.number != errno.ENOSPC:
                raise
            return count
    raise AssertionError("no change was refused")


def test_a_full_data_disk_refuses_changes_before_deletions_and_service_resumes(
    make_daemon: MakeDaemon, tiny_disk: Path, tmp_path: Path
) -> None:
    bricks = [argument for i in range(3) for argument in ("--brick", str(tmp_path / f"b{i}"))]
    daemon = make_daemon(*bricks, data=tiny_disk / "data").start()
    client, ballast, content = daemon.client(), tiny_disk / "ballast", os.urandom(300_000)
    kept = client.make(b"kept").number
    client.store(kept, 0, content)
    for correlation in client.send_many([client.mutation(make_file(b"%d" % i)) for i in range(2000)]):
        client.wait_for_reply(correlation)
    wait_until(lambda: "\ndwfs_log_reserve_bytes 8" in scrape(daemon.data))

    def touch(count: int) -> None:
        client.mutate(SetAttributes(kept, mtime=count))
        client.barrier()

    def delete(count: int) -> None:
        client.unlink(b"%d" % count)
        client.barrier()

    touched = _repeat_until_refused(touch, ballast)
    assert "files can be read and deleted" in _health(daemon)["DWFS_METADATA_FULL"]
    deleted = _repeat_until_refused(delete, ballast)
    assert deleted > 500
    assert client.read_all(kept) == content

    ballast.unlink()
    wait_until(lambda: not _health(daemon))
    client.make(b"afterward")
    daemon.restart()
    client.reconnect()
    assert client.lookup(b"afterward")
    assert client.lookup(b"kept").mtime == touched - 1
    assert (client.lookup(b"%d" % (deleted - 1)), bool(client.lookup(b"%d" % deleted))) == (None, True)
    daemon.assert_fsck_clean()


def test_a_daemon_stops_cleanly_on_a_full_disk(make_daemon: MakeDaemon, small_disk: Path) -> None:
    daemon = make_daemon(data=small_disk / "data").start()
    client = daemon.client()
    client.make(b"deleted")
    fill_disk(small_disk / "ballast")
    client.unlink(b"deleted")
    wait_until(lambda: fill_disk(small_disk / "ballast") or _health(daemon))
    daemon.stop()
    (small_disk / "ballast").unlink()
    assert daemon.start().client().lookup(b"deleted") is None
