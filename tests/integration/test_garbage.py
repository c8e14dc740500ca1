"""Garbage collection of orphans, dead segments, partly dead segments and inline data."""

import random
import shutil
from collections.abc import Sequence
from pathlib import Path

import pytest

from dwd.model.ids import InodeNumber, RequestNumber
from dwd.model.units import KIB, MIB
from dwd.statemachine.schema.commands import FileData
from dwd.wire.messages import Store
from tests.integration.daemon import Daemon, wait_until
from tests.integration.mount_client import MountClient
from tests.mount.volume import run_admin_command


@pytest.mark.long
def test_an_open_unlinked_file_survives_a_daemon_kill(daemon: Daemon) -> None:
    """The data is readable until the mount releases it. Then the file is reaped and its shards are removed."""
    client = daemon.client()
    inode = client.make(b"f")
    data = b"held" * 10_000
    client.store(inode.number, 0, data)
    assert client.unlink(b"f").orphans == (inode.number,)
    assert client.read_all(inode.number) == data
    daemon.restart()
    assert client.reconnect().orphans == (inode.number,)
    assert client.read_all(inode.number) == data
    daemon.assert_fsck_clean()
    client.release(inode.number)
    wait_until(lambda: not daemon.shards())
    assert client.inode(inode.number) is None
    assert daemon.statistics()["orphans.reaped"] == 1
    daemon.assert_fsck_clean()


@pytest.mark.long
def test_an_empty_orphan_is_reaped_without_affecting_its_reused_name(daemon: Daemon) -> None:
    client = daemon.client()
    first = client.make(b"name")
    client.unlink(b"name")
    second = client.make(b"name")
    assert second.number != first.number
    assert client.inode(first.number) is not None
    client.release(first.number)
    wait_until(lambda: client.inode(first.number) is None)
    assert client.lookup(b"name") == second


def test_overwritten_segments_are_removed(daemon: Daemon) -> None:
    """Only segments with live data stay on the bricks, and the statistics count the removals."""
    client = daemon.client()
    number = client.make(b"f").number
    for i in range(10):
        client.store(number, 0, bytes([i]) * MIB)
    wait_until(lambda: len(daemon.shards()) == 6)
    assert client.read_all(number) == b"\x09" * MIB
    client.truncate(number, 0)
    wait_until(lambda: not daemon.shards())
    wait_until(lambda: daemon.statistics()["garbage.segments_removed"] == 10)
    daemon.assert_fsck_clean()


def pack(client: MountClient, numbers: Sequence[InodeNumber], payload: bytes, size: int) -> None:
    """Store one segment with a piece for each file."""
    files = tuple(FileData(n, ((0, size, i * size),)) for i, n in enumerate(numbers))
    client.call(Store(client.number(), RequestNumber(0), files, durable=False), payload)


@pytest.mark.long
@pytest.mark.slow
def test_half_dead_segments_are_compacted(daemon: Daemon) -> None:
    """After most small files in shared segments are overwritten, the rest are compacted without data loss."""
    rng = random.Random(3)
    client = daemon.client()
    size, count = 16 * KIB, 128
    model: dict[InodeNumber, bytes] = {}
    segments = []
    for s in range(4):
        numbers = [client.make(b"%d-%d" % (s, i)).number for i in range(count)]
        payload = rng.randbytes(size * count)
        pack(client, numbers, payload, size)
        model |= {n: payload[i * size : (i + 1) * size] for i, n in enumerate(numbers)}
        segments.append(numbers)
    for numbers in segments:
        victims = list(numbers[: count * 2 // 3])
        payload = rng.randbytes(size * len(victims))
        pack(client, victims, payload, size)
        model |= {n: payload[i * size : (i + 1) * size] for i, n in enumerate(victims)}
    wait_until(lambda: daemon.statistics()["repacker.bytes_moved"] > 0)
    wait_until(lambda: len(daemon.shards()) <= 6 * 6)
    for number, data in model.items():
        assert client.read_all(number) == data
    daemon.assert_fsck_clean()
    daemon.restart()
    client.reconnect()
    for number, data in model.items():
        assert client.read_all(number) == data
    daemon.assert_fsck_clean()


@pytest.mark.slow
@pytest.mark.long
def test_inline_bytes_are_moved_to_segments(daemon: Daemon) -> None:
    """Above the high-water mark, inline data moves to the bricks while it stays readable and writable."""
    client = daemon.client()
    model: dict[InodeNumber, bytes] = {}
    for i in range(400):
        number = client.make(b"%d" % i).number
        model[number] = random.Random(i).randbytes(60_000)
        client.store_inline(number, 0, model[number])
    changed = next(iter(model))
    model[changed] = b"new" + model[changed][3:]
    client.store_inline(changed, 0, b"new")
    wait_until(lambda: daemon.statistics()["repacker.segments_written"] >= 2)
    for number, data in model.items():
        assert client.read_all(number) == data
    daemon.restart()
    client.reconnect()
    for number, data in model.items():
        assert client.read_all(number) == data
    daemon.assert_fsck_clean()


def test_unreferenced_shards_are_swept_at_the_next_start(daemon: Daemon) -> None:
    """A crash between the shard write and the log record leaves them. Fsck reports them until then."""
    client = daemon.client()
    number = client.make(b"f").number
    client.store(number, 0, b"x" * 1000)
    shard = daemon.shards()[0]
    unreferenced = shard.with_name(f"{(1 << 40) + 0x1000 + int(shard.parent.name, 16):016x}.0")
    unreferenced.write_bytes(shard.read_bytes())
    report = daemon.fsck()
    assert report.code == 1
    assert "stray-shard" in report.out
    daemon.restart()
    wait_until(lambda: not unreferenced.exists())
    assert len(daemon.shards()) == 6
    daemon.assert_fsck_clean()


@pytest.mark.long
def test_starting_with_outdated_metadata_loses_no_data_permanently(daemon: Daemon, tmp_path: Path) -> None:
    """Without checkpoints the start cannot tell. Even purged shards return with the right metadata."""

    def swap_metadata(save_as: str, restore_from: str | None) -> None:
        daemon.stop()
        for directory in ("wal", "store"):
            shutil.copytree(daemon.data / directory, tmp_path / save_as / directory)
            if restore_from is not None:
                shutil.rmtree(daemon.data / directory)
                shutil.copytree(tmp_path / restore_from / directory, daemon.data / directory)
        for checkpoints in daemon.data.glob("bricks/*/checkpoints"):
            shutil.rmtree(checkpoints)
        daemon.start()

    swap_metadata("old", None)
    client, data = daemon.client(), random.Random(1).randbytes(MIB)
    number = client.make(b"f").number
    client.store(number, 0, data)
    swap_metadata("right", "old")
    shards = len(daemon.shards())
    wait_until(lambda: run_admin_command(daemon.data, "brick purge", "--dry-run")["shards"] == shards > 0)
    run_admin_command(daemon.data, "brick purge", "--yes")
    wait_until(lambda: not daemon.shards())
    swap_metadata("wrong", "right")
    daemon.assert_fsck_clean()
    assert daemon.client().read_all(number) == data


@pytest.mark.long
def test_a_start_from_a_snapshot_replays_the_log_before_collecting_garbage(daemon: Daemon, tmp_path: Path) -> None:
    """The snapshot references a deleted segment and lacks a newer one. Only the log has both changes."""
    client, data = daemon.client(), random.Random(2).randbytes(MIB)
    number = client.make(b"f").number
    client.store(number, 0, bytes(MIB))
    daemon.stop()
    shutil.copytree(daemon.data / "store", tmp_path / "snapshot")
    old = set(daemon.shards())
    daemon.start()
    daemon.client().store(number, 0, data)
    wait_until(lambda: not old.intersection(daemon.shards()))
    daemon.kill()
    shutil.rmtree(daemon.data / "store")
    shutil.copytree(tmp_path / "snapshot", daemon.data / "store")
    daemon.start()
    daemon.assert_fsck_clean()
    assert daemon.statistics()["garbage.strays_removed"] == 0
    assert daemon.client().read_all(number) == data


@pytest.mark.long
def test_fsck_has_no_false_findings_under_concurrent_writes(daemon: Daemon) -> None:
    """Segments that are created or removed during the scan are not reported."""
    client = daemon.client()
    numbers = [client.make(b"%d" % i).number for i in range(8)]
    data = b"z" * 300_000
    for _ in range(4):
        waiting = []
        for number in numbers * 6:
            waiting.append(client.send(client.store_request(number, 0, data), data))
            if len(waiting) >= 16:
                client.wait_for_reply(waiting.pop(0))
        daemon.assert_fsck_clean()
        for correlation in waiting:
            client.wait_for_reply(correlation)
