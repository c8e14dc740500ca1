"""Homes of active-active realms have to copy from each other at once: they take turns (ADR 36)."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from itertools import count, permutations
from types import SimpleNamespace
from typing import TYPE_CHECKING, Final, cast
from unittest.mock import AsyncMock

import attrs
import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.geo.gossip import RegionGossip
from dwd.geo.resync.client import ResyncClient
from dwd.geo.resync.server import ResyncServer
from dwd.geo.supervisor import ReplicationSupervisor
from dwd.model.ids import InodeNumber
from dwd.model.region import LagTarget, RealmMode, RegionId
from dwd.statemachine.geo import merge, primary_change, realms
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import MakeNode
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.region_commands import DeferCopy, PutRealm, ScheduleCopy
from dwd.wire.peer_messages import PeerReply
from dwd.wire.region_messages import AskRegions, AskSync, BeginSync, RegionRequest
from tests.unit.geo.groups import nothing, regions_of
from tests.unit.geo.region_world import Calls, Region, Roomy, World, three_sites
from tests.unit.geo.resync.test_anti_entropy import without_threads
from tests.unit.statemachine.geo.sites import Site, copy_of, cursor, ship, sync
from tests.unit.statemachine.volume import DIRECTORY, FILE

if TYPE_CHECKING:
    from dwd.consensus.consensus import Consensus
    from dwd.files.space import SpaceTracker

__all__ = ["without_threads"]
_COPIES_S_MAX: Final = 120


@attrs.frozen
class _Calls(Calls):
    """With all that a whole sync asks."""

    telling: dict[RegionId, ResyncServer]

    async def _answer(self, other: Region, request: RegionRequest) -> tuple[PeerReply, bytes]:
        match request:
            case BeginSync():
                return await self.telling[other.site.region].begin(self.sender, request), b""
            case AskSync():
                return await self.telling[other.site.region].answer(self.sender, request), b""
            case AskRegions():
                news = RegionGossip(regions_of(other.site), other.calls, nothing, AsyncMock())
                return await news.answer(self.sender, request), b""
            case _:
                return await super()._answer(other, request)


def _telling(region: Region) -> ResyncServer:
    consensus = cast("Consensus", SimpleNamespace(flush=nothing, reads=SimpleNamespace(barrier=nothing)))
    return ResyncServer(consensus, lambda: nullcontext(copy_of(region.site.state).store), region.metadata)


@asynccontextmanager
async def _replicating(sites: tuple[Site, ...]) -> AsyncIterator[trio.Nursery]:
    world = World()
    telling = {site.region: _telling(world.add(site)) for site in sites}
    async with trio.open_nursery() as nursery:
        for number, region in world.regions.items():
            parts = (region.metadata, region.segments, cast("SpaceTracker", Roomy()), _Calls(number, world, telling))
            descend = AsyncMock(return_value=None)
            nursery.start_soon(
                ReplicationSupervisor(*parts, AsyncMock(), descend, lambda _: 0, LagTarget().seconds).run
            )
        yield nursery
        nursery.cancel_scope.cancel()


async def _homes() -> tuple[tuple[Site, ...], list[InodeNumber]]:
    """Three regions, and the active-active directory that each is the home of."""
    sites = first, *_ = three_sites()
    folders = [first.make(site.name.encode(), DIRECTORY).number for site in sites]
    for one, other in permutations(sites, 2):
        sync(one, other)
    for folder in folders:
        first.do(PutRealm(realms.next_realm(first.state), folder, first.region, 1, RealmMode.ACTIVE_ACTIVE))
    for site, folder in zip(sites[1:], folders[1:], strict=True):
        ship(first, site)
        realm = region_rows.realms(site.state)[site.inode(folder).realm]
        site.do(replace(realms.shown(realm), home=site.region, epoch=2))
    async with _replicating(sites):
        await trio.sleep(5)
    return sites, folders


@attrs.define(eq=False)
class _Users:
    """They make files, each with its name in it, wherever that is taken."""

    folders: list[InodeNumber]
    written: set[bytes] = attrs.field(factory=set)
    names: "count[int]" = attrs.field(factory=count)

    def write(self, site: Site) -> None:
        for folder in self.folders:
            name = b"file %d" % next(self.names)
            if isinstance(made := site.outcome(MakeNode(folder, name, site.next_number, FILE, 0, 0)), Done):
                site.write(made.inodes[0].number, 0, name, inline=True)
                self.written.add(name)

    async def keep_writing(self, sites: tuple[Site, ...]) -> None:
        while True:
            for site in sites:
                self.write(site)
                await trio.sleep(0.7)


@pytest.mark.parametrize("pairs", [[(0, 1), (1, 0)], [(0, 1), (1, 2), (2, 0)], list(permutations(range(3), 2))])
async def test_all_copies_end(autojump_clock: MockClock, pairs: list[tuple[int, int]]) -> None:
    """Each has changes that no other has when it is to copy, and users go on writing."""
    sites, folders = await _homes()
    users = _Users(folders)
    for site in sites:
        users.write(site)
    for at, home in pairs:
        sites[at].do(ScheduleCopy(sites[home].region))
    async with _replicating(sites) as nursery:
        nursery.start_soon(users.keep_writing, sites)
        with trio.fail_after(_COPIES_S_MAX):
            while any(merge.copied_from(site.state) for site in sites):  # noqa: ASYNC110 - nothing says it
                await trio.sleep(1)
    async with _replicating(sites):
        await trio.sleep(30)
    for site in sites:
        assert site.view() == sites[0].view()
        assert {content for *_, content in site.view().values()} == {b"", *users.written}
        assert all(realms.is_taken_here(site.state, one) for one in region_rows.realms(site.state).values() if one.id)
        site.check()


async def test_what_is_passed_by_is_not_acknowledged(autojump_clock: MockClock) -> None:
    """It would count for a quorum."""
    (site, home, third), folders = await _homes()
    site.do(ScheduleCopy(home.region))
    site.do(DeferCopy(home.region, is_put_off=True))
    before, world = cursor(site, third), World()
    _Users(folders).write(third)
    world.add(third)
    with trio.move_on_after(5):
        await world.add(site).pull(third.region)
    record = region_rows.find_region(third.state, site.region)
    assert record is not None
    assert record.acked <= before < cursor(site, third)


async def test_a_sync_does_not_wait_for_the_copy_that_it_has_to_become(autojump_clock: MockClock) -> None:
    """A third region may say so while its changes wait for those of that one."""
    (site, home, third), folders = await _homes()
    users, world = _Users(folders), World()
    users.write(third)
    world.add(third)
    with trio.move_on_after(5):
        await world.add(home).pull(third.region)
    users.write(home)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            ResyncClient(world.add(site).way(home.region), AsyncMock(), AsyncMock(return_value=None)).run
        )
        await trio.sleep(5)
        assert nursery.child_tasks
        primary_change.copy_all(site.state, home.region)
        await trio.sleep(10)
        assert not nursery.child_tasks
