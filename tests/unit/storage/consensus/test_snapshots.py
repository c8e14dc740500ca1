"""Snapshots are taken and fetched by two tasks that share one repository."""

import shutil
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import cast
from unittest.mock import Mock

import pytest
import trio

from dwd.model.errors import CorruptWal, StoreFailed
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.model.snapshot_policy import SnapshotPolicy
from dwd.model.units import KIB
from dwd.ports import ReplicaCalls, SnapshotDraft, SnapshotRepository
from dwd.raft.configuration import Configuration
from dwd.raft.record import continues_from
from dwd.raft.types import InstallSnapshot, Manifest
from dwd.storage.metastore.snapshot_files import SnapshotFiles
from dwd.storage.metastore.wal_file import records_after
from tests.unit.fixtures.ensemble import FIRST, VOLUME, Ensemble, Machine
from tests.unit.storage.metastore.snapshot_source import corrupt_file, corrupt_row


class WatchedRepository:
    """Records its calls, and whether two threads were in it at once."""

    def __init__(self, applied: LogIndex) -> None:
        self.called: list[str] = []
        self.shared = False
        self._applied = applied
        self._in_use = threading.Lock()

    def _use(self, method: str) -> None:
        if not self._in_use.acquire(blocking=False):
            self.shared = True
            return
        time.sleep(0.003)
        self.called.append(method)
        self._in_use.release()

    def draft(self) -> SnapshotDraft:
        self._use("draft")
        return SnapshotDraft(self._applied, b"ours", "")

    def stop(self) -> None:
        raise AssertionError("stop() must not be called")

    def keep(self, manifest: Manifest, draft: SnapshotDraft) -> None:
        self._use("keep")

    def discard(self, draft: SnapshotDraft) -> None:
        self._use("discard")

    def find_verified(self, snapshot: bytes) -> str | None:
        self._use("find_verified")
        return None

    def received(self, snapshot: bytes) -> int:
        self._use("received")
        return 0

    def receive(self, snapshot: bytes, offset: int, data: bytes) -> None:
        self._use("receive")

    def complete(self, manifest: Manifest) -> None:
        self._use("complete")


class SingleChunkSource:
    """A peer whose snapshot is a single chunk."""

    async def snapshot_chunk(self, node: NodeId, snapshot: bytes, offset: int) -> bytes:
        await trio.lowlevel.checkpoint()
        return b"" if offset else b"content"


async def test_the_snapshot_repository_is_used_by_one_thread_at_a_time(tmp_path: Path, nursery: trio.Nursery) -> None:
    """Otherwise a snapshot being committed could be deleted as a crash leftover while the log depends on it."""
    ensemble = Ensemble(tmp_path, nursery)
    await ensemble.make(1)
    machine = ensemble.machines[1]
    snapshots, applied = machine.running.snapshots, machine.running.applied
    snapshots._calls = cast("ReplicaCalls", SingleChunkSource())
    manifest = Manifest(LogIndex(applied + 1), Term(1), Configuration((FIRST,)), b"theirs")
    message = InstallSnapshot(NodeId(2), FIRST, Term(1), manifest)
    for delay_s in (0.0, 0.002, 0.004):
        watched = WatchedRepository(applied)
        repository = cast("SnapshotRepository", watched)
        async with trio.open_nursery() as tasks:
            tasks.start_soon(snapshots._fetch_content, repository, message)
            await trio.sleep(delay_s)
            tasks.start_soon(snapshots._take_snapshot, repository)
        assert not watched.shared
        assert {"draft", "received", "receive", "complete"} <= set(watched.called)
    machine.scope.cancel()


async def _write_until_taken(ensemble: Ensemble, machine: Machine) -> LogIndex:
    """Write one command per record until a snapshot is taken, and return the snapshot's index."""
    before = machine.running.snapshots.newest
    while machine.running.snapshots.newest == before:
        await ensemble.write(1)
        await ensemble.until(lambda: (leader := ensemble.leader()) and leader.lag(machine.id) == 0)
    return machine.running.snapshots.newest


async def test_the_log_on_disk_reaches_back_to_the_older_snapshot(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It goes no further, even after a restart. The log in memory has only a margin before the newest."""
    monkeypatch.setattr("dwd.storage.metastore.wal_file.WAL_FILE_BYTES", 32 * KIB)
    monkeypatch.setattr("dwd.storage.metastore.wal_file._ZEROS", bytes(32 * KIB))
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
        repository = SnapshotFiles(machine.directory / "snapshots", machine.store_path, VOLUME)
        _, older = (manifest for manifest, _ in repository.intact_snapshots())
        records = list(records_after(machine.directory / "wal", VOLUME, 0))
        assert continues_from(records, older.index, older.term)
        assert not continues_from(records, taken[0], older.term)
        await ensemble.start(3)


async def _leave_behind(ensemble: Ensemble) -> Path:
    """Stop node 3 until it needs the leader's only snapshot, and return the path of that snapshot's content."""
    ensemble.policy = SnapshotPolicy(entries=150, trailing=2)
    await ensemble.make(3)
    await ensemble.kill(3)
    await ensemble.write(200)
    await ensemble.until(lambda: all(ensemble.machines[number].running.snapshots.newest for number in (1, 2)))
    leader = ensemble.leader()
    assert leader is not None
    (content,) = (ensemble.machines[leader.node_id].directory / "snapshots").glob("*.db")
    return content


async def test_startup_does_not_install_a_corrupt_snapshot(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """The process died during the installation, and the file was corrupted afterwards."""
    await _leave_behind(ensemble)
    with monkeypatch.context() as patch:
        patch.setattr(
            "dwd.storage.metastore.sqlite_store.SqliteStore.write_replacement", Mock(side_effect=StoreFailed("ends"))
        )
        machine = await ensemble.start(3)
        await ensemble.until(lambda: machine.failure is not None)
    corrupt_file(max((machine.directory / "snapshots").glob("*.db")))
    await ensemble.start(3)
    assert isinstance(machine.failure, CorruptWal)


async def test_a_fetched_snapshot_that_became_corrupt_is_fetched_again(ensemble: Ensemble) -> None:
    """The process died before installing it."""
    content = await _leave_behind(ensemble)
    kept = shutil.copytree(content.parent, ensemble.machines[3].directory / "snapshots")
    ensemble.isolate(3)
    machine = await ensemble.start(3)
    await ensemble.until(lambda: machine.running.snapshots._kept[1])  # startup found it intact
    corrupt_file(kept / content.name)
    ensemble.cut.clear()
    await ensemble.equal()
    assert (kept / content.name).read_bytes() == content.read_bytes()


@pytest.mark.parametrize("damage", [corrupt_file, Path.unlink])
async def test_a_snapshot_damaged_while_it_is_offered_is_replaced(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, damage: Callable[[Path], None]
) -> None:
    """Otherwise the follower would keep fetching it until the leader happened to take another."""
    monkeypatch.setattr("dwd.raft.progress.SNAPSHOT_TICKS_MAX", 3)
    monkeypatch.setattr("dwd.storage.consensus.snapshots._FETCH_RETRY_S", 0.0)
    damage(await _leave_behind(ensemble))
    await ensemble.start(3)
    await ensemble.equal()


async def test_a_leader_reports_a_snapshot_rejected_for_a_corrupt_row(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every new snapshot would have that row too. The follower gets an intact state from the next leader."""
    monkeypatch.setattr("dwd.raft.progress.SNAPSHOT_TICKS_MAX", 3)
    monkeypatch.setattr("dwd.storage.consensus.snapshots._FETCH_RETRY_S", 0.0)
    first = await ensemble.start(1)
    corrupt_row(first.store_path, b"\xff" * 9)
    await ensemble.kill(1)
    await _leave_behind(ensemble)
    behind = await ensemble.start(3)
    await ensemble.until(lambda: first.running.snapshots.problems)
    assert "a row in this node's state store is corrupt" in first.running.snapshots.problems[0]
    assert behind.running.applied < 100
    await ensemble.kill(1)
    await ensemble.equal()


@pytest.mark.parametrize(
    ("mib", "age_s", "duration_s", "is_due"),
    [(8, 180, 1, True), (7, 3600, 1, False), (63, 179, 0, False), (63, 999, 10, False), (64, 0, 10, True)],
)
def test_only_a_cheap_snapshot_is_taken_early(mib, age_s, duration_s, is_due):
    assert SnapshotPolicy().is_due(1, mib << 20, age_s, duration_s) == is_due
