"""Missing bytes do not cost the acknowledged ones in whose place they stand, whenever the home is lost (ADR 31)."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock

import attrs
import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.geo.replication import restore_shadowed
from dwd.model.errors import SegmentLost, Unreachable
from dwd.model.ids import ROOT, InodeNumber, LogIndex
from dwd.model.region import GeoLevel, RealmMode, RegionAdminState
from dwd.model.segment import NOWHERE
from dwd.statemachine.geo import missing_data
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.geo.witness_quorum import passed
from dwd.statemachine.namespace import shadowed_extents
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.commands import (
    FileData,
    ForgetSegments,
    Reap,
    Replicate,
    SetAttributes,
    StoreData,
    Transfer,
    Unlink,
)
from dwd.wire.region_messages import AskFeed, FetchFiles, SegmentBytes
from tests.unit.geo.region_world import Region, World, pulling, running
from tests.unit.geo.replication.test_backfill import Pair
from tests.unit.statemachine.geo.sites import Site, cursor, enter, found, parcel, ship, sync
from tests.unit.statemachine.volume import STEP_NS


@attrs.frozen
class Regions:
    """Two with data and a third one; and a file of which "old bytes" are acknowledged, the last three inline."""

    world: World
    home: Region
    heir: Region
    third: Region
    file: InodeNumber

    def write(self, offset: int, data: bytes) -> None:
        """At the home; nobody hears of it."""
        self.home.site.write(self.file, offset, data)

    def ship_without_bytes(self) -> None:
        """As when the home has given up its segments."""
        came = parcel(self.home.site, self.heir.site, 1000)
        self.heir.site.do(replace(came, entries=tuple(map(passed, came.entries)), upto=came.entries[-1].index))

    async def go_on(self, *regions: Region) -> None:
        """For a while these do all that a daemon does to follow others."""
        async with trio.open_nursery() as nursery:
            for region in regions:
                nursery.start_soon(region.replicating().run)
            await trio.sleep(40)
            nursery.cancel_scope.cancel()

    async def lose_the_home(self) -> bytes:
        """What the file has then, in the region that has taken its place by itself."""
        self.world.lost = {self.home.site.region}
        await self.go_on(self.heir, self.third)
        assert self.heir.holds
        self.heir.site.check()
        return self.heir.site.read(self.file)


@asynccontextmanager
async def _regions(
    level: GeoLevel = GeoLevel.QUORUM, *, witness: bool = True, fails_over: bool = True
) -> AsyncIterator[Regions]:
    one = found()
    two = enter("two", [one])
    three, file = enter("three", [one, two], witness=witness), one.make(b"f").number
    async with running(one, two, three, level=level, voters=None if fails_over else ()) as world:
        home, heir, third = world.regions.values()
        for origin, site in () if witness else ((two, three), (three, two)):
            sync(origin, site)
        async with pulling(world):
            assert await home.change(StoreData(one.segment(b"old by"), (FileData(file, ((0, 6, 0),), ((6, b"tes"),)),)))
            await trio.sleep(1)
        yield Regions(world, home, heir, third, file)


def _keeps_any(site: Site) -> bool:
    return any(site.store.range(*keys.table(b"c")))


def _pair(regions: Regions) -> Pair:
    pair = Pair()
    pair.world, pair.home, pair.away, pair.file = regions.world, regions.home, regions.heir, regions.file
    return pair


@pytest.mark.parametrize("level", [GeoLevel.QUORUM, GeoLevel.STRONG])
async def test_after_the_home_gave_up_a_segment(level: GeoLevel, autojump_clock: MockClock) -> None:
    """And was lost before the write came that had replaced it. Until then the old bytes are shown to nobody."""
    async with _regions(level) as regions:
        regions.write(2, b"FIRST")
        regions.write(2, b"LATER")
        regions.home.site.do(ForgetSegments(tuple(one.id for one in regions.home.site.state.segments(b"G"))))
        await _pair(regions).pull_one()
        await regions.go_on(regions.third)
        assert await _pair(regions).seen() == b"ol?????es"
        assert await regions.lose_the_home() == b"old bytes"
        assert not missing_data.has_missing(regions.heir.site.state, regions.file)
        assert not _keeps_any(regions.heir.site)


async def test_right_after_a_whole_sync(autojump_clock: MockClock) -> None:
    """During which the file was cut off. Names go on with the witness: nothing waits for the lost home."""
    async with _regions() as regions:
        regions.write(0, b"FIRST")

        async def change() -> None:
            regions.home.site.do(SetAttributes(regions.file, size=0))

        await _pair(regions).sync_while(change)
        assert regions.heir.site.read(regions.file) == b"?????ytes"
        assert await regions.lose_the_home() == b"old bytes"
        async with pulling(regions.world):
            assert await regions.heir.make(b"named")


async def test_what_counted_by_the_witness_alone(autojump_clock: MockClock) -> None:
    """And was written over during a whole sync: what the other had before is older, so it keeps what is later."""
    async with _regions() as regions:
        regions.world.lost = {regions.heir.site.region}
        async with pulling(regions.world):
            assert await regions.home.change(StoreData(None, (FileData(regions.file, (), ((0, b"SMALL"),)),)))
        regions.world.lost.clear()

        async def change() -> None:
            regions.write(1, b"new")

        await _pair(regions).sync_while(change)
        assert await _pair(regions).seen() == b"?????ytes"
        assert await regions.lose_the_home() == b"SnewLytes"


async def test_later_bytes_are_not_taken_from_an_older_node(autojump_clock: MockClock) -> None:
    """One that answers the second question in the first one's place sends zeros for what it lacks."""
    async with _regions() as regions:
        asked = FetchFiles((FileData(regions.file, ((0, 4, 0),)),), 4, moment=LogIndex(1))
        answers = [(SegmentBytes(0, lacking), bytes(4)) for lacking in (((0, 4),), None)]
        way = attrs.evolve(
            regions.heir.way(regions.home.site.region), calls=AsyncMock(ask=AsyncMock(side_effect=answers))
        )
        with pytest.raises(Unreachable, match="too old to report missing data"):
            await way.store(4, None, asked)


async def test_during_a_whole_sync(autojump_clock: MockClock) -> None:
    """Nobody takes over with a mixture. When the lost home is removed, the file can be read, and copied elsewhere."""
    async with _regions() as regions:
        home, heir = regions.home.site, regions.heir.site
        lacking = StoreData(None, (FileData(regions.file, ((0, 5, NOWHERE),)),))
        heir.do(Transfer(home.region, home.state.index, data=lacking))
        regions.world.lost = {home.region}
        await regions.go_on(regions.heir)
        assert (regions.heir.holds, heir.read(regions.file)) == (False, b"?????ytes")
        await regions.heir.stand(regions.home, RegionAdminState.REMOVED)
        await regions.go_on(regions.heir)
        assert await _pair(regions).seen() == b"old bytes"


@pytest.mark.parametrize("by_sync", [False, True])
async def test_the_old_home_comes_to_the_same_bytes(*, by_sync: bool, autojump_clock: MockClock) -> None:
    """Though it has nothing that it had not shipped, and no comparison reads bytes."""
    async with _regions() as regions:
        regions.write(0, b"NEW")
        regions.ship_without_bytes()
        assert await regions.lose_the_home() == b"old bytes"
        if by_sync:
            sync(regions.heir.site, regions.home.site)
        else:
            ship(regions.heir.site, regions.home.site)
        assert regions.home.site.read(regions.file) == b"old bytes"


async def test_a_home_that_answers_gives_the_write(autojump_clock: MockClock) -> None:
    """That is better than what stood there."""
    async with _regions(fails_over=False) as regions:
        regions.write(0, b"NEW")
        regions.ship_without_bytes()
        await regions.heir.take_over()
        regions.world.delay_s = lambda *_: 2.0
        await regions.go_on(regions.heir)
        assert regions.heir.site.read(regions.file) == b"NEW bytes"
        assert not _keeps_any(regions.heir.site)


@pytest.mark.parametrize(("has_it", "expected"), [(True, b"NEW bytes"), (False, b"old bytes")])
async def test_a_third_region_is_waited_for(*, has_it: bool, expected: bytes, autojump_clock: MockClock) -> None:
    """After a promotion by force: with that one the write may have been acknowledged."""
    async with _regions(witness=False, fails_over=False) as regions:
        regions.write(0, b"NEW")
        regions.ship_without_bytes()
        if has_it:
            ship(regions.home.site, regions.third.site)
        regions.world.lost = {regions.home.site.region, regions.third.site.region}
        await regions.heir.take_over()
        await regions.go_on(regions.heir)
        assert regions.heir.site.read(regions.file) == b"??? bytes"
        regions.world.lost.remove(regions.third.site.region)
        sync(regions.heir.site, regions.third.site)
        await regions.go_on(regions.heir, regions.third)
        assert regions.heir.site.read(regions.file) == regions.third.site.read(regions.file) == expected


async def test_a_write_of_the_new_home_stays(monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock) -> None:
    """Also one that comes while the old bytes are copied."""
    async with _regions() as regions:
        regions.write(0, b"FIRST")
        regions.ship_without_bytes()
        read, writes = regions.heir.segments.read, [b"X"]

        async def read_and_write(*what: object) -> object:
            if writes:
                regions.heir.site.write(regions.file, 1, writes.pop())
            return await read(*what)  # type: ignore[arg-type]

        monkeypatch.setattr(regions.heir.segments, "read", read_and_write)
        assert await regions.lose_the_home() == b"oXd bytes"


async def test_they_go_with_their_file(autojump_clock: MockClock) -> None:
    """And their segment is garbage."""
    async with _regions() as regions:
        regions.write(0, b"NEW BYTES")
        regions.home.site.do(Unlink(ROOT, b"f"))
        regions.ship_without_bytes()
        regions.heir.site.do(Reap((regions.file,)))
        assert not _keeps_any(regions.heir.site)
        assert not any(regions.heir.site.state.segments(b"S"))
        regions.heir.site.check()


@pytest.mark.parametrize("seed", range(12))
async def test_each_byte_is_the_last_that_came(
    seed: int, monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """Whatever is written and cut off, with its bytes or without. They stay missing where the file had none."""
    monkeypatch.setattr(restore_shadowed, "_ROWS", 2)
    draw, expected = random.Random(seed), list(b"old bytes")
    hole = -1
    async with _regions() as regions:
        for _ in range(25):
            offset, data, choice = (
                draw.randrange(24),
                bytes([draw.randrange(65, 91)]) * draw.randint(1, 9),
                draw.random(),
            )
            end = offset if choice < 0.1 else offset + len(data)
            expected += [hole] * (end - len(expected))
            if choice < 0.1:
                regions.home.site.do(SetAttributes(regions.file, size=end))
                del expected[end:]
            else:
                regions.write(offset, data)
                as_before = [ord("?") if one == hole else one for one in expected[offset:end]]
                expected[offset:end] = data if choice < 0.5 else as_before
            if choice < 0.5:
                ship(regions.home.site, regions.heir.site, 1)
            else:
                regions.ship_without_bytes()
            regions.heir.site.check()
        assert await regions.lose_the_home() == bytes(max(0, one) for one in expected)
        assert not _keeps_any(regions.heir.site)


@pytest.mark.parametrize("seed", range(8))
async def test_where_all_regions_write(seed: int, autojump_clock: MockClock) -> None:
    """They are back when the other is removed. Changes that are taken back meanwhile leave every count right."""
    draw, pair = random.Random(seed), Pair()
    home, away = pair.home.site, pair.away.site
    quiet = home.make(b"quiet").number
    for number in (quiet, pair.file):
        home.write(number, 0, b"old bytes")
    home.do(replace(shown(pair.home.realm), mode=RealmMode.ACTIVE_ACTIVE, level=GeoLevel.QUORUM))
    ship(home, away)
    home.write(quiet, 0, b"NEW")
    for turn in range(12):
        for site in draw.choices((home, away), k=2):
            site.state.volume.clock += draw.randrange(5) * STEP_NS
            site.write(pair.file, draw.randrange(9), bytes([65 + turn]) * draw.randint(1, 5))
        for origin, site in draw.sample([(pair.away, home), (pair.home, away)], 2 if turn == 11 else 1):
            after = cursor(site, origin.site)
            entries = tuple(map(passed, (await origin.feeding.feed(site.region, AskFeed(after, 0))).entries))
            site.do(Replicate(origin.site.region, after, entries, entries[-1].index if entries else after))
            site.check()
    assert away.read(quiet) == b"??? bytes"
    await pair.away.stand(pair.home, RegionAdminState.REMOVED)
    with trio.move_on_after(20):
        await pair.away.replicating().run()
    assert away.read(quiet) == b"old bytes"
    away.check()


async def test_they_stay_when_a_later_write_is_taken_back(autojump_clock: MockClock) -> None:
    """A change that comes late has that done: the missing bytes beside that write are lifted, and laid again."""
    pair = Pair()
    home, away = pair.home.site, pair.away.site
    home.write(pair.file, 0, b"old bytes")
    home.do(replace(shown(pair.home.realm), mode=RealmMode.ACTIVE_ACTIVE, level=GeoLevel.QUORUM))
    ship(home, away)

    async def ship_without_bytes() -> None:
        after = cursor(away, home)
        entries = tuple(map(passed, (await pair.home.feeding.feed(away.region, AskFeed(after, 0))).entries))
        away.do(Replicate(home.region, after, entries, entries[-1].index))

    home.write(pair.file, 0, b"NEW BYTES")
    await ship_without_bytes()
    home.do(SetAttributes(pair.file, mode=0o600))
    away.state.volume.clock = home.state.volume.clock + 9 * STEP_NS
    away.write(pair.file, 0, b"X")
    await ship_without_bytes()
    away.check()
    await pair.away.stand(pair.home, RegionAdminState.REMOVED)
    with trio.move_on_after(20):
        await pair.away.replicating().run()
    assert away.read(pair.file) == b"Xld bytes"
    away.check()


async def test_they_stay_under_other_missing_ones(monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock) -> None:
    """Also while no more are covered: a node is joining, of which no version is known yet."""
    async with _regions() as regions:
        regions.write(0, b"FIRST")
        regions.ship_without_bytes()
        with monkeypatch.context() as joining:
            joining.setattr(shadowed_extents, "all_apply_as", lambda *_: False)
            regions.write(0, b"NEW")
            regions.ship_without_bytes()
        assert await regions.lose_the_home() == b"old bytes"


async def test_a_third_region_that_cannot_read_it_now_is_waited_for(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """Its bricks may be away. The older bytes would be shipped over the acknowledged ones that it has."""
    async with _regions(witness=False, fails_over=False) as regions:
        regions.write(0, b"NEW")
        regions.ship_without_bytes()
        ship(regions.home.site, regions.third.site)
        regions.world.lost = {regions.home.site.region}
        await regions.heir.take_over()
        sync(regions.heir.site, regions.third.site)
        with monkeypatch.context() as away:
            away.setattr(regions.third.segments, "read", Mock(side_effect=SegmentLost("too few bricks")))
            await regions.go_on(regions.heir, regions.third)
        await regions.go_on(regions.heir, regions.third)
        assert regions.heir.site.read(regions.file) == regions.third.site.read(regions.file) == b"NEW bytes"
