"""A replica whose damaged log may have held what it promised: it goes on without a say, with what is whole."""

import random
import shutil
from pathlib import Path

import pytest

from dwd.host.data_dir import DataDirectory
from dwd.metastore.high_water_mark import HighWaterMarkFile
from dwd.metastore.sqlite_store import SqliteStore
from dwd.metastore.wal_file import open_wal
from dwd.model.errors import CorruptWal
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.ports import WalEnd
from dwd.raft.log_loss_recovery import TERMS_RESERVED
from dwd.raft.record import encode_record
from dwd.raft.types import NOBODY, Entry, EntryKind, HardState
from tests.unit.metastore.replica_folder import (
    RECORDS,
    THREE,
    VOLUME,
    VOTE,
    damage,
    killed_after_renames,
    make_replica,
    open_replica,
)

APPLIED = 20
FLOOR = 2 + TERMS_RESERVED + 1  # the term after all in which the node may have spoken


def replica(path: Path) -> DataDirectory:
    """One of three, which has spoken in term 2."""
    folder = make_replica(path / "data", APPLIED, THREE)
    reach = HighWaterMarkFile(folder.reach)
    reach.want(Term(2), sole=False)
    reach.begin(WalEnd(1, 1 << 20))
    return folder


def applied(folder: DataDirectory) -> LogIndex:
    """What its state store has."""
    store = SqliteStore.open(folder.store, VOLUME)
    store.close()
    return store.applied_index


@pytest.mark.parametrize("damaged", [APPLIED + 1, 30, RECORDS])
def test_what_is_whole_before_the_damage_is_kept(tmp_path: Path, damaged: int) -> None:
    """It begins in a term in which it has said nothing, without a vote, and knows its members; so again next time."""
    folder = replica(tmp_path)
    damage(folder, damaged)
    for _ in range(2):
        recovery = open_replica(folder)
        state = recovery.hard_state
        assert recovery.base_index + len(recovery.entries) == damaged - 1
        assert (state.term, state.vote, state.recovering) == (FLOOR, NOBODY, FLOOR)
        assert state.configurations[-1].configuration == THREE
    assert applied(folder) == APPLIED
    assert (folder.path / "damaged" / "wal").is_dir()
    assert HighWaterMarkFile(folder.reach).kept.bound >= FLOOR


def test_of_several_damages_the_part_around_the_state_counts(tmp_path: Path) -> None:
    """What is before is in the state, what is behind has a gap before it."""
    folder = replica(tmp_path)
    for index in (5, 30, 33):
        damage(folder, index)
    recovery = open_replica(folder)
    assert 5 < recovery.base_index <= APPLIED
    assert recovery.base_index + len(recovery.entries) == 29
    assert recovery.hard_state.recovering == FLOOR


def test_a_log_that_has_gone_is_begun_with_an_empty_state(tmp_path: Path) -> None:
    """Nothing says which entry would follow the state that is there: it is kept aside."""
    folder = replica(tmp_path)
    shutil.rmtree(folder.wal)
    recovery = open_replica(folder)
    assert (recovery.base_index, recovery.entries, recovery.hard_state.recovering) == (0, [], FLOOR)
    assert applied(folder) == 0
    assert (folder.path / "damaged" / "store" / folder.store.name).is_file()
    assert open_replica(folder).hard_state.recovering == FLOOR


@pytest.mark.parametrize(("cut", "left"), [(7, 0), (25, 24), (35, 34)])
def test_a_log_that_was_cut(tmp_path: Path, cut: int, left: int) -> None:
    """It looks like one that was not written so far; but it was longer. The state may be behind the cut, or before."""
    folder = replica(tmp_path)
    (path,) = folder.wal.glob("*.wal")
    raw = path.read_bytes()
    path.write_bytes(raw[: raw.index(b"command %d " % cut) // 4096 * 4096])
    for _ in range(2):
        recovery = open_replica(folder)
        assert recovery.hard_state.recovering == FLOOR
        assert recovery.base_index + len(recovery.entries) == left


def with_last_record(path: Path, data: bytes) -> tuple[DataDirectory, Path, int]:
    """A replica that has acknowledged one more command: its folder, its log's file, and where that record begins."""
    folder = replica(path)
    wal, _ = open_wal(folder.wal, VOLUME)
    entry = Entry(Term(2), LogIndex(RECORDS + 1), EntryKind.COMMAND, data)
    wal.append(encode_record(HardState(Term(2), VOTE, LogIndex(RECORDS)), [entry]))
    wal.close()
    (file,) = folder.wal.glob("*.wal")
    return folder, file, (RECORDS + 1) * 4096


def overwrite(file: Path, at: int, data: bytes) -> None:
    """As a disk that fails."""
    with file.open("r+b") as opened:
        opened.seek(at)
        opened.write(data)


def test_zeros_in_the_last_command_do_not_make_damage_look_torn(tmp_path: Path) -> None:
    """Small files are in the log as they are, with their empty pages."""
    folder, file, at = with_last_record(tmp_path, b"a" * 100 + bytes(2000) + b"a" * 100)
    overwrite(file, at + 100, b"c")
    assert open_replica(folder).hard_state.recovering == FLOOR


@pytest.mark.parametrize("length", [100, 3000])
def test_a_last_record_whose_first_sector_was_overwritten(tmp_path: Path, length: int) -> None:
    """Nothing of it looks like a record; but a write that was cut short leaves a header there, or zeros."""
    folder, file, at = with_last_record(tmp_path, b"a" * length)
    overwrite(file, at, random.Random(length).randbytes(512))
    recovery = open_replica(folder)
    assert (recovery.last_index, recovery.hard_state.recovering) == (RECORDS, FLOOR)


@pytest.mark.parametrize(
    ("offset", "left"),
    [(0, bytes(512)), (0, bytes(4096)), (512, bytes(512)), (4096, bytes(4096)), (0, b"\1" + bytes(8191))],
    ids=["header", "first page", "sector", "last page", "a bit where nothing was written"],
)
def test_a_write_that_was_cut_short_costs_no_vote(tmp_path: Path, offset: int, left: bytes) -> None:
    """All nodes may lose their power at once."""
    folder, file, at = with_last_record(tmp_path, b"a" * 1000 + bytes(2000) + b"a" * 3000)
    overwrite(file, at + offset, left)
    recovery = open_replica(folder)
    assert (recovery.last_index, recovery.hard_state.vote, recovery.hard_state.recovering) == (RECORDS, VOTE, 0)


def test_a_state_store_that_is_damaged_too_is_begun_anew(tmp_path: Path) -> None:
    """The leader's snapshot brings all."""
    folder = replica(tmp_path)
    damage(folder, 30)
    folder.store.write_bytes(b"x" * 8192)
    recovery = open_replica(folder)
    assert (recovery.base_index, recovery.hard_state.recovering, applied(folder)) == (0, FLOOR, 0)


def test_damage_while_it_recovers(tmp_path: Path) -> None:
    """It begins once more, in a term after all before."""
    folder = replica(tmp_path)
    damage(folder, 30)
    open_replica(folder)
    damage(folder, 25)
    state = open_replica(folder).hard_state
    assert state.recovering == FLOOR + TERMS_RESERVED + 1


@pytest.mark.parametrize("kept", [None, 0, b"rubbish"])
def test_without_a_known_term_the_start_is_refused(tmp_path: Path, kept: bytes | int | None) -> None:
    """It could vote twice in one; one that was the only member has nobody to ask."""
    folder = make_replica(tmp_path / "data", APPLIED, THREE)
    if isinstance(kept, bytes):
        folder.reach.write_bytes(kept)
    elif kept is not None:
        reach = HighWaterMarkFile(folder.reach)
        for sole in (False, True):
            reach.want(Term(2), sole=sole)
            reach.begin(WalEnd(1, 1 << 20))
    damage(folder, 30)
    with pytest.raises(CorruptWal, match="remove it from the cluster"):
        open_replica(folder)
    assert not (folder.path / "damaged").exists()


@pytest.mark.parametrize("renames", range(8))
def test_an_interruption_leaves_either_the_damage_or_the_mark(
    tmp_path: Path, renames: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Wherever the process or the power ends between two names, the node never comes back with a say."""
    folder = replica(tmp_path)
    damage(folder, 30)
    with killed_after_renames(renames):
        open_replica(folder)
    recovery = open_replica(folder)
    assert recovery.hard_state.recovering == recovery.hard_state.term >= FLOOR
    assert recovery.hard_state.vote == NodeId(0)
    assert recovery.base_index + len(recovery.entries) == 29
