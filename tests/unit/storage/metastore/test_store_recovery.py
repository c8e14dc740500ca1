"""A replica with a damaged state store and an intact log has lost nothing, and keeps its vote."""

import shutil
from pathlib import Path

import pytest

from dwd.model.ids import LogIndex, Term
from dwd.raft.types import Manifest
from dwd.storage.metastore.wal_file import records_after
from dwd.storage.metastore.wal_salvage import begin_again
from dwd.system.host.data_dir import DataDirectory
from tests.unit.storage.metastore.replica_directory import (
    RECORDS,
    THREE,
    VOLUME,
    VOTE,
    killed_after_renames,
    open_replica,
)
from tests.unit.storage.metastore.replicas import FLOOR, applied_index_of, replica
from tests.unit.storage.metastore.snapshot_source import Source, corrupt_file, corrupt_row


def damaged_replica(path: Path, first_index: int, snapshots: dict[int, int], corrupt_index: int = 0) -> DataDirectory:
    """Return a replica with a damaged store, whose log starts at entry `first_index` and is of term 2.

    `snapshots` maps the index of each snapshot to its term. The one at `corrupt_index` contains a corrupt row.
    """
    data_dir = replica(path)
    records = list(records_after(data_dir.wal, VOLUME, first_index - 1))
    shutil.rmtree(data_dir.wal)
    begin_again(data_dir.wal, VOLUME, records)
    source = Source(path / "source", VOLUME)
    for index, term in snapshots.items():
        if index == corrupt_index:
            corrupt_row(path / "source" / "db", b"rotten")
        draft = source.draft(index)
        source.repository.keep(Manifest(LogIndex(index), Term(term), THREE, draft.id), draft)
    source.close()
    if snapshots:
        source.directory.rename(data_dir.snapshots)
    data_dir.store.write_bytes(b"x" * 8192)
    return data_dir


def recovered_index(data_dir: DataDirectory) -> LogIndex:
    """Open the replica, check that its log and vote are intact, and return the applied index of its store."""
    recovery = open_replica(data_dir)
    assert (recovery.last_index, recovery.hard_state.vote, recovery.hard_state.recovering) == (RECORDS, VOTE, 0)
    return applied_index_of(data_dir)


def test_recovery_uses_the_newest_snapshot(tmp_path: Path) -> None:
    """The damaged store is quarantined, and the snapshots are kept."""
    data_dir = damaged_replica(tmp_path, 8, {10: 2, 15: 2})
    assert recovered_index(data_dir) == recovered_index(data_dir) == 15
    assert (data_dir.path / "damaged" / "store" / data_dir.store.name).read_bytes() == b"x" * 8192
    assert len(list(data_dir.snapshots.glob("*.db"))) == 2


def test_recovery_uses_the_older_snapshot_if_the_newest_is_damaged(tmp_path: Path) -> None:
    """This also works if the whole store directory is missing."""
    data_dir = damaged_replica(tmp_path, 8, {10: 2, 15: 2})
    shutil.rmtree(data_dir.store.parent)
    corrupt_file(max(data_dir.snapshots.glob("*.db")))
    assert recovered_index(data_dir) == 10


def test_recovery_skips_a_snapshot_that_contains_a_corrupt_row(tmp_path: Path) -> None:
    """Otherwise the restore would bring back the corruption of the quarantined store."""
    assert recovered_index(damaged_replica(tmp_path, 8, {10: 2, 15: 2}, corrupt_index=15)) == 10


@pytest.mark.parametrize(("index", "term"), [(30, 3), (RECORDS + 1, 2)])
def test_recovery_skips_a_snapshot_that_was_never_installed(tmp_path: Path, index: int, term: int) -> None:
    """The snapshot was only fetched, so the log has a different entry at its index, or none."""
    assert recovered_index(damaged_replica(tmp_path, 8, {10: 2, index: term})) == 10


def test_recovery_replays_the_whole_log_if_there_is_no_snapshot(tmp_path: Path) -> None:
    """A new cluster has no snapshot yet, but its log still has the first entry."""
    assert recovered_index(damaged_replica(tmp_path, 1, {})) == 0


@pytest.mark.parametrize("snapshots", [{}, {7: 2}])
def test_the_replica_is_reset_if_no_snapshot_connects_to_its_log(tmp_path: Path, snapshots: dict[int, int]) -> None:
    """The leader's snapshot restores everything. Until then the node does not vote."""
    data_dir = damaged_replica(tmp_path, 8, snapshots)
    recovery = open_replica(data_dir)
    assert (recovery.base_index, recovery.hard_state.recovering, applied_index_of(data_dir)) == (0, FLOOR, 0)


@pytest.mark.parametrize("renames", range(4))
def test_an_interrupted_recovery_is_completed_at_the_next_start(tmp_path: Path, renames: int) -> None:
    """The process may be killed between any two renames."""
    data_dir = damaged_replica(tmp_path, 8, {10: 2, 15: 2})
    with killed_after_renames(renames):
        open_replica(data_dir)
    assert recovered_index(data_dir) == 15
