"""A replica whose damaged log may have held acknowledged entries keeps the intact part, and restarts without a vote."""

import random
import shutil
from pathlib import Path

import pytest

from dwd.model.errors import CorruptWal
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.ports import WalEnd
from dwd.raft.log_loss_recovery import TERMS_RESERVED
from dwd.raft.record import encode_record
from dwd.raft.types import NOBODY, Entry, EntryKind, HardState
from dwd.storage.metastore.high_water_mark import HighWaterMarkFile
from dwd.storage.metastore.wal_file import open_wal
from dwd.system.host.data_dir import DataDirectory
from tests.unit.storage.metastore.replica_directory import (
    RECORDS,
    THREE,
    VOLUME,
    VOTE,
    damage,
    killed_after_renames,
    make_replica,
    open_replica,
)
from tests.unit.storage.metastore.replicas import APPLIED, FLOOR, applied_index_of, replica


@pytest.mark.parametrize("damaged", [APPLIED + 1, 30, RECORDS])
def test_intact_entries_before_the_damage_are_kept(tmp_path: Path, damaged: int) -> None:
    """The node restarts in an unused term, without a vote, and knows its members. A second start gives the same."""
    data_dir = replica(tmp_path)
    damage(data_dir, damaged)
    for _ in range(2):
        recovery = open_replica(data_dir)
        state = recovery.hard_state
        assert recovery.base_index + len(recovery.entries) == damaged - 1
        assert (state.term, state.vote, state.recovering) == (FLOOR, NOBODY, FLOOR)
        assert state.configurations[-1].configuration == THREE
    assert applied_index_of(data_dir) == APPLIED
    assert (data_dir.path / "damaged" / "wal").is_dir()
    assert HighWaterMarkFile(data_dir.high_water_mark).kept.bound >= FLOOR


def test_the_intact_run_around_the_applied_index_is_kept(tmp_path: Path) -> None:
    """Earlier entries are already in the state. Later ones follow a gap."""
    data_dir = replica(tmp_path)
    for index in (5, 30, 33):
        damage(data_dir, index)
    recovery = open_replica(data_dir)
    assert 5 < recovery.base_index <= APPLIED
    assert recovery.base_index + len(recovery.entries) == 29
    assert recovery.hard_state.recovering == FLOOR


def test_a_missing_log_resets_the_replica_to_an_empty_state(tmp_path: Path) -> None:
    """It is unknown which entry would follow the existing state, so the store is quarantined."""
    data_dir = replica(tmp_path)
    shutil.rmtree(data_dir.wal)
    recovery = open_replica(data_dir)
    assert (recovery.base_index, recovery.entries, recovery.hard_state.recovering) == (0, [], FLOOR)
    assert applied_index_of(data_dir) == 0
    assert (data_dir.path / "damaged" / "store" / data_dir.store.name).is_file()
    assert open_replica(data_dir).hard_state.recovering == FLOOR


@pytest.mark.parametrize(("cut", "left"), [(7, 0), (25, 24), (35, 34)])
def test_a_truncated_log_is_detected_by_its_high_water_mark(tmp_path: Path, cut: int, left: int) -> None:
    """The file alone looks like a shorter log. The applied index may be before or after the cut."""
    data_dir = replica(tmp_path)
    (path,) = data_dir.wal.glob("*.wal")
    raw = path.read_bytes()
    path.write_bytes(raw[: raw.index(b"command %d " % cut) // 4096 * 4096])
    for _ in range(2):
        recovery = open_replica(data_dir)
        assert recovery.hard_state.recovering == FLOOR
        assert recovery.base_index + len(recovery.entries) == left


def with_last_record(path: Path, data: bytes) -> tuple[DataDirectory, Path, int]:
    """Return the data directory, log file and record offset of a replica that has acknowledged one more command."""
    data_dir = replica(path)
    wal, _ = open_wal(data_dir.wal, VOLUME)
    entry = Entry(Term(2), LogIndex(RECORDS + 1), EntryKind.COMMAND, data)
    wal.append(encode_record(HardState(Term(2), VOTE, LogIndex(RECORDS)), [entry]))
    wal.close()
    (file,) = data_dir.wal.glob("*.wal")
    return data_dir, file, (RECORDS + 1) * 4096


def overwrite(file: Path, at: int, data: bytes) -> None:
    """Overwrite part of a file, as a failing disk would."""
    with file.open("r+b") as opened:
        opened.seek(at)
        opened.write(data)


def test_zeros_in_the_last_command_do_not_disguise_damage_as_a_torn_write(tmp_path: Path) -> None:
    """Small files are stored verbatim in the log, including their zero pages."""
    data_dir, file, at = with_last_record(tmp_path, b"a" * 100 + bytes(2000) + b"a" * 100)
    overwrite(file, at + 100, b"c")
    assert open_replica(data_dir).hard_state.recovering == FLOOR


def test_earlier_damage_does_not_hide_an_overwritten_last_record(tmp_path: Path) -> None:
    """The earlier damage alone could be skipped, and the node would vote without an entry that it acknowledged."""
    data_dir, file, at = with_last_record(tmp_path, b"a" * 100)
    damage(data_dir, 5)
    overwrite(file, at, random.Random(1).randbytes(512))
    recovery = open_replica(data_dir)
    assert (recovery.last_index, recovery.hard_state.recovering) == (RECORDS, FLOOR)


@pytest.mark.parametrize("length", [100, 3000])
def test_garbage_in_the_header_of_the_last_record_is_damage(tmp_path: Path, length: int) -> None:
    """It does not resemble a record, but a torn write would have left a header or zeros there."""
    data_dir, file, at = with_last_record(tmp_path, b"a" * length)
    overwrite(file, at, random.Random(length).randbytes(512))
    recovery = open_replica(data_dir)
    assert (recovery.last_index, recovery.hard_state.recovering) == (RECORDS, FLOOR)


@pytest.mark.parametrize(
    ("offset", "leftover"),
    [(0, bytes(512)), (0, bytes(4096)), (512, bytes(512)), (4096, bytes(4096)), (0, b"\1" + bytes(8191))],
    ids=["header", "first page", "sector", "last page", "a bit where nothing was written"],
)
def test_a_torn_write_does_not_cost_the_node_its_vote(tmp_path: Path, offset: int, leftover: bytes) -> None:
    """All nodes may lose power at once."""
    data_dir, file, at = with_last_record(tmp_path, b"a" * 1000 + bytes(2000) + b"a" * 3000)
    overwrite(file, at + offset, leftover)
    recovery = open_replica(data_dir)
    assert (recovery.last_index, recovery.hard_state.vote, recovery.hard_state.recovering) == (RECORDS, VOTE, 0)


def test_the_replica_is_reset_if_its_store_is_damaged_too(tmp_path: Path) -> None:
    """The leader's snapshot restores everything."""
    data_dir = replica(tmp_path)
    damage(data_dir, 30)
    data_dir.store.write_bytes(b"x" * 8192)
    recovery = open_replica(data_dir)
    assert (recovery.base_index, recovery.hard_state.recovering, applied_index_of(data_dir)) == (0, FLOOR, 0)


def test_damage_during_recovery_restarts_it_in_a_higher_term(tmp_path: Path) -> None:
    data_dir = replica(tmp_path)
    damage(data_dir, 30)
    open_replica(data_dir)
    damage(data_dir, 25)
    state = open_replica(data_dir).hard_state
    assert state.recovering == FLOOR + TERMS_RESERVED + 1


@pytest.mark.parametrize("mark", [None, 0, b"rubbish"])
def test_startup_is_refused_without_a_usable_high_water_mark(tmp_path: Path, mark: bytes | int | None) -> None:
    """The node could vote twice in one term. A former sole member has no peer to recover from."""
    data_dir = make_replica(tmp_path / "data", APPLIED, THREE)
    if isinstance(mark, bytes):
        data_dir.high_water_mark.write_bytes(mark)
    elif mark is not None:
        mark_file = HighWaterMarkFile(data_dir.high_water_mark)
        for sole in (False, True):
            mark_file.want(Term(2), sole=sole)
            mark_file.begin(WalEnd(1, 1 << 20))
    damage(data_dir, 30)
    with pytest.raises(CorruptWal, match="remove it from the cluster"):
        open_replica(data_dir)
    assert not (data_dir.path / "damaged").exists()


@pytest.mark.parametrize("renames", range(8))
def test_an_interrupted_recovery_never_restores_the_vote(
    tmp_path: Path, renames: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A kill or power loss between any two renames leaves either the damage or the recovering flag."""
    data_dir = replica(tmp_path)
    damage(data_dir, 30)
    with killed_after_renames(renames):
        open_replica(data_dir)
    recovery = open_replica(data_dir)
    assert recovery.hard_state.recovering == recovery.hard_state.term >= FLOOR
    assert recovery.hard_state.vote == NodeId(0)
    assert recovery.base_index + len(recovery.entries) == 29
