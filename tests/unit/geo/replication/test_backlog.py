"""A region that was away has much to fetch: in virtual time, in which only the wires take any."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.geo import supervisor
from dwd.geo.core.fetch_planner import ASKS_BEHIND
from dwd.geo.replication import feed_server
from dwd.model.region import ROOT_REALM, GeoLevel, RealmMode
from dwd.model.units import MIB
from dwd.statemachine.geo import merge, outbox
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.schema import keys, merge_rows, region_rows
from tests.unit.geo.region_world import Region, World, pulling, running
from tests.unit.statemachine.geo.sites import cursor, enter, found

PAGES = 1 + 3 * ASKS_BEHIND


@asynccontextmanager
async def behind(mode: RealmMode = RealmMode.HOME) -> AsyncIterator[tuple[World, Region, Region]]:
    """A home that has made some files, and a region that lacks them."""
    one = found()
    two = enter("two", [one])
    one.do(replace(shown(region_rows.realms(one.state)[ROOT_REALM]), mode=mode))
    async with running(one, two, level=GeoLevel.LOCAL, voters=()) as world:
        for number in range(PAGES):
            one.make(b"%d" % number)
        yield world, world.regions[one.region], world.regions[two.region]


@pytest.mark.parametrize(("trip_s", "rate", "trips"), [(0.08, 0, 4), (0.08, MIB, PAGES), (3, 0, PAGES)])
async def test_it_asks_ahead(
    trip_s: float, rate: int, trips: int, monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """But not under a limit, which each answer would have for itself, nor where answers would come too late."""
    monkeypatch.setattr(feed_server, "FEED_ROWS_MAX", 1)
    async with behind() as (world, home, away), pulling(world):
        world.delay_s, home.rate, last = lambda *_: trip_s / 2, rate, outbox.last(home.site.state)
        await trio.sleep((trips - 0.5) * trip_s)
        assert cursor(away.site, home.site) < last
        await trio.sleep(trip_s)
        assert cursor(away.site, home.site) == last


async def test_nothing_is_logged_while_the_store_is_behind(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """What its disk has not taken is in memory."""
    flushed = trio.Event()
    async with behind() as (world, home, away), pulling(world):
        monkeypatch.setattr(away.metadata, "catch_up", flushed.wait)
        await trio.sleep(1)
        assert away.site.find(b"0") is None
        flushed.set()
        await trio.sleep(1)
        assert away.site.view() == home.site.view()


async def test_what_is_lacking_is_estimated_from_a_few_rows() -> None:
    """What only a third region lacks is in the outbox, too, and does not count."""
    async with behind() as (_, home, _):
        state = home.site.state
        rest = feed_server.lacking(state, next(outbox.shipped(state, state.volume.outbox_after, 1, 1))[0], 2)
        assert rest.commands == PAGES - 1


async def test_all_is_forgotten_in_the_end(monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock) -> None:
    """Of an active-active realm, though the other region says only once that it has seen it."""
    monkeypatch.setattr(merge, "_SETTLED_AT_ONCE", 2)
    async with behind(RealmMode.ACTIVE_ACTIVE) as (_, *both), trio.open_nursery() as nursery:
        for one in both:
            nursery.start_soon(one.replicating().run)
        await trio.sleep(5)
        assert [list(one.site.store.range(*keys.table(b"L"))) for one in both] == [[], []]
        nursery.cancel_scope.cancel()


async def test_changes_share_directories_when_all_nodes_can(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """An older node would stop at the command."""
    async with behind(RealmMode.ACTIVE_ACTIVE) as (_, home, _), trio.open_nursery() as nursery:
        nursery.start_soon(home.replicating().run)
        with monkeypatch.context() as patch:
            patch.setattr(supervisor, "all_nodes_are", lambda _, labels: "daemon 3" in labels)
            await trio.sleep(3)
            assert not merge_rows.is_by_name(home.site.state)
        await trio.sleep(2)
        assert merge_rows.is_by_name(home.site.state)
        nursery.cancel_scope.cancel()
