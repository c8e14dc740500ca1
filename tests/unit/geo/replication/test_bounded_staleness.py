"""Reads in a region that has a limit on their staleness."""

import errno
from unittest.mock import AsyncMock, Mock, patch

import pytest
import trio

from dwd.geo.replication import feed_server
from dwd.geo.replication.bounded_staleness import BoundedStaleness
from dwd.geo.replication.feed_client import FeedClient
from dwd.model.errors import Unreachable
from dwd.model.ids import ROOT
from dwd.model.region import ROOT_REALM
from dwd.servers.mount.strong_queries import StrongQueries
from dwd.wire import messages as wire
from tests.system_simulation.machine.scheduler import now, sleep
from tests.system_simulation.nodes import wait_until
from tests.system_simulation.scripted import simulated
from tests.unit.geo.daemons import lose, restore_links, start_regions
from tests.unit.geo.groups import AloneMetadata
from tests.unit.statemachine.geo.sites import synced_sites

BOUND_S = 20
_SETTINGS = {"region_stale_reads_s": BOUND_S}


def _is_stale(region) -> bool:
    return region.run(region.geo.recent.realm_of, ROOT) is not None


@pytest.mark.long
@simulated
def test_a_partitioned_region_refuses_reads_until_it_reaches_the_primary():
    """An idle primary causes no staleness. A third region is irrelevant."""
    primary, second, third = start_regions("east", "west", "south", settings=_SETTINGS)
    lose(third)
    assert second.mount.listdir("/") == []
    sleep(2 * BOUND_S)
    lose(primary)
    sleep(BOUND_S / 2)
    assert not second.mount.exists("/file")
    sleep(BOUND_S / 2)
    began = now()
    with pytest.raises(Unreachable, match=r"region_stale_reads_s allows \(20 s\)"):
        second.run(second.geo.recent.until_recent, ROOT_REALM)
    assert now() - began < 0.01
    with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
        second.mount.exists("/other")
    assert not _is_stale(primary)
    restore_links()
    wait_until(lambda: not _is_stale(second), "the region may read", 30)


@pytest.mark.long
@simulated
def test_reaching_the_primary_without_applying_its_changes_is_stale():
    """The primary replies, but many pages of its changes are not in this node's state."""
    feed_server.FEED_ROWS_MAX = 2
    primary, second = start_regions("east", "west", settings=_SETTINGS)
    second.run(second.geo.recent.until_recent, ROOT_REALM)
    released, log = trio.Event(), FeedClient._log

    async def log_later(*arguments):
        await released.wait()
        await log(*arguments)

    with patch.object(FeedClient, "_log", log_later):
        assert all(primary.make(f"/{number}") for number in range(30))
        sleep(BOUND_S + 0.1)
        assert _is_stale(second)
    second.run(released.set)
    wait_until(lambda: not _is_stale(second), "the region may read, before its next poll", 2)


async def test_the_first_read_waits_for_the_first_reply(autojump_clock):
    _, second, _ = synced_sites()
    calls = Mock(request=AsyncMock(return_value=(feed_server.Feed((), 0, 0, 0), b"")))
    reads = BoundedStaleness(AloneMetadata(second), calls, Mock(now_ns=int), BOUND_S)
    assert reads.realm_of(ROOT) == ROOT_REALM
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reads.run)
        await reads.until_recent(ROOT_REALM)
        nursery.cancel_scope.cancel()
    assert reads.realm_of(ROOT) is None


async def test_staleness_is_unbounded_by_default():
    """No requests are sent either."""
    reads = BoundedStaleness(AloneMetadata(synced_sites()[1]), calls := Mock(), Mock(), None)
    await reads.run()
    assert (reads.realm_of(ROOT), calls.request.called) == (None, False)


async def test_a_stale_region_refuses_all_queries_except_those_for_the_root(autojump_clock):
    """Mounting and unmounting need the root."""
    reads, refused = BoundedStaleness(AloneMetadata(synced_sites()[1]), Mock(), Mock(now_ns=int), BOUND_S), []
    strong = Mock(realm_of=lambda _: None, reading=lambda _: trio.Lock())
    queries = StrongQueries(strong, reads, print, lambda _, error: refused.append(error), trio.lowlevel.checkpoint)
    assert [queries.realm_of(1, query) for query in (wire.GetInode(ROOT), wire.VolumeSpace())] == [None, None]
    lookup = wire.Lookup(ROOT, b"f")
    assert queries.realm_of(1, lookup) == ROOT_REALM
    await queries.admit(1, lookup, ROOT_REALM, lambda: pytest.fail("it was read"))()
    assert [type(error) for error in refused] == [Unreachable]
