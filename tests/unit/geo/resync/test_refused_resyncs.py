"""A full resync that is refused after a promotion: what the operator is told, and how it is resolved."""

from itertools import permutations
from unittest.mock import AsyncMock, patch

import pytest
import trio
from trio.testing import MockClock

from dwd.geo.resync.client import ResyncClient
from dwd.model.errors import RegionRefused
from dwd.model.region import ROOT_REALM
from dwd.statemachine.geo import primary_change
from dwd.statemachine.schema import region_rows
from tests.unit.geo.feed_ends import FeedEnd
from tests.unit.geo.groups import Peers
from tests.unit.statemachine.geo.promotion import promote
from tests.unit.statemachine.geo.sites import Site, ship, sync, three_sites
from tests.unit.statemachine.volume import DIRECTORY


async def _with_a_realm() -> tuple[Site, Site, Site]:
    """Return a primary that made /d a realm, a region that does not know that, and one that does."""
    primary, unaware, aware = three_sites()
    primary.make(b"d", DIRECTORY)
    for site in (unaware, aware):
        sync(primary, site)
    await Peers(primary, unaware).settings.set("/d", level="quorum")
    ship(primary, aware)
    return primary, unaware, aware


async def _promoted_concurrently() -> tuple[Site, Site, Site]:
    """Return the primary of /d, which dissolved it to follow the loser, the loser, and the winner, which has it."""
    primary, loser, winner = await _with_a_realm()
    for site in (loser, winner):
        promote(site)
    sync(loser, primary)
    return primary, loser, winner


@pytest.mark.parametrize("to_the_primary", [True, False])
async def test_a_refused_resync_is_logged_once(
    to_the_primary: bool, autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    """It is retried until an operator acts. Both refusals name the region in which to act."""
    primary, _, winner = await _promoted_concurrently()
    local, remote = (primary, winner) if to_the_primary else (winner, primary)
    source, find_scope = FeedEnd(local, FeedEnd(remote)).source(remote.region), AsyncMock(return_value=None)
    source.progress.problem = "it is lost"
    for _try in range(5):
        await ResyncClient(source, AsyncMock(), find_scope).run()
    assert "`dwd region promote --path`" in source.progress.problem
    assert "a region whose `dwd geo ls` lists it" in source.progress.problem
    assert caplog.text.count(source.progress.problem) == 1
    find_scope.assert_not_called()


async def test_the_suggested_promotion_resolves_the_refusal(autojump_clock: MockClock) -> None:
    """The realm's primary refuses to freeze a realm that it has dissolved, and is skipped."""
    sites = primary, _, winner = await _promoted_concurrently()
    report = await Peers(winner, primary).settings.promote("", "/d", force=False, dry_run=False)
    assert [row.path for row in report.realms] == ["/d"]
    assert "may have acknowledged changes that are missing here: it is lost" in report.warning
    sync(winner, primary)
    for origin, target in 2 * list(permutations(sites, 2)):
        sync(origin, target)
    for site in sites:
        assert site.view() == winner.view()
        assert [realm.primary for realm in region_rows.realms(site.state).values() if realm.root] == 2 * [winner.region]


async def test_a_resync_after_a_promotion_is_refused_while_a_node_joins(autojump_clock: MockClock) -> None:
    """While a node's version is unknown, the resync could not dissolve the realm, and no later resync would."""
    _, successor, third = await _with_a_realm()
    promote(successor)
    ship(successor, third)
    with patch.object(primary_change, "all_apply_as", return_value=False), pytest.raises(RegionRefused, match="node"):
        sync(successor, third)
    sync(successor, third)
    assert [realm.id for realm in region_rows.realms(third.state).values() if realm.root] == [ROOT_REALM]


async def test_a_refused_resync_is_retried_with_capped_backoff(autojump_clock: MockClock) -> None:
    """Each retry adds a command to the other region's log. The cap keeps recovery quick once the operator acts."""
    primary, _, winner = await _promoted_concurrently()
    end = FeedEnd(primary, FeedEnd(winner))
    end.round_trip_s = 0
    source, backoffs = end.source(winner.region), list[float]()
    for _try in range(8):
        began = trio.current_time()
        await ResyncClient(source, AsyncMock(), AsyncMock()).run()
        backoffs.append(trio.current_time() - began)
    assert backoffs == [1, 2, 4, 8, 16, 30, 30, 30]
