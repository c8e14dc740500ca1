"""File reads: extents come from the namespace and data from segments. Only holes read as zeros."""

import errno
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from itertools import islice

import trio

from dwd.codec.buffer_pool import Buffer, joined
from dwd.model.errors import DataMissing, DwError, NamespaceRefusal, SegmentLost
from dwd.model.ids import InodeNumber, NodeId, SegmentId, SessionId
from dwd.model.limits import READ_BYTES_MAX
from dwd.model.segment import Extent, Segment
from dwd.model.units import MIB
from dwd.statemachine.geo.missing_data import is_being_copied
from dwd.statemachine.namespace.queries import extents_within
from dwd.statemachine.schema.state import State
from dwd.storage.files.extent_hints import ExtentHints
from dwd.storage.files.read_locations import caching_node, locate, serving_nodes
from dwd.storage.files.read_plan import SegmentRead, plan_read
from dwd.storage.files.scattered_cache import ScatteredCache
from dwd.storage.files.streams import Streams
from dwd.storage.segments.bucket_reads import SMALL_BYTES_MAX, is_one_object
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.concurrency import for_each
from dwd.wire.messages import Locate, Located, ReadLocated

_ATTEMPTS_MAX = 3  # compaction may remove a segment between the lookup and the read
_SMALL_READ_BYTES = MIB // 8
_CONCURRENT_READS_MAX = 8
_SCATTERED = 8  # segment reads for one range, from which a file counts as fragmented
_BYTES_PER_READ = MIB  # a segment is read whole if a fragmented range needs a read from it for each of these
_PIECES_MAX = 16  # more are copied into one
_SHARED_AHEAD_BYTES = 48 * MIB  # of a stream that several nodes fetch from a bucket, each its own segments
_PREFETCHED_MAX = 16  # extents per read


class FileReader:
    """A reader of file byte ranges, based on the current state."""

    def __init__(self, state: State, segments: Segments, pause_s: Callable[[], float] = lambda: 0.0) -> None:
        """Initialize the reader. `pause_s` gives the delay between attempts, for a follower to catch up."""
        self._state = state
        self._segments = segments
        self._pause_s = pause_s
        self._streams = Streams()
        self._hints = ExtentHints(state)
        self._scattered = ScatteredCache(segments)

    def with_state(self, state: State) -> "FileReader":
        """Return a reader of another view of the same volume, such as a snapshot."""
        return FileReader(state, self._segments, self._pause_s)

    @cached_property
    def fingerprint_secret(self) -> bytes:
        """The secret in an encrypted volume's fingerprints, without which its shard headers would reveal them."""
        key = self._segments.codec.key
        return b"" if key is None else key.derive("fingerprints")

    def journal_key(self, session: SessionId) -> bytes:
        """Return the key of a session's local journal, which is empty unless the volume is encrypted."""
        key = self._segments.codec.key
        return b"" if key is None else key.derive("mount journal", session)

    def read_nowait(self, number: InodeNumber, offset: int, length: int, *, poll: bool = True) -> Buffer | None:
        """Return the data if it needs at most a brief wait, otherwise None. Raises NamespaceRefusal, DataMissing.

        Without `poll`, there is no wait at all, but the disk starts reading.
        """
        if self._scattered.held_bytes:
            self._scattered.expire()
        length = self._length(number, offset, length)
        self._read_ahead(number, offset, length)
        if (extent := self._single_extent(number, offset, length)) is not None:
            return extent.data or self._segments.read_nowait(
                self._segment(extent.segment), extent.at, length, poll=poll
            )
        if length > _SMALL_READ_BYTES and self._is_fragmented(number, offset, length):
            return None  # a miss would have to repeat the whole lookup
        pieces, reads = plan_read(self._extents(number, offset, length), offset, length)
        for read in reads:
            data = self._segments.read_nowait(self._segment(read.segment), read.at, read.length)
            if data is None:
                return None
            read.fill(pieces, data)
        return joined(pieces)

    async def read(self, number: InodeNumber, offset: int, length: int) -> Buffer:
        """Read a range, which is short only at the end of the file. Raises the same errors as `read_pieces`."""
        return joined(await self.read_pieces(number, offset, length))

    async def read_pieces(self, number: InodeNumber, offset: int, length: int) -> list[Buffer]:
        """Read a range as a list of buffers, which avoids a copy when the caller only forwards them.

        Raises:
            NamespaceRefusal: there is no such inode.
            DataMissing: some of the data has not been replicated to this region.
            SegmentLost: some of the data can be neither read nor reconstructed.
        """
        for attempt in range(1, _ATTEMPTS_MAX + 1):
            try:
                return await self._read(number, offset, length)
            except SegmentLost:
                if attempt == _ATTEMPTS_MAX:
                    raise
                await trio.sleep(self._pause_s())
        raise AssertionError

    def locate(self, own: NodeId, request: Locate) -> Located:
        """Tell a client-only mount which nodes have a range. Raises NamespaceRefusal."""
        return locate(self._state, self._segments.brick_set, own, request)

    async def read_located(self, own: NodeId, request: ReadLocated) -> list[Buffer]:
        """Read a range of one revision of a file. Raises as read_pieces() does."""
        number, offset = request.number, request.offset
        if self._state.inode(number).changed != request.changed:
            raise NamespaceRefusal(errno.ESTALE, "this node has another revision of the file")
        if self._segments.brick_set.bucket is not None and request.length == READ_BYTES_MAX:  # a piece of a stream
            nodes, ahead = (
                serving_nodes(self._state),
                extents_within(self._state, number, offset, offset + _SHARED_AHEAD_BYTES),
            )
            for _, extent in islice(ahead, _PREFETCHED_MAX):
                segment = None if extent.length < MIB else self._state.find_segment(extent.segment)
                if segment is not None and is_one_object(segment) and caching_node(segment.id, nodes) == own:
                    self._segments.prefetch(segment, extent.at, segment.length - extent.at)
        pieces = await self._read(number, offset, request.length, reads_ahead=False)
        self._segments.counters.bytes_located += sum(map(len, pieces))
        return pieces

    async def read_segment(self, number: SegmentId, at: int, length: int) -> Buffer:
        """Read a range of a segment. Raises SegmentLost."""
        return await self._segments.read(self._segment(number), at, length)

    async def _read(self, number: InodeNumber, offset: int, length: int, *, reads_ahead: bool = True) -> list[Buffer]:
        length = self._length(number, offset, length)
        if reads_ahead:
            self._read_ahead(number, offset, length)
        if (extent := self._single_extent(number, offset, length)) is not None and not extent.inline:
            return await self._segments.read_pieces(self._segment(extent.segment), extent.at, length)
        pieces, reads = plan_read(self._extents(number, offset, length), offset, length)
        if len(pieces) == len(reads) == 1:
            return await self._segments.read_pieces(self._segment(reads[0].segment), reads[0].at, reads[0].length)
        if len(reads) >= _SCATTERED:
            self._fetch_scattered(reads)
            if length >= _SMALL_READ_BYTES:
                reads = await self._supply_scattered(pieces, reads)
        if reads:
            await self._supply_all(pieces, reads)
        return [joined(pieces)] if len(pieces) > _PIECES_MAX else pieces

    async def _supply_scattered(self, pieces: list[Buffer], reads: Sequence[SegmentRead]) -> list[SegmentRead]:
        """Supply a fragmented range from whole segments where that saves reads, and return the remaining reads."""
        cache = self._scattered
        cache.expire()
        counts = Counter(read.segment for read in reads if cache.find(read.segment, 0, 0) is None)
        wanted = [
            segment
            for segment in map(self._segment, counts)
            if not is_one_object(segment) and segment.length <= counts[segment.id] * _BYTES_PER_READ
        ]
        await for_each(wanted, min(len(wanted), _CONCURRENT_READS_MAX), cache.load)
        remaining = []
        for read in reads:
            data = cache.find(read.segment, read.at, read.length)
            if data is None:  # this attempt also starts the disk I/O, for all reads at once
                data = self._segments.read_nowait(self._segment(read.segment), read.at, read.length)
            if data is None:
                remaining.append(read)
            else:
                read.fill(pieces, data)
        return remaining

    async def _supply_all(self, pieces: list[Buffer], reads: Sequence[SegmentRead]) -> None:
        failures: list[DwError] = []

        async def supply(read: SegmentRead) -> None:
            try:
                if not failures:
                    await self._supply(pieces, read)
            except DwError as failure:  # raising here would wrap it in an exception group
                failures.append(failure)

        await for_each(reads, min(len(reads), _CONCURRENT_READS_MAX), supply)
        if failures:
            raise failures[0]

    async def _supply(self, pieces: list[Buffer], read: SegmentRead) -> None:
        segment = self._segment(read.segment)
        try:
            data = self._segments.read_nowait(segment, read.at, read.length)
            read.fill(pieces, await self._segments.read(segment, read.at, read.length) if data is None else data)
        except SegmentLost:
            if len(read.parts) == 1:
                raise
            for part in read.apart():  # the damage may be between them
                await self._supply(pieces, part)

    def _fetch_scattered(self, reads: Iterable[SegmentRead]) -> None:
        """Fetch a fragmented file's objects in few requests, because its next ranges are scattered over the same."""
        if self._segments.brick_set.bucket is None:
            return
        starts: defaultdict[SegmentId, list[int]] = defaultdict(list)
        for read in reads:
            starts[read.segment].append(read.at)
        for segment in filter(is_one_object, map(self._segment, starts)):
            is_small = segment.length <= SMALL_BYTES_MAX
            if is_small or len(starts[segment.id]) >= _SCATTERED:
                start = 0 if is_small else min(starts[segment.id])
                self._segments.prefetch(segment, start, segment.length - start)

    def _read_ahead(self, number: InodeNumber, offset: int, length: int) -> None:
        """Start fetching from the bucket what a sequential reader needs next."""
        if self._segments.brick_set.bucket is None:
            return
        stream = self._streams.note(number, offset, length)
        if not (ahead := stream.ahead()):
            return
        for start, extent in islice(extents_within(self._state, number, ahead.start, ahead.stop), _PREFETCHED_MAX):
            segment = None if extent.inline or extent.missing else self._state.find_segment(extent.segment)
            if segment is not None and is_one_object(segment):
                # A long extent, or one that the window cuts off, probably continues to the end of its segment.
                continues = extent.length >= MIB or start + extent.length == ahead.stop
                wanted = segment.length - extent.at if continues else extent.length
                if not self._segments.prefetch(segment, extent.at, wanted):
                    return
            stream.fetched = start + extent.length

    def _extents(self, number: InodeNumber, offset: int, length: int) -> list[tuple[int, Extent]]:
        """Return the extents as a list, because the state may change while their segments are read."""
        found = list(extents_within(self._state, number, offset, offset + length)) if length else []
        is_short = sum(extent.length for _, extent in found) < length
        if any(extent.missing for _, extent in found) or (is_short and self._is_being_copied(number)):
            raise DataMissing(f"data of inode {number} from offset {offset} has not been replicated to this region")
        return found

    def _single_extent(self, number: InodeNumber, offset: int, length: int) -> Extent | None:
        """Return the part of an extent that holds all the data of a small range, if there is one."""
        if not 0 < length <= _SMALL_READ_BYTES:
            return None
        extent = self._hints.covering(number, offset, length) or self._hints.learn(number, offset, length)
        return None if extent is None or extent.missing else extent

    def _is_fragmented(self, number: InodeNumber, offset: int, length: int) -> bool:
        return sum(1 for _ in self._state.extents(number, offset, offset + length, _PIECES_MAX)) == _PIECES_MAX

    def _is_being_copied(self, number: InodeNumber) -> bool:
        return is_being_copied(self._state, self._state.inode(number))

    def _length(self, number: InodeNumber, offset: int, length: int) -> int:
        return max(0, min(length, self._state.inode(number).size - offset))

    def _segment(self, number: SegmentId) -> Segment:
        found = self._state.find_segment(number)
        if found is None:
            raise SegmentLost(f"segment {number:016x} was replaced during the read")
        return found


class SalvagingReader(FileReader):
    """A reader for salvaged copies that returns zeros for missing data. The caller must report the gaps."""

    def _extents(self, number: InodeNumber, offset: int, length: int) -> list[tuple[int, Extent]]:
        return [entry for entry in extents_within(self._state, number, offset, offset + length) if not entry[1].missing]
