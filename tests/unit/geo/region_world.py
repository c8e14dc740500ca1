"""Several regions in one process, each with what acknowledges and what fails over; their wires can be cut."""

import stat
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext
from itertools import permutations
from typing import NoReturn, cast
from unittest.mock import AsyncMock

import attrs
import trio
from msgspec.structs import replace

from dwd.files.reader import FileReader
from dwd.files.space import SpaceTracker
from dwd.geo.core import resync_source
from dwd.geo.core.lag import Staleness
from dwd.geo.failover.election import Failover
from dwd.geo.regions import standing_so
from dwd.geo.replication.dedup import DedupIndex
from dwd.geo.replication.feed_client import FeedClient, SourceRegion
from dwd.geo.replication.feed_server import FeedServer
from dwd.geo.replication.progress import ReplicationProgress
from dwd.geo.replication.strong_reads import StrongReads
from dwd.geo.replication.write_quorum import WriteQuorum
from dwd.geo.supervisor import ReplicationSupervisor
from dwd.metadata.metadata import Metadata
from dwd.model.errors import NotAMember, Unreachable
from dwd.model.ids import ROOT, LogIndex
from dwd.model.protection import Protection
from dwd.model.region import ROOT_REALM, GeoLevel, LagTarget, RegionAdminState, RegionId
from dwd.model.units import NS_PER_S
from dwd.ports import RegionCalls
from dwd.segments.segments import Segments
from dwd.statemachine.geo import comparison
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.namespace.queries import list_directory
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Command, MakeNode, Operation, Replicate
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import Acked
from dwd.wire.peer_messages import PeerDone, PeerReply
from dwd.wire.region_messages import (
    AskFeed,
    AskLeaves,
    AskRegions,
    AskVote,
    AskWord,
    BeginSync,
    CloseRealm,
    ConfirmRead,
    FetchFiles,
    FetchSegment,
    KnownRegions,
    Leaves,
    RegionRequest,
    SyncBegun,
    TellAcked,
)
from tests.unit.fixtures.fakes import DirectMetadata, MemorySegments
from tests.unit.geo.groups import settings_of
from tests.unit.statemachine.geo.sites import Site, cursor, enter, found, ship, sync


class TrioClock:
    """Trio's."""

    def now_ns(self) -> int:
        """Nanoseconds."""
        return round(trio.current_time() * NS_PER_S)


class ObservedMetadata(DirectMetadata):
    """Tells who looks at each command."""

    region: "Region"
    is_durable = True

    async def perform(self, operation: Operation, then: Callable[[], None] = lambda: None) -> Done:
        """Apply what must succeed."""
        done = await super().perform(operation, then)
        for service in (self.region.fail_over, self.region.levels, self.region.feeding):
            service.applied(Command(0, operation), done)
        return done

    async def barrier(self) -> None:
        """All is durable."""

    async def recall_for(self, operations) -> None:
        """There are no mounts."""

    async def catch_up(self) -> None:
        """The state is in memory."""

    async def refresh(self) -> None:
        """A region is one node."""


class Roomy:
    """Disks that are never full."""

    def fits(self, _: int) -> bool:
        """Anything does."""
        return True

    def room_for(self, _: int) -> AbstractContextManager[None]:
        """There is."""
        return nullcontext()


@attrs.define(eq=False)
class Region:
    """One site with its services."""

    site: Site
    world: "World"
    rate: int = 0  # as `dwd region limit` says
    levels: WriteQuorum = attrs.field(init=False)
    fail_over: Failover = attrs.field(init=False)
    metadata: Metadata = attrs.field(init=False)
    calls: RegionCalls = attrs.field(init=False)
    segments: Segments = attrs.field(init=False)
    feeding: FeedServer = attrs.field(init=False)
    strong: StrongReads = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        metadata = ObservedMetadata(self.site)
        metadata.region, self.metadata = self, cast("Metadata", metadata)
        self.calls = cast("RegionCalls", Calls(self.site.region, self.world))
        self.segments = cast("Segments", MemorySegments(self.site, Protection(1, 0)))
        self.levels = WriteQuorum(self.site.state, TrioClock())
        self.fail_over = Failover(self.metadata, self.calls, TrioClock(), self.levels)
        reader = FileReader(self.site.state, self.segments)
        parts = (self.metadata, self.segments, reader)
        self.feeding = FeedServer(*parts, lambda _: self.rate, lambda: LogIndex(len(self.site.log)), self.levels.words)
        self.strong = StrongReads(self.metadata, self.calls, self.levels)

    async def pull(self, other: RegionId) -> None:
        """Follow another region as a daemon does, until a whole sync would have to come."""
        await FeedClient(self.way(other)).run()

    def way(self, other: RegionId) -> SourceRegion:
        """To another region."""
        parts = (self.metadata, self.segments, cast("SpaceTracker", Roomy()), self.calls)
        return SourceRegion(
            other, *parts, ReplicationProgress(Staleness(0.0)), lambda: 0, DedupIndex(self.site.state, self.segments)
        )

    def replicating(self) -> ReplicationSupervisor:
        """What follows all others, as long as no whole sync has to come."""

        async def never(*_: object) -> NoReturn:
            raise AssertionError

        parts = (self.metadata, self.segments, cast("SpaceTracker", Roomy()), self.calls)
        return ReplicationSupervisor(*parts, AsyncMock(keep=never), never, lambda _: 0, LagTarget().seconds)

    async def change(self, operation: Operation) -> bool:
        """Change something as a mount does; says whether that was acknowledged."""
        done = await self.metadata.perform(operation)
        try:
            if self.levels.is_far(done):
                await self.levels.reached(done)
        except Unreachable:
            return False
        return True

    async def make(self, name: bytes) -> bool:
        """The same of making a file."""
        return await self.change(MakeNode(ROOT, name, self.site.next_number, stat.S_IFREG | 0o644, 0, 0))

    async def read(self) -> set[bytes] | None:
        """List the root as a mount does; None: that fails."""
        realm = self.strong.realm_of(ROOT)
        try:
            async with nullcontext() if realm is None else self.strong.reading(realm):
                return {one.name for one in list_directory(self.site.state, ROOT, 0, 1000)[0]}
        except Unreachable:
            return None

    async def stand(self, other: "Region", standing: RegionAdminState) -> None:
        """Pause another region, or resume it."""
        record = region_rows.find_region(self.site.state, other.site.region)
        assert record is not None
        await self.metadata.perform(standing_so(record, standing))

    async def take_over(self) -> None:
        """As `dwd region promote` does when the home cannot be asked."""
        await self.metadata.perform(replace(shown(self.realm), home=self.site.region, epoch=self.realm.epoch + 1))

    @property
    def realm(self) -> RealmRecord:
        """The realm of all."""
        return region_rows.realms(self.site.state)[ROOT_REALM]

    @property
    def holds(self) -> bool:
        """Whether it may acknowledge."""
        return self.realm.home == self.site.region and self.levels.holds(self.realm)


@attrs.define(eq=False)
class World:
    """Regions, and which of them nobody reaches."""

    regions: dict[RegionId, Region] = attrs.field(factory=dict)
    lost: set[RegionId] = attrs.field(factory=set)
    cut: set[tuple[RegionId, RegionId]] = attrs.field(factory=set)  # whom the first of each pair does not reach
    asked: list[RegionRequest] = attrs.field(factory=list)
    delay_s: Callable[[RegionId, RegionId], float] = lambda *_: 0.025  # one way, of the next message

    def reaches(self, one: RegionId, other: RegionId) -> bool:
        """Whether there is a way from one to another."""
        return not {one, other} & self.lost and (one, other) not in self.cut

    def part(self, one: RegionId, other: RegionId) -> None:
        """Cut the way between two."""
        self.cut |= {(one, other), (other, one)}

    def add(self, site: Site) -> Region:
        """One more."""
        self.regions[site.region] = region = Region(site, self)
        return region


@attrs.frozen
class Calls:
    """From one region to others."""

    sender: RegionId
    world: World

    async def ask(self, region: RegionId, request: RegionRequest, _: float) -> tuple[PeerReply, bytes]:
        """What a daemon would answer."""
        self.world.asked.append(request)
        await self._cross(region)
        answer = await self._answer(self.world.regions[region], request)
        await self._cross(region)
        return answer

    async def _cross(self, region: RegionId) -> None:
        await trio.sleep(self.world.delay_s(self.sender, region))
        if not self.world.reaches(self.sender, region):
            raise Unreachable("it is lost")
        caller = region_rows.find_region(self.world.regions[region].site.state, self.sender)
        if caller is not None and caller.standing is RegionAdminState.PAUSED:
            raise NotAMember("it is paused there")

    async def _answer(self, other: Region, request: RegionRequest) -> tuple[PeerReply, bytes]:  # noqa: C901, PLR0911, PLR0912 - one line a request
        match request:
            case TellAcked():
                await other.feeding.acked(self.sender, request)
                return PeerDone(), b""
            case ConfirmRead():
                return await other.strong.confirm(self.sender, request), b""
            case FetchSegment():
                reply, payload = await other.feeding.segment(request)
                return reply, bytes(payload)
            case FetchFiles():
                reply, payload = await other.feeding.files(request)
                return reply, bytes(payload)
            case AskFeed():
                return await other.feeding.feed(self.sender, request), b""
            case AskWord():
                return await other.fail_over.word(self.sender, request), b""
            case AskLeaves():
                return Leaves(comparison.look(other.site.state, other.site.region, (), with_paths=False)), b""
            case CloseRealm():
                return await settings_of(other.site, other.calls).close(self.sender, request), b""
            case BeginSync():
                return SyncBegun(1, resync_source.begin(other.site.state)), b""
            case AskRegions():
                return KnownRegions(()), b""
            case AskVote():
                return await other.fail_over.vote(self.sender, request), b""
            case _:
                raise AssertionError(request)


def begin(home: Site, site: Site) -> None:
    """Have what there is of a home, as one that has just joined."""
    begins = home.state.volume.outbox_after
    if region_rows.is_witness(site.state):
        site.do(Replicate(home.region, cursor(site, home), (), begins, everywhere=begins))
    else:
        sync(home, site)
    ship(home, site)


@asynccontextmanager
async def running(
    *sites: Site, level: GeoLevel = GeoLevel.QUORUM, voters: Collection[RegionId] | None = None
) -> AsyncIterator[World]:
    """The first is the home of all, which fails over between these; between all of them unless it is said."""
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
async def following(world: World, home: Site, *others: Site) -> AsyncIterator[None]:
    """The others have what a home did a little later, as long as there is a way."""

    async def follow(site: Site) -> None:
        while True:
            await trio.sleep(0.2)
            if world.reaches(site.region, home.region):
                acked = Acked(site.region, ship(home, site))
                world.regions[home.region].levels.applied(Command(0, acked), Done())

    async with trio.open_nursery() as nursery:
        for site in others:
            nursery.start_soon(follow, site)
        yield
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def pulling(world: World) -> AsyncIterator[None]:
    """Each region follows all others, by the real questions and answers."""
    async with trio.open_nursery() as nursery:
        for one, other in permutations(world.regions, 2):
            nursery.start_soon(world.regions[one].pull, other)
        yield
        nursery.cancel_scope.cancel()


def three_sites() -> tuple[Site, Site, Site]:
    """The first is the home."""
    one = found()
    two = enter("two", [one])
    return one, two, enter("three", [one, two])
