"""What was acknowledged at level Quorum outlives the home, also beside a region in which bytes are missing (ADR 31)."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import attrs
import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.geo.replication.backfill import Backfiller
from dwd.model.errors import RegionRefused
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.region import GeoLevel
from dwd.statemachine.geo import missing_data
from dwd.statemachine.geo.witness_quorum import passed
from dwd.statemachine.schema.commands import FileData, StoreData, Unlink
from dwd.statemachine.schema.outcomes import Done
from dwd.wire.peer_checks import check_region_request
from dwd.wire.peer_messages import encode_peer
from dwd.wire.region_messages import FetchFiles, decode_region_request
from tests.unit.geo.groups import settings_of
from tests.unit.geo.region_world import Region, World, pulling, running, three_sites
from tests.unit.statemachine.geo.sites import parcel, ship, sync


@attrs.frozen
class Three:
    """Regions with data, and a file that all have."""

    world: World
    home: Region
    whole: Region
    short: Region
    file: InodeNumber

    async def write(self, data: bytes, offset: int = 0) -> Done:
        """At the home."""
        ranges = ((offset, len(data), 0),)
        return await self.home.metadata.perform(StoreData(self.home.site.segment(data), (FileData(self.file, ranges),)))

    def ship_without_bytes(self, region: Region) -> None:
        """As when the home has given up its segments."""
        came = parcel(self.home.site, region.site, 1000)
        region.site.do(replace(came, entries=tuple(map(passed, came.entries)), upto=came.entries[-1].index))

    @asynccontextmanager
    async def replicating(self, *regions: Region) -> AsyncIterator[None]:
        """These do all that a daemon does to follow others."""
        async with trio.open_nursery() as nursery:
            for region in regions:
                nursery.start_soon(region.replicating().run)
            yield
            nursery.cancel_scope.cancel()

    async def is_acknowledged(self, done: Done) -> bool:
        """Within some seconds."""
        with trio.move_on_after(20) as waiting:
            await self.home.levels.reached(done)
        return not waiting.cancelled_caught


@asynccontextmanager
async def _three(level: GeoLevel = GeoLevel.QUORUM, *, fails_over: bool = False) -> AsyncIterator[Three]:
    sites = three_sites()
    file = sites[0].make(b"f").number
    async with running(*sites, level=level, voters=None if fails_over else ()) as world:
        home, whole, short = world.regions.values()
        sync(whole.site, short.site)
        sync(short.site, whole.site)
        yield Three(world, home, whole, short, file)


@pytest.mark.parametrize("level", [GeoLevel.QUORUM, GeoLevel.STRONG])
async def test_a_region_counts_when_it_has_the_bytes(level: GeoLevel, autojump_clock: MockClock) -> None:
    """And not when it has the command."""
    async with _three(level) as three:
        if level is GeoLevel.QUORUM:
            three.world.lost.add(three.whole.site.region)
        done = await three.write(b"abcd")
        three.ship_without_bytes(three.short)
        async with pulling(three.world):
            assert not await three.is_acknowledged(done)
            await Backfiller(three.short.way(three.home.site.region)).mend()
            assert await three.is_acknowledged(done)
        assert three.short.site.read(three.file) == b"abcd"


async def test_a_file_that_was_removed_holds_nothing_up(autojump_clock: MockClock) -> None:
    """Though somebody may hold it open."""
    async with _three(GeoLevel.STRONG) as three:
        await three.write(b"abcd")
        three.ship_without_bytes(three.short)
        async with pulling(three.world):
            assert await three.home.change(Unlink(ROOT, b"f"))


async def test_what_the_home_misses_itself_holds_nothing_up(autojump_clock: MockClock) -> None:
    """Else nothing would be acknowledged until somebody removes the file. What it has of the same extent comes."""
    async with _three() as three:
        await three.write(b"abcd")
        for region in (three.whole, three.short):
            three.ship_without_bytes(region)
        three.world.lost.add(three.home.site.region)
        await three.whole.take_over()
        ship(three.whole.site, three.short.site)
        rest = attrs.evolve(three, home=three.whole)
        done = await rest.write(b"X", 1)
        came = parcel(rest.home.site, rest.short.site, 1000)
        (entry,) = came.entries
        all_of_it = passed(replace(entry, operation=StoreData(None, (FileData(three.file, ((0, 4, 0),)),))))
        rest.short.site.do(
            replace(came, entries=(all_of_it,))
        )  # as a whole sync lays it, if the file changes meanwhile
        async with rest.replicating(rest.short):
            assert await rest.is_acknowledged(done)
        assert rest.short.site.read(three.file) == b"?X??"
        rest.short.site.check()


@pytest.mark.parametrize("ahead", ["whole", "short", "neither"])
async def test_a_fail_over_ends_with_the_bytes(ahead: str, autojump_clock: MockClock) -> None:
    """Whichever of the two has more commands."""
    async with _three(fails_over=True) as three:
        await three.write(b"abcd")
        ship(three.home.site, three.whole.site)
        three.ship_without_bytes(three.short)
        three.home.site.make(b"later")
        if ahead != "neither":
            ship(three.home.site, getattr(three, ahead).site)
        three.world.lost.add(three.home.site.region)
        await trio.sleep(60)  # as if the bytes took so long
        assert not three.short.holds
        await Backfiller(three.short.way(three.whole.site.region)).mend()
        await trio.sleep(60)
        (new,) = (one for one in (three.whole, three.short) if one.holds)
        assert new.site.read(three.file) == b"abcd"


async def test_a_third_region_gives_no_bytes_of_another_moment(autojump_clock: MockClock) -> None:
    """Neither those before the write, nor later ones."""
    async with _three() as three:
        mender = Backfiller(three.short.way(three.whole.site.region))
        await three.write(b"old!")
        ship(three.home.site, three.whole.site)
        await three.write(b"abcd")
        three.ship_without_bytes(three.short)
        await mender.mend()
        assert three.short.site.read(three.file) == b"????"
        await three.write(b"YZ", 2)
        ship(three.home.site, three.whole.site)
        await mender.mend()
        assert three.short.site.read(three.file) == b"????"
        for region in (three.short, three.whole):
            ship(three.home.site, region.site)
        await mender.mend()
        assert three.short.site.read(three.file) == b"abYZ"


async def test_a_third_region_of_another_epoch_gives_nothing(autojump_clock: MockClock) -> None:
    """Its file may have gone another way."""
    async with _three() as three:
        await three.write(b"abcd")
        ship(three.home.site, three.whole.site)
        three.ship_without_bytes(three.short)
        await three.whole.take_over()
        source = missing_data.source(three.short.site.state, three.file, three.whole.site.region)
        assert source is not None
        asked = FetchFiles((FileData(three.file, ((0, 4, 0),)),), 4, moment=source[0], origin=source[1])
        assert decode_region_request(encode_peer(asked)) == asked
        check_region_request(asked)
        assert (await three.whole.feeding.files(asked))[0].lacking == ((0, 4),)


async def test_it_is_promoted_by_force_only_and_fetches_from_the_third(autojump_clock: MockClock) -> None:
    """Which had as much of the lost home."""
    async with _three() as three:
        await three.write(b"abcd")
        ship(three.home.site, three.whole.site)
        three.ship_without_bytes(three.short)
        three.world.lost.add(three.home.site.region)
        settings = settings_of(three.short.site, three.short.calls)
        with pytest.raises(RegionRefused, match="promote a region that has it"):
            await settings.promote("", "", force=False, dry_run=False)
        await settings.promote("", "", force=True, dry_run=False)
        async with three.replicating(three.whole, three.short):
            await trio.sleep(10)
        assert three.short.site.read(three.file) == b"abcd"
