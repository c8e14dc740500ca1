"""Snapshots are taken and fetched by two tasks that share one repository."""

import shutil
import threading
import time
from pathlib import Path
from typing import cast
from unittest.mock import patch

import pytest
import trio

from dwd.model.cluster import FIRST_NODE
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.model.snapshot_policy import SnapshotPolicy
from dwd.model.units import KIB
from dwd.ports import ReplicaCalls, SnapshotDraft, SnapshotRepository
from dwd.raft.configuration import Configuration
from dwd.raft.record import continues_from
from dwd.raft.types import InstallSnapshot, Manifest
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.metastore.snapshot_files import SnapshotFiles
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.storage.metastore.wal_file import records_after
from tests.harness.large_stores import enlarge
from tests.harness.sizes import sampled
from tests.system_simulation.faults import isolated
from tests.system_simulation.machine.scheduler import current_process
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.replicas import Cluster, override, until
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


async def test_the_snapshot_repository_is_used_by_one_thread_at_a_time(consensus: Consensus) -> None:
    """Otherwise a snapshot being committed could be deleted as a crash leftover while the log depends on it."""
    snapshots, applied = consensus.snapshots, consensus.applied
    snapshots._calls = cast("ReplicaCalls", SingleChunkSource())
    manifest = Manifest(LogIndex(applied + 1), Term(1), Configuration((FIRST_NODE,)), b"theirs")
    message = InstallSnapshot(NodeId(2), FIRST_NODE, Term(1), manifest)
    for delay_s in (0.0, 0.002, 0.004):
        watched = WatchedRepository(applied)
        repository = cast("SnapshotRepository", watched)
        async with trio.open_nursery() as tasks:
            tasks.start_soon(snapshots._fetch_content, repository, message)
            await trio.sleep(delay_s)
            tasks.start_soon(snapshots._take_snapshot, repository)
        assert not watched.shared
        assert {"draft", "received", "receive", "complete"} <= set(watched.called)


@simulated
def test_the_log_on_disk_reaches_back_to_the_older_snapshot():
    """It goes no further, even after a restart. The log in memory has only a margin before the newest."""
    override("dwd.storage.metastore.wal_file.WAL_FILE_BYTES", 32 * KIB)
    override("dwd.storage.metastore.wal_file._ZEROS", bytes(32 * KIB))
    override("dwd.raft.record._MARK_EVERY", 1)
    cluster, taken = Cluster(2, policy=SnapshotPolicy(entries=30, trailing=2)), {}
    node = cluster.nodes[1]
    volume = node.services.identity.volume
    while len(taken) < 4:  # one command per record
        cluster.write(1)
        taken[node.consensus.snapshots.newest] = None
    _, oldest, _, newest = taken
    until(lambda: node.consensus.statistics().begins >= newest - 2)
    for _ in range(2):
        cluster.write(1)
        cluster.converge()
        node.call(node.consensus.flush)
        node.kill()
        repository = SnapshotFiles(node.data / "snapshots", node.data / "store" / "namespace.db", volume)
        _, older = (manifest for manifest, _ in repository.intact_snapshots())
        records = list(records_after(node.data / "wal", volume, 0))
        assert continues_from(records, older.index, older.term)
        assert not continues_from(records, oldest, older.term)
        node.start()
        until(node.services.mounts.loaded.is_set)


def _leave_behind(prepare=lambda _: None):
    """Stop node 3 until it needs a snapshot. Return the cluster, that node, and the leader's snapshot."""
    override("dwd.raft.progress.SNAPSHOT_TICKS_MAX", 3)
    override("dwd.storage.consensus.snapshots._FETCH_RETRY_S", 0.0)
    cluster = Cluster(3, policy=SnapshotPolicy(entries=150, trailing=2), hash_entries=64)
    *peers, behind = cluster.nodes
    behind.kill()
    prepare(cluster.leader())
    cluster.write(200)
    until(lambda: all(node.consensus.statistics().begins > 100 for node in peers))  # replicas that agree take snapshots
    assert not any(node.consensus.hashes.problems for node in peers)
    return cluster, behind, max(cluster.leader().data.glob("snapshots/*.db"))


@simulated
def test_replicas_take_snapshots_while_one_is_offline_and_its_startup_does_not_install_a_corrupt_one():
    """The process died during the installation, and the file was corrupted afterwards."""
    cluster, behind, _ = _leave_behind()
    with patch.object(SqliteStore, "write_replacement", lambda *_: current_process().exit(-9)):
        behind.start()
        assert behind.daemon.wait(30) == -9
    corrupt_file(max(behind.data.glob("snapshots/*.db")))
    with isolated([behind.host]):
        behind.start()
        assert (behind.consensus.applied, behind.consensus.recovering) == (0, True)
    cluster.converge()


@pytest.mark.long
@simulated
def test_a_fetched_snapshot_that_became_corrupt_is_fetched_again():
    """The process died before installing it."""
    cluster, behind, content = _leave_behind()
    kept = shutil.copytree(content.parent, behind.data / "snapshots", dirs_exist_ok=True) / content.name
    with isolated([behind.host]):
        behind.start()
        until(lambda: behind.consensus.snapshots._kept[1] > 100)  # startup found it intact
        corrupt_file(kept)
    cluster.converge()
    assert kept.read_bytes() == content.read_bytes()


@pytest.mark.parametrize("damage", sampled([corrupt_file, Path.unlink], 2))
@simulated
def test_a_snapshot_damaged_while_it_is_offered_is_replaced(damage):
    """Otherwise the follower would keep fetching it until the leader happened to take another."""
    cluster, behind, content = _leave_behind()
    damage(content)
    behind.start()
    cluster.converge()


@simulated
def test_a_leader_reports_a_snapshot_rejected_for_a_corrupt_row():
    """Every new snapshot would have that row too. The follower gets an intact state from the next leader."""
    cluster, behind, _ = _leave_behind(lambda leader: corrupt_row(leader.data / "store" / "namespace.db", b"\xff" * 9))
    leader = cluster.leader()
    behind.start()
    assert "a row in this node's state store is corrupt" in until(lambda: leader.consensus.snapshots.problems)[0]
    assert behind.consensus.applied < 100
    leader.kill()
    cluster.converge()


@pytest.mark.parametrize(
    ("mib", "age_s", "duration_s", "is_due"),
    [(8, 180, 1, True), (7, 3600, 1, False), (63, 179, 0, False), (63, 999, 10, False), (64, 0, 10, True)],
)
def test_only_a_cheap_snapshot_is_taken_early(mib, age_s, duration_s, is_due):
    assert SnapshotPolicy().is_due(1, mib << 20, age_s, duration_s) == is_due


@simulated
def test_increments_of_a_large_store_serve_a_follower_and_rebuild_a_lost_store():
    cluster = Cluster(3, policy=SnapshotPolicy(entries=100, trailing=2))
    for node in cluster.nodes:
        node.kill()
        enlarge(node.data)
    *peers, behind = cluster.nodes
    for node in peers:
        node.start()
    for _ in range(5):
        before = cluster.leader().consensus.applied
        cluster.write(120)
        until(lambda: all(node.consensus.snapshots.newest > before for node in peers))  # noqa: B023 - called here
    for node in peers:
        assert max(node.data.glob("snapshots/*.manifest")).with_suffix(".increment").stat().st_size < 100 * KIB
    behind.start()
    cluster.converge()
    assert any(isinstance(message, InstallSnapshot) for message in cluster.received)
    node = peers[1]  # the first has a mirror
    applied = node.consensus.snapshots.newest
    node.kill()
    shutil.rmtree(node.data / "store")
    with isolated([node.host]):
        node.start()
        assert (node.consensus.applied >= applied, node.consensus.recovering) == (True, False)
    cluster.converge()
