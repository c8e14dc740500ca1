"""Replication feed server: serves this region's outbox and the file data that it references.

Only durable entries are served. Any node can serve them, after a linearizable read barrier. A segment that has become
garbage is retained until its command has been shipped. If it had to be deleted anyway, the ranges that are known to be
unchanged are read from the files, and the rest is reported as missing (ADR 31).

While writes wait for remote regions, those regions may keep several long-poll requests pending, and small segments are
sent inline with their commands (ADR 26). During a backlog, regions may pipeline requests to keep the link busy (ADR
28). Both are disabled on a rate-limited link.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final

import attrs
import trio
import xxhash
from msgspec.structs import replace

from dwd.codec.buffer_pool import Buffer
from dwd.files.reader import FileReader
from dwd.geo.core.fetch_planner import ASKS_BEHIND, ASKS_MAX, bytes_of
from dwd.geo.core.resync_source import ExtentsByRange
from dwd.geo.replication.deferred_acks import DeferredAcks
from dwd.geo.replication.segment_cache import RecentSegmentCache
from dwd.metadata.metadata import Metadata
from dwd.model.errors import (
    BadRequest,
    DwError,
    NamespaceRefusal,
    NothingToDo,
    Overloaded,
    RegionRefused,
    SegmentLost,
    Unreachable,
)
from dwd.model.ids import InodeNumber, LogIndex, SegmentId
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.region import NO_REGION, GeoLevel, RegionId
from dwd.model.segment import Extent, Segment
from dwd.model.topology import BrickAdminState
from dwd.model.units import MIB
from dwd.segments.segments import Segments
from dwd.statemachine.cluster.version import WITH_LEASES, all_nodes_are
from dwd.statemachine.geo import merge, missing_data, outbox, witness_log, witness_quorum
from dwd.statemachine.geo.outbox import OutboxRecord
from dwd.statemachine.geo.pinned_segments import find_dead
from dwd.statemachine.geo.realms import is_changed_here
from dwd.statemachine.geo.votes import latest
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Command, Operation, Shippable, Shipped, StoreData
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import Acked, YieldPrimary
from dwd.statemachine.schema.state import State
from dwd.wire.region_messages import (
    FEED_BYTES_MAX,
    FEED_ROWS_MAX,
    FEED_WAIT_S_MAX,
    AskFeed,
    Feed,
    FetchFiles,
    FetchSegment,
    SegmentBytes,
    TellAcked,
)

_log = logging.getLogger("dwd.geo")
_COUNTED_MAX: Final = 2048  # rows scanned to measure a backlog; the rest is extrapolated
_SAMPLED_MAX: Final = 256  # likewise, for each feed reply
_COUNTED_BYTES_MAX: Final = 4 * MIB  # total size of those rows
_ALONG_BYTES_MAX: Final = 1 * MIB  # inline segment data per reply; the rest is fetched separately
_ALONG_S_MAX: Final = 1.0  # time limit for reading that data from disk
_PUT_BACK: Final = (
    "its log is shorter than what this region has already received from it: was it restored from an older copy? "
    "To keep this region's data, run `dwd region promote` here, remove that region with `dwd region remove "
    "--force`, and rejoin it with an empty volume"
)
_FRESH_S_MAX: Final = 4.0  # fail before the requester times out, so that it can try another node


@attrs.frozen
class OutboxBacklog:
    """The part of the outbox that a region has not received yet."""

    commands: int
    bytes: int  # inline and segment data of those commands
    since_ns: int  # Unix time of the oldest command; 0 if there is none


def lacking(state: State, after: LogIndex, rows_max: int = _COUNTED_MAX) -> OutboxBacklog:
    """Measure the outbox after an index. Beyond `rows_max` rows, the result is an extrapolated estimate."""
    rows = list(outbox.shipped(state, after, rows_max, _COUNTED_BYTES_MAX))
    if not rows:
        return OutboxBacklog(0, 0, 0)
    count = min(state.volume.outbox_rows, len(rows) + outbox.last(state) - rows[-1][0])
    return OutboxBacklog(count, sum(_size(row) for _, row in rows) * count // len(rows), rows[0][1].time)


def _size(row: OutboxRecord) -> int:
    operation = row.operation
    if not isinstance(operation, StoreData):
        return 0
    inline = sum(len(raw) for file in operation.files for _, raw in file.inline)
    return inline + (0 if operation.segment is None else operation.segment.length)


def _counts_words(realm: RealmRecord) -> bool:
    """Return whether the realm's changes need remote acknowledgments and are void under another primary."""
    return realm.level >= GeoLevel.QUORUM and not realm.merges


@attrs.define(eq=False)
class _Stream:
    """A sequence of one region's feed requests, in which each reply continues from the previous one."""

    number: int
    upto: LogIndex = attrs.field(default=LogIndex(0))  # last index sent
    is_over: bool = False  # superseded by a newer stream: its pending requests must return
    turn: trio.Lock = attrs.field(factory=trio.Lock)
    answered: trio.Event | None = None  # set when the latest reply is ready or has failed


class FeedServer:
    """The replication feed server, which runs on every node."""

    def __init__(
        self,
        metadata: Metadata,
        segments: Segments,
        reader: FileReader,
        rate: Callable[[RegionId], int],
        applied: Callable[[], LogIndex],
        words: DeferredAcks,
    ) -> None:
        """Initialize the server.

        `rate` returns a region's current limit in bytes per second (0: unlimited). `applied` returns the applied index
        of the local log.
        """
        self._applied = applied
        self._words = words
        self._rate = rate
        self._streams: dict[RegionId, _Stream] = {}  # each region's latest stream
        self._metadata = metadata
        self._segments = segments
        self._reader = reader
        self._fresh = RecentSegmentCache()
        self._quickest = NO_REGION  # the data region that most recently acknowledged first
        self._news = trio.Event()

    def applied(self, _: Command, __: Outcome) -> None:
        """Wake the pending feed requests. They run once for all commands applied in the same turn."""
        self._news.set()

    def is_awaited(self, operations: Iterable[Operation]) -> bool:
        """Return whether a pending feed request will carry one of these operations as soon as it is durable."""
        return self._is_asked() and any(isinstance(one, Shippable) for one in operations)

    def written(self, segment: SegmentId, payload: Buffer) -> None:
        """Cache a newly stored segment if it may be sent inline with its command."""
        if len(payload) <= _ALONG_BYTES_MAX and self._is_asked():
            self._fresh.note(segment, payload)

    def _is_asked(self) -> bool:
        """Return whether a feed request is pending and a writer may be waiting for its acknowledgment."""
        return any(one.turn.locked() for one in self._streams.values()) and self._are_awaited()

    async def feed(self, region: RegionId, request: AskFeed) -> Feed:
        """Return the next outbox entries, waiting for some if there are none.

        Raises:
            Unreachable: this node cannot confirm that its state is current.
            RegionRefused: the requester has more of this region's log than this region does.
        """
        if not 0 <= request.wait <= FEED_WAIT_S_MAX:
            raise BadRequest(f"a region may wait for at most {FEED_WAIT_S_MAX:.0f} s, not {request.wait}")
        stream = self._stream(region, request.stream)
        await self._refresh()
        if request.origin:
            return self._witnessed(request)
        if request.after > self._applied():
            raise RegionRefused(_PUT_BACK)
        with trio.move_on_after(request.wait):
            async with stream.turn:
                await self._until_more(stream, request.after)
                if self._quicker(region) is not None:
                    await trio.lowlevel.checkpoint()  # let the fastest region's request start its reply first
        stream.answered = answered = trio.Event()
        try:
            feed = await self._answer(region, stream, request)
        finally:
            answered.set()
        quicker = self._quicker(region) if feed.along else None
        if quicker is not None and quicker.answered is not None:
            await quicker.answered.wait()
        return feed

    async def _answer(self, region: RegionId, stream: _Stream, request: AskFeed) -> Feed:
        """Build a reply from the next entries, and return it once they are durable."""
        state, after = self._metadata.state, max(request.after, stream.upto)
        if not outbox.reaches_back(state, after):
            return Feed((), state.volume.outbox_after, 0, 0, torn=True)
        entries = tuple(self._entries(after))
        upto = stream.upto = entries[-1].index if entries else max(after, self._reached)
        rest, awaited = lacking(state, upto, _SAMPLED_MAX), self._are_awaited()
        # wait is 0 after a failure
        is_free = request.stream and request.wait and not (request.rate or self._rate(region))
        hurries = is_free and awaited and not rest.commands
        window = ASKS_MAX if hurries else ASKS_BEHIND if is_free and rest.commands else 1
        along = await self._along(region, entries) if hurries else ()
        if not self._metadata.is_durable:  # an unneeded barrier would delay the reply by a loop turn
            await self._metadata.barrier()
        feed = Feed(entries, upto, rest.commands, rest.bytes, awaited=awaited, everywhere=self._everywhere())
        return replace(feed, after=after, window=window, along=along)

    def _everywhere(self) -> LogIndex:
        """Return the index that all other data regions have: `outbox.common()` with deferred acknowledgments."""
        state = self._metadata.state
        others = (one for one in region_rows.regions(state) if one.has_data and one.id != state.volume.region)
        return min(map(self._words.reach, others), default=state.index)

    def _quicker(self, region: RegionId) -> _Stream | None:
        """Return the stream whose reply should be sent before this region's, if any.

        Regions share the local uplink, and the fastest one completes a quorum. There is no priority at level Strong,
        where writes wait for the slowest region.
        """
        realms = region_rows.realms(self._metadata.state).values()
        if region == self._quickest or any(one.level is GeoLevel.STRONG for one in realms):
            return None
        return self._streams.get(self._quickest)

    def _stream(self, region: RegionId, number: int) -> _Stream:
        """Return the stream with this number, superseding an older one. Number 0 gets a one-off stream."""
        if not number:
            return _Stream(number)
        known = self._streams.setdefault(region, _Stream(number))
        if known.number != number:
            known.is_over, self._streams[region] = True, _Stream(number)
            self._news.set()
        return self._streams[region]

    async def _until_more(self, stream: _Stream, asked: LogIndex) -> None:
        """Wait until there are new entries, the next entries have been dropped, or the stream is superseded."""
        while not stream.is_over:
            after = max(asked, stream.upto)
            if self._has_more(after) or not outbox.reaches_back(self._metadata.state, after):
                return
            if self._news.is_set():
                self._news = trio.Event()
            await self._news.wait()

    async def _along(self, region: RegionId, entries: Iterable[Shipped]) -> tuple[tuple[LogIndex, bytes], ...]:
        """Return the data of the first segments that the entries reference, within the size and time limits."""
        record = region_rows.find_region(self._metadata.state, region)
        left = 0 if record is None or record.witness else _ALONG_BYTES_MAX
        found: list[tuple[LogIndex, bytes]] = []
        with trio.move_on_after(_ALONG_S_MAX), suppress(DwError):  # a separate fetch reports the error
            for entry in entries:
                left, data = left - bytes_of(entry), entry.operation
                if left >= 0 and isinstance(data, StoreData) and data.segment is not None:
                    payload = self._fresh.find(data.segment.id) or await self._bytes(data)
                    found += [] if payload is None else [(entry.index, bytes(payload))]
        return tuple(found)

    async def _refresh(self) -> None:
        with trio.move_on_after(_FRESH_S_MAX):
            await self._metadata.refresh()
            return
        raise Unreachable("the contacted node cannot reach its leader")

    def _witnessed(self, request: AskFeed) -> Feed:
        """Return the entries that this witness holds for the origin region, or none if it lacks that range."""
        origin = region_rows.find_region(self._metadata.state, request.origin)
        entries: tuple[Shipped, ...] = ()
        if origin is not None and region_rows.is_witness(self._metadata.state):
            entries = witness_log.handed_on(self._metadata.state, origin, request.after)
        return Feed(entries, entries[-1].index if entries else request.after, 0, 0)

    def _are_awaited(self) -> bool:
        """Return whether this region writes to any realm whose changes wait for remote acknowledgments."""
        state = self._metadata.state
        mine = (one for one in region_rows.realms(state).values() if is_changed_here(state, one))
        return any(one.level >= GeoLevel.QUORUM for one in mine)

    def _has_more(self, after: LogIndex) -> bool:
        return self._reached > after or any(outbox.shipped(self._metadata.state, after, 1, 1))

    @property
    def _reached(self) -> LogIndex:
        """The highest index acknowledged by any region.

        Regions with the same commands must be at the same index. Otherwise, if this region is lost, one would wait for
        changes that the other only appears to have.
        """
        return max((one.acked for one in region_rows.regions(self._metadata.state)), default=LogIndex(0))

    def _entries(self, after: LogIndex) -> Iterator[Shipped]:
        for index, row in outbox.shipped(self._metadata.state, after, FEED_ROWS_MAX, FEED_BYTES_MAX):
            yield Shipped(index, row.time, row.operation, row.seen, row.meant, row.passable)

    async def acked(self, region: RegionId, request: TellAcked) -> None:
        """Record a region's acknowledgment, so that entries held by all regions can be dropped.

        A region that knows of a new primary has skipped this region's changes to that realm. That fact is logged first,
        because the acknowledgment would otherwise complete those writes. Raises Overloaded if it cannot be logged, in
        which case the acknowledgment is rejected, or if the acknowledgment is only partly accepted.
        """
        state = self._metadata.state
        for news in self._other_homes(request):
            if all_nodes_are(state, WITH_LEASES):
                await self._metadata.perform(news)
        if self._other_homes(request) and not merge.copied_from(state):  # a full resync needs these acknowledgments
            raise Overloaded("it has been replaced as primary by another region, but has not learned of that yet")
        record = region_rows.find_region(state, region)
        if record is None or request.index <= record.acked:
            return
        others = (one for one in region_rows.regions(state) if one.has_data)
        if record.has_data and all(request.index > self._words.reach(one) for one in others):
            self._quickest = region
        is_older = record.witness and not request.passes
        index = witness_quorum.before_passable(state, record.acked, request.index) if is_older else request.index
        if index > record.acked and (not self._are_awaited() or await self._words.hold(region, index)):
            await self._metadata.perform(Acked(region, index))
        if index < request.index:
            raise Overloaded(
                "acknowledgments from a witness of that version count only once the data regions have caught up"
            )

    def _other_homes(self, request: TellAcked) -> list[YieldPrimary]:
        """Return the primary changes that an acknowledgment reports for realms that this region still claims."""
        state = self._metadata.state
        me, realms = state.volume.region, region_rows.realms(state).values()
        mine = {one.id: one.epoch for one in realms if one.home == me == latest(one)[1] and _counts_words(one)}
        told = (YieldPrimary(*one) for one in request.homes if one[0] in mine)
        return [one for one in told if one.home != me and (one.epoch, one.home) > (mine[one.realm], me)]

    async def segment(self, request: FetchSegment) -> tuple[SegmentBytes, Buffer]:
        """Return a command's file data. Raises NothingToDo if it has left the outbox, or SegmentLost."""
        row = outbox.find(self._metadata.state, request.index)
        if row is None or not isinstance(operation := row.operation, StoreData):
            raise NothingToDo(f"command {request.index} is not in the outbox")
        payload = await self._bytes(operation)
        if payload is not None:
            return SegmentBytes(xxhash.xxh3_64_intdigest(payload)), payload
        _log.warning(
            "the segment of command %d no longer exists; sending the data that remains in its files instead",
            request.index,
        )
        length = 0 if operation.segment is None else operation.segment.length
        return await self._of_files(
            FetchFiles(operation.files, length, moment=request.index if request.exact else None), {}
        )

    async def _bytes(self, operation: StoreData) -> Buffer | None:
        """Read the operation's segment, or return None if it is permanently gone."""
        segment = operation.segment
        if segment is None:
            return b""
        state = self._metadata.state
        current = state.find_segment(segment.id) or find_dead(state, segment.id)
        if current is not None:
            try:
                return await self._segments.read(current, 0, current.length)
            except SegmentLost:
                if state.find_segment(segment.id) is not None or self._may_come_back(current):
                    raise
        return None

    def _may_come_back(self, dead: Segment) -> bool:
        """Return whether a dead segment has a brick that is only offline, and so may become readable again.

        Dead segments are not healed, so waiting in any other case would stall the feed forever.
        """
        away = (self._metadata.state.find_brick(one) for one in dead.bricks if one not in self._segments.bricks)
        return any(one is not None and one.standing is not BrickAdminState.REMOVED for one in away)

    async def files(
        self, request: FetchFiles, in_snapshot: Callable[[FetchFiles], Awaitable[ExtentsByRange]] | None = None
    ) -> tuple[SegmentBytes, Buffer]:
        """Return file ranges as of a point in time. Raises BadRequest, SegmentLost or Unreachable.

        `in_snapshot` returns the extents that the ranges had then, where known. Those are valid regardless of later
        changes to the files.
        """
        places = [(at, count) for file in request.files for _, count, at in file.ranges]
        needed = max(max(map(sum, places), default=0), sum(count for _, count in places))
        if any(min(place) < 0 for place in places) or not needed <= request.length <= SEGMENT_BYTES_MAX:
            raise BadRequest(f"the requested ranges do not fit in {request.length} bytes")
        await self._metadata.refresh()  # the resync may have started on a node that was further ahead
        return await self._of_files(request, {} if in_snapshot is None else await in_snapshot(request))

    async def _of_files(self, request: FetchFiles, laid: ExtentsByRange) -> tuple[SegmentBytes, Buffer]:
        """Assemble the requested ranges. An older region sends no `moment` and gets current data or zeros."""
        image, given, lost = bytearray(request.length), [], []
        for file in request.files:
            for offset, count, at in file.ranges:
                pieces = await self._read_extents(laid.get((file.number, offset, count), ()))
                for start, found in pieces or await self._read(file.number, (offset, count), request):
                    image[at + start - offset : at + start - offset + len(found)] = found
                    given.append((at + start - offset, len(found)))
                gone = missing_data.missing_within(self._metadata.state, file.number, (offset, count))
                lost += [(at + start - offset, length) for start, length in gone]
        lacking = None if request.moment is None else missing_data.rest(given, request.length)
        is_lost = bool(lost) and not missing_data.rest(given + lost, request.length)
        return SegmentBytes(xxhash.xxh3_64_intdigest(image), lacking, is_lost), image

    async def _read_extents(self, extents: Iterable[tuple[int, Extent]]) -> list[tuple[int, Buffer]]:
        """Read the extents and return them with their offsets, or nothing if one of their segments is gone."""
        state = self._metadata.state
        found: list[tuple[int, Buffer]] = []
        for offset, extent in extents:
            if extent.inline:
                found.append((offset, extent.data))
                continue
            segment = state.find_segment(extent.segment) or find_dead(state, extent.segment)
            if segment is None:
                return []
            try:
                found.append((offset, await self._segments.read(segment, extent.at, extent.length)))
            except SegmentLost:
                if state.find_segment(segment.id) is None and self._may_come_back(segment):
                    raise
                return []
        return found

    async def _read(
        self, number: InodeNumber, span: missing_data.ByteSpan, request: FetchFiles
    ) -> list[tuple[int, Buffer]]:
        """Read the available parts of a range, with offsets. Each is rechecked, as the file may change meanwhile."""
        found: list[tuple[int, Buffer]] = []
        for part in self._to_give(number, span, request):
            with suppress(NamespaceRefusal):  # the file is gone
                data = await self._reader.read(number, *part)
                if self._to_give(number, part, request) == [part]:
                    found.append((part[0], data))
        return found

    def _to_give(
        self, number: InodeNumber, span: missing_data.ByteSpan, request: FetchFiles
    ) -> list[missing_data.ByteSpan]:
        state, moment = self._metadata.state, request.moment
        if moment is None:
            return [span]
        ours = moment if request.origin is None else missing_data.our_moment(state, number, moment, request.origin)
        return [] if ours is None else missing_data.as_of(state, number, span, ours)
