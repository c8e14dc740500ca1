"""The lag report and health symptoms of a region whose changes are late or refused."""

from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock, Mock, patch

import pytest
import trio
from trio.testing import MockClock

from dwd.geo import gossip
from dwd.geo.core.lag import Staleness
from dwd.geo.gossip import RegionGossip
from dwd.geo.lag_report import RegionLag
from dwd.geo.regions import Regions
from dwd.geo.replication.feed_client import FeedClient
from dwd.geo.replication.progress import ReplicationProgress
from dwd.geo.supervisor import ReplicationSupervisor
from dwd.model.cluster_version import CLOCK_ERAS, NEWEST
from dwd.model.errors import RegionNotTrusted, Unreachable
from dwd.model.ids import LogIndex, SessionId
from dwd.model.region import LagTarget, RegionAdminState, RegionId
from dwd.model.units import NS_PER_S
from dwd.ports import RegionCalls
from dwd.statemachine.geo import hybrid_clock, merge
from dwd.statemachine.schema.commands import OpenSession, RaiseVersion
from dwd.statemachine.schema.region_commands import Acked, Confirm
from dwd.statemachine.schema.store_memory import MemoryStore
from dwd.wire import health
from dwd.wire.region_messages import AskRegions, KnownRegions
from tests.system_simulation.history import HISTORY
from tests.system_simulation.machine.scheduler import sleep
from tests.system_simulation.nodes import wait_until
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.storage_node import TrioClock
from tests.unit.geo.daemons import (
    settle,
    start_regions,
)
from tests.unit.geo.feed_ends import FeedEnd
from tests.unit.geo.groups import THREE, TWO, group, nothing, regions_of, set_admin_state
from tests.unit.statemachine.geo.merging_sites import Site, copy_rows, make, sites
from tests.unit.statemachine.geo.sites import add_region, copy_of, create_first_region, cursor, ship, sync


def _symptoms(region, text: str) -> list[str]:
    """Return the code of each symptom that has this text, and the whole text of any other."""
    symptoms = region.run(lambda: list(region.geo.lag.symptoms()))
    return [symptom.code if text in symptom.text else symptom.text for symptom in symptoms]


def _active_active():
    regions = start_regions("east", "west")
    regions[0].dwd("geo mode", "/", "active-active")
    settle(*regions)
    return regions


@pytest.mark.long
@simulated
def test_a_clock_that_is_far_ahead_raises_a_steady_alarm():
    """Every poll shows it, although the link keeps working. It is logged once."""
    east, west = _active_active()
    east.nodes[0].host.wall_offset_ns = 7200 * NS_PER_S
    assert east.make("/early")
    wait_until(lambda: health.REGION_AWAY in _symptoms(west, "ahead"), "the alarm is raised", 30)
    for _ in range(50):
        sleep(0.07)
        assert _symptoms(west, "ahead") == [health.REGION_AWAY]
    assert sum("west1" in line and "cannot be logged" in line[:70] for _, line in HISTORY.lines) == 1
    west.nodes[0].host.wall_offset_ns = 7200 * NS_PER_S
    settle(east, west)
    assert west.find("/early")
    assert west.row_of(east)["state"] == "active"


@pytest.mark.long
@simulated
def test_a_region_is_warned_that_its_timestamps_are_in_the_future():
    """One command under a wrong clock is enough. Until the regions know that all have version 8, it stays in force."""
    gossip.CLOCK_ERAS = NEWEST + 1
    east, west = _active_active()
    assert not _symptoms(east, "")
    with patch.object(east.nodes[0].host, "wall_offset_ns", 365 * 86_400 * NS_PER_S):
        east.perform(OpenSession(SessionId(b"s" * 16), "a mount"))
    assert east.make("/when the clock was right again")
    sleep(30)
    assert west.find("/when the clock was right again") is None
    assert (_symptoms(west, "ahead"), _symptoms(east, "upgrade finalize")) == (
        [health.REGION_AWAY],
        [health.REGION_LAGS],
    )


@simulated
def test_the_report_shows_the_share_of_changes_that_arrived_in_time():
    """Three arrive at once and one exceeds the target; each counts once."""
    east, west = start_regions("east", "west")
    west.restart()
    assert wait_until(lambda: west.row_of(east), "the region serves")["in_time_share"] is None
    assert all(east.make(path) for path in ("/a", "/b", "/c"))
    wait_until(lambda: west.find("/c"), "the files have arrived")
    west.nodes[0].host.wall_offset_ns = 120 * NS_PER_S
    assert east.make("/late")
    wait_until(lambda: west.find("/late"), "the last file has arrived")
    row = west.row_of(east)
    assert (row["arrived"], row["arrived_in_time"], row["in_time_share"]) == (4, 3, 0.75)


async def test_a_region_suspects_its_removal_only_if_no_peer_replies(autojump_clock: MockClock) -> None:
    """A region that has just joined is not known everywhere at once."""
    progress = {region: ReplicationProgress(Staleness(trio.current_time())) for region in (TWO, THREE)}
    replication_supervisor = cast("ReplicationSupervisor", SimpleNamespace(progress=progress))
    regions, failures = regions_of(group(TWO, THREE)), {TWO: RegionNotTrusted("unknown"), THREE: Unreachable("silent")}

    async def fake_request(region: RegionId, *_: object) -> tuple[KnownRegions, bytes]:
        if region in failures:
            raise failures[region]
        return KnownRegions(()), b""

    gossip = RegionGossip(
        regions, cast("RegionCalls", SimpleNamespace(request=fake_request)), nothing, lambda _: nothing()
    )
    lag = RegionLag(
        regions,
        replication_supervisor,
        TrioClock(),
        lambda: True,
        tuple,
        gossip.probes,
        LagTarget(),
        is_out_of_sync=lambda _: False,
    )
    progress[TWO].problem = "unknown"
    with trio.move_on_after(16):
        await gossip.run()
    assert [symptom.code for symptom in lag.symptoms()] == [health.REGION_AWAY]
    progress[THREE].problem = "silent"
    assert [symptom.code for symptom in lag.symptoms()] == [health.REGION_REMOVED, health.REGION_AWAY]
    assert "`dwd region promote` here" in lag.report("r2").regions[0].problem
    del failures[TWO]
    with trio.move_on_after(1):
        await gossip.run()
    assert {symptom.code for symptom in lag.symptoms()} == {health.REGION_AWAY}


async def test_the_report_shows_which_region_has_more_of_the_primarys_log() -> None:
    """If the primary is lost, neither knows what it lacks, and at level quorum only one may have every acked write."""
    site = create_first_region()
    two = add_region("two", [site])
    three = add_region("three", [site, two])
    assert sync(site, two)
    assert sync(site, three)
    site.make(b"acknowledged")
    ship(site, three)
    idle = cast("ReplicationSupervisor", SimpleNamespace(progress={}))
    lags = (
        RegionLag(
            regions_of(site), idle, TrioClock(), lambda: True, tuple, {}, LagTarget(), is_out_of_sync=lambda _: False
        )
        for site in (two, three)
    )
    less, more = (row.applied or 0 for lag in lags for row in lag.rows() if row.id == site.region)
    assert 0 < less < more


async def test_a_region_restored_from_a_backup_is_not_reported_as_in_sync(autojump_clock: MockClock) -> None:
    """Its changes used to be skipped, with no lag shown, until its log reached the replicated position again."""
    site = create_first_region()
    two = add_region("two", [site])
    store, log = copy_of(site.state).store, list(site.log)
    for name in (b"a", b"b", b"c", b"d", b"e", b"f"):
        site.make(name)
    assert sync(site, two)
    site.store, site.log = cast("MemoryStore", store), log
    site.restart()
    source = FeedEnd(two, FeedEnd(site)).source(site.region)
    with trio.move_on_after(3):
        await FeedClient(source).run()
    supervisor = cast("ReplicationSupervisor", SimpleNamespace(progress={site.region: source.progress}))
    lag = RegionLag(
        regions_of(two), supervisor, TrioClock(), lambda: True, tuple, {}, LagTarget(), is_out_of_sync=lambda _: False
    )
    (row,) = lag.report("one").regions
    assert (row.state, "older copy" in row.problem) == ("away", True)


def _problems(site: Site) -> dict[str, str]:
    waiting = {region: ReplicationProgress(Staleness(0.0)) for region in site.group}
    replication_supervisor = cast("ReplicationSupervisor", SimpleNamespace(progress=waiting))
    regions = cast("Regions", SimpleNamespace(me=site.number, metadata=site))
    lag = RegionLag(
        regions,
        replication_supervisor,
        TrioClock(),
        lambda: True,
        tuple,
        {},
        LagTarget(),
        is_out_of_sync=lambda _: False,
    )
    return {row.name: row.problem for row in lag.rows() if row.problem}


async def test_changes_of_a_removed_region_that_only_the_primary_has_are_reported() -> None:
    """The primary's Confirm waits for nothing, so the regions would differ silently while it writes nothing."""
    eu, us, asia = sites(3)
    make(asia, b"f", 1)
    eu.fetch(asia, 2)
    eu.do(Confirm(), 2)
    us.fetch(eu, 3)
    assert not _problems(us)
    for site in (eu, us):
        site.do(site.region_command(asia.number, RegionAdminState.REMOVED), 4)
    assert "`dwd region sync eu`" in _problems(us)["eu"]
    copy_rows(us, eu, 5)
    assert not _problems(us)


async def test_a_region_blocked_by_a_confirmation_names_the_awaited_region() -> None:
    """Users only see EROFS. Removing that region ends the wait, and the problem is not reported again."""
    eu, us, asia = sites(3)
    merge.confirm(eu.state, Confirm(), ((asia.number, LogIndex(99)),))
    assert "read-only here until the changes from region asia" in _problems(eu)["eu"]
    for site in (eu, us):
        site.do(site.region_command(asia.number, RegionAdminState.REMOVED), 4)
    eu.do(Confirm(), 5)
    us.fetch(eu, 6)
    assert _problems(eu) == _problems(us) == {}


async def test_a_region_lags_until_its_full_resync_has_ended(autojump_clock: MockClock) -> None:
    """Both regions used to report no lag, and the primary an RPO of zero."""
    site = create_first_region()
    site.make(b"early")
    two = add_region("two", [site])
    assert not sync(site, two, steps=1)
    idle = cast("ReplicationSupervisor", SimpleNamespace(progress={}))
    primary, late = (
        RegionLag(
            regions_of(site),
            idle,
            Mock(now_ns=int),
            lambda: True,
            tuple,
            {},
            LagTarget(),
            is_out_of_sync=lambda _: False,
        )
        for site in (site, two)
    )

    def shown_lag() -> list[tuple[str, int, float, float]]:
        rows = (*primary.report("two").regions, *late.report("one").regions)
        return [(row.state, row.lag_commands, row.lag_seconds, row.rpo_seconds) for row in rows]

    assert shown_lag() == [("syncing", 1, 0, 0)] * 2
    await trio.sleep(100)
    assert shown_lag() == [("syncing", 1, 100, 100), ("syncing", 1, 100, 0)]
    assert [symptom.code for lag in (primary, late) for symptom in lag.symptoms()] == [health.REGION_LAGS] * 2
    assert sync(site, two)
    site.do(Acked(two.region, cursor(two, site)))
    assert shown_lag() == [("active", 0, 0, 0)] * 2


async def test_the_primary_estimates_the_bytes_left_in_a_full_resync(autojump_clock: MockClock) -> None:
    """It uses the secondary's progress report, or else its used bytes, which any node there can supply."""
    site = create_first_region()
    for name in (b"first", b"second"):
        site.write(site.make(name).number, 0, b"x" * 1000)
    two = add_region("two", [site])

    async def fake_request(*_: object) -> tuple[KnownRegions, bytes]:
        return KnownRegions((), used=500), b""

    gossip = RegionGossip(
        regions_of(site), cast("RegionCalls", SimpleNamespace(request=fake_request)), nothing, lambda _: nothing()
    )
    idle = cast("ReplicationSupervisor", SimpleNamespace(progress={}))
    lag = RegionLag(
        regions_of(site),
        idle,
        TrioClock(),
        lambda: True,
        tuple,
        gossip.probes,
        LagTarget(),
        is_out_of_sync=lambda _: False,
    )
    assert lag.report("two").regions[0].lag_bytes == 2000
    with trio.move_on_after(1):
        await gossip.run()
    assert lag.report("two").regions[0].lag_bytes == 1500
    assert await gossip.handle_request(two.region, AskRegions((), (site.state.index, 700))) == KnownRegions(
        (), used=2000
    )
    site.write(site.make(b"third").number, 0, b"x" * 10)
    assert lag.report("two").regions[0].lag_bytes == 710


@pytest.mark.parametrize("admin_state", [RegionAdminState.PAUSED, RegionAdminState.REMOVED])
async def test_the_last_data_region_beside_a_witness_is_reported(admin_state: RegionAdminState, autojump_clock) -> None:
    site = create_first_region()
    two = add_region("two", [site])
    add_region("witness", [site, two], witness=True)
    supervisor = cast("ReplicationSupervisor", SimpleNamespace(progress={}))
    lag = RegionLag(
        regions_of(site), supervisor, TrioClock(), lambda: True, tuple, {}, LagTarget(), is_out_of_sync=lambda _: False
    )
    assert health.SINGLE_COPY not in {symptom.code for symptom in lag.symptoms()}
    set_admin_state(site, two, admin_state)
    assert health.SINGLE_COPY in {symptom.code for symptom in lag.symptoms()}


@pytest.mark.parametrize(
    ("version", "reported", "era"), [(CLOCK_ERAS - 1, 0, 0), (CLOCK_ERAS, 0, 1), (CLOCK_ERAS, 5, 5)]
)
async def test_gossip_corrects_a_clock_that_is_ahead(version: int, reported: int, era: int, autojump_clock) -> None:
    volume = group(TWO)
    volume.do(RaiseVersion(CLOCK_ERAS))
    volume.state.volume.clock += 365 * 86_400 * NS_PER_S
    calls = SimpleNamespace(request=AsyncMock(return_value=(KnownRegions((), version=version, era=reported), b"")))
    with trio.move_on_after(40):
        await RegionGossip(regions_of(volume), cast("RegionCalls", calls), nothing, AsyncMock()).run()
    assert hybrid_clock.current_era(volume.state) == era
