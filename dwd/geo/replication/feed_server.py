"""Replication feed server: serves this region's outbox and the file data that it references.

Only durable entries are served. Any node can serve them, after a linearizable read barrier. A segment that has become
garbage is retained until its command has been shipped. If it had to be deleted anyway, the ranges that are known to be
unchanged are read from the files, and the rest is reported as missing (ADR 31).

While writes wait for remote regions, those regions may keep several long-poll requests pending, and small segments are
sent inline with their commands (ADR 32). During a backlog, regions may pipeline requests to keep the link busy (ADR
14). Both are disabled on a rate-limited link.
"""

import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final

import attrs
import trio
import xxhash
from msgspec.structs import replace

from dwd.codec.buffer_pool import Buffer
from dwd.geo.core.fetch_planner import BACKLOG_REQUESTS, REQUESTS_MAX, bytes_of
from dwd.geo.core.resync_source import ExtentsByRange
from dwd.geo.replication.deferred_acks import DeferredAcks
from dwd.geo.replication.segment_cache import RecentSegmentCache
from dwd.model.errors import (
    BadRequest,
    NamespaceRefusal,
    NothingToDo,
    Overloaded,
    RegionRefused,
    SegmentLost,
    Unreachable,
)
from dwd.model.ids import InodeNumber, LogIndex, SegmentId
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.log_history import LogHistory
from dwd.model.region import NO_REGION, GeoLevel, RegionId
from dwd.model.segment import Extent, Segment
from dwd.model.topology import BrickAdminState
from dwd.model.units import MIB
from dwd.statemachine.cluster.version import WITH_LEASES, all_nodes_are
from dwd.statemachine.geo import hybrid_clock, merge, missing_data, outbox, witness_log, witness_quorum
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
from dwd.storage.files.reader import FileReader
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.background import Attempt
from dwd.wire.region_messages import (
    FEED_BYTES_MAX,
    FEED_ROWS_MAX,
    FEED_WAIT_S_MAX,
    AcknowledgeFeed,
    AskFeed,
    Feed,
    FetchFiles,
    FetchSegment,
    SegmentBytes,
)

_log = logging.getLogger("dwd.geo")
_COUNTED_MAX: Final = 2048  # rows scanned to measure a backlog; the rest is extrapolated
_SAMPLED_MAX: Final = 256  # likewise, for each feed reply
_COUNTED_BYTES_MAX: Final = 4 * MIB  # total size of those rows
_INLINE_BYTES_MAX: Final = 1 * MIB  # inline segment data per reply; the rest is fetched separately
_GATHER_S: Final = 0.05
_INLINE_READ_TIMEOUT_S: Final = 1.0  # time limit for reading that data from disk
_LOG_TOO_SHORT: Final = (
    "its log is shorter than what this region has already received from it: was it restored from an older copy? "
    "To keep this region's data, run `dwd region promote` here, remove that region with `dwd region remove "
    "--force`, and rejoin it with an empty volume"
)
_REFRESH_TIMEOUT_S: Final = 4.0  # fail before the requester times out, so that it can try another node


@attrs.frozen
class OutboxBacklog:
    """The part of the outbox that a region has not received yet."""

    commands: int
    bytes: int  # inline and segment data of those commands
    since_ns: int  # Unix time of the oldest command; 0 if there is none


def measure_backlog(state: State, after: LogIndex, rows_max: int = _COUNTED_MAX) -> OutboxBacklog:
    """Measure the outbox after an index. Beyond `rows_max` rows, the result is an extrapolated estimate."""
    rows = list(outbox.shipped(state, after, rows_max, _COUNTED_BYTES_MAX))
    if not rows:
        return OutboxBacklog(0, 0, 0)
    count = min(state.volume.outbox_rows, len(rows) + outbox.last(state) - rows[-1][0])
    since_ns = hybrid_clock.time_of(state, rows[0][1].time)
    return OutboxBacklog(count, sum(_size(row) for _, row in rows) * count // len(rows), since_ns)


def _size(row: OutboxRecord) -> int:
    operation = row.operation
    if not isinstance(operation, StoreData):
        return 0
    inline = sum(len(raw) for file in operation.files for _, raw in file.inline)
    return inline + (0 if operation.segment is None else operation.segment.length)


def _needs_remote_acks(realm: RealmRecord) -> bool:
    """Return whether the realm's changes need remote acknowledgments and are void under another primary."""
    return realm.level >= GeoLevel.QUORUM and not realm.merges


@attrs.define(eq=False)
class _Stream:
    """A sequence of one region's feed requests, in which each reply continues from the previous one."""

    number: int
    upto: LogIndex = attrs.field(default=LogIndex(0))  # last index sent
    due: float = -math.inf  # the earliest time for the next reply, unless a writer waits for it
    is_over: bool = False  # superseded by a newer stream: its pending requests must return
    lock: trio.Lock = attrs.field(factory=trio.Lock)
    reply_ready: trio.Event | None = None  # set when the latest reply is ready or has failed


class FeedServer:
    """The replication feed server, which runs on every node."""

    def __init__(  # noqa: PLR0913 - keyword-only hooks
        self,
        metadata: Metadata,
        segments: Segments,
        reader: FileReader,
        rate: Callable[[RegionId], int],
        applied: Callable[[], LogIndex],
        deferred_acks: DeferredAcks,
        *,
        history: Callable[[], LogHistory],
    ) -> None:
        """Initialize the server.

        `rate` returns a region's current limit in bytes per second (0: unlimited). `applied` returns the applied index
        of the local log.
        """
        self._applied = applied
        self.history: Final = history  # of the applied entries
        self._deferred_acks = deferred_acks
        self._rate = rate
        self._streams: dict[RegionId, _Stream] = {}  # each region's latest stream
        self._metadata = metadata
        self._segments = segments
        self._reader = reader
        self._recent_segments = RecentSegmentCache()
        self._fastest_region = NO_REGION  # the data region that most recently acknowledged first
        self._wakeup = trio.Event()

    def applied(self, _: Command, __: Outcome) -> None:
        """Wake the pending feed requests. They run once for all commands applied in the same turn."""
        self._wakeup.set()

    def is_awaited(self, operations: Iterable[Operation]) -> bool:
        """Return whether a pending feed request will carry one of these operations as soon as it is durable."""
        return self._has_urgent_request() and any(isinstance(operation, Shippable) for operation in operations)

    def written(self, segment: SegmentId, payload: Buffer) -> None:
        """Cache a newly stored segment if it may be sent inline with its command."""
        if len(payload) <= _INLINE_BYTES_MAX and self._has_urgent_request():
            self._recent_segments.note(segment, payload)

    def _has_urgent_request(self) -> bool:
        """Return whether a feed request is pending and a writer may be waiting for its acknowledgment."""
        return any(stream.lock.locked() for stream in self._streams.values()) and self._writes_await_acks()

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
            return self._witness_feed(request)
        if request.after > self._applied():
            raise RegionRefused(_LOG_TOO_SHORT)
        with trio.move_on_after(request.wait):
            async with stream.lock:
                await self._wait_for_entries(stream, request.after)
                await self._gather(stream)
                if self._priority_stream(region) is not None:
                    await trio.lowlevel.checkpoint()  # let the fastest region's request start its reply first
        stream.reply_ready = reply_ready = trio.Event()
        try:
            feed = await self._build_reply(region, stream, request)
        finally:
            reply_ready.set()
        priority_stream = self._priority_stream(region) if feed.along else None
        if priority_stream is not None and priority_stream.reply_ready is not None:
            await priority_stream.reply_ready.wait()
        return feed

    async def _gather(self, stream: _Stream) -> None:
        """Let a trickle of changes that nothing waits for share one reply, and so one log sync in each region."""
        realms = region_rows.realms(self._metadata.state).values()
        is_awaited = self._writes_await_acks() or any(realm.forwards or realm.is_frozen for realm in realms)
        if not is_awaited and trio.current_time() < stream.due:
            await trio.sleep_until(stream.due)

    async def _build_reply(self, region: RegionId, stream: _Stream, request: AskFeed) -> Feed:
        """Build a reply from the next entries, and return it once they are durable."""
        state, after = self._metadata.state, max(request.after, stream.upto)
        if not outbox.reaches_back(state, after):
            return Feed((), state.volume.outbox_after, 0, 0, torn=True)
        entries = tuple(self._entries(after))
        upto = stream.upto = entries[-1].index if entries else max(after, self._reached)
        backlog, awaited = measure_backlog(state, upto, _SAMPLED_MAX), self._writes_await_acks()
        stream.due = trio.current_time() + (0 if backlog.commands else _GATHER_S)
        # wait is 0 after a failure
        can_pipeline = request.stream and request.wait and not (request.rate or self._rate(region))
        is_urgent = can_pipeline and awaited and not backlog.commands
        window = REQUESTS_MAX if is_urgent else BACKLOG_REQUESTS if can_pipeline and backlog.commands else 1
        inline_data = await self._inline_data(region, entries) if is_urgent else ()
        history = self.history()
        history = replace(history, marks=history.marks[-1:])
        if not self._metadata.is_durable:  # an unneeded barrier would delay the reply by a loop turn
            await self._metadata.barrier()
        feed = Feed(
            entries, upto, backlog.commands, backlog.bytes, awaited=awaited, everywhere=self._common_acked_index()
        )
        return replace(feed, after=after, window=window, along=inline_data, history=history)

    def _common_acked_index(self) -> LogIndex:
        """Return the index that all other data regions have: `outbox.common()` with deferred acknowledgments."""
        state = self._metadata.state
        others = (
            region for region in region_rows.regions(state) if region.has_data and region.id != state.volume.region
        )
        return min(map(self._deferred_acks.acked_index, others), default=state.index)

    def _priority_stream(self, region: RegionId) -> _Stream | None:
        """Return the stream whose reply should be sent before this region's, if any.

        Regions share the local uplink, and the fastest one completes a quorum. There is no priority at level Strong,
        where writes wait for the slowest region.
        """
        realms = region_rows.realms(self._metadata.state).values()
        if region == self._fastest_region or any(realm.level is GeoLevel.STRONG for realm in realms):
            return None
        return self._streams.get(self._fastest_region)

    def _stream(self, region: RegionId, number: int) -> _Stream:
        """Return the stream with this number, superseding an older one. Number 0 gets a one-off stream."""
        if not number:
            return _Stream(number)
        known = self._streams.setdefault(region, _Stream(number))
        if known.number != number:
            known.is_over, self._streams[region] = True, _Stream(number)
            self._wakeup.set()
        return self._streams[region]

    async def _wait_for_entries(self, stream: _Stream, requested_after: LogIndex) -> None:
        """Wait until there are new entries, the next entries have been dropped, or the stream is superseded."""
        while not stream.is_over:
            after = max(requested_after, stream.upto)
            if self._has_more(after) or not outbox.reaches_back(self._metadata.state, after):
                return
            if self._wakeup.is_set():
                self._wakeup = trio.Event()
            await self._wakeup.wait()

    async def _inline_data(self, region: RegionId, entries: Iterable[Shipped]) -> tuple[tuple[LogIndex, bytes], ...]:
        """Return the data of the first segments that the entries reference, within the size and time limits."""
        record = region_rows.find_region(self._metadata.state, region)
        left = 0 if record is None or record.witness else _INLINE_BYTES_MAX
        found: list[tuple[LogIndex, bytes]] = []
        with trio.move_on_after(_INLINE_READ_TIMEOUT_S), Attempt("geo-feed-read"):  # a separate fetch reports the error
            for entry in entries:
                left, data = left - bytes_of(entry), entry.operation
                if left >= 0 and isinstance(data, StoreData) and data.segment is not None:
                    payload = self._recent_segments.find(data.segment.id) or await self._read_segment(data)
                    found += [] if payload is None else [(entry.index, bytes(payload))]
        return tuple(found)

    async def _refresh(self) -> None:
        with trio.move_on_after(_REFRESH_TIMEOUT_S):
            await self._metadata.refresh()
            return
        raise Unreachable("the contacted node cannot reach its leader")

    def _witness_feed(self, request: AskFeed) -> Feed:
        """Return the entries that this witness holds for the origin region, or none if it lacks that range."""
        origin = region_rows.find_region(self._metadata.state, request.origin)
        entries: tuple[Shipped, ...] = ()
        if origin is not None and region_rows.is_witness(self._metadata.state):
            entries = witness_log.inheritable_commands(self._metadata.state, origin, request.after)
        return Feed(entries, entries[-1].index if entries else request.after, 0, 0)

    def _writes_await_acks(self) -> bool:
        """Return whether this region writes to any realm whose changes wait for remote acknowledgments."""
        state = self._metadata.state
        writable = (realm for realm in region_rows.realms(state).values() if is_changed_here(state, realm))
        return any(realm.level >= GeoLevel.QUORUM for realm in writable)

    def _has_more(self, after: LogIndex) -> bool:
        return self._reached > after or any(outbox.shipped(self._metadata.state, after, 1, 1))

    @property
    def _reached(self) -> LogIndex:
        """The highest index acknowledged by any region.

        Regions with the same commands must be at the same index. Otherwise, if this region is lost, one would wait for
        changes that the other only appears to have.
        """
        return max((region.acked for region in region_rows.regions(self._metadata.state)), default=LogIndex(0))

    def _entries(self, after: LogIndex) -> Iterator[Shipped]:
        for index, row in outbox.shipped(self._metadata.state, after, FEED_ROWS_MAX, FEED_BYTES_MAX):
            yield Shipped(index, row.time, row.operation, row.seen, row.meant, row.passable)

    async def acked(self, region: RegionId, request: AcknowledgeFeed) -> None:
        """Record a region's acknowledgment, so that entries held by all regions can be dropped.

        A region that knows of a new primary has skipped this region's changes to that realm. That fact is logged first,
        because the acknowledgment would otherwise complete those writes. Raises Overloaded if it cannot be logged, in
        which case the acknowledgment is rejected, or if the acknowledgment is only partly accepted.
        """
        state = self._metadata.state
        for primary_change in self._other_primaries(request):
            if all_nodes_are(state, WITH_LEASES):
                await self._metadata.perform(primary_change)
        if self._other_primaries(request) and not merge.copied_from(state):  # a full resync needs these acknowledgments
            raise Overloaded("it has been replaced as primary by another region, but has not learned of that yet")
        record = region_rows.find_region(state, region)
        if record is None or request.index <= record.acked:
            return
        others = (region for region in region_rows.regions(state) if region.has_data)
        if record.has_data and all(request.index > self._deferred_acks.acked_index(region) for region in others):
            self._fastest_region = region
        is_older = record.witness and not request.passes
        index = witness_quorum.before_passable(state, record.acked, request.index) if is_older else request.index
        if index > record.acked and (not self._writes_await_acks() or await self._deferred_acks.hold(region, index)):
            await self._metadata.perform(Acked(region, index))
        if index < request.index:
            raise Overloaded(
                "acknowledgments from a witness of that version count only once the data regions have caught up"
            )

    def _other_primaries(self, request: AcknowledgeFeed) -> list[YieldPrimary]:
        """Return the primary changes that an acknowledgment reports for realms that this region still claims."""
        state = self._metadata.state
        me, realms = state.volume.region, region_rows.realms(state).values()
        claimed_epochs = {
            realm.id: realm.epoch
            for realm in realms
            if realm.primary == me == latest(realm)[1] and _needs_remote_acks(realm)
        }
        reported = (YieldPrimary(*fields) for fields in request.primaries if fields[0] in claimed_epochs)
        return [
            primary
            for primary in reported
            if primary.primary != me and (primary.epoch, primary.primary) > (claimed_epochs[primary.realm], me)
        ]

    async def segment(self, request: FetchSegment) -> tuple[SegmentBytes, Buffer]:
        """Return a command's file data. Raises NothingToDo if it has left the outbox, or SegmentLost."""
        row = outbox.find(self._metadata.state, request.index)
        if row is None or not isinstance(operation := row.operation, StoreData):
            raise NothingToDo(f"command {request.index} is not in the outbox")
        payload = await self._read_segment(operation)
        if payload is not None:
            return SegmentBytes(xxhash.xxh3_64_intdigest(payload)), payload
        _log.warning(
            "the segment of command %d no longer exists; sending the data that remains in its files instead",
            request.index,
        )
        length = 0 if operation.segment is None else operation.segment.length
        return await self._assemble_ranges(
            FetchFiles(operation.files, length, moment=request.index if request.exact else None), {}
        )

    async def _read_segment(self, operation: StoreData) -> Buffer | None:
        """Read the operation's segment, or return None if it is permanently gone."""
        segment = operation.segment
        if segment is None:
            return b""
        state = self._metadata.state
        current = state.find_segment(segment.id) or find_dead(state, segment.id)
        if current is not None:
            try:
                return await self._segments.read(current, 0, current.length)
            except SegmentLost as error:
                if error.is_outage or state.find_segment(segment.id) is not None or self._may_become_readable(current):
                    raise
        return None

    def _may_become_readable(self, dead: Segment) -> bool:
        """Return whether a dead segment has a brick that is only offline, and so may become readable again.

        Dead segments are not healed, so waiting in any other case would stall the feed forever.
        """
        offline = (
            self._metadata.state.find_brick(brick) for brick in dead.bricks if brick not in self._segments.bricks
        )
        return any(brick is not None and brick.admin_state is not BrickAdminState.REMOVED for brick in offline)

    async def files(
        self, request: FetchFiles, in_snapshot: Callable[[FetchFiles], Awaitable[ExtentsByRange]] | None = None
    ) -> tuple[SegmentBytes, Buffer]:
        """Return file ranges as of a point in time. Raises BadRequest, SegmentLost or Unreachable.

        `in_snapshot` returns the extents that the ranges had then, where known. Those are valid regardless of later
        changes to the files.
        """
        spans = [(at, count) for file in request.files for _, count, at in file.ranges]
        needed = max(max(map(sum, spans), default=0), sum(count for _, count in spans))
        if any(min(span) < 0 for span in spans) or not needed <= request.length <= SEGMENT_BYTES_MAX:
            raise BadRequest(f"the requested ranges do not fit in {request.length} bytes")
        await self._metadata.refresh()  # the resync may have started on a node that was further ahead
        return await self._assemble_ranges(request, {} if in_snapshot is None else await in_snapshot(request))

    async def _assemble_ranges(
        self, request: FetchFiles, snapshot_extents: ExtentsByRange
    ) -> tuple[SegmentBytes, Buffer]:
        """Assemble the requested ranges. An older region sends no `moment` and gets current data or zeros."""
        image, sent, lost = bytearray(request.length), [], []
        for file in request.files:
            for offset, count, at in file.ranges:
                pieces = await self._read_extents(snapshot_extents.get((file.number, offset, count), ()))
                for start, found in pieces or await self._read(file.number, (offset, count), request):
                    image[at + start - offset : at + start - offset + len(found)] = found
                    sent.append((at + start - offset, len(found)))
                missing = missing_data.missing_within(self._metadata.state, file.number, (offset, count))
                lost += [(at + start - offset, length) for start, length in missing]
        lacking = None if request.moment is None else missing_data.gaps(sent, request.length)
        is_lost = bool(lost) and not missing_data.gaps(sent + lost, request.length)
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
            except SegmentLost as error:
                if error.is_outage or (state.find_segment(segment.id) is None and self._may_become_readable(segment)):
                    raise
                return []
        return found

    async def _read(
        self, number: InodeNumber, span: missing_data.ByteSpan, request: FetchFiles
    ) -> list[tuple[int, Buffer]]:
        """Read the available parts of a range, with offsets. Each is rechecked, as the file may change meanwhile."""
        found: list[tuple[int, Buffer]] = []
        for part in self._servable_spans(number, span, request):
            with suppress(NamespaceRefusal):  # the file is gone
                data = await self._reader.read(number, *part)
                if self._servable_spans(number, part, request) == [part]:
                    found.append((part[0], data))
        return found

    def _servable_spans(
        self, number: InodeNumber, span: missing_data.ByteSpan, request: FetchFiles
    ) -> list[missing_data.ByteSpan]:
        state, moment = self._metadata.state, request.moment
        if moment is None:
            return [span]
        local_index = (
            moment if request.origin is None else missing_data.to_local_index(state, number, moment, request.origin)
        )
        return [] if local_index is None else missing_data.as_of(state, number, span, local_index)
