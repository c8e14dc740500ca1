"""A replica whose state store is damaged and whose log is sound: it has lost nothing, and keeps its vote."""

import shutil
from pathlib import Path

import pytest

from dwd.host.data_dir import DataDirectory
from dwd.metastore.wal_file import records_after
from dwd.metastore.wal_salvage import begin_anew
from dwd.model.ids import LogIndex, Term
from dwd.raft.types import Manifest
from tests.unit.metastore.replica_folder import RECORDS, THREE, VOLUME, VOTE, killed_after_renames, open_replica
from tests.unit.metastore.test_snapshot_files import Source, rot, spoil_row
from tests.unit.metastore.test_wal_recovery import FLOOR, applied, replica


def damaged_replica(path: Path, begins: int, snapshots: dict[int, int], rotten: int = 0) -> DataDirectory:
    """Its log begins with this entry and is of term 2; `snapshots` has the term of each by its index.

    The one with the index `rotten` was taken of a store in which a row had rotted.
    """
    folder = replica(path)
    records = list(records_after(folder.wal, VOLUME, begins - 1))
    shutil.rmtree(folder.wal)
    begin_anew(folder.wal, VOLUME, records)
    source = Source(path / "source", VOLUME)
    for index, term in snapshots.items():
        if index == rotten:
            spoil_row(path / "source" / "db", b"rotten")
        draft = source.draft(index)
        source.shelf.keep(Manifest(LogIndex(index), Term(term), THREE, draft.id), draft)
    source.close()
    if snapshots:
        source.folder.rename(folder.snapshots)
    folder.store.write_bytes(b"x" * 8192)
    return folder


def goes_on_from(folder: DataDirectory) -> LogIndex:
    """Open it: all of the log is there, and what it promised. Returns what its state store has."""
    recovery = open_replica(folder)
    assert (recovery.last_index, recovery.hard_state.vote, recovery.hard_state.recovering) == (RECORDS, VOTE, 0)
    return applied(folder)


def test_it_goes_on_from_the_newest_snapshot(tmp_path: Path) -> None:
    """What was there is kept aside, and the snapshots stay."""
    folder = damaged_replica(tmp_path, 8, {10: 2, 15: 2})
    assert goes_on_from(folder) == goes_on_from(folder) == 15
    assert (folder.path / "damaged" / "store" / folder.store.name).read_bytes() == b"x" * 8192
    assert len(list(folder.snapshots.glob("*.db"))) == 2


def test_from_the_older_one_when_the_newest_is_damaged(tmp_path: Path) -> None:
    """Also when the store has gone as a whole."""
    folder = damaged_replica(tmp_path, 8, {10: 2, 15: 2})
    shutil.rmtree(folder.store.parent)
    rot(max(folder.snapshots.glob("*.db")))
    assert goes_on_from(folder) == 10


def test_from_the_older_one_when_the_newest_has_the_store_s_rot(tmp_path: Path) -> None:
    """Else the store that was moved away for it would come back with it."""
    assert goes_on_from(damaged_replica(tmp_path, 8, {10: 2, 15: 2}, rotten=15)) == 10


@pytest.mark.parametrize(("index", "term"), [(30, 3), (RECORDS + 1, 2)])
def test_not_from_one_that_was_fetched_and_never_installed(tmp_path: Path, index: int, term: int) -> None:
    """The log has another entry in its place, or none."""
    assert goes_on_from(damaged_replica(tmp_path, 8, {10: 2, index: term})) == 10


def test_from_nothing_while_the_log_has_its_first_entry(tmp_path: Path) -> None:
    """A young cluster has no snapshot yet."""
    assert goes_on_from(damaged_replica(tmp_path, 1, {})) == 0


@pytest.mark.parametrize("snapshots", [{}, {7: 2}])
def test_a_log_that_reaches_back_to_no_state_is_begun_anew(tmp_path: Path, snapshots: dict[int, int]) -> None:
    """The leader's snapshot brings all; until then the node has no vote."""
    folder = damaged_replica(tmp_path, 8, snapshots)
    recovery = open_replica(folder)
    assert (recovery.base_index, recovery.hard_state.recovering, applied(folder)) == (0, FLOOR, 0)


@pytest.mark.parametrize("renames", range(4))
def test_an_interruption_costs_nothing(tmp_path: Path, renames: int) -> None:
    """Wherever the process ends between two names, the next start goes on."""
    folder = damaged_replica(tmp_path, 8, {10: 2, 15: 2})
    with killed_after_renames(renames):
        open_replica(folder)
    assert goes_on_from(folder) == 15
