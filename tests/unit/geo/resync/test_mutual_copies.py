"""Primaries of active-active realms that all need a copy from each other take turns (ADR 16)."""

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
from tests.unit.geo.region_world import Calls, Region, UnlimitedSpace, World, three_sites
from tests.unit.geo.resync.region_pair import without_threads
from tests.unit.statemachine.geo.sites import Site, copy_of, cursor, ship, sync
from tests.unit.statemachine.volume import DIRECTORY, FILE

if TYPE_CHECKING:
    from dwd.storage.consensus.consensus import Consensus
    from dwd.storage.files.space import SpaceTracker

__all__ = ["without_threads"]
_COPIES_S_MAX: Final = 120


@attrs.frozen
class _Calls(Calls):
    """Region calls that also serve the requests of a full resync."""

    servers: dict[RegionId, ResyncServer]

    async def _handle(self, other: Region, request: RegionRequest) -> tuple[PeerReply, bytes]:
        match request:
            case BeginSync():
                return await self.servers[other.site.region].begin(self.sender, request), b""
            case AskSync():
                return await self.servers[other.site.region].handle_request(self.sender, request), b""
            case AskRegions():
                gossip = RegionGossip(regions_of(other.site), other.calls, nothing, AsyncMock())
                return await gossip.handle_request(self.sender, request), b""
            case _:
                return await super()._handle(other, request)


def _resync_server(region: Region) -> ResyncServer:
    consensus = cast("Consensus", SimpleNamespace(flush=nothing, reads=SimpleNamespace(barrier=nothing)))
    return ResyncServer(consensus, lambda: nullcontext(copy_of(region.site.state).store), region.metadata)


@asynccontextmanager
async def _replicating(sites: tuple[Site, ...]) -> AsyncIterator[trio.Nursery]:
    world = World()
    servers = {site.region: _resync_server(world.add(site)) for site in sites}
    async with trio.open_nursery() as nursery:
        for number, region in world.regions.items():
            parts = (
                region.metadata,
                region.segments,
                cast("SpaceTracker", UnlimitedSpace()),
                _Calls(number, world, servers),
            )
            find_scope = AsyncMock(return_value=None)
            nursery.start_soon(
                ReplicationSupervisor(*parts, AsyncMock(), find_scope, lambda _: 0, LagTarget().seconds).run
            )
        yield nursery
        nursery.cancel_scope.cancel()


async def _primaries() -> tuple[tuple[Site, ...], list[InodeNumber]]:
    """Return three regions, and for each one the active-active directory whose primary it is."""
    sites = first, *_ = three_sites()
    directories = [first.make(site.name.encode(), DIRECTORY).number for site in sites]
    for origin, target in permutations(sites, 2):
        sync(origin, target)
    for directory in directories:
        first.do(PutRealm(realms.next_realm(first.state), directory, first.region, 1, RealmMode.ACTIVE_ACTIVE))
    for site, directory in zip(sites[1:], directories[1:], strict=True):
        ship(first, site)
        realm = region_rows.realms(site.state)[site.inode(directory).realm]
        site.do(replace(realms.shown(realm), primary=site.region, epoch=2))
    async with _replicating(sites):
        await trio.sleep(5)
    return sites, directories


@attrs.define(eq=False)
class _Users:
    """Users who create files wherever writes are accepted. Each file contains its own name."""

    directories: list[InodeNumber]
    written: set[bytes] = attrs.field(factory=set)
    names: "count[int]" = attrs.field(factory=count)

    def write(self, site: Site) -> None:
        for directory in self.directories:
            name = b"file %d" % next(self.names)
            if isinstance(made := site.outcome(MakeNode(directory, name, site.next_number, FILE, 0, 0)), Done):
                site.write(made.inodes[0].number, 0, name, inline=True)
                self.written.add(name)

    async def keep_writing(self, sites: tuple[Site, ...]) -> None:
        while True:
            for site in sites:
                self.write(site)
                await trio.sleep(0.7)


@pytest.mark.parametrize("pairs", [[(0, 1), (1, 0)], [(0, 1), (1, 2), (2, 0)], list(permutations(range(3), 2))])
async def test_all_mutual_copies_complete(autojump_clock: MockClock, pairs: list[tuple[int, int]]) -> None:
    """Each region has changes that no other has when its copy is due, and users keep writing."""
    sites, directories = await _primaries()
    users = _Users(directories)
    for site in sites:
        users.write(site)
    for target, source in pairs:
        sites[target].do(ScheduleCopy(sites[source].region))
    async with _replicating(sites) as nursery:
        nursery.start_soon(users.keep_writing, sites)
        with trio.fail_after(_COPIES_S_MAX):
            while any(merge.copied_from(site.state) for site in sites):  # noqa: ASYNC110 - there is no event to wait for
                await trio.sleep(1)
    async with _replicating(sites):
        await trio.sleep(30)
    for site in sites:
        assert site.view() == sites[0].view()
        assert {content for *_, content in site.view().values()} == {b"", *users.written}
        assert all(
            realms.is_locally_writable(site.state, realm)
            for realm in region_rows.realms(site.state).values()
            if realm.id
        )
        site.check()


async def test_skipped_changes_are_not_acknowledged(autojump_clock: MockClock) -> None:
    """An ack would count toward a quorum."""
    (site, primary, third), directories = await _primaries()
    site.do(ScheduleCopy(primary.region))
    site.do(DeferCopy(primary.region, is_deferred=True))
    before, world = cursor(site, third), World()
    _Users(directories).write(third)
    world.add(third)
    with trio.move_on_after(5):
        await world.add(site).pull(third.region)
    record = region_rows.find_region(third.state, site.region)
    assert record is not None
    assert record.acked <= before < cursor(site, third)


async def test_a_waiting_resync_ends_when_a_full_copy_is_scheduled(autojump_clock: MockClock) -> None:
    """A third region may schedule the copy while the resync waits for that region's changes."""
    (site, primary, third), directories = await _primaries()
    users, world = _Users(directories), World()
    users.write(third)
    world.add(third)
    with trio.move_on_after(5):
        await world.add(primary).pull(third.region)
    users.write(primary)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            ResyncClient(world.add(site).source(primary.region), AsyncMock(), AsyncMock(return_value=None)).run
        )
        await trio.sleep(5)
        assert nursery.child_tasks
        primary_change.copy_all(site.state, primary.region)
        await trio.sleep(10)
        assert not nursery.child_tasks
