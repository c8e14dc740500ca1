"""The client and the server of the replication feed, each on an in-memory volume whose state a test arranges."""

from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import trio

from dwd.geo.core import resync_source
from dwd.geo.core.lag import Staleness
from dwd.geo.replication.dedup import DedupIndex
from dwd.geo.replication.deferred_acks import DeferredAcks
from dwd.geo.replication.feed_client import FeedClient, SourceRegion
from dwd.geo.replication.feed_server import FeedServer
from dwd.geo.replication.progress import ReplicationProgress
from dwd.geo.supervisor import ReplicationSupervisor
from dwd.model.errors import Unreachable
from dwd.model.log_history import LogHistory
from dwd.model.protection import Protection
from dwd.model.region import LagTarget, RegionId
from dwd.storage.files.reader import FileReader
from dwd.wire.peer_messages import PeerDone
from dwd.wire.region_messages import (
    AcknowledgeFeed,
    AskFeed,
    AskRegions,
    BeginSync,
    FetchSegment,
    KnownRegions,
    RegionRequest,
    SyncBegun,
)
from tests.unit.fixtures.fakes import MemorySegments
from tests.unit.geo.groups import AloneMetadata
from tests.unit.statemachine.geo.sites import Site


class FeedEnd:
    """A site that serves its outbox, and can fetch from its `sources`."""

    def __init__(self, site: Site, *sources: "FeedEnd") -> None:
        self.site, self.sources, self.rate, self.round_trip_s = site, list(sources), 0, 0.05
        self.metadata, self.segments = AloneMetadata(site), MemorySegments(site, Protection(1, 0))
        self._parts = self.metadata, self.segments, Mock(reserve=lambda _: nullcontext()), self
        reader, acks = FileReader(site.state, self.segments), DeferredAcks(bool, bool)
        self.feed_source = FeedServer(
            self.metadata, self.segments, reader, lambda _: self.rate, lambda: len(site.log), acks, history=LogHistory
        )

    async def request(self, region: RegionId, request: RegionRequest, _: float):
        await trio.sleep(self.round_trip_s)
        if (source := next((end for end in self.sources if end.site.region == region), None)) is None:
            raise Unreachable("it is lost")
        match request:
            case AskFeed():
                return await source.feed_source.feed(self.site.region, request), b""
            case AcknowledgeFeed():
                return await source.feed_source.acked(self.site.region, request) or PeerDone(), b""
            case BeginSync():
                return SyncBegun(1, resync_source.begin(source.site.state)), b""
            case AskRegions():  # a resync reports its progress
                return KnownRegions(()), b""
            case FetchSegment():
                return await source.feed_source.segment(request)
        return await source.feed_source.files(request)

    def source(self, region: RegionId) -> SourceRegion:
        known = DedupIndex(self.site.state, self.segments)
        return SourceRegion(region, *self._parts, ReplicationProgress(Staleness(0.0)), int, known)

    async def pull(self, seconds: float) -> None:
        """Run the feed client for the first source."""
        with trio.move_on_after(seconds):
            await FeedClient(self.source(self.sources[0].site.region)).run()


async def supervise(*ends: FeedEnd, seconds: float = 40) -> None:
    """Run the replication supervisor of each end, which also backfills and restores data."""
    with trio.move_on_after(seconds):
        async with trio.open_nursery() as nursery:
            for end in ends:
                unused = AsyncMock(side_effect=AssertionError)
                nursery.start_soon(
                    ReplicationSupervisor(*end._parts, unused, unused, lambda _: 0, LagTarget().seconds).run
                )
