"""Two regions that ship one file."""

from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock

import attrs
from msgspec.structs import replace

from dwd.geo.core import resync_source
from dwd.geo.core.fetch_planner import bytes_of
from dwd.geo.resync.client import ResyncClient
from dwd.geo.resync.divergent_export import DivergentExporter
from dwd.model.errors import DataMissing
from dwd.model.ids import InodeNumber
from dwd.model.region import RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo import missing_data
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import ForgetSegments, Relocate, Relocation, Replicate, StoreData
from dwd.storage.files.reader import FileReader
from dwd.wire.peer_messages import PeerReply
from dwd.wire.region_messages import (
    AskFeed,
    AskSync,
    BeginSync,
    FetchFiles,
    FetchSegment,
    RegionRequest,
    SyncAnswer,
    SyncBegun,
)
from tests.unit.geo.feed_ends import FeedEnd
from tests.unit.statemachine.geo.sites import add_region, copy_of, create_first_region, sync


@attrs.define
class Pair:
    """A primary and a secondary region that share one empty file."""

    primary: FeedEnd = attrs.field(init=False)
    secondary: FeedEnd = attrs.field(init=False)
    file: InodeNumber = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        site = create_first_region()
        two = add_region("two", [site])
        self.file = site.make(b"f").number
        sync(site, two)
        self.primary = FeedEnd(site)
        self.secondary = FeedEnd(two, self.primary)
        self.primary.sources.append(self.secondary)

    def write(self, offset: int, data: bytes) -> None:
        """Write to the file on the primary."""
        self.primary.site.write(self.file, offset, data)

    def compact(self) -> None:
        """Move all of the file's data to a new segment."""
        site, extents = self.primary.site, list(self.primary.site.state.extents(self.file, 0, 99))
        moves = tuple(
            Relocation(self.file, offset, extent.length, extent.changed, offset) for offset, extent in extents
        )
        site.do(Relocate(site.segment(site.read(self.file)), moves))

    def lose_garbage_segments(self, cause: str) -> None:
        """Drop or lose the segments that no file references any more."""
        dead = tuple(segment.id for segment in self.primary.site.state.segments(b"G"))
        assert dead
        if cause == "no room":
            self.primary.site.do(ForgetSegments(dead))
        else:
            cast("SimpleNamespace", self.primary.segments).lost.update(dead)

    async def pull_next_entry(self) -> None:
        """Replicate exactly one command."""
        source, state = self.secondary.source(self.primary.site.region), self.secondary.site.state
        record = region_rows.find_region(state, source.region)
        assert record is not None
        feed = await self.primary.feed_source.feed(self.secondary.site.region, AskFeed(record.applied, 0))
        entry = feed.entries[0]
        assert isinstance(entry.operation, StoreData)
        stored = await source.store(bytes_of(entry), None, FetchSegment(entry.index, exact=True))
        ours = replace(entry, operation=stored.named_by(entry.operation))
        self.secondary.site.do(Replicate(source.region, record.applied, (ours,), entry.index))

    async def resync_with(
        self, meanwhile: Callable[[], Awaitable[None]], exporter: DivergentExporter | None = None
    ) -> None:
        """Run a full resync, and call `meanwhile` between taking the snapshot and fetching the data."""
        snapshot, source = copy_of(self.primary.site.state), self.secondary.source(self.primary.site.region)

        async def send(region: RegionId, request: RegionRequest, seconds: float) -> tuple[PeerReply, bytes]:
            if isinstance(request, BeginSync):
                return SyncBegun(1, resync_source.begin(snapshot)), b""
            if isinstance(request, AskSync):
                return SyncAnswer(resync_source.next_page(snapshot, request.wanted)), b""
            if isinstance(request, FetchFiles):
                await meanwhile()
            return await self.secondary.request(region, request, seconds)

        slow = attrs.evolve(source, calls=cast("RegionCalls", SimpleNamespace(request=send)))
        await ResyncClient(slow, exporter or AsyncMock(), AsyncMock(return_value=None)).run()

    async def seen(self) -> bytes:
        """Read the file on the secondary byte by byte, with a question mark for each unreadable byte."""
        site = self.secondary.site
        reader, found = FileReader(site.state, self.secondary.segments), b""
        for offset in range(site.inode(self.file).size):
            try:
                found += await reader.read(self.file, offset, 1)
            except DataMissing:
                found += b"?"
        site.check()
        assert missing_data.has_missing(site.state, self.file) <= (b"?" in found)
        return found
