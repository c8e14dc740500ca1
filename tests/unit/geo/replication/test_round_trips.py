"""How many round trips a change takes at level Quorum, in virtual time, in which only the wires take any."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import cast

import pytest
import trio
from trio.testing import MockClock

from dwd.geo.core.fetch_planner import ASKS_MAX
from dwd.geo.replication.deferred_acks import HELD_S
from dwd.model.ids import ROOT, LogIndex
from dwd.model.region import GeoLevel, RegionId
from dwd.model.units import KIB, MIB
from dwd.statemachine.geo import outbox
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import FileData, StoreData, Unlink
from dwd.statemachine.schema.region_commands import Acked
from dwd.wire.region_messages import AskFeed, Feed, FetchSegment
from tests.unit.fixtures.fakes import NoSyncs
from tests.unit.geo.region_world import Region, World, pulling, running, three_sites

ROUND_TRIP_S = 0.08


@asynccontextmanager
async def three(level: GeoLevel = GeoLevel.QUORUM, rate: int = 0) -> AsyncIterator[tuple[World, Region]]:
    """And the home, which has a file; the third is twice as far as the second."""
    sites = three_sites()
    async with running(*sites, level=level, voters=()) as world, pulling(world):
        world.delay_s = lambda *both: ROUND_TRIP_S * (1 if sites[2].region in both else 0.5)
        home = world.regions[sites[0].region]
        home.rate = rate
        assert await home.make(b"file")
        await trio.sleep(1)
        yield world, home
        await trio.sleep(1)  # the far one logs what it has stored


async def write(home: Region, data: bytes) -> float:
    """Into its file; how many round trips that took."""
    file, begun = home.site.find(b"file"), trio.current_time()
    assert file is not None
    assert await home.change(StoreData(home.site.segment(data), (FileData(file.number, ((0, len(data), 0),)),)))
    return (trio.current_time() - begun) / ROUND_TRIP_S


@pytest.mark.parametrize("writers", [1, 4, ASKS_MAX - 1])
async def test_changes_take_one_round_trip(writers: int, autojump_clock: MockClock) -> None:
    """Also those that are made while others are on their way."""

    async def make(writer: int) -> None:
        await trio.sleep(writer * ROUND_TRIP_S / writers)
        for number in range(3):
            begun = trio.current_time()
            assert await home.make(b"%d-%d" % (writer, number))
            assert trio.current_time() - begun == pytest.approx(ROUND_TRIP_S)

    async with three() as (_, home), trio.open_nursery() as nursery:
        for writer in range(writers):
            nursery.start_soon(make, writer)


@pytest.mark.parametrize(("size", "rate", "trips"), [(256 * KIB, 0, 1), (MIB + 1, 0, 2), (256 * KIB, MIB, 2)])
async def test_small_segments_go_with_their_commands(
    size: int, rate: int, trips: int, autojump_clock: MockClock
) -> None:
    """And are not fetched again; larger ones are fetched, and so are all where bytes wait for their turn."""
    data = (b"0123456789" * size)[:size]
    async with three(rate=rate) as (world, home):
        assert await write(home, data) == pytest.approx(trips)
        await trio.sleep(1)
        assert sum(isinstance(one, FetchSegment) for one in world.asked) == 2 * (trips - 1)
        assert all(region.site.view() == home.site.view() for region in world.regions.values())


async def test_it_goes_on_when_answers_were_lost(autojump_clock: MockClock) -> None:
    """The home takes them for given; in the end it is as quick as before."""
    async with three() as (world, home):
        world.lost.add(home.site.region)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, home, b"lost on its way")
            await trio.sleep(1)
            world.lost.clear()
        await trio.sleep(5)  # behind the last rest, and before the question that waits now has run out
        assert all(region.site.view() == home.site.view() for region in world.regions.values())
        assert await write(home, b"next") == pytest.approx(1)


async def test_one_question_waits_where_nobody_does(autojump_clock: MockClock) -> None:
    """So a link that is idle costs no more than it must."""
    async with three(GeoLevel.LOCAL) as (world, _):
        world.asked.clear()
        await trio.sleep(10)
        assert sum(isinstance(one, AskFeed) for one in world.asked) == 6


def _logged_reach(home: Region) -> LogIndex:
    """How far the foremost region is, by the home's log."""
    return max(one.acked for one in region_rows.regions(home.site.state))


async def test_words_count_before_they_are_logged(autojump_clock: MockClock) -> None:
    """Those that come together are logged as one."""
    async with three() as (_, home):
        before = _logged_reach(home)
        async with trio.open_nursery() as nursery:
            for number in range(4):
                nursery.start_soon(home.make, b"%d" % number)
                await trio.sleep(HELD_S / 8)
        commands = len(home.site.log)
        assert _logged_reach(home) == before
        await trio.sleep(HELD_S)
        assert (_logged_reach(home), len(home.site.log)) == (outbox.last(home.site.state), commands + 1)


@pytest.mark.parametrize(("level", "is_hurried"), [(GeoLevel.QUORUM, True), (GeoLevel.LOCAL, False)])
async def test_syncs_begin_early_where_somebody_waits(
    level: GeoLevel, autojump_clock: MockClock, *, is_hurried: bool
) -> None:
    """At home for what is shipped, and elsewhere for what comes."""
    async with three(level) as (world, home):
        assert home.feeding.is_awaited([Unlink(ROOT, b"file")]) == is_hurried
        assert not home.feeding.is_awaited([Acked(home.site.region, LogIndex(1))])
        others = (one.metadata.syncs for one in world.regions.values() if one is not home)
        assert {cast("NoSyncs", one).hurried > 0 for one in others} == {is_hurried}


async def test_the_bytes_of_the_quickest_region_leave_first(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whichever answer the disk lets go first: both regions share the link of the home."""
    order: list[RegionId] = []
    async with three() as (world, home):
        _, near, far = world.regions
        feed = home.feeding.feed

        async def noted(region: RegionId, request: AskFeed) -> Feed:
            answer = await feed(region, request)
            order.extend([region] * len(answer.along))
            return answer

        monkeypatch.setattr(home.feeding, "feed", noted)
        for number in range(ASKS_MAX):  # those that wait already are not noted
            assert await home.make(b"%d" % number)
        await trio.sleep(1)
        monkeypatch.setattr(home.metadata, "is_durable", False)
        monkeypatch.setattr(home.metadata, "barrier", partial(trio.sleep, 0.001))
        for number in range(12):
            await write(home, bytes([number]) * KIB)
            await trio.sleep(0.2)
    assert order == [near, far] * 12
