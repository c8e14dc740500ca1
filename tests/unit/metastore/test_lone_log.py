"""A log without a second copy that lost its end: the state store may have all that was in it."""

from pathlib import Path

import pytest

from dwd.codec.wal_frame import PAGE_BYTES
from dwd.host.data_dir import DataDirectory
from dwd.metastore.wal_file import open_wal
from dwd.model.errors import CorruptWal
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.raft.configuration import Configuration
from dwd.raft.record import encode_record
from dwd.raft.types import Entry, EntryKind, HardState
from tests.unit.metastore.replica_folder import RECORDS, THREE, VOLUME, VOTE, damage, make_replica, open_replica

ALONE = Configuration((NodeId(1),))


def _lone(path: Path, applied: int) -> DataDirectory:
    folder = make_replica(path / "data", applied, ALONE)
    (folder.path / "cluster").rmdir()
    return folder


def _log_of(folder: DataDirectory) -> Path:
    (path,) = folder.wal.glob("*.wal")
    return path


def _cut(folder: DataDirectory, left: int | None = None) -> None:
    """Zero what is behind so many bytes of the log, or the end of its last record."""
    path = _log_of(folder)
    raw = path.read_bytes()
    left = len(raw.rstrip(b"\0")) - 20 if left is None else left
    path.write_bytes(raw[:left].ljust(len(raw), b"\0"))


def _append(folder: DataDirectory, index: int) -> None:
    wal, _ = open_wal(folder.wal, VOLUME)
    entry = Entry(Term(2), LogIndex(index), EntryKind.COMMAND, b"new")
    wal.append(encode_record(HardState(Term(2), VOTE, LogIndex(index - 1)), [entry]))
    wal.close()


def test_a_cut_that_the_state_store_has_costs_nothing(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The log begins anew behind it, says so once, and is gone on with."""
    folder = _lone(tmp_path, RECORDS)
    _cut(folder)
    for _ in range(2):
        recovery = open_replica(folder)
        assert (recovery.base_index, recovery.base_term, recovery.entries) == (RECORDS, 2, [])
        assert recovery.hard_state.vote == VOTE
        assert recovery.configurations[-1].configuration == ALONE
    assert caplog.text.count(f"it ends at entry {RECORDS - 1}, but the state store has applied entry {RECORDS}") == 1
    _append(folder, RECORDS + 1)
    assert [entry.index for entry in open_replica(folder).entries] == [RECORDS + 1]


def test_a_cut_behind_what_the_state_store_has_is_a_torn_tail(tmp_path: Path) -> None:
    """As a power cut leaves it: the rest of the log is applied."""
    folder = _lone(tmp_path, 20)
    _cut(folder)
    assert open_replica(folder).last_index == RECORDS - 1


@pytest.mark.parametrize("damaged", [5, 30])
def test_damage_before_the_end_is_refused_though_the_state_store_has_it(tmp_path: Path, damaged: int) -> None:
    """Never skipped, never cut off, and with its place."""
    folder = _lone(tmp_path, RECORDS)
    damage(folder, damaged)
    before = _log_of(folder).read_bytes()
    with pytest.raises(CorruptWal, match=r"byte \d+: "):
        open_replica(folder)
    assert _log_of(folder).read_bytes() == before


def test_a_log_of_which_nothing_is_left_is_refused(tmp_path: Path) -> None:
    """That is no torn tail: nobody knows how much has gone."""
    folder = _lone(tmp_path, RECORDS)
    _cut(folder, PAGE_BYTES)
    with pytest.raises(CorruptWal, match=f"the state store has applied {RECORDS}"):
        open_replica(folder)


def test_one_of_several_does_not_go_on_like_that(tmp_path: Path) -> None:
    """It may have promised what it lost."""
    folder = make_replica(tmp_path / "data", RECORDS, THREE)
    _cut(folder)
    with pytest.raises(CorruptWal, match="remove it from the cluster"):
        open_replica(folder)
