"""Snapshots are taken and fetched by two tasks: what they share."""

import shutil
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import cast
from unittest.mock import Mock

import pytest
import trio

from dwd.metastore.snapshot_files import SnapshotFiles
from dwd.metastore.wal_file import records_after
from dwd.model.errors import CorruptWal, StoreFailed
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.model.snapshot_policy import SnapshotPolicy
from dwd.model.units import KIB
from dwd.ports import ReplicaCalls, SnapshotDraft, SnapshotRepository
from dwd.raft.configuration import Configuration
from dwd.raft.record import goes_on_from
from dwd.raft.types import InstallSnapshot, Manifest
from tests.unit.fixtures.ensemble import FIRST, VOLUME, Ensemble, Machine
from tests.unit.metastore.test_snapshot_files import rot, spoil_row


class WatchedShelf:
    """Notes which calls there were, and whether two threads were in it at once."""

    def __init__(self, applied: LogIndex) -> None:
        self.called: list[str] = []
        self.shared = False
        self._applied = applied
        self._in_use = threading.Lock()

    def _use(self, what: str) -> None:
        if not self._in_use.acquire(blocking=False):
            self.shared = True
            return
        time.sleep(0.003)
        self.called.append(what)
        self._in_use.release()

    def draft(self) -> SnapshotDraft:
        self._use("draft")
        return SnapshotDraft(self._applied, b"ours", "")

    def stop(self) -> None:
        raise AssertionError("nobody stops")

    def keep(self, manifest: Manifest, draft: SnapshotDraft) -> None:
        self._use("keep")

    def discard(self, draft: SnapshotDraft) -> None:
        self._use("discard")

    def find_whole(self, snapshot: bytes) -> str | None:
        self._use("find_whole")
        return None

    def received(self, snapshot: bytes) -> int:
        self._use("received")
        return 0

    def receive(self, snapshot: bytes, offset: int, data: bytes) -> None:
        self._use("receive")

    def complete(self, manifest: Manifest) -> None:
        self._use("complete")


class OnePiece:
    """The other node's content."""

    async def snapshot_chunk(self, node: NodeId, snapshot: bytes, offset: int) -> bytes:
        await trio.lowlevel.checkpoint()
        return b"" if offset else b"content"


async def test_a_shelf_has_one_thread_at_a_time(tmp_path: Path, nursery: trio.Nursery) -> None:
    """Else what is being named may be deleted as a crash's leftover, while the log counts on it already."""
    ensemble = Ensemble(tmp_path, nursery)
    await ensemble.make(1)
    machine = ensemble.machines[1]
    snapshots, applied = machine.running.snapshots, machine.running.applied
    snapshots._calls = cast("ReplicaCalls", OnePiece())
    manifest = Manifest(LogIndex(applied + 1), Term(1), Configuration((FIRST,)), b"theirs")
    message = InstallSnapshot(NodeId(2), FIRST, Term(1), manifest)
    for behind_s in (0.0, 0.002, 0.004):
        watched = WatchedShelf(applied)
        shelf = cast("SnapshotRepository", watched)
        async with trio.open_nursery() as both:
            both.start_soon(snapshots._fetch_content, shelf, message)
            await trio.sleep(behind_s)
            both.start_soon(snapshots._take_one, shelf)
        assert not watched.shared
        assert {"draft", "received", "receive", "complete"} <= set(watched.called)
    machine.scope.cancel()


async def _write_until_taken(ensemble: Ensemble, machine: Machine) -> LogIndex:
    """Command by command, so that each has a record. Returns the entry that the new snapshot reaches to."""
    before = machine.running.snapshots.newest
    while machine.running.snapshots.newest == before:
        await ensemble.write(1)
        await ensemble.until(lambda: (leader := ensemble.leader()) and leader.lag(machine.id) == 0)
    return machine.running.snapshots.newest


async def test_the_log_on_disk_reaches_back_to_the_older_snapshot(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And no further, also across a start; the log in memory has only a margin before the newest."""
    monkeypatch.setattr("dwd.metastore.wal_file.WAL_FILE_BYTES", 32 * KIB)
    monkeypatch.setattr("dwd.metastore.wal_file._ZEROS", bytes(32 * KIB))
    monkeypatch.setattr("dwd.raft.record._MARK_EVERY", 1)
    ensemble.policy = SnapshotPolicy(entries=30, trailing=2)
    await ensemble.make(3)
    machine = ensemble.machines[3]
    taken = [await _write_until_taken(ensemble, machine) for _ in range(3)]
    assert machine.running.statistics().begins >= taken[-1] - 2
    for _ in range(2):
        await ensemble.write(1)
        await ensemble.equal()
        await machine.running.flush()
        await ensemble.kill(3)
        shelf = SnapshotFiles(machine.folder / "snapshots", machine.store_path, VOLUME)
        _, older = (manifest for manifest, _ in shelf.whole())
        records = list(records_after(machine.folder / "wal", VOLUME, 0))
        assert goes_on_from(records, older.index, older.term)
        assert not goes_on_from(records, taken[0], older.term)
        await ensemble.start(3)


async def _leave_behind(ensemble: Ensemble) -> Path:
    """Node 3 is away, and needs the one snapshot that the leader has: where its content lies."""
    ensemble.policy = SnapshotPolicy(entries=150, trailing=2)
    await ensemble.make(3)
    await ensemble.kill(3)
    await ensemble.write(200)
    await ensemble.until(lambda: all(ensemble.machines[number].running.snapshots.newest for number in (1, 2)))
    leader = ensemble.leader()
    assert leader is not None
    (content,) = (ensemble.machines[leader.node_id].folder / "snapshots").glob("*.db")
    return content


async def test_a_start_installs_no_snapshot_that_has_rotted(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process ended while it was installed, and it has lain here since."""
    await _leave_behind(ensemble)
    with monkeypatch.context() as patch:
        patch.setattr("dwd.metastore.sqlite_store.SqliteStore.write_replacement", Mock(side_effect=StoreFailed("ends")))
        machine = await ensemble.start(3)
        await ensemble.until(lambda: machine.failure is not None)
    rot(max((machine.folder / "snapshots").glob("*.db")))
    await ensemble.start(3)
    assert isinstance(machine.failure, CorruptWal)


async def test_one_that_was_fetched_before_and_has_rotted_is_fetched_anew(ensemble: Ensemble) -> None:
    """The process ended before it was installed."""
    content = await _leave_behind(ensemble)
    kept = shutil.copytree(content.parent, ensemble.machines[3].folder / "snapshots")
    ensemble.isolate(3)
    machine = await ensemble.start(3)
    await ensemble.until(lambda: machine.running.snapshots._kept[1])  # the start has found it whole
    rot(kept / content.name)
    ensemble.cut.clear()
    await ensemble.equal()
    assert (kept / content.name).read_bytes() == content.read_bytes()


@pytest.mark.parametrize("damage", [rot, Path.unlink])
async def test_one_that_is_damaged_while_it_is_offered_gives_way_to_a_new_one(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, damage: Callable[[Path], None]
) -> None:
    """Else the follower would fetch it for ever, or until the leader happens to take another."""
    monkeypatch.setattr("dwd.raft.progress.SNAPSHOT_TICKS_MAX", 3)
    monkeypatch.setattr("dwd.consensus.snapshots._FETCH_RETRY_S", 0.0)
    damage(await _leave_behind(ensemble))
    await ensemble.start(3)
    await ensemble.equal()


async def test_a_leader_whose_snapshot_is_refused_for_a_row_says_so(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each new one would have that row, too; the follower has a sound state from the next leader."""
    monkeypatch.setattr("dwd.raft.progress.SNAPSHOT_TICKS_MAX", 3)
    monkeypatch.setattr("dwd.consensus.snapshots._FETCH_RETRY_S", 0.0)
    first = await ensemble.start(1)
    spoil_row(first.store_path, b"\xff" * 9)
    await ensemble.kill(1)
    await _leave_behind(ensemble)
    behind = await ensemble.start(3)
    await ensemble.until(lambda: first.running.snapshots.problems)
    assert "a row in this node's state store is corrupt" in first.running.snapshots.problems[0]
    assert behind.running.applied < 100
    await ensemble.kill(1)
    await ensemble.equal()
