"""Two data regions and a witness, with one data region lost: one case per row of the table in the manual."""

from itertools import permutations
from pathlib import Path
from typing import Final

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.geo.core.divergence import to_keep
from dwd.geo.failover.witness_catchup import WitnessCatchup
from dwd.geo.replication.backfill import Backfiller
from dwd.geo.replication.write_quorum import WriteQuorum
from dwd.model.errors import Unreachable
from dwd.model.ids import ROOT
from dwd.model.region import DATA_UNCONFIRMED, GeoLevel
from dwd.statemachine.geo import primary_change, witness_log
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import FileData, Replicate, SetAttributes, StoreData
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import RegionRecord
from dwd.statemachine.schema.region_commands import Acked
from dwd.statemachine.schema.state import State
from tests.unit.geo.groups import settings_of
from tests.unit.geo.region_world import TrioClock
from tests.unit.geo.replication.lost_secondary import secondary_lost, write_file
from tests.unit.statemachine.geo.sites import cursor, ship

_DOCUMENT: Final = Path(__file__).parents[4] / "docs/concepts/geo-replication.md"
_WRITES: Final = {  # the file, and the offset
    "at level eventual or local": (b"near", 0),
    "at level quorum, where the file had no data": (b"far", 3),
    "at level quorum, over existing data": (b"far", 0),
}


def table_rows() -> list[tuple[str, ...]]:
    """Return the rows of the table in the manual."""
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in _DOCUMENT.read_text().splitlines()]
    return [tuple(row) for row in rows if len(row) == 4 and row[0] in _WRITES]


def test_the_table_has_a_row_for_every_kind_of_write() -> None:
    """Rewording the table must not leave a case untested."""
    assert [row[0] for row in table_rows()] == list(_WRITES)


@pytest.mark.parametrize(("write", "write_outcome", "other_changes", "content_after_failover"), table_rows())
async def test_writes_behave_as_the_table_documents(
    write: str, write_outcome: str, other_changes: str, content_after_failover: str, autojump_clock: MockClock
) -> None:
    """The secondary then returns, and the primary is lost before it catches up. No acknowledged change is lost."""
    async with secondary_lost() as (world, files):
        primary, other, _ = world.regions.values()
        name, offset = _WRITES[write]
        assert await write_file(primary, files[name], offset, b"NEW") == (write_outcome == "is acknowledged")
        small = StoreData(None, (FileData(files[b"far"], (), ((6, b"!"),)),))
        assert await primary.make(b"named") == await primary.change(small) == (other_changes == "continue")
        world.lost = {primary.site.region}
        await trio.sleep(60)
        assert other.holds
        assert (other.site.find(b"named") is not None) == (other_changes == "continue")
        assert other.site.read(files[b"far"], 0, 3) == b"old"
        assert other.site.read(files[b"far"], 6) == (b"!" if other_changes == "continue" else b"")
        assert (
            other.site.read(files[name], offset, 3) == {"missing": b"???", "unchanged": b"old"}[content_after_failover]
        )
        other.site.check()
        await trio.sleep(1)
        world.lost.clear()
        await Backfiller(other.source(primary.site.region)).repair()
        assert (
            other.site.read(files[name], offset, 3) == {"missing": b"NEW", "unchanged": b"old"}[content_after_failover]
        )


@pytest.mark.parametrize(("write", "other_changes"), [row[::2] for row in table_rows()])
async def test_the_table_holds_after_a_restart(write: str, other_changes: str, autojump_clock: MockClock) -> None:
    """The writes that block other changes are recovered from the outbox."""
    async with secondary_lost(fails_over=False) as (world, files):
        primary, (name, offset) = next(iter(world.regions.values())), _WRITES[write]
        primary.site.write(files[name], offset, b"NEW")
        primary.levels = WriteQuorum(primary.site.state, TrioClock(), is_alone=lambda: True)
        assert await primary.make(b"named") == (other_changes == "continue")


async def test_catch_up_passes_more_writes_than_fit_in_one_reply(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """An acknowledged change follows those writes."""
    monkeypatch.setattr(witness_log, "_HANDOVER_ROWS_MAX", 2)
    async with secondary_lost() as (world, files):
        primary, other, _ = world.regions.values()
        for offset in range(5):
            assert await write_file(primary, files[b"near"], offset, b"N")
        assert await primary.make(b"named")
        world.lost = {primary.site.region}
        await trio.sleep(60)
        assert other.holds
        assert other.site.find(b"named") is not None


async def test_passed_data_is_not_acknowledged_in_a_later_epoch(autojump_clock: MockClock) -> None:
    """The secondary passed the write without its data and lost the election, so its ack does not cover the data."""
    async with secondary_lost(fails_over=False) as (world, files), trio.open_nursery() as nursery:
        primary, other, witness = world.regions.values()

        async def pass_the_write() -> None:
            await trio.sleep(1)
            assert await primary.make(b"named")
            world.lost = {primary.site.region}
            await WitnessCatchup(other.metadata, other.calls, primary.site.region).inherit(
                [witness.site.region], include_passable=True
            )
            region_rows.put_realm(primary.site.state, replace(primary.realm, epoch=3))
            await primary.metadata.perform(Acked(other.site.region, cursor(other.site, primary.site)))

        nursery.start_soon(pass_the_write)
        assert not await write_file(primary, files[b"far"], 3, b"NEW")


async def test_a_trailing_unacknowledged_write_is_not_taken_from_the_witness(autojump_clock: MockClock) -> None:
    """No later change was acknowledged, so the file stays intact."""
    async with secondary_lost() as (world, files):
        primary, other, _ = world.regions.values()
        assert not await write_file(primary, files[b"far"], 3, b"NEW")
        world.lost = {primary.site.region}
        await trio.sleep(60)
        assert other.holds
        assert other.site.read(files[b"far"]) == b"old"


async def test_a_region_cut_off_only_from_the_primary_passes_no_writes(autojump_clock: MockClock) -> None:
    """It reaches the witness but cannot win an election, so its acks must still mean that it has the data."""
    async with secondary_lost() as (world, files):
        primary, other, _ = world.regions.values()
        world.part(primary.site.region, other.site.region)
        world.lost.clear()
        assert await write_file(primary, files[b"near"], 0, b"NEW")
        assert await primary.make(b"named")
        await trio.sleep(60)
        assert other.site.read(files[b"near"]) == b"old"


async def test_a_manually_promoted_region_catches_up_from_the_witness(autojump_clock: MockClock) -> None:
    """The report warns that data is missing."""
    async with secondary_lost(fails_over=False) as (world, files):
        primary, other, _ = world.regions.values()
        assert await write_file(primary, files[b"near"], 0, b"NEW")
        assert await primary.make(b"named")
        world.lost = {primary.site.region}
        catchup, before = WitnessCatchup(other.metadata, other.calls, primary.site.region), other.site.rows()
        predicted = await catchup.would_reach(world.regions)
        await settings_of(other.site, other.calls).promote("", "", force=False, dry_run=True)
        assert other.site.rows() == before
        report = await settings_of(other.site, other.calls).promote("", "", force=False, dry_run=False)
        assert predicted == dict(primary_change.seen(other.site.state))[primary.site.region]
        assert other.site.find(b"named", ROOT) is not None
        assert "`dwd fsck` lists the files" in report.warning


async def test_the_old_primary_exports_a_file_whose_data_the_new_one_lacks(autojump_clock: MockClock) -> None:
    """Its only unreplicated change is the mode, but a full resync will replace the file with the new primary's."""
    async with secondary_lost() as (world, files):
        primary, other, _ = world.regions.values()
        assert not await write_file(primary, files[b"far"], 3, b"NEW")
        assert await primary.make(b"named")
        world.lost = {primary.site.region}
        assert not await primary.change(SetAttributes(files[b"far"], mode=0o600))
        await trio.sleep(60)
        ship(other.site, primary.site)
        assert to_keep(primary.site.state, primary.realm) == {files[b"far"]}


async def test_an_older_witness_does_not_acknowledge_changes_after_a_write(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """It would vote for a primary that lacks the changes after the write."""
    monkeypatch.setattr(witness_log, "all_apply_as", lambda *_: False)
    async with secondary_lost(fails_over=False) as (world, files):
        primary = next(iter(world.regions.values()))
        assert await primary.make(b"before")
        assert await write_file(primary, files[b"near"], 0, b"NEW")
        assert not await primary.make(b"behind")
        world.lost.clear()
        assert await primary.make(b"again")


@pytest.mark.parametrize("is_replayed", [False, True])
async def test_an_upgraded_witness_counts_as_older_until_old_entries_are_gone(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, *, is_replayed: bool
) -> None:
    """In entries from before the upgrade, it treats a write as not passable and would vote accordingly."""
    async with secondary_lost(fails_over=False) as (world, files):
        primary, other, witness = world.regions.values()
        keep = witness_log.keep

        def keep_as_older_version(state: State, origin: RegionRecord, op: Replicate) -> Done:
            entries = tuple(replace(shipped, passable=False) for shipped in op.entries)
            done = keep(state, origin, Replicate(op.region, op.after, entries, op.upto, op.everywhere))
            now = region_rows.find_region(state, origin.id)
            assert now is not None
            region_rows.put_region(state, now if is_replayed else replace(now, marks=now.marks[:1]))
            return done

        with monkeypatch.context() as older:
            older.setattr(witness_log, "keep", keep_as_older_version)
            older.setattr(witness_log, "all_apply_as", lambda *_: is_replayed)
            assert await write_file(primary, files[b"near"], 0, b"NEW")
            await trio.sleep(5)
        assert not await primary.make(b"behind")
        world.lost.clear()
        assert await primary.make(b"again")
        await trio.sleep(10)
        world.lost = {other.site.region}
        assert await write_file(primary, files[b"near"], 0, b"new")
        assert await primary.make(b"named")
        world.lost = {primary.site.region}
        await WitnessCatchup(other.metadata, other.calls, primary.site.region).inherit(
            [witness.site.region], include_passable=True
        )
        assert other.site.find(b"named") is not None


async def test_a_witness_honors_its_acks_while_a_node_joins_it(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """The version of a node that has never started is unknown."""
    async with secondary_lost() as (world, files):
        primary, other, _ = world.regions.values()
        assert await write_file(primary, files[b"near"], 0, b"NEW")
        assert await primary.make(b"named")
        monkeypatch.setattr(witness_log, "all_apply_as", lambda *_: False)
        assert await write_file(primary, files[b"near"], 0, b"new")
        await trio.sleep(1)
        world.lost = {primary.site.region}
        await trio.sleep(60)
        assert other.holds
        assert other.site.find(b"named") is not None


async def test_a_node_restored_from_a_snapshot_knows_the_blocking_writes(autojump_clock: MockClock) -> None:
    """It gets no notification of those commands."""
    async with secondary_lost() as (world, files):
        primary = next(iter(world.regions.values()))
        assert await primary.make(b"before")
        primary.site.write(files[b"far"], 0, b"NEW")
        assert not await primary.make(b"behind")


async def test_a_write_to_files_of_two_realms_waits_for_both(autojump_clock: MockClock) -> None:
    """The stricter level applies, whichever realm has it."""
    async with secondary_lost(fails_over=False) as (world, files):
        primary = next(iter(world.regions.values()))
        both = StoreData(None, tuple(FileData(number, (), ((0, b"!"),)) for number in files.values()))
        for levels in permutations((GeoLevel.QUORUM, GeoLevel.STRONG)):
            for realm, level in zip(list(region_rows.realms(primary.site.state).values()), levels, strict=True):
                await primary.metadata.perform(replace(shown(realm), level=level))
            assert not await primary.change(both)


async def test_nothing_is_acknowledged_once_a_new_primary_is_known(autojump_clock: MockClock) -> None:
    """This covers a mount that retries, and a promotion that is learned between a change and its quorum wait."""
    async with secondary_lost() as (world, files):
        primary, other, _ = world.regions.values()
        done = await primary.metadata.perform(
            StoreData(primary.site.segment(b"NEW"), (FileData(files[b"far"], ((3, 3, 0),)),))
        )
        assert await primary.make(b"named")
        world.lost = {primary.site.region}
        await trio.sleep(60)
        ship(other.site, primary.site)
        assert other.site.read(files[b"far"]) == b"old???"
        assert primary.levels.is_far(done)
        with pytest.raises(Unreachable, match="another region has become the primary"):
            await primary.levels.reached(done)


async def test_fsync_fails_while_a_failover_could_undo_a_visible_change(autojump_clock: MockClock) -> None:
    async with secondary_lost() as (world, files):
        primary, other, _ = world.regions.values()
        assert await primary.make(b"confirmed")
        await primary.levels.confirm(ROOT)
        world.lost = {primary.site.region}
        assert not await primary.make(b"unconfirmed")
        await primary.levels.confirm(files[b"near"])
        with pytest.raises(Unreachable, match="not confirmed"):
            await primary.levels.confirm(ROOT)
        assert other.holds
        ship(other.site, primary.site)
        with pytest.raises(Unreachable, match="another region"):
            await primary.levels.confirm(ROOT)


async def test_a_write_whose_data_is_unconfirmed_reports_that(autojump_clock: MockClock) -> None:
    async with secondary_lost() as (world, files):
        primary, *_ = world.regions.values()
        assert not await write_file(primary, files[b"far"], 3, b"NEW")
        with pytest.raises(Unreachable, match=DATA_UNCONFIRMED):
            await primary.levels.confirm(files[b"far"])


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_later_small_change_does_not_let_fsync_confirm_a_large_write(restarts, autojump_clock):
    async with secondary_lost(fails_over=False) as (world, files):
        primary, number = next(iter(world.regions.values())), files[b"far"]
        await primary.levels.confirm(number)
        assert not await write_file(primary, number, 3, b"NEW")
        assert await primary.change(StoreData(None, (FileData(number, (), ((6, b"!"),)),)))
        if restarts:
            primary.levels = WriteQuorum(primary.site.state, TrioClock(), is_alone=lambda: True)
        await primary.levels.confirm(ROOT)
        with pytest.raises(Unreachable, match="store file data"):
            await primary.levels.confirm(number)
        with pytest.raises(Unreachable, match="store file data"):
            await primary.levels.confirm_all()


async def test_writes_at_level_local_do_not_fail_a_sync_at_level_quorum(autojump_clock, monkeypatch):
    monkeypatch.setattr("dwd.geo.replication.write_quorum._PASSABLE_WRITES_MAX", 0)
    async with secondary_lost(fails_over=False) as (world, files):
        primary = next(iter(world.regions.values()))
        assert await write_file(primary, files[b"near"], 3, b"NEW")
        assert await primary.change(StoreData(None, (FileData(files[b"far"], (), ((6, b"!"),)),)))
        await primary.levels.confirm(files[b"far"])
        await primary.levels.confirm_all()
