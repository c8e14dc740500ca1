"""Reads whose age is bounded, on a node that is told nothing by the one that pulls."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from dwd.gateways.mount.strong_queries import StrongQueries
from dwd.geo.replication import feed_server
from dwd.geo.replication.bounded_staleness import BoundedStaleness
from dwd.model.errors import Unreachable
from dwd.model.ids import ROOT
from dwd.model.region import ROOT_REALM, GeoLevel
from dwd.wire import messages as wire
from tests.unit.geo.region_world import Region, TrioClock, World, pulling, running, three_sites

BOUND_S = 20


@asynccontextmanager
async def bounded(bound_s: float | None = BOUND_S) -> AsyncIterator[tuple[World, Region, BoundedStaleness]]:
    """Three regions, the home, and the reads of the second."""
    async with running(*three_sites(), level=GeoLevel.LOCAL, voters=()) as world, trio.open_nursery() as nursery:
        home, second, _ = world.regions.values()
        reads = BoundedStaleness(second.metadata, second.calls, TrioClock(), bound_s)
        nursery.start_soon(reads.run)
        yield world, home, reads
        nursery.cancel_scope.cancel()


async def test_a_region_that_is_cut_off_refuses_until_it_has_heard(autojump_clock: MockClock) -> None:
    """The first read waits for the first answer; a home that is idle is no old one; a third region does not count."""
    async with bounded() as (world, home, reads), pulling(world):
        world.lost.add(max(world.regions))
        assert reads.realm_of(ROOT) == ROOT_REALM
        await reads.until_recent(ROOT_REALM)
        await trio.sleep(3 * BOUND_S)
        world.lost.add(home.site.region)
        await trio.sleep(BOUND_S / 2)
        assert reads.realm_of(ROOT) is None
        await trio.sleep(BOUND_S / 2)
        with trio.fail_after(0.01), pytest.raises(Unreachable, match=r"region_stale_reads_s allows \(20 s\)"):
            await reads.until_recent(ROOT_REALM)
        assert BoundedStaleness(home.metadata, home.calls, TrioClock(), BOUND_S).realm_of(ROOT) is None
        world.lost.clear()
        await trio.sleep(6)
        assert reads.realm_of(ROOT) is None


async def test_answers_are_not_enough(monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock) -> None:
    """The home is reached, and its changes, many pages of them, are not in this node's state."""
    monkeypatch.setattr(feed_server, "FEED_ROWS_MAX", 2)
    async with bounded() as (world, home, reads):
        async with pulling(world):
            await reads.until_recent(ROOT_REALM)
        for number in range(30):
            assert await home.make(b"%d" % number)
        await trio.sleep(BOUND_S + 0.1)
        assert reads.realm_of(ROOT) == ROOT_REALM
        async with pulling(world):
            await trio.sleep(2)
        assert reads.realm_of(ROOT) is None


async def test_there_is_no_bound_unless_one_is_set(autojump_clock: MockClock) -> None:
    """And nobody is asked."""
    async with bounded(None) as (world, _, reads):
        await trio.sleep(BOUND_S)
        assert reads.realm_of(ROOT) is None
        assert not world.asked


async def test_a_mount_is_refused_all_but_its_root(autojump_clock: MockClock) -> None:
    """Mounting and unmounting look at that."""
    async with bounded() as (world, home, reads):
        world.lost.add(home.site.region)
        refused: list[object] = []
        queries = StrongQueries(home.strong, reads, print, lambda _, why: refused.append(why), trio.lowlevel.checkpoint)
        assert [queries.realm_of(1, one) for one in (wire.GetInode(ROOT), wire.VolumeSpace())] == [None, None]
        lookup = wire.Lookup(ROOT, b"f")
        assert queries.realm_of(1, lookup) == ROOT_REALM
        await queries.admit(1, lookup, ROOT_REALM, lambda: pytest.fail("it was read"))()
        assert [type(one) for one in refused] == [Unreachable]
