"""What is said of a region whose changes come late, or are refused."""

from types import SimpleNamespace
from typing import cast

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.geo.core.lag import Staleness
from dwd.geo.gossip import RegionGossip
from dwd.geo.lag_report import RegionLag
from dwd.geo.regions import Regions
from dwd.geo.replication.progress import ReplicationProgress
from dwd.geo.supervisor import ReplicationSupervisor
from dwd.model.errors import RegionNotTrusted, Unreachable
from dwd.model.ids import LogIndex, SessionId
from dwd.model.region import ROOT_REALM, GeoLevel, LagTarget, RealmMode, RegionAdminState, RegionId
from dwd.model.units import NS_PER_S
from dwd.ports import RegionCalls
from dwd.statemachine.geo import merge
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import OpenSession
from dwd.statemachine.schema.region_commands import Acked, Confirm
from dwd.statemachine.schema.store_memory import MemoryStore
from dwd.wire import health
from dwd.wire.region_messages import AskRegions, KnownRegions
from tests.unit.geo.groups import THREE, TWO, group, nothing, regions_of
from tests.unit.geo.region_world import TrioClock, World, running
from tests.unit.statemachine.geo.merging_sites import Site, copy_rows, make, sites
from tests.unit.statemachine.geo.sites import copy_of, cursor, enter, found, ship, sync


async def test_a_clock_that_is_far_ahead_is_alarmed(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, autojump_clock: MockClock
) -> None:
    """Whenever somebody looks, for the link works all the while; the log says it once."""
    one = found()
    two = enter("two", [one])
    one.do(replace(shown(region_rows.realms(one.state)[ROOT_REALM]), mode=RealmMode.ACTIVE_ACTIVE))
    async with running(one, two, level=GeoLevel.LOCAL, voters=()) as world, trio.open_nursery() as nursery:
        replicating = world.regions[two.region].replicating()
        lag = RegionLag(regions_of(two), replicating, TrioClock(), lambda: True, tuple, {}, LagTarget())
        nursery.start_soon(replicating.run)
        one.make(b"early")
        with monkeypatch.context() as patch:
            patch.setattr(merge, "is_ahead", lambda *_: True)
            await trio.sleep(16)
            for _ in range(50):
                await trio.sleep(0.07)
                assert [(one.code, "ahead" in one.text) for one in lag.symptoms()] == [(health.REGION_AWAY, True)]
        assert caplog.text.count("ahead") == 1
        await trio.sleep(3)
        assert two.find(b"early") is not None
        assert {row.state for row in lag.rows()} == {"active"}
        nursery.cancel_scope.cancel()


async def test_a_region_is_told_that_its_stamps_are_from_next_year(autojump_clock: MockClock) -> None:
    """Any command under a wrong clock is enough, and setting that right does not help: stamps never go back."""
    one = found()
    two = enter("two", [one])
    one.do(replace(shown(region_rows.realms(one.state)[ROOT_REALM]), mode=RealmMode.ACTIVE_ACTIVE))
    async with running(one, two, level=GeoLevel.LOCAL, voters=()) as world, trio.open_nursery() as nursery:
        replicating = {site: world.regions[site.region].replicating() for site in (one, two)}
        here, there = (
            RegionLag(regions_of(site), its, TrioClock(), lambda: True, tuple, {}, LagTarget())
            for site, its in replicating.items()
        )
        for its in replicating.values():
            nursery.start_soon(its.run)
        await trio.sleep(3)
        assert not list(here.symptoms())
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("tests.unit.statemachine.volume.STEP_NS", 365 * 86_400 * NS_PER_S // len(one.log))
            one.do(OpenSession(SessionId(b"s" * 16), "a mount"))
        one.make(b"when the clock was right again")
        await trio.sleep(30)
        assert two.find(b"when the clock was right again") is None
        assert [(one.code, "ahead" in one.text) for one in there.symptoms()] == [(health.REGION_AWAY, True)]
        assert [(one.code, "rejoin this region" in one.text) for one in here.symptoms()] == [(health.REGION_LAGS, True)]
        nursery.cancel_scope.cancel()


async def test_the_share_of_changes_that_came_in_time(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """Three come at once, and one waits for longer than the target; each counts once."""
    one = found()
    two = enter("two", [one])
    async with running(one, two, level=GeoLevel.LOCAL, voters=()) as world, trio.open_nursery() as nursery:
        home, replicating = world.regions[one.region], world.regions[two.region].replicating()
        lag = RegionLag(regions_of(two), replicating, TrioClock(), lambda: True, tuple, {}, LagTarget())
        nursery.start_soon(replicating.run)
        await trio.sleep(1)
        assert lag.report("one").regions[0].in_time_share is None
        for name in (b"a", b"b", b"c"):
            assert await home.make(name)
        await trio.sleep(1)
        assert await home.make(b"late")
        monkeypatch.setattr("tests.unit.statemachine.volume.STEP_NS", 120 * NS_PER_S)  # from one command to the next
        await trio.sleep(1)
        (row,) = lag.report("one").regions
        assert (row.arrived, row.arrived_in_time, row.in_time_share) == (4, 3, 0.75)
        nursery.cancel_scope.cancel()


async def test_a_region_that_seems_to_have_been_removed(autojump_clock: MockClock) -> None:
    """Not while another answers: one that has just joined is not known everywhere at once."""
    progress = {one: ReplicationProgress(Staleness(trio.current_time())) for one in (TWO, THREE)}
    replicating = cast("ReplicationSupervisor", SimpleNamespace(progress=progress))
    regions, failures = regions_of(group(TWO, THREE)), {TWO: RegionNotTrusted("unknown"), THREE: Unreachable("silent")}

    async def ask(region: RegionId, *_: object) -> tuple[KnownRegions, bytes]:
        if region in failures:
            raise failures[region]
        return KnownRegions(()), b""

    news = RegionGossip(regions, cast("RegionCalls", SimpleNamespace(ask=ask)), nothing, lambda _: nothing())
    lag = RegionLag(regions, replicating, TrioClock(), lambda: True, tuple, news.probes, LagTarget())
    progress[TWO].problem = "unknown"
    with trio.move_on_after(16):
        await news.run()
    assert [one.code for one in lag.symptoms()] == [health.REGION_AWAY]
    progress[THREE].problem = "silent"
    assert [one.code for one in lag.symptoms()] == [health.REGION_REMOVED, health.REGION_AWAY]
    assert "`dwd region promote` here" in lag.report("r2").regions[0].problem
    del failures[TWO]
    with trio.move_on_after(1):
        await news.run()
    assert {one.code for one in lag.symptoms()} == {health.REGION_AWAY}


async def test_it_is_shown_which_region_has_more_of_a_home() -> None:
    """When that is lost neither knows what it lacks, and at level quorum only one may have what was acknowledged."""
    one = found()
    two = enter("two", [one])
    three = enter("three", [one, two])
    assert sync(one, two)
    assert sync(one, three)
    one.make(b"acknowledged")
    ship(one, three)
    idle = cast("ReplicationSupervisor", SimpleNamespace(progress={}))
    lags = (
        RegionLag(regions_of(site), idle, TrioClock(), lambda: True, tuple, {}, LagTarget()) for site in (two, three)
    )
    less, more = (row.applied or 0 for lag in lags for row in lag.rows() if row.id == one.region)
    assert 0 < less < more


async def test_a_region_that_was_put_back_from_a_copy_is_not_called_even(autojump_clock: MockClock) -> None:
    """We passed over all that it did until its log was as long as ours of it, and said that nothing lags."""
    one = found()
    two = enter("two", [one])
    store, log = copy_of(one.state).store, list(one.log)
    for name in (b"a", b"b", b"c", b"d", b"e", b"f"):
        one.make(name)
    assert sync(one, two)
    one.store, one.log = cast("MemoryStore", store), log
    one.restart()
    world = World()
    world.add(one)
    async with trio.open_nursery() as nursery:
        replicating = world.add(two).replicating()
        nursery.start_soon(replicating.run)
        await trio.sleep(3)
        lag = RegionLag(regions_of(two), replicating, TrioClock(), lambda: True, tuple, {}, LagTarget())
        (row,) = lag.report("one").regions
        assert (row.state, "older copy" in row.problem) == ("away", True)
        nursery.cancel_scope.cancel()


def _problems(site: Site) -> dict[str, str]:
    waiting = {one: ReplicationProgress(Staleness(0.0)) for one in site.group}
    replicating = cast("ReplicationSupervisor", SimpleNamespace(progress=waiting))
    regions = cast("Regions", SimpleNamespace(me=site.number, metadata=site))
    lag = RegionLag(regions, replicating, TrioClock(), lambda: True, tuple, {}, LagTarget())
    return {row.name: row.problem for row in lag.rows() if row.problem}


async def test_what_only_the_home_has_of_a_removed_region_is_told() -> None:
    """Its Confirm waits for nothing, so without a word here the two would differ in silence while it writes nothing."""
    eu, us, asia = sites(3)
    make(asia, b"f", 1)
    eu.fetch(asia, 2)
    eu.do(Confirm(), 2)
    us.fetch(eu, 3)
    assert not _problems(us)
    for site in (eu, us):
        site.do(site.about(asia.number, RegionAdminState.REMOVED), 4)
    assert "`dwd region sync eu`" in _problems(us)["eu"]
    copy_rows(us, eu, 5)
    assert not _problems(us)


async def test_who_is_read_only_by_its_word_says_for_whom_it_waits() -> None:
    """Users only get EROFS. The word ends with the removal of that region, and is not said again."""
    eu, us, asia = sites(3)
    merge.confirm(eu.state, Confirm(), ((asia.number, LogIndex(99)),))
    assert "read-only here until the changes from region asia" in _problems(eu)["eu"]
    for site in (eu, us):
        site.do(site.about(asia.number, RegionAdminState.REMOVED), 4)
    eu.do(Confirm(), 5)
    us.fetch(eu, 6)
    assert _problems(eu) == _problems(us) == {}


async def test_a_region_lags_until_its_whole_sync_has_ended(autojump_clock: MockClock) -> None:
    """Both said that nothing was left to cross, and the home that nothing would be lost with it."""
    one = found()
    one.make(b"early")
    two = enter("two", [one])
    assert not sync(one, two, steps=1)
    idle = cast("ReplicationSupervisor", SimpleNamespace(progress={}))
    home, late = (
        RegionLag(regions_of(site), idle, TrioClock(), lambda: True, tuple, {}, LagTarget()) for site in (one, two)
    )

    def shown_lag() -> list[tuple[str, int, float, float]]:
        rows = (*home.report("two").regions, *late.report("one").regions)
        return [(row.state, row.lag_commands, row.lag_seconds, row.rpo_seconds) for row in rows]

    assert shown_lag() == [("syncing", 1, 0, 0)] * 2
    await trio.sleep(100)
    assert shown_lag() == [("syncing", 1, 100, 100), ("syncing", 1, 100, 0)]
    assert [one.code for lag in (home, late) for one in lag.symptoms()] == [health.REGION_LAGS] * 2
    assert sync(one, two)
    one.do(Acked(two.region, cursor(two, one)))
    assert shown_lag() == [("active", 0, 0, 0)] * 2


async def test_the_home_estimates_what_a_whole_sync_has_left(autojump_clock: MockClock) -> None:
    """By the other's word; a leader that does not get it goes by what the other has, of which any node there tells."""
    one = found()
    for name in (b"first", b"second"):
        one.write(one.make(name).number, 0, b"x" * 1000)
    two = enter("two", [one])

    async def ask(*_: object) -> tuple[KnownRegions, bytes]:
        return KnownRegions((), used=500), b""

    news = RegionGossip(regions_of(one), cast("RegionCalls", SimpleNamespace(ask=ask)), nothing, lambda _: nothing())
    idle = cast("ReplicationSupervisor", SimpleNamespace(progress={}))
    lag = RegionLag(regions_of(one), idle, TrioClock(), lambda: True, tuple, news.probes, LagTarget())
    assert lag.report("two").regions[0].lag_bytes == 2000
    with trio.move_on_after(1):
        await news.run()
    assert lag.report("two").regions[0].lag_bytes == 1500
    assert await news.answer(two.region, AskRegions((), (one.state.index, 700))) == KnownRegions((), used=2000)
    one.write(one.make(b"third").number, 0, b"x" * 10)
    assert lag.report("two").regions[0].lag_bytes == 710
