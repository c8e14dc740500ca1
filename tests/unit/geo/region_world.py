"""Several regions in one process, each with write quorum and failover services, on links that can be cut."""

import stat
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext
from itertools import permutations
from typing import NoReturn, cast
from unittest.mock import AsyncMock

import attrs
import trio
from msgspec.structs import replace

from dwd.geo.core import resync_source
from dwd.geo.core.lag import Staleness
from dwd.geo.failover.election import Failover
from dwd.geo.regions import admin_state_command
from dwd.geo.replication.dedup import DedupIndex
from dwd.geo.replication.feed_client import FeedClient, SourceRegion
from dwd.geo.replication.feed_server import FeedServer
from dwd.geo.replication.progress import ReplicationProgress
from dwd.geo.replication.strong_reads import StrongReads
from dwd.geo.replication.write_quorum import WriteQuorum
from dwd.geo.supervisor import ReplicationSupervisor
from dwd.model.errors import NotAMember, Unreachable
from dwd.model.ids import ROOT, LogIndex
from dwd.model.log_history import LogHistory
from dwd.model.protection import Protection
from dwd.model.region import ROOT_REALM, GeoLevel, LagTarget, RegionAdminState, RegionId
from dwd.model.units import NS_PER_S
from dwd.ports import RegionCalls
from dwd.statemachine.geo import comparison
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.namespace.queries import list_directory
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Command, MakeNode, Operation, Replicate
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import Acked
from dwd.storage.files.reader import FileReader
from dwd.storage.files.space import SpaceTracker
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.wire.peer_messages import PeerDone, PeerReply
from dwd.wire.region_messages import (
    AcknowledgeFeed,
    AskFailoverFence,
    AskFeed,
    AskLeaves,
    AskRegions,
    AskVote,
    BeginSync,
    CloseRealm,
    ConfirmRead,
    FetchFiles,
    FetchSegment,
    KnownRegions,
    Leaves,
    RegionRequest,
    RenewPrimaryLease,
    SyncBegun,
    UpdateFailoverFence,
)
from tests.unit.fixtures.fakes import DirectMetadata, MemorySegments
from tests.unit.geo.groups import settings_of
from tests.unit.statemachine.geo.sites import Site, add_region, create_first_region, cursor, ship, sync


class TrioClock:
    """A clock that follows trio's clock."""

    def now_ns(self) -> int:
        return round(trio.current_time() * NS_PER_S)


class ObservedMetadata(DirectMetadata):
    """Metadata that notifies the region's services of each applied command."""

    region: "Region"
    is_durable = True

    async def perform(self, operation: Operation, then: Callable[[], None] = lambda: None) -> Done:
        """Apply an operation that must succeed."""
        done = await super().perform(operation, then)
        for service in (self.region.fail_over, self.region.levels, self.region.feed_source):
            service.applied(Command(0, operation), done)
        return done

    async def barrier(self) -> None:
        """Return at once: everything is durable."""

    async def recall_for(self, operations) -> None:
        """There are no mounts."""

    async def catch_up(self) -> None:
        """The state is in memory."""

    async def refresh(self) -> None:
        """A region is one node."""


class UnlimitedSpace:
    """A space tracker whose disks are never full."""

    def fits(self, _: int) -> bool:
        return True

    def reserve(self, _: int) -> AbstractContextManager[None]:
        return nullcontext()


@attrs.define(eq=False)
class Region:
    """One site with its services."""

    site: Site
    world: "World"
    rate: int = 0  # as set by `dwd region limit`
    levels: WriteQuorum = attrs.field(init=False)
    fail_over: Failover = attrs.field(init=False)
    metadata: Metadata = attrs.field(init=False)
    calls: RegionCalls = attrs.field(init=False)
    segments: Segments = attrs.field(init=False)
    feed_source: FeedServer = attrs.field(init=False)
    strong: StrongReads = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        metadata = ObservedMetadata(self.site)
        metadata.region, self.metadata = self, cast("Metadata", metadata)
        self.calls = cast("RegionCalls", Calls(self.site.region, self.world))
        self.segments = cast("Segments", MemorySegments(self.site, Protection(1, 0)))
        self.levels = WriteQuorum(self.site.state, TrioClock(), is_alone=lambda: True)
        self.fail_over = Failover(self.metadata, self.calls, TrioClock(), self.levels)
        reader = FileReader(self.site.state, self.segments)
        parts = (self.metadata, self.segments, reader)
        self.feed_source = FeedServer(
            *parts,
            lambda _: self.rate,
            lambda: LogIndex(len(self.site.log)),
            self.levels.deferred_acks,
            history=LogHistory,
        )
        self.strong = StrongReads(self.metadata, self.calls, self.levels)

    async def pull(self, other: RegionId) -> None:
        """Replicate from another region as a daemon does, until a full resync is needed."""
        await FeedClient(self.source(other)).run()

    def source(self, other: RegionId) -> SourceRegion:
        """Return the replication source for another region."""
        parts = (self.metadata, self.segments, cast("SpaceTracker", UnlimitedSpace()), self.calls)
        return SourceRegion(
            other, *parts, ReplicationProgress(Staleness(0.0)), lambda: 0, DedupIndex(self.site.state, self.segments)
        )

    def replication_supervisor(self) -> ReplicationSupervisor:
        """Return a supervisor that replicates from all other regions; it cannot run a full resync."""

        async def never(*_: object) -> NoReturn:
            raise AssertionError

        parts = (self.metadata, self.segments, cast("SpaceTracker", UnlimitedSpace()), self.calls)
        return ReplicationSupervisor(*parts, AsyncMock(keep=never), never, lambda _: 0, LagTarget().seconds)

    async def change(self, operation: Operation) -> bool:
        """Apply a change as a mount does; return whether it was acknowledged."""
        done = await self.metadata.perform(operation)
        try:
            if self.levels.is_far(done):
                await self.levels.reached(done)
        except Unreachable:
            return False
        return True

    async def make(self, name: bytes) -> bool:
        """Create a file; return whether that was acknowledged."""
        return await self.change(MakeNode(ROOT, name, self.site.next_number, stat.S_IFREG | 0o644, 0, 0))

    async def read(self) -> set[bytes] | None:
        """List the root as a mount does; return None if the read fails."""
        realm = self.strong.realm_of(ROOT)
        try:
            async with nullcontext() if realm is None else self.strong.reading(realm):
                return {entry.name for entry in list_directory(self.site.state, ROOT, 0, 1000)[0]}
        except Unreachable:
            return None

    async def stand(self, other: "Region", admin_state: RegionAdminState) -> None:
        """Pause or resume another region."""
        record = region_rows.find_region(self.site.state, other.site.region)
        assert record is not None
        await self.metadata.perform(admin_state_command(record, admin_state))

    async def take_over(self) -> None:
        """Become the primary, as `dwd region promote` does when the old primary is unreachable."""
        await self.metadata.perform(replace(shown(self.realm), primary=self.site.region, epoch=self.realm.epoch + 1))

    @property
    def realm(self) -> RealmRecord:
        """The root realm."""
        return region_rows.realms(self.site.state)[ROOT_REALM]

    @property
    def holds(self) -> bool:
        """Whether this region may acknowledge writes."""
        return self.realm.primary == self.site.region and self.levels.holds(self.realm)


@attrs.define(eq=False)
class World:
    """The regions and the network between them."""

    regions: dict[RegionId, Region] = attrs.field(factory=dict)
    lost: set[RegionId] = attrs.field(factory=set)
    cut: set[tuple[RegionId, RegionId]] = attrs.field(factory=set)  # (sender, receiver) pairs that cannot communicate
    asked: list[RegionRequest] = attrs.field(factory=list)
    delay_s: Callable[[RegionId, RegionId], float] = lambda *_: 0.025  # one-way delay of the next message

    def reaches(self, region: RegionId, other: RegionId) -> bool:
        """Return whether `region` can reach `other`."""
        return not {region, other} & self.lost and (region, other) not in self.cut

    def part(self, region: RegionId, other: RegionId) -> None:
        """Cut the link between two regions in both directions."""
        self.cut |= {(region, other), (other, region)}

    def add(self, site: Site) -> Region:
        """Add a region for the site."""
        self.regions[site.region] = region = Region(site, self)
        return region


@attrs.frozen
class Calls:
    """One region's calls to the others."""

    sender: RegionId
    world: World

    async def request(self, region: RegionId, request: RegionRequest, _: float) -> tuple[PeerReply, bytes]:
        """Return the reply that the other region's daemon would send."""
        self.world.asked.append(request)
        await self._cross(region)
        reply = await self._handle(self.world.regions[region], request)
        await self._cross(region)
        return reply

    async def _cross(self, region: RegionId) -> None:
        await trio.sleep(self.world.delay_s(self.sender, region))
        if not self.world.reaches(self.sender, region):
            raise Unreachable("it is lost")
        caller = region_rows.find_region(self.world.regions[region].site.state, self.sender)
        if caller is not None and caller.admin_state is RegionAdminState.PAUSED:
            raise NotAMember("it is paused there")

    async def _handle(self, other: Region, request: RegionRequest) -> tuple[PeerReply, bytes]:  # noqa: C901, PLR0911, PLR0912  # one case per request
        match request:
            case AcknowledgeFeed():
                await other.feed_source.acked(self.sender, request)
                return PeerDone(), b""
            case ConfirmRead():
                return await other.strong.confirm(self.sender, request), b""
            case FetchSegment():
                reply, payload = await other.feed_source.segment(request)
                return reply, bytes(payload)
            case FetchFiles():
                reply, payload = await other.feed_source.files(request)
                return reply, bytes(payload)
            case AskFeed():
                return await other.feed_source.feed(self.sender, request), b""
            case RenewPrimaryLease():
                return await other.fail_over.grant_lease(self.sender, request), b""
            case AskLeaves():
                return Leaves(comparison.sample_leaves(other.site.state, other.site.region, (), with_paths=False)), b""
            case CloseRealm():
                return await settings_of(other.site, other.calls).close(self.sender, request), b""
            case BeginSync():
                return SyncBegun(1, resync_source.begin(other.site.state)), b""
            case AskRegions():
                return KnownRegions(()), b""
            case AskVote():
                return await other.fail_over.vote(self.sender, request), b""
            case UpdateFailoverFence() | AskFailoverFence():
                return await other.fail_over.fences.handle_request(self.sender, request), b""
            case _:
                raise AssertionError(request)


def begin(primary: Site, site: Site) -> None:
    """Bring a site up to date with the primary, as after joining."""
    begins = primary.state.volume.outbox_after
    if region_rows.is_witness(site.state):
        site.do(Replicate(primary.region, cursor(site, primary), (), begins, everywhere=begins))
    else:
        sync(primary, site)
    ship(primary, site)


@asynccontextmanager
async def running(
    *sites: Site, level: GeoLevel = GeoLevel.QUORUM, voters: Collection[RegionId] | None = None
) -> AsyncIterator[World]:
    """Run the sites with the first as primary, and with failover among `voters` (by default all of them)."""
    first, *others = sites
    world = World()
    realm = shown(region_rows.realms(first.state)[ROOT_REALM])
    chosen = tuple(site.region for site in sites) if voters is None else tuple(voters)
    first.do(replace(realm, level=level, voters=chosen))
    for site in others:
        begin(first, site)
    async with trio.open_nursery() as nursery:
        for site in sites:
            region = world.add(site)
            nursery.start_soon(region.fail_over.run)
            nursery.start_soon(region.fail_over.run_leading)
        yield world
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def following(world: World, primary: Site, *others: Site) -> AsyncIterator[None]:
    """Ship the primary's changes to the others after a short delay, while they can reach it."""

    async def follow(site: Site) -> None:
        while True:
            await trio.sleep(0.2)
            if world.reaches(site.region, primary.region):
                acked = Acked(site.region, ship(primary, site))
                world.regions[primary.region].levels.applied(Command(0, acked), Done())

    async with trio.open_nursery() as nursery:
        for site in others:
            nursery.start_soon(follow, site)
        yield
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def pulling(world: World) -> AsyncIterator[None]:
    """Make each region replicate from all others through the real protocol."""
    async with trio.open_nursery() as nursery:
        for region, other in permutations(world.regions, 2):
            nursery.start_soon(world.regions[region].pull, other)
        yield
        nursery.cancel_scope.cancel()


def three_sites() -> tuple[Site, Site, Site]:
    """Return three sites; the first is the primary."""
    site = create_first_region()
    two = add_region("two", [site])
    return site, two, add_region("three", [site, two])
