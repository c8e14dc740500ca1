"""Two data regions and a witness, with one data region lost: one case per row of the table in the manual."""

import stat
from itertools import permutations
from pathlib import Path
from typing import Final
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from dwd.geo.failover.witness_catchup import WitnessCatchup
from dwd.geo.replication import write_quorum
from dwd.model.errors import Unreachable
from dwd.model.region import DATA_UNCONFIRMED, GeoLevel
from dwd.statemachine.geo import primary_change, witness_log
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import FileData, Replicate, SetAttributes, StoreData
from dwd.statemachine.schema.region_commands import Acked
from tests.cluster.simulated import in_background
from tests.system_simulation.machine.scheduler import sleep
from tests.system_simulation.nodes import wait_until
from tests.system_simulation.scripted import simulated
from tests.unit.geo.daemons import hang, lose, part, restore_links, settle, start_regions

_DOCUMENT: Final = Path(__file__).parents[4] / "docs/concepts/geo-replication.md"
NEAR, FAR = "/local/near", "/far"  # at level local, and at level quorum
_WRITES: Final = {  # the file, and the offset
    "at level eventual or local": (NEAR, 0),
    "at level quorum, where the file had no data": (FAR, 3),
    "at level quorum, over existing data": (FAR, 0),
}


def table_rows() -> list[tuple[str, ...]]:
    """Return the rows of the table in the manual."""
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in _DOCUMENT.read_text().splitlines()]
    return [tuple(row) for row in rows if len(row) == 4 and row[0] in _WRITES]


def _secondary_lost(*, fails_over=True):
    """Start the regions with both files replicated, and then lose the secondary."""
    regions = primary, other, _ = start_regions("east", "west", "witness", level="quorum")
    assert primary.make("/local", stat.S_IFDIR)
    primary.dwd("geo level", "/local", "local")
    if fails_over:
        primary.dwd("geo failover", "/", "on")
    assert all(primary.make(path) and primary.write(path, b"old") for path in (NEAR, FAR))
    settle(*regions)
    lose(other)
    return regions


def _fail_over(primary, other):
    lose(primary)
    wait_until(lambda: other.holds, "the secondary is elected", 60)


def _catch_up(other, primary, witness):
    lose(primary)
    wait_until(lambda: not other.row_of(witness)["problem"], "the witness is reachable")
    catchup = WitnessCatchup(other.metadata, other.geo.profiles, primary.id)
    other.run(lambda: catchup.inherit([witness.id], include_passable=True))


def _fsync(region, path=None):
    """Wait as an fsync without data does, or as syncfs does if there is no path. Raises Unreachable."""
    levels = region.geo.levels
    region.run(*((levels.confirm, region.find(path)) if path else (levels.confirm_all,)))


def test_the_table_has_a_row_for_every_kind_of_write() -> None:
    """Rewording the table must not leave a case untested."""
    assert [row[0] for row in table_rows()] == list(_WRITES)


@pytest.mark.parametrize(
    ("write", "write_outcome", "other_changes", "after_failover"),
    [pytest.param(*row, marks=() if "had no data" in row[0] else pytest.mark.long) for row in table_rows()],
)
@simulated
def test_writes_behave_as_the_table_documents(write, write_outcome, other_changes, after_failover):
    """The secondary then returns, and the primary is lost before it catches up. No acknowledged change is lost."""
    (primary, other, _), (path, offset), continues = _secondary_lost(), _WRITES[write], other_changes == "continue"
    assert primary.write(path, b"NEW", offset) == (write_outcome == "is acknowledged")
    assert primary.make("/named") == primary.write_inline(FAR, b"!", 6) == continues
    _fail_over(primary, other)
    assert bool(other.find("/named")) == continues
    assert (other.read(FAR)[:3], other.read(FAR)[6:]) == (b"old", b"!" * continues)
    assert other.read(path)[offset:][:3] == {"missing": b"???", "unchanged": b"old"}[after_failover]
    assert not other.damage()
    restore_links()
    settle(primary, other)
    expected = {"missing": b"NEW", "unchanged": b"old"}[after_failover]
    wait_until(lambda: other.read(path)[offset:][:3] == expected, "the old primary has supplied missing data")


@pytest.mark.long
@pytest.mark.parametrize(("write", "other_changes"), [row[::2] for row in table_rows()])
@simulated
def test_the_table_holds_after_a_restart(write, other_changes):
    """The writes that block other changes are recovered from the outbox."""
    (primary, *_), (path, offset) = _secondary_lost(fails_over=False), _WRITES[write]
    primary.begin_write(path, b"NEW", offset)
    primary.restart()
    assert primary.make("/named") == (other_changes == "continue")


@pytest.mark.long
@simulated
def test_catch_up_passes_more_writes_than_fit_in_one_reply():
    """An acknowledged change follows those writes."""
    witness_log._HANDOVER_ROWS_MAX = 2
    primary, other, _ = _secondary_lost()
    assert all(primary.write(NEAR, b"N", offset) for offset in range(5))
    assert primary.make("/named")
    _fail_over(primary, other)
    assert other.find("/named")


@pytest.mark.long
@simulated
def test_passed_data_is_not_acknowledged_in_a_later_epoch():
    """The secondary passed the write without its data and lost the election, so its ack does not cover the data."""
    primary, other, witness = _secondary_lost(fails_over=False)
    is_acknowledged = in_background(primary.write, FAR, b"NEW", 3)
    sleep(1)
    assert primary.make("/named")
    _catch_up(other, primary, witness)
    primary.alter_realm(epoch=3)
    assert primary.geo.levels._wakeup.statistics().tasks_waiting
    primary.perform(Acked(other.id, other.record_of(primary).applied))
    assert not is_acknowledged()


@pytest.mark.long
@simulated
def test_a_trailing_unacknowledged_write_is_reported_by_fsync_and_not_taken_from_the_witness():
    """No later change was acknowledged, so the file stays intact."""
    primary, other, _ = _secondary_lost()
    assert not primary.write(FAR, b"NEW", 3)
    with pytest.raises(Unreachable, match=DATA_UNCONFIRMED):
        _fsync(primary, FAR)
    _fail_over(primary, other)
    assert other.read(FAR) == b"old"


@pytest.mark.long
@simulated
def test_a_region_cut_off_only_from_the_primary_passes_no_writes():
    """It reaches the witness but cannot win an election, so its acks must still mean that it has the data."""
    primary, other, _ = _secondary_lost()
    restore_links()
    part(primary, other)
    assert primary.write(NEAR, b"NEW")
    assert primary.make("/named")
    sleep(60)
    assert other.read(NEAR) == b"old"


@pytest.mark.long
@simulated
def test_a_manually_promoted_region_catches_up_from_the_witness():
    """The report warns that data is missing. A dry run predicts the position, and changes nothing."""
    primary, other, witness = _secondary_lost(fails_over=False)
    assert primary.write(NEAR, b"NEW")
    assert primary.make("/named")
    lose(primary)
    predicted = other.run(WitnessCatchup(other.metadata, other.geo.profiles, primary.id).would_reach, [witness.id])
    before = other.record_of(primary), other.realm
    other.dwd("region promote", "--dry-run")
    assert (other.find("/named"), other.record_of(primary), other.realm) == (None, *before)
    assert "`dwd fsck` lists the files" in other.dwd("region promote")["warning"]
    assert predicted == dict(other.run(primary_change.seen, other.state))[primary.id]
    assert other.find("/named")


@pytest.mark.long
@simulated
def test_the_old_primary_exports_a_file_whose_data_the_new_one_lacks():
    """Its only unreplicated change is the mode, but a full resync will replace the file with the new primary's."""
    primary, other, _ = _secondary_lost()
    primary.begin_write(FAR, b"NEW", 3)
    assert primary.make("/named")
    lose(primary)
    primary.perform(SetAttributes(primary.find(FAR), mode=0o600))
    _fail_over(primary, other)
    restore_links()
    wait_until(lambda: primary.realm.primary == other.id and primary.realm.diverged_after is None, "it has resynced")
    (copy,) = primary.nodes[0].data.glob("unshipped/realm-*/*")
    assert (copy.name, copy.read_bytes()) == ("far", b"oldNEW")


@pytest.mark.long
@simulated
def test_an_older_witness_does_not_acknowledge_changes_after_a_write():
    """It would vote for a primary that lacks the changes after the write."""
    witness_log.all_apply_as = lambda *_: False
    primary, *_ = _secondary_lost(fails_over=False)
    assert primary.make("/before")
    assert primary.write(NEAR, b"NEW")
    assert not primary.make("/behind")
    restore_links()
    assert primary.make("/again")


@pytest.mark.long
@pytest.mark.parametrize("is_replayed", [False, True])
@simulated
def test_an_upgraded_witness_counts_as_older_until_old_entries_are_gone(is_replayed):
    """In entries from before the upgrade, it treats a write as not passable and would vote accordingly."""
    (primary, other, witness), keep = _secondary_lost(fails_over=False), witness_log.keep

    def keep_as_older_version(state, origin, op):
        entries = tuple(replace(shipped, passable=False) for shipped in op.entries)
        done = keep(state, origin, Replicate(op.region, op.after, entries, op.upto, op.everywhere))
        now = region_rows.find_region(state, origin.id)
        region_rows.put_region(state, now if is_replayed else replace(now, marks=now.marks[:1]))
        return done

    with patch.multiple(witness_log, keep=keep_as_older_version, all_apply_as=lambda *_: is_replayed):
        assert primary.write(NEAR, b"NEW")
        sleep(5)
    assert not primary.make("/behind")
    restore_links()
    assert primary.make("/again")
    sleep(15)
    lose(other)
    assert primary.write(NEAR, b"new")
    assert primary.make("/named")
    _catch_up(other, primary, witness)
    assert other.find("/named")


@pytest.mark.long
@simulated
def test_a_witness_honors_its_acks_while_a_node_joins_it():
    """The version of a node that has never started is unknown."""
    primary, other, _ = _secondary_lost()
    assert primary.write(NEAR, b"NEW")
    assert primary.make("/named")
    witness_log.all_apply_as = lambda *_: False
    assert primary.write(NEAR, b"new")
    sleep(1)
    _fail_over(primary, other)
    assert other.find("/named")


@pytest.mark.long
@simulated
def test_a_node_restored_from_a_snapshot_knows_the_blocking_writes():
    """It gets no notification of those commands."""
    primary, *_ = _secondary_lost()
    assert primary.make("/before")
    with patch.multiple(write_quorum.WriteQuorum, _track=Mock(), _is_blocking_write=Mock(return_value=False)):
        primary.begin_write(FAR, b"NEW")
    assert not primary.make("/behind")


@pytest.mark.long
@simulated
def test_a_write_to_files_of_two_realms_waits_for_both():
    """The stricter level applies, whichever realm has it."""
    primary, *_ = _secondary_lost(fails_over=False)
    both = StoreData(None, tuple(FileData(primary.find(path), (), ((0, b"!"),)) for path in (NEAR, FAR)))
    for levels in permutations((GeoLevel.QUORUM, GeoLevel.STRONG)):
        for realm, level in zip(list(region_rows.realms(primary.state).values()), levels, strict=True):
            primary.perform(replace(shown(realm), level=level))
        assert not primary.acknowledges(primary.perform(both))


@pytest.mark.long
@simulated
def test_nothing_is_acknowledged_once_a_new_primary_is_known():
    """This covers a mount that retries, and a promotion that is learned between a change and its quorum wait."""
    primary, other, _ = _secondary_lost()
    done = primary.begin_write(FAR, b"NEW", 3)
    assert primary.make("/named")
    _fail_over(primary, other)
    assert other.read(FAR) == b"old???"
    restore_links()
    wait_until(lambda: primary.realm.primary == other.id, "the old primary knows the new one")
    assert primary.run(primary.geo.levels.is_far, done)
    with pytest.raises(Unreachable, match="another region has become the primary"):
        primary.run(primary.geo.levels.reached, done)


@pytest.mark.long
@pytest.mark.parametrize("path", ["/", None], ids=["fsync", "syncfs"])
@simulated
def test_a_sync_fails_while_a_failover_could_undo_a_visible_change(path):
    primary, other, _ = _secondary_lost()
    assert primary.make("/confirmed")
    _fsync(primary, path)
    lose(primary)
    primary.begin_make("/unconfirmed")
    _fsync(primary, NEAR)
    with pytest.raises(Unreachable, match="not confirmed"):
        _fsync(primary, path)
    _fail_over(primary, other)
    with patch("dwd.geo.resync.client.ResyncClient.run", hang):
        restore_links()
        wait_until(lambda: primary.realm.primary == other.id, "the old primary knows the new one")
    with pytest.raises(Unreachable, match="another region"):
        _fsync(primary, path)


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True])
@simulated
def test_a_later_small_change_does_not_let_fsync_confirm_a_large_write(restarts):
    primary, *_ = _secondary_lost(fails_over=False)
    _fsync(primary, FAR)
    primary.begin_write(FAR, b"NEW", 3)
    assert primary.write_inline(FAR, b"!", 6)
    if restarts:
        primary.restart()
    _fsync(primary, "/")
    for path in (FAR, None):
        with pytest.raises(Unreachable, match="store file data"):
            _fsync(primary, path)


@pytest.mark.long
@simulated
def test_writes_at_level_local_do_not_fail_a_sync_at_level_quorum():
    write_quorum._PASSABLE_WRITES_MAX = 0
    primary, *_ = _secondary_lost(fails_over=False)
    assert primary.write(NEAR, b"NEW", 3)
    assert primary.write_inline(FAR, b"!", 6)
    _fsync(primary, FAR)
    _fsync(primary)
