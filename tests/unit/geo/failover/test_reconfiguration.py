"""A realm gets another shape when all regions agree on it, and nobody is held up for one that is away (ADR 37)."""

import errno
from collections.abc import AsyncIterator, Container
from contextlib import asynccontextmanager
from itertools import permutations
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.consensus.leader_term import ANYBODYS, deciding_term
from dwd.geo.failover.realm_settings import RealmSettings
from dwd.geo.failover.reconfiguration import RealmReconfigurer
from dwd.geo.replication.frozen_realms import ASK_ANEW, when_open
from dwd.model.errors import Overloaded, RegionRefused, Unreachable
from dwd.model.ids import ROOT
from dwd.model.region import ROOT_REALM, GeoLevel, RealmMode, RegionAdminState, RegionId
from dwd.statemachine.geo import outbox
from dwd.statemachine.geo.realms import NOT_AT_HOME, shown
from dwd.statemachine.schema.commands import FileData, SetAttributes, StoreData
from dwd.statemachine.schema.outcomes import Refused
from dwd.statemachine.schema.region_commands import PutRealm
from dwd.wire.region_messages import CloseRealm
from tests.unit.geo.groups import ONE, settings_of
from tests.unit.geo.region_world import Region, running, three_sites
from tests.unit.statemachine.geo.sites import ship, sync

_CHANGE = SetAttributes(ROOT, mode=0o700)


@asynccontextmanager
async def _promoted(deaf: Container[RegionId] = ()) -> AsyncIterator[tuple[Region, Region, Region, RealmSettings]]:
    """The second has taken over, and all know it; each has what the others do a little later."""
    async with running(*three_sites(), level=GeoLevel.LOCAL, voters=()) as world, trio.open_nursery() as nursery:

        async def follow() -> None:
            while True:
                await trio.sleep(0.2)
                for one, other in permutations(world.regions, 2):
                    if world.reaches(one, other) and one not in deaf:
                        ship(world.regions[other].site, world.regions[one].site)

        first, second, third = world.regions.values()
        await second.take_over()
        for other in (first, third):
            sync(second.site, other.site)
        nursery.start_soon(follow)
        await trio.sleep(1)
        yield first, second, third, settings_of(second.site, second.calls)
        nursery.cancel_scope.cancel()


def _closings(home: Region) -> int:
    rows = outbox.shipped(home.site.state, home.site.state.volume.outbox_after, 100, 1 << 20)
    return sum(isinstance(row.operation, PutRealm) and row.operation.closed for _, row in rows)


async def test_all_agree(autojump_clock: MockClock) -> None:
    """It was closed, and is open."""
    async with _promoted() as (first, home, _, settings):
        assert (await settings.set("/", "active-active")).realm.mode == "active-active"
        await trio.sleep(1)
        assert (first.realm.mode, first.realm.closed) == (RealmMode.ACTIVE_ACTIVE, False)
        assert home.realm.closed is False


async def test_a_region_that_is_away_closes_nothing(autojump_clock: MockClock) -> None:
    """The refusal names it."""
    async with _promoted() as (_, home, third, settings):
        home.world.lost.add(third.site.region)
        with pytest.raises(Overloaded, match="region three: it is lost"):
            await settings.set("/", "active-active")
        assert (home.realm.mode, _closings(home)) == (RealmMode.HOME, 0)


async def test_a_paused_region_is_not_waited_for(autojump_clock: MockClock) -> None:
    """It would never hear of it."""
    async with _promoted() as (_, home, third, settings):
        await home.stand(third, RegionAdminState.PAUSED)
        began = autojump_clock.current_time()
        with pytest.raises(RegionRefused, match="three is paused"):
            await settings.set("/", "active-active")
        assert autojump_clock.current_time() == began


async def test_another_home_is_found_out(autojump_clock: MockClock) -> None:
    """We have not heard of it yet."""
    deaf = set[RegionId]()
    async with _promoted(deaf) as (_, home, third, settings):
        await third.take_over()
        deaf.add(home.site.region)
        with pytest.raises(RegionRefused, match="three has taken it over"):
            await settings.set("/", "active-active")
        assert home.realm.mode is RealmMode.HOME


async def test_the_former_home_is_waited_for(autojump_clock: MockClock) -> None:
    """It takes itself for the home until it hears of the promotion."""
    async with _promoted() as (_, _, third, _):
        await third.take_over()
        sync(third.site, third.world.regions[ONE].site)
        assert (await settings_of(third.site, third.calls).set("/", "active-active")).realm.mode == "active-active"


async def test_a_file_is_refused_at_once(autojump_clock: MockClock) -> None:
    """Nobody is asked for what cannot be."""
    async with _promoted() as (_, home, third, settings):
        home.world.lost.add(third.site.region)
        await home.make(b"file")
        with pytest.raises(RegionRefused, match="not a directory"):
            await settings.set("/file", "active-active")


async def _until_closed(region: Region) -> None:
    with trio.fail_after(10):
        while not region.realm.closed:  # noqa: ASYNC110 - nobody says it
            await trio.sleep(0.01)


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_it_is_opened_again(autojump_clock: MockClock, *, is_interrupted: bool) -> None:
    """A region is lost while it is closed, or the operator gives up. Meanwhile it is handed to nobody."""
    async with _promoted() as (first, home, third, settings):

        async def say() -> None:
            with pytest.raises(Overloaded, match="nothing was changed"):
                await settings.set("/", "active-active")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(say)
            await _until_closed(home)
            home.world.lost.add(third.site.region)
            with pytest.raises(Overloaded, match="changing a mode"):
                await settings.close(first.site.region, CloseRealm(ROOT_REALM, home.realm.epoch))
            if is_interrupted:
                nursery.cancel_scope.cancel()
        assert (home.realm.mode, home.realm.closed) == (RealmMode.HOME, False)


async def test_what_is_closed_for_a_promotion_stays_so(autojump_clock: MockClock) -> None:
    """Whoever asked for that is about to take over."""
    async with _promoted() as (first, home, _, settings):
        await settings.close(first.site.region, CloseRealm(ROOT_REALM, home.realm.epoch))
        with pytest.raises(Overloaded, match="the realm is frozen"):
            await settings.set("/", "active-active")
        assert home.realm.closed


async def test_a_closed_realm_is_taken_from_a_silent_home_by_force(autojump_clock: MockClock) -> None:
    """That may have given it another shape."""
    async with _promoted() as (first, home, _, _):
        await home.metadata.perform(replace(shown(home.realm), closed=True))
        await _until_closed(first)
        home.world.lost.add(home.site.region)
        there = settings_of(first.site, first.calls)
        with pytest.raises(RegionRefused, match="froze the realm"):
            await there.promote("", "", force=False, dry_run=False)
        await there.promote("", "", force=True, dry_run=False)
        assert (first.realm.home, first.realm.closed) == (first.site.region, False)


async def test_a_home_that_stays_busy_is_replaced_by_force(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may be half alive for ever."""
    monkeypatch.setattr(RealmSettings, "close", AsyncMock(side_effect=Overloaded("not now")))
    async with _promoted() as (first, _, _, _):
        there = settings_of(first.site, first.calls)
        with pytest.raises(Overloaded, match="--force"):
            await there.promote("", "", force=False, dry_run=False)
        assert "is still busy" in (await there.promote("", "", force=True, dry_run=False)).warning


async def test_a_home_that_logs_nothing_says_so(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each time: it does not keep the turn."""

    async def never(_: object) -> None:
        await trio.sleep_forever()

    async with _promoted() as (first, home, _, settings):
        monkeypatch.setattr(settings.regions.metadata, "perform", never)
        for _ in range(2):
            with pytest.raises(Unreachable):
                await settings.close(first.site.region, CloseRealm(ROOT_REALM, home.realm.epoch))


@pytest.mark.parametrize(("leads", "term"), [(True, 1), (False, ANYBODYS)])
async def test_only_a_leader_decides_as_such(term: int, *, leads: bool) -> None:
    """What a follower decided under a lead would never be sent."""
    agreeing = RealmReconfigurer(Mock(), Mock(), Mock(term=1, leads=leads), AsyncMock())
    async with agreeing.turn():
        assert deciding_term() == term


async def test_a_change_waits_until_it_is_open(autojump_clock: MockClock) -> None:
    """Not for ever, and not where it would be refused anyway."""
    async with _promoted() as (first, home, _, _), trio.open_nursery() as nursery:
        await home.metadata.perform(replace(shown(home.realm), closed=True))
        await _until_closed(first)
        assert home.site.outcome(_CHANGE) == Refused(errno.EROFS)
        began = autojump_clock.current_time()
        assert await when_open(first.site.state, _CHANGE, may_forward=True) == NOT_AT_HOME
        assert autojump_clock.current_time() == began
        assert await when_open(home.site.state, _CHANGE, may_forward=True) == NOT_AT_HOME
        assert autojump_clock.current_time() - began == pytest.approx(25)
        assert await when_open(home.site.state, StoreData(None, (FileData(ROOT),)), may_forward=True) == ASK_ANEW

        async def open_later() -> None:
            await trio.sleep(3)
            await home.metadata.perform(replace(shown(home.realm), closed=False))

        nursery.start_soon(open_later)
        assert await when_open(home.site.state, _CHANGE, may_forward=True) == ASK_ANEW
        assert not home.realm.closed
