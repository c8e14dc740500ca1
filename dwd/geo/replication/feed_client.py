"""Replication feed client: executes the plans of `dwd.geo.core.fetch_planner` on the leader.

The cursor is in the replicated state, so the next leader resumes from it. File data is durable on the local bricks
before the command that references it is logged. Segments that end up unreferenced are removed.
"""

import errno
import logging
import math
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.codec.buffer_pool import Buffer
from dwd.geo.core.fetch_planner import (
    Effect,
    FeedPage,
    FetchEntryData,
    FetchPlanner,
    LogEntries,
    RequestEntries,
    bytes_of,
)
from dwd.geo.replication.dedup import DedupIndex
from dwd.geo.replication.missing_data import may_count_elsewhere, must_withhold_ack
from dwd.geo.replication.progress import ReplicationProgress, ReplicationStall
from dwd.model.display import shown_bytes
from dwd.model.errors import BadRequest, DwError, NamespaceRefusal, NoSpace, Unreachable
from dwd.model.ids import LogIndex
from dwd.model.protection import Protection
from dwd.model.region import RealmId, RegionId
from dwd.model.segment import Segment
from dwd.model.units import MIB, NS_PER_S
from dwd.ports import RegionCalls
from dwd.statemachine.cluster.version import WITH_COVERING, all_nodes_are
from dwd.statemachine.geo import hybrid_clock, merge, missing_data, witness_log
from dwd.statemachine.geo.batching import fitting
from dwd.statemachine.geo.votes import is_deposed
from dwd.statemachine.namespace.policies import effective, strongest
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import FileData, Replicate, Shipped, StoreData
from dwd.statemachine.schema.records import RegionRecord
from dwd.storage.files.space import SpaceTracker
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments, new_buffer
from dwd.system.runtime.background import Attempt, run_loop
from dwd.wire.peer_messages import PeerDone
from dwd.wire.region_messages import AcknowledgeFeed, AskFeed, Feed, FetchFiles, FetchSegment, SegmentBytes

_log = logging.getLogger("dwd.geo")
_WAIT_S: Final = 10.0  # long-poll duration of a feed request
_REPLY_TIMEOUT_S: Final = 5.0  # timeout in addition to that
_SLOW_REPLY_S: Final = 2.0  # if a full reply takes longer, pipelined requests would time out on this link
_FETCH_TIMEOUT_S: Final = 300.0  # per segment; many are in flight at once, and the link may be slow
_ACK_INTERVAL_S: Final = 0.2  # interval between acknowledgments
_ACKS_MAX: Final = 16  # backpressure: acknowledgments in flight
_INLINE_BYTES_MAX: Final = 16 * MIB  # drop: buffered inline data; any excess is fetched separately
_WITHHELD_POLL_S: Final = 0.5  # poll interval while acknowledgments are withheld for an election or missing data
_BLOCKED_POLL_S: Final = 0.02  # poll interval while a change depends on a third region
_RESTART_S: Final = 0.2  # delay before restarting after an unexpected cursor change
_REFUSED_S: Final = 2.0  # delay before refused entries are fetched and tried again
_CLOCK_AHEAD: Final = (
    "its clock was more than a minute ahead of this region's: correct the wrong clock; replication then resumes, "
    "provided that all regions have run `dwd upgrade finalize`"
)


@attrs.frozen
class FetchedSegment:
    """A command's file data, stored on the local bricks."""

    segment: Segment
    lacking: Sequence[missing_data.ByteSpan] = ()  # ranges that the source could not supply
    beneath: tuple[FileData, ...] = ()  # newer data for those ranges, written first and shadowed by them

    def named_by(self, data: StoreData) -> StoreData:
        """Return the command rewritten to reference the local segment."""
        return StoreData(self.segment, (*self.beneath, *missing_data.without(data, self.lacking).files))


@attrs.frozen
class SourceRegion:
    """A source region, with the local services needed to fetch and store its data."""

    region: RegionId
    metadata: Metadata
    segments: Segments
    space: SpaceTracker
    calls: RegionCalls
    progress: ReplicationProgress
    rate: Callable[[], int]  # inbound limit in bytes per second; 0: unlimited
    known: DedupIndex

    async def store(self, length: int, wanted: Protection | None, request: FetchSegment | FetchFiles) -> FetchedSegment:
        """Fetch `length` bytes and store them durably in a segment that is not referenced yet.

        Raises DwError if the data is unavailable or there is no free space. Nothing is left behind in that case.
        """
        payload, reply = await self.fetch(length, request)
        if reply.lacking and not all_nodes_are(self.metadata.state, WITH_COVERING):
            raise Unreachable(
                f"region {self.region} cannot supply some data, and a node here is too old to record it as missing"
            )
        beneath: tuple[FileData, ...] = ()
        if reply.lacking and isinstance(request, FetchFiles) and may_count_elsewhere(self.metadata.state, self.region):
            payload, beneath = await self._fill_with_current(request, payload, reply.lacking)
        return FetchedSegment(await self.keep(length, wanted, payload), reply.lacking or (), beneath)

    async def _fill_with_current(
        self, request: FetchFiles, payload: bytes, lacking: Sequence[missing_data.ByteSpan]
    ) -> tuple[bytes, tuple[FileData, ...]]:
        """Fill missing ranges with their current content, and return the new payload and the filled ranges.

        This is for a full resync, which skips commands. The current content is at least as new as any acknowledged
        write.
        """
        requested = missing_data.unreceived_ranges(request.files, lacking)
        current, reply = await self.fetch(request.length, replace(request, files=requested, moment=missing_data.NOW))
        if reply.lacking is None:  # it sent zeros for missing data
            raise Unreachable(
                f"a different node of region {self.region} replied, and it is too old to report missing data"
            )
        received = missing_data.received_ranges(requested, reply.lacking)
        combined = bytearray(payload)
        for _, length, at in (byte_range for file in received for byte_range in file.ranges):
            combined[at : at + length] = current[at : at + length]
        return bytes(combined), received

    async def fetch(self, length: int, request: FetchSegment | FetchFiles) -> tuple[bytes, SegmentBytes]:
        """Fetch `length` bytes, and return them with the reply that describes them. Raises DwError."""
        if not self.space.fits(length):  # check first, to avoid transferring the data repeatedly
            raise NoSpace(
                f"not enough free space here for {shown_bytes(length)}: "
                "add a brick; deletions in the primary region are "
                "replicated only after this data"
            )
        reply, payload = await self.calls.request(self.region, replace(request, rate=self.rate()), _FETCH_TIMEOUT_S)
        if not isinstance(reply, SegmentBytes) or len(payload) < length:
            raise BadRequest(
                f"unexpected reply {type(reply).__name__} with {len(payload)} bytes from region {self.region}"
            )
        return payload, reply

    async def keep(self, length: int, wanted: Protection | None, payload: Buffer) -> Segment:
        """Store already received data on the local bricks, as `store()` does."""
        buffer = new_buffer(length)
        buffer[:length] = memoryview(payload)[:length]
        with self.space.reserve(length):
            segment = await self.segments.write(self.metadata.new_segment_id(), buffer, length, wanted)
        self.known.note(segment)
        return segment


class FeedClient:
    """The replication feed client for one source region."""

    def __init__(self, source: SourceRegion) -> None:
        self._region = source.region
        self._metadata = source.metadata
        self._segments = source.segments
        self._source = source
        self._progress = source.progress
        self._stored: dict[LogIndex, FetchedSegment] = {}  # stored but not yet referenced
        self._inline_data: dict[LogIndex, bytes] = {}  # data received inline with commands
        self._streams = random.getrandbits(62) + 1  # random base, distinct from other leaders' and earlier runs'
        self._acked = LogIndex(0)  # highest index acknowledged or being acknowledged
        self._wake = trio.Event()
        self._logged = trio.Event()
        self._ack_interval_s = _ACK_INTERVAL_S
        self._everywhere = LogIndex(0)  # its index that all data regions have

    @property
    def _record(self) -> RegionRecord | None:
        return region_rows.find_region(self._metadata.state, self._region)

    async def run(self, until: LogIndex | None = None) -> None:
        """Replicate until cancelled or the state changes unexpectedly. See `FetchPlanner` for `until`."""
        record = self._record
        if record is None:
            return
        planner = FetchPlanner(record.applied, without_bytes=region_rows.is_witness(self._metadata.state), until=until)
        self._progress.pull = planner
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._acknowledge, nursery)
                while not planner.is_over and self._is_wanted(planner):
                    await self._step(planner, nursery)
                nursery.cancel_scope.cancel()
        finally:
            unreferenced = tuple(segment.segment for segment in self._stored.values())
            await self._remove_unreferenced(unreferenced)
            self._release_in_flight(unreferenced)
        await trio.sleep(_RESTART_S)

    def _is_wanted(self, planner: FetchPlanner) -> bool:
        """Return whether to continue. A third region's changes may have made a full resync or copy necessary."""
        record = self._record
        if planner.until is not None and merge.blocking_primaries(self._metadata.state):
            return False
        return record is not None and record.partially_resynced == (planner.until is not None)

    async def _step(self, planner: FetchPlanner, nursery: trio.Nursery) -> None:
        self._wake, self._progress.awaited = trio.Event(), set()
        self._progress.staleness.reached(planner.cursor)
        for effect in planner.next(self._is_blocked):
            nursery.start_soon(self._perform, planner, effect)
        if planner.backoff_s:
            await trio.sleep(planner.backoff_s * random.uniform(0.5, 1.0))  # noqa: S311  # jitter
            planner.rested()
            return
        with trio.move_on_after(_BLOCKED_POLL_S if self._progress.awaited else math.inf):
            await self._wake.wait()

    def _is_blocked(self, entry: Shipped) -> bool:
        state = self._metadata.state
        if entry.meant is None or region_rows.is_witness(state):
            return False
        self._progress.awaited = merge.awaited(state, self._region, entry)
        return bool(self._progress.awaited)

    async def _perform(self, planner: FetchPlanner, effect: Effect) -> None:
        try:
            match effect:
                case RequestEntries():
                    await self._request_entries(planner, effect)
                case FetchEntryData():
                    await self._fetch(planner, effect)
                case LogEntries():
                    await self._log(planner, effect)
        finally:
            self._wake.set()

    async def _request_entries(self, planner: FetchPlanner, effect: RequestEntries) -> None:
        sent_at = trio.current_time()
        try:
            wait_s = 0.0 if self._progress.problem or planner.until else _WAIT_S  # detect recovery immediately
            stream = self._streams + effect.stream if planner.until is None else 0
            request = AskFeed(effect.after, wait_s, self._source.rate(), stream=stream)
            reply, _ = await self._source.calls.request(self._region, request, wait_s + _REPLY_TIMEOUT_S)
            if not isinstance(reply, Feed):
                raise BadRequest(f"unexpected reply {type(reply).__name__} from region {self._region}")
        except DwError as failure:
            if planner.awaits(effect):
                self._failed(planner, effect, failure)
            return
        if planner.awaits(effect):
            is_slow = reply.more and trio.current_time() - sent_at > _SLOW_REPLY_S
            await self._handle_reply(planner, effect, replace(reply, window=1) if is_slow else reply)

    async def _handle_reply(self, planner: FetchPlanner, effect: RequestEntries, reply: Feed) -> None:
        self._progress.record_reply(reply, trio.current_time())
        self._ack_interval_s = 0.0 if reply.awaited else _ACK_INTERVAL_S
        self._everywhere = reply.everywhere
        has_gap = reply.torn and reply.upto > planner.last  # otherwise other replies have filled the gap
        if has_gap and region_rows.is_witness(self._metadata.state):
            await self._skip(planner.last, reply.upto)
            planner.is_over = True
        elif has_gap and planner.until is None:  # with `until`, the needed entries are never dropped
            _log.info(
                "the outbox of region %d no longer reaches back to this region's position: starting a full resync",
                self._region,
            )
            planner.is_over = self._progress.needs_resync = True
        else:
            self._buffer_inline_data(reply, planner.last)
            page = FeedPage(effect.after if reply.after is None else reply.after, reply.entries, reply.upto)
            planner.fed(effect, page, reply.window)

    def _buffer_inline_data(self, reply: Feed, last: LogIndex) -> None:
        """Buffer inline data until its command is processed."""
        lengths = {entry.index: bytes_of(entry) for entry in reply.entries if entry.index > last}
        if sum(map(len, self._inline_data.values())) < _INLINE_BYTES_MAX:
            self._inline_data |= {index: data for index, data in reply.along if len(data) == lengths.get(index)}

    async def _skip(self, after: LogIndex, upto: LogIndex) -> None:
        """Advance a witness to the start of the source's outbox. No region will ask it for earlier entries."""
        with Attempt("geo-witness-skip"):
            await self._metadata.perform(Replicate(self._region, after, (), upto, everywhere=upto))

    def _failed(self, planner: FetchPlanner, effect: RequestEntries | FetchEntryData, failure: DwError) -> None:
        # a feed reply must not clear this
        if isinstance(effect, FetchEntryData) and not isinstance(failure, Unreachable):
            self._record_stall(
                planner.cursor, f"changes from region {self._region} are waiting for their data: {failure}"
            )
            planner.failed(effect)
            return
        if not self._progress.problem:  # log once per outage
            _log.warning("cannot replicate from region %d: %s", self._region, failure)
        self._progress.problem, self._progress.needs_comparison = str(failure), True
        planner.failed(effect)

    # ---- file data ----

    async def _fetch(self, planner: FetchPlanner, effect: FetchEntryData) -> None:
        index, length = effect.entry.index, bytes_of(effect.entry)
        try:
            wanted = self._protection_of(effect.entry)
            if (payload := await self._local_payload(effect.entry)) is not None:
                self._stored[index] = FetchedSegment(await self._source.keep(length, wanted, payload))
            else:
                self._stored[index] = await self._source.store(length, wanted, FetchSegment(index, exact=True))
        except DwError as failure:
            self._failed(planner, effect, failure)
        else:
            planner.fetched(index)

    async def _local_payload(self, entry: Shipped) -> Buffer | None:
        """Return the entry's data if it arrived inline or is already stored locally."""
        if entry.index in self._inline_data:
            return self._inline_data.pop(entry.index)
        segment = entry.operation.segment if isinstance(entry.operation, StoreData) else None
        return None if segment is None else await self._source.known.read(segment)

    def _protection_of(self, entry: Shipped) -> Protection:
        """Return the protection that local policies require, or the volume's default for unknown files."""
        state, default = self._metadata.state, self._segments.protection
        files = entry.operation.files if isinstance(entry.operation, StoreData) else ()
        local_files = (file.number for file in files if file.ranges and state.find_inode(file.number) is not None)
        return strongest((effective(state, number, default) for number in local_files), default)

    # ---- the log ----

    async def _log(self, planner: FetchPlanner, effect: LogEntries) -> None:
        """Log the entries. Their segments stay in flight until the outcome is known, even if this is cancelled."""
        await self._metadata.catch_up()  # a backlog may arrive faster than the state store can flush
        await self._metadata.recall_for([entry.operation for entry in effect.entries])
        entries = fitting([self._with_local_segment(entry) for entry in effect.entries])  # missing data adds ranges
        if len(entries) < len(effect.entries):
            effect = LogEntries(effect.after, effect.entries[: len(entries)], entries[-1].index)
        operation = Replicate(self._region, effect.after, entries, effect.upto, self._everywhere, reports_passable=True)
        named = [self._stored.pop(entry.index).segment for entry in effect.entries if entry.index in self._stored]
        if not self._ack_interval_s:  # a writer is waiting for the acknowledgment
            self._metadata.syncs.hurry()
        try:
            await self._metadata.perform(operation, partial(self._release_in_flight, named))
        except DwError as failure:
            self._refused(effect.after, failure)
            self._release_in_flight(named)
            await self._remove_unreferenced(named)
            await trio.sleep(_REFUSED_S)
        else:
            self._record_lag(effect.entries)
            await self._remove_unreferenced(named)
        record = self._record
        planner.logged(effect.upto, LogIndex(0) if record is None else record.applied)
        self._logged.set()

    def _record_lag(self, entries: Sequence[Shipped]) -> None:
        """Record the lag of the applied entries, from the source's log time to the local one."""
        record, now = self._record, self._metadata.state.logged
        for entry in entries:
            if record is not None and entry.index <= record.applied:
                self._progress.arrivals.note((now - hybrid_clock.time_of(self._metadata.state, entry.time)) / NS_PER_S)

    def _refused(self, after: LogIndex, failure: DwError) -> None:
        is_ahead = isinstance(failure, NamespaceRefusal) and failure.number == errno.ETIME
        reason = _CLOCK_AHEAD if is_ahead else failure
        self._record_stall(after, f"changes from region {self._region} cannot be logged: {reason}")

    def _record_stall(self, after: LogIndex, reason: str) -> None:
        """Record a stall. It is logged once and reported until the cursor moves."""
        known = self._progress.unlogged
        if known is None or (known.after, known.why) != (after, reason):
            self._progress.unlogged = ReplicationStall(after, trio.current_time(), reason)
            _log.warning("%s", reason)

    def _with_local_segment(self, entry: Shipped) -> Shipped:
        """Return the entry rewritten to reference the local segment."""
        stored = self._stored.get(entry.index)
        if stored is None or not isinstance(entry.operation, StoreData):
            return entry
        return replace(entry, operation=stored.named_by(entry.operation))

    def _release_in_flight(self, segments: Sequence[Segment]) -> None:
        for segment in segments:
            self._segments.in_flight.discard(segment.id)

    async def _remove_unreferenced(self, segments: Sequence[Segment]) -> None:
        """Remove the segments that no applied command references."""
        named = self._metadata.state.names_segment
        await self._segments.abandon(segment for segment in segments if not named(segment.id))

    def _other_primaries(self) -> tuple[tuple[RealmId, int, RegionId], ...]:
        """Return the realms that have changed primary and that the source region may still claim."""
        realms = region_rows.realms(self._metadata.state).values()
        return tuple(
            (realm.id, realm.epoch, realm.primary) for realm in realms if realm.former and realm.primary != self._region
        )

    async def _acknowledge(self, nursery: trio.Nursery) -> None:
        """Acknowledge durable progress, starting with the current position in case that was never received."""
        await run_loop("geo-acknowledge", partial(self._acknowledge_next, nursery, trio.Semaphore(_ACKS_MAX)))

    async def _acknowledge_next(self, nursery: trio.Nursery, slots: trio.Semaphore) -> None:
        await slots.acquire()
        nursery.start_soon(self._send_ack, await self._next_ack(), slots)
        await trio.sleep(self._ack_interval_s)

    async def _next_ack(self) -> AcknowledgeFeed:
        """Wait until there is new, durable progress, and return its acknowledgment."""
        while True:
            self._logged = trio.Event()
            record = self._record
            state = self._metadata.state
            is_held_up = await must_withhold_ack(state, self._region, self._progress.lost_at_source)
            # Changes skipped for a pending copy are not here until it completes, and must not count toward a quorum.
            if is_held_up or is_deposed(state, self._region) or merge.copied_from(state):
                await trio.sleep(_WITHHELD_POLL_S)
            elif record is not None and not record.partially_resynced and record.applied > self._acked:
                passes = region_rows.is_witness(state) and witness_log.passes(state, record)
                ack, self._acked = AcknowledgeFeed(record.applied, self._other_primaries(), passes), record.applied
                await self._metadata.barrier()
                return ack
            else:
                await self._logged.wait()

    async def _send_ack(self, ack: AcknowledgeFeed, slots: trio.Semaphore) -> None:
        """Send an acknowledgment, and schedule a resend if it fails and is still the latest."""
        reply = None
        with Attempt("geo-acknowledge-send", subject=f"region {self._region}"):
            reply, _ = await self._source.calls.request(self._region, ack, _REPLY_TIMEOUT_S)
        if not isinstance(reply, PeerDone):
            await trio.sleep(_ACK_INTERVAL_S)
            if self._acked == ack.index:
                self._acked = LogIndex(0)
                self._logged.set()
        slots.release()
