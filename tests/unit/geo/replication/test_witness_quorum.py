"""Two regions with data and a witness, and one of the two is lost: a case for each line of the table in the manual."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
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
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.region import GeoLevel
from dwd.statemachine.geo import primary_change, witness_log
from dwd.statemachine.geo.realms import next_realm, shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import FileData, Replicate, SetAttributes, StoreData
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import RegionRecord
from dwd.statemachine.schema.region_commands import Acked
from dwd.statemachine.schema.state import State
from tests.unit.geo.groups import settings_of
from tests.unit.geo.region_world import Region, TrioClock, World, pulling, running
from tests.unit.statemachine.geo.sites import cursor, enter, found, ship
from tests.unit.statemachine.volume import DIRECTORY

_DOCUMENT: Final = Path(__file__).parents[4] / "docs/concepts/geo-replication.md"
_WRITES: Final = {  # the file, and the offset
    "at level eventual or local": (b"near", 0),
    "at level quorum, where the file had no data": (b"far", 3),
    "at level quorum, over existing data": (b"far", 0),
}


def lines() -> list[tuple[str, ...]]:
    """Of the table."""
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in _DOCUMENT.read_text().splitlines()]
    return [tuple(row) for row in rows if len(row) == 4 and row[0] in _WRITES]


def test_every_write_has_its_line() -> None:
    """No case goes untested by another wording."""
    assert [line[0] for line in lines()] == list(_WRITES)


@asynccontextmanager
async def _one_is_lost(*, fails_over: bool = True) -> AsyncIterator[tuple[World, dict[bytes, InodeNumber]]]:
    """With a file at level quorum and one at level local, both of which it has. Until the end the others follow."""
    one = found()
    two = enter("two", [one])
    sites = one, two, enter("three", [one, two], witness=True)
    async with running(*sites, voters=None if fails_over else ()) as world, pulling(world):
        home, local = world.regions[one.region], one.make(b"local", DIRECTORY).number
        realm = replace(shown(home.realm), id=next_realm(one.state), root=local, level=GeoLevel.LOCAL, voters=())
        await home.metadata.perform(realm)
        files = {b"near": one.make(b"near", parent=local).number, b"far": one.make(b"far").number}
        for number in files.values():
            assert await _write(home, number, 0, b"old")
        world.lost.add(two.region)
        yield world, files


async def _write(home: Region, number: InodeNumber, offset: int, data: bytes) -> bool:
    return await home.change(StoreData(home.site.segment(data), (FileData(number, ((offset, len(data), 0),)),)))


@pytest.mark.parametrize(("write", "itself", "others", "shown_then"), lines())
async def test_line(write: str, itself: str, others: str, shown_then: str, autojump_clock: MockClock) -> None:
    """Then the other is back, and the home is lost before that has caught up. Nothing that was acknowledged goes."""
    async with _one_is_lost() as (world, files):
        home, other, _ = world.regions.values()
        name, offset = _WRITES[write]
        assert await _write(home, files[name], offset, b"NEW") == (itself == "is acknowledged")
        small = StoreData(None, (FileData(files[b"far"], (), ((6, b"!"),)),))
        assert await home.make(b"named") == await home.change(small) == (others == "continue")
        world.lost = {home.site.region}
        await trio.sleep(60)
        assert other.holds
        assert (other.site.find(b"named") is not None) == (others == "continue")
        assert other.site.read(files[b"far"], 0, 3) == b"old"
        assert other.site.read(files[b"far"], 6) == (b"!" if others == "continue" else b"")
        assert other.site.read(files[name], offset, 3) == {"missing": b"???", "unchanged": b"old"}[shown_then]
        other.site.check()
        await trio.sleep(1)
        world.lost.clear()
        await Backfiller(other.way(home.site.region)).mend()
        assert other.site.read(files[name], offset, 3) == {"missing": b"NEW", "unchanged": b"old"}[shown_then]


@pytest.mark.parametrize(("write", "others"), [line[::2] for line in lines()])
async def test_a_line_holds_after_a_start(write: str, others: str, autojump_clock: MockClock) -> None:
    """The outbox says what holds others up."""
    async with _one_is_lost(fails_over=False) as (world, files):
        home, (name, offset) = next(iter(world.regions.values())), _WRITES[write]
        home.site.write(files[name], offset, b"NEW")
        home.levels = WriteQuorum(home.site.state, TrioClock())
        assert await home.make(b"named") == (others == "continue")


async def test_more_writes_than_one_answer_has_are_passed(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """What counted stands behind them."""
    monkeypatch.setattr(witness_log, "_HANDED_MAX", 2)
    async with _one_is_lost() as (world, files):
        home, other, _ = world.regions.values()
        for offset in range(5):
            assert await _write(home, files[b"near"], offset, b"N")
        assert await home.make(b"named")
        world.lost = {home.site.region}
        await trio.sleep(60)
        assert other.holds
        assert other.site.find(b"named") is not None


async def test_bytes_are_not_acknowledged_in_a_later_epoch(autojump_clock: MockClock) -> None:
    """The other has voted, passed them by, and lost: its word that it has the command does not say that it has them."""
    async with _one_is_lost(fails_over=False) as (world, files), trio.open_nursery() as nursery:
        home, other, witness = world.regions.values()

        async def pass_them() -> None:
            await trio.sleep(1)
            assert await home.make(b"named")
            world.lost = {home.site.region}
            await WitnessCatchup(other.metadata, other.calls, home.site.region).inherit(
                [witness.site.region], passing=True
            )
            region_rows.put_realm(home.site.state, replace(home.realm, epoch=3))
            await home.metadata.perform(Acked(other.site.region, cursor(other.site, home.site)))

        nursery.start_soon(pass_them)
        assert not await _write(home, files[b"far"], 3, b"NEW")


async def test_a_last_write_is_not_inherited(autojump_clock: MockClock) -> None:
    """Nothing behind it has counted: the file stays whole."""
    async with _one_is_lost() as (world, files):
        home, other, _ = world.regions.values()
        assert not await _write(home, files[b"far"], 3, b"NEW")
        world.lost = {home.site.region}
        await trio.sleep(60)
        assert other.holds
        assert other.site.read(files[b"far"]) == b"old"


async def test_a_region_that_is_only_cut_off_passes_nothing(autojump_clock: MockClock) -> None:
    """It reaches the witness, and would not win: its word to the home must go on meaning that it has the bytes."""
    async with _one_is_lost() as (world, files):
        home, other, _ = world.regions.values()
        world.part(home.site.region, other.site.region)
        world.lost.clear()
        assert await _write(home, files[b"near"], 0, b"NEW")
        assert await home.make(b"named")
        await trio.sleep(60)
        assert other.site.read(files[b"near"]) == b"old"


async def test_who_is_promoted_by_hand_has_what_the_witness_has(autojump_clock: MockClock) -> None:
    """And is told that bytes are missing."""
    async with _one_is_lost(fails_over=False) as (world, files):
        home, other, _ = world.regions.values()
        assert await _write(home, files[b"near"], 0, b"NEW")
        assert await home.make(b"named")
        world.lost = {home.site.region}
        heir, before = WitnessCatchup(other.metadata, other.calls, home.site.region), other.site.rows()
        foreseen = await heir.would_reach(world.regions)
        await settings_of(other.site, other.calls).promote("", "", force=False, dry_run=True)
        assert other.site.rows() == before
        report = await settings_of(other.site, other.calls).promote("", "", force=False, dry_run=False)
        assert foreseen == dict(primary_change.seen(other.site.state))[home.site.region]
        assert other.site.find(b"named", ROOT) is not None
        assert "`dwd fsck` lists the files" in report.warning


async def test_the_old_home_keeps_a_file_whose_bytes_the_new_one_misses(autojump_clock: MockClock) -> None:
    """Though all that it had not shipped is another mode: a whole sync will put the new home's file in its place."""
    async with _one_is_lost() as (world, files):
        home, other, _ = world.regions.values()
        assert not await _write(home, files[b"far"], 3, b"NEW")
        assert await home.make(b"named")
        world.lost = {home.site.region}
        assert not await home.change(SetAttributes(files[b"far"], mode=0o600))
        await trio.sleep(60)
        ship(other.site, home.site)
        assert to_keep(home.site.state, home.realm) == {files[b"far"]}


async def test_an_older_witness_counts_as_before(monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock) -> None:
    """It would vote for a home that lacks what follows the write."""
    monkeypatch.setattr(witness_log, "all_apply_as", lambda *_: False)
    async with _one_is_lost(fails_over=False) as (world, files):
        home = next(iter(world.regions.values()))
        assert await home.make(b"before")
        assert await _write(home, files[b"near"], 0, b"NEW")
        assert not await home.make(b"behind")
        world.lost.clear()
        assert await home.make(b"again")


@pytest.mark.parametrize("is_replayed", [False, True])
async def test_a_witness_that_was_older_counts_as_an_older_one(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, *, is_replayed: bool
) -> None:
    """While it keeps what it logged then: it takes the write for one that is not passable, and would vote so."""
    async with _one_is_lost(fails_over=False) as (world, files):
        home, other, witness = world.regions.values()
        keep = witness_log.keep

        def keep_as_then(state: State, origin: RegionRecord, op: Replicate) -> Done:
            entries = tuple(replace(one, passable=False) for one in op.entries)
            done = keep(state, origin, Replicate(op.region, op.after, entries, op.upto, op.everywhere))
            now = region_rows.find_region(state, origin.id)
            assert now is not None
            region_rows.put_region(state, now if is_replayed else replace(now, marks=now.marks[:1]))
            return done

        with monkeypatch.context() as older:
            older.setattr(witness_log, "keep", keep_as_then)
            older.setattr(witness_log, "all_apply_as", lambda *_: is_replayed)
            assert await _write(home, files[b"near"], 0, b"NEW")
            await trio.sleep(5)
        assert not await home.make(b"behind")
        world.lost.clear()
        assert await home.make(b"again")
        await trio.sleep(10)
        world.lost = {other.site.region}
        assert await _write(home, files[b"near"], 0, b"new")
        assert await home.make(b"named")
        world.lost = {home.site.region}
        await WitnessCatchup(other.metadata, other.calls, home.site.region).inherit([witness.site.region], passing=True)
        assert other.site.find(b"named") is not None


async def test_a_witness_stands_by_its_word_while_a_node_joins_it(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """Of one that was never started no version is known."""
    async with _one_is_lost() as (world, files):
        home, other, _ = world.regions.values()
        assert await _write(home, files[b"near"], 0, b"NEW")
        assert await home.make(b"named")
        monkeypatch.setattr(witness_log, "all_apply_as", lambda *_: False)
        assert await _write(home, files[b"near"], 0, b"new")
        await trio.sleep(1)
        world.lost = {home.site.region}
        await trio.sleep(60)
        assert other.holds
        assert other.site.find(b"named") is not None


async def test_a_node_that_caught_up_by_a_snapshot_knows_what_holds_up(autojump_clock: MockClock) -> None:
    """Nobody tells it of those commands."""
    async with _one_is_lost() as (world, files):
        home = next(iter(world.regions.values()))
        assert await home.make(b"before")
        home.site.write(files[b"far"], 0, b"NEW")
        assert not await home.make(b"behind")


async def test_a_write_to_files_of_two_realms_waits_for_both(autojump_clock: MockClock) -> None:
    """Whichever of them is the stricter."""
    async with _one_is_lost(fails_over=False) as (world, files):
        home = next(iter(world.regions.values()))
        both = StoreData(None, tuple(FileData(number, (), ((0, b"!"),)) for number in files.values()))
        for levels in permutations((GeoLevel.QUORUM, GeoLevel.STRONG)):
            for realm, level in zip(list(region_rows.realms(home.site.state).values()), levels, strict=True):
                await home.metadata.perform(replace(shown(realm), level=level))
            assert not await home.change(both)


async def test_nothing_is_acknowledged_once_another_home_is_known(autojump_clock: MockClock) -> None:
    """Not to a mount that asks again, nor if that was heard between a change and the wait for it."""
    async with _one_is_lost() as (world, files):
        home, other, _ = world.regions.values()
        done = await home.metadata.perform(
            StoreData(home.site.segment(b"NEW"), (FileData(files[b"far"], ((3, 3, 0),)),))
        )
        assert await home.make(b"named")
        world.lost = {home.site.region}
        await trio.sleep(60)
        ship(other.site, home.site)
        assert other.site.read(files[b"far"]) == b"old???"
        assert home.levels.is_far(done)
        with pytest.raises(Unreachable, match="another region has become the primary"):
            await home.levels.reached(done)
