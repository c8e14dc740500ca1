"""A replica's log with damage in it: gone on with where nothing that was promised is missing, and nowhere else."""

from pathlib import Path

import pytest

from dwd.model.errors import CorruptWal
from dwd.model.ids import NodeId
from dwd.raft.configuration import Configuration
from tests.unit.metastore.replica_folder import (
    RECORDS,
    THREE,
    VOTE,
    damage,
    killed_after_renames,
    make_replica,
    open_replica,
)


@pytest.mark.parametrize("damaged", [1, 12, 19])
def test_damage_before_what_the_state_has_costs_nothing(tmp_path: Path, damaged: int) -> None:
    """The log begins anew behind it, with the term and the vote, and what was there is kept aside."""
    folder = make_replica(tmp_path / "data", 20, THREE)
    damage(folder, damaged)
    recovery = open_replica(folder)
    assert (recovery.hard_state.term, recovery.hard_state.vote) == (2, VOTE)
    assert damaged < recovery.base_index <= 20
    assert recovery.base_index + len(recovery.entries) == RECORDS
    assert (folder.path / "damaged" / "wal").is_dir()
    assert open_replica(folder).base_index == recovery.base_index


@pytest.mark.parametrize("damaged", [21, 30, RECORDS])
def test_damage_of_what_may_have_been_promised_is_never_passed_over(tmp_path: Path, damaged: int) -> None:
    """Not when sound records follow, nor at the end: the start is refused, and nothing changed."""
    folder = make_replica(tmp_path / "data", 20, THREE)
    damage(folder, damaged)
    (path,) = folder.wal.glob("*.wal")
    before = path.read_bytes()
    for _ in range(2):
        with pytest.raises(CorruptWal, match=r"byte \d+: .*This cluster node .*remove it from the cluster"):
            open_replica(folder)
    assert path.read_bytes() == before
    assert not (folder.path / "restored").exists()


def test_the_entry_before_the_first_that_is_needed_must_be_sound_too(tmp_path: Path) -> None:
    """Its term is asked for: without it the log would begin nowhere."""
    folder = make_replica(tmp_path / "data", 20, THREE)
    damage(folder, 20)
    with pytest.raises(CorruptWal):
        open_replica(folder)


def test_a_group_of_one_hears_of_any_damage(tmp_path: Path) -> None:
    """Nobody else has its log: its operator decides."""
    folder = make_replica(tmp_path / "data", 20, Configuration((NodeId(1),)))
    damage(folder, 5)
    with pytest.raises(CorruptWal):
        open_replica(folder)
    (folder.path / "cluster").rmdir()
    with pytest.raises(CorruptWal, match=r"or a backup\. To restore .* run `dwd recover"):
        open_replica(folder)
    assert not (folder.path / "restored").exists()


@pytest.mark.parametrize("renames", range(6))
def test_a_salvage_that_is_interrupted_is_finished(
    tmp_path: Path, renames: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Wherever the process or the power ends between two names: no mirror is there to restore what was moved aside."""
    folder = make_replica(tmp_path / "data", 20, THREE)
    damage(folder, 12)
    with killed_after_renames(renames):
        open_replica(folder)
    recovery = open_replica(folder)
    assert recovery.base_index + len(recovery.entries) == RECORDS
    assert recovery.hard_state.vote == VOTE
