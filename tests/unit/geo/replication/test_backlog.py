"""A region catches up on a backlog after an outage."""

from unittest.mock import patch

import pytest
import trio
from trio.testing import MockClock

from dwd.geo import supervisor
from dwd.geo.core.fetch_planner import BACKLOG_REQUESTS
from dwd.geo.replication import feed_server
from dwd.model.units import MIB
from dwd.statemachine.geo import merge, outbox
from dwd.statemachine.schema import keys, merge_rows
from tests.system_simulation.machine.scheduler import sleep
from tests.system_simulation.nodes import wait_until
from tests.system_simulation.scripted import simulated
from tests.unit.geo.daemons import (
    lose,
    restore_links,
    start_regions,
)
from tests.unit.geo.feed_ends import FeedEnd
from tests.unit.statemachine.geo.sites import cursor, ship, synced_sites

PAGES = 1 + 3 * BACKLOG_REQUESTS


def _with_backlog() -> tuple[FeedEnd, FeedEnd]:
    """Return a primary that has created some files, and a secondary that lacks them."""
    site, two, _ = synced_sites()
    ship(site, two)
    for number in range(PAGES):
        site.make(b"%d" % number)
    return (primary := FeedEnd(site)), FeedEnd(two, primary)


@pytest.mark.parametrize(("trip_s", "rate", "trips"), [(0.08, 0, 4), (0.08, MIB, PAGES), (3, 0, PAGES)])
async def test_feed_requests_are_pipelined_during_catch_up(trip_s, rate, trips, monkeypatch, autojump_clock):
    """They are not pipelined under a rate limit, which would apply to each reply, or if replies would time out."""
    monkeypatch.setattr(feed_server, "FEED_ROWS_MAX", 1)
    for allowed, is_complete in ((trips - 0.5, False), (trips + 0.5, True)):
        primary, secondary = _with_backlog()
        secondary.round_trip_s, primary.rate = trip_s, rate
        await secondary.pull(allowed * trip_s)
        assert (cursor(secondary.site, primary.site) == outbox.last(primary.site.state)) == is_complete


async def test_nothing_is_logged_while_the_store_is_behind(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """Whatever the store has not flushed to disk is held in memory."""
    flushed = trio.Event()
    primary, secondary = _with_backlog()
    monkeypatch.setattr(secondary.metadata, "catch_up", flushed.wait)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(secondary.pull, 3)
        await trio.sleep(1)
        assert secondary.site.find(b"0") is None
        flushed.set()
        await trio.sleep(1)
        assert secondary.site.view() == primary.site.view()


def test_the_backlog_is_estimated_from_a_sample_of_rows() -> None:
    """Outbox entries that only a third region lacks are not counted."""
    primary, secondary = _with_backlog()
    state = primary.site.state
    backlog = feed_server.measure_backlog(
        state, next(outbox.shipped(state, cursor(secondary.site, primary.site), 1, 1))[0], 2
    )
    assert backlog.commands == PAGES - 1


@simulated
def test_merging_by_name_starts_once_all_nodes_support_it_and_the_merge_log_is_trimmed_completely():
    """An older node would halt on the command. The other region acknowledges the backlog only once."""
    merge._PRUNE_BATCH = 2
    primary, _ = both = start_regions("east", "west")
    with patch.object(supervisor, "all_nodes_are", lambda _, labels: "daemon 3" in labels):
        primary.dwd("geo mode", "/", "active-active")
        lose(primary)
        assert all(primary.make(f"/{number}") for number in range(PAGES))
        sleep(3)
        assert not primary.run(merge_rows.is_by_name, primary.state)
    restore_links()
    wait_until(lambda: primary.run(merge_rows.is_by_name, primary.state), "directories are merged by name", 2)

    def has_merge_log(region) -> bool:
        return region.run(lambda: any(region.state.store.range(*keys.table(b"L"))))

    assert has_merge_log(primary)
    wait_until(lambda: not any(map(has_merge_log, both)), "the merge log is empty", 15)
