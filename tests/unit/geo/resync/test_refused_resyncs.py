"""A whole sync that is refused after a promotion: what an operator hears, and what ends it."""

from itertools import permutations
from typing import cast
from unittest.mock import AsyncMock, patch

import attrs
import pytest
import trio
from trio.testing import MockClock

from dwd.geo.core import resync_source
from dwd.geo.failover.realm_settings import RealmSettings
from dwd.geo.resync.client import ResyncClient
from dwd.model.errors import RegionRefused, Unreachable
from dwd.model.region import ROOT_REALM
from dwd.ports import RegionCalls
from dwd.statemachine.geo import primary_change
from dwd.statemachine.schema import region_rows
from dwd.wire.region_messages import BeginSync, CloseRealm, RealmFrozen, SyncBegun
from tests.unit.geo.groups import settings_of
from tests.unit.geo.region_world import World, three_sites
from tests.unit.statemachine.geo.sites import Site, ship, sync
from tests.unit.statemachine.volume import DIRECTORY


@attrs.frozen
class Calls:
    """From one region to another."""

    sender: Site
    other: Site

    async def ask(self, to: int, request: BeginSync | CloseRealm, _: float) -> tuple[SyncBegun | RealmFrozen, bytes]:
        """What its daemon would answer."""
        if to != self.other.region:
            raise Unreachable("it is away")
        if isinstance(request, BeginSync):
            return SyncBegun(1, resync_source.begin(self.other.state)), b""
        return await _settings(self.other, self.sender).close(self.sender.region, request), b""


def _settings(site: Site, other: Site) -> RealmSettings:
    return settings_of(site, cast("RegionCalls", Calls(site, other)))


async def _with_a_realm() -> tuple[Site, Site, Site]:
    """A home that has made a realm of /d; a region that has not heard of that; and one that has."""
    home, unaware, aware = three_sites()
    home.make(b"d", DIRECTORY)
    for site in (unaware, aware):
        sync(home, site)
    await _settings(home, unaware).set("/d", level="quorum")
    ship(home, aware)
    return home, unaware, aware


async def _promoted_at_once() -> tuple[Site, Site, Site]:
    """The home of /d, which has dissolved it for the loser; the loser; and the winner, who has it still."""
    home, loser, winner = await _with_a_realm()
    world = World()
    for site in (loser, winner):
        await world.add(site).take_over()
    sync(loser, home)
    return home, loser, winner


@pytest.mark.parametrize("to_the_home", [True, False])
async def test_it_is_said_once(to_the_home: bool, autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    """It is tried until somebody acts. Both refusals name the region in which to act."""
    home, _, winner = await _promoted_at_once()
    here, there = (home, winner) if to_the_home else (winner, home)
    region = World().add(here)
    region.calls = cast("RegionCalls", Calls(here, there))
    way, descend = region.way(there.region), AsyncMock(return_value=None)
    way.progress.problem = "it is lost"
    for _try in range(5):
        await ResyncClient(way, AsyncMock(), descend).run()
    assert "`dwd region promote --path`" in way.progress.problem
    assert "a region whose `dwd geo ls` lists it" in way.progress.problem
    assert caplog.text.count(way.progress.problem) == 1
    descend.assert_not_called()


async def test_the_advice_ends_it(autojump_clock: MockClock) -> None:
    """Its home refuses to close what it has no more, and is passed over."""
    sites = home, _, winner = await _promoted_at_once()
    report = await _settings(winner, home).promote("", "/d", force=False, dry_run=False)
    assert [row.path for row in report.realms] == ["/d"]
    assert "may have acknowledged changes that are missing here: it is away" in report.warning
    sync(winner, home)
    for one, other in 2 * list(permutations(sites, 2)):
        sync(one, other)
    for site in sites:
        assert site.view() == winner.view()
        assert [one.home for one in region_rows.realms(site.state).values() if one.root] == 2 * [winner.region]


async def test_a_node_joins_between_the_news_and_the_sync(autojump_clock: MockClock) -> None:
    """One promotion. While a node may be of any version the sync would dissolve nothing, and no later one would."""
    _, heir, third = await _with_a_realm()
    await World().add(heir).take_over()
    ship(heir, third)
    with patch.object(primary_change, "all_apply_as", return_value=False), pytest.raises(RegionRefused, match="node"):
        sync(heir, third)
    sync(heir, third)
    assert [one.id for one in region_rows.realms(third.state).values() if one.root] == [ROOT_REALM]


async def test_it_is_tried_ever_more_rarely(autojump_clock: MockClock) -> None:
    """Each try is a command in the log of the other region; but who has acted does not wait for long."""
    home, _, winner = await _promoted_at_once()
    world = World(delay_s=lambda *_: 0)
    world.add(winner)
    way, rests = world.add(home).way(winner.region), list[float]()
    for _try in range(8):
        began = trio.current_time()
        await ResyncClient(way, AsyncMock(), AsyncMock()).run()
        rests.append(trio.current_time() - began)
    assert rests == [1, 2, 4, 8, 16, 30, 30, 30]
