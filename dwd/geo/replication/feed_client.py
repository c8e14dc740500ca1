"""Replication feed client: executes the plans of `dwd.geo.core.fetch_planner` on the leader.

The cursor is in the replicated state, so the next leader resumes from it. File data is durable on the local bricks
before the command that references it is logged. Segments that end up unreferenced are removed.
"""

import errno
import logging
import math
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.codec.buffer_pool import Buffer
from dwd.files.space import SpaceTracker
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
from dwd.geo.replication.missing_data import hold_up_word, may_count_elsewhere
from dwd.geo.replication.progress import ReplicationProgress, ReplicationStall
from dwd.metadata.metadata import Metadata
from dwd.model.errors import BadRequest, DwError, NamespaceRefusal, NoSpace, Unreachable
from dwd.model.ids import LogIndex
from dwd.model.protection import Protection
from dwd.model.region import RealmId, RegionId
from dwd.model.segment import Segment
from dwd.model.units import MIB, NS_PER_S
from dwd.ports import RegionCalls
from dwd.segments.segments import Segments, new_buffer
from dwd.statemachine.cluster.version import WITH_COVERING, all_nodes_are
from dwd.statemachine.geo import merge, missing_data, witness_log
from dwd.statemachine.geo.batching import fitting
from dwd.statemachine.geo.votes import is_given_up
from dwd.statemachine.namespace.policies import effective, strongest
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import FileData, Replicate, Shipped, StoreData
from dwd.statemachine.schema.records import RegionRecord
from dwd.wire.peer_messages import PeerDone
from dwd.wire.region_messages import AskFeed, Feed, FetchFiles, FetchSegment, SegmentBytes, TellAcked

_log = logging.getLogger("dwd.geo")
_WAIT_S: Final = 10.0  # long-poll duration of a feed request
_ANSWER_S_MAX: Final = 5.0  # timeout in addition to that
_QUICK_S: Final = 2.0  # if a full reply takes longer, pipelined requests would time out on this link
_BYTES_S_MAX: Final = 300.0  # per segment; many are in flight at once, and the link may be slow
_ACKS_S: Final = 0.2  # interval between acknowledgments
_ACKS_MAX: Final = 16  # backpressure: acknowledgments in flight
_ALONG_BYTES_MAX: Final = 16 * MIB  # drop: buffered inline data; any excess is fetched separately
_GIVEN_UP_S: Final = 0.5  # poll interval while acknowledgments are withheld for an election or missing data
_HELD_S: Final = 0.02  # poll interval while a change depends on a third region
_ANEW_S: Final = 0.2  # delay before restarting after an unexpected cursor change
_REFUSED_S: Final = 2.0  # delay before refused entries are fetched and tried again
_AHEAD: Final = (
    "its clock was more than a minute ahead of this region's: correct the wrong clock; its changes wait until "
    "the local clock reaches their timestamps, or until `dwd region remove --force`"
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
            payload, beneath = await self._with_later(request, payload, reply.lacking)
        return FetchedSegment(await self.keep(length, wanted, payload), reply.lacking or (), beneath)

    async def _with_later(
        self, request: FetchFiles, payload: bytes, lacking: Sequence[missing_data.ByteSpan]
    ) -> tuple[bytes, tuple[FileData, ...]]:
        """Fill missing ranges with their current content, and return the new payload and the filled ranges.

        This is for a full resync, which skips commands. The current content is at least as new as any acknowledged
        write.
        """
        asked = missing_data.not_given(request.files, lacking)
        later, reply = await self.fetch(request.length, replace(request, files=asked, moment=missing_data.NOW))
        if reply.lacking is None:  # it sent zeros for missing data
            raise Unreachable(
                f"a different node of region {self.region} replied, and it is too old to report missing data"
            )
        came = missing_data.given(asked, reply.lacking)
        both = bytearray(payload)
        for _, length, at in (one for file in came for one in file.ranges):
            both[at : at + length] = later[at : at + length]
        return bytes(both), came

    async def fetch(self, length: int, request: FetchSegment | FetchFiles) -> tuple[bytes, SegmentBytes]:
        """Fetch `length` bytes, and return them with the reply that describes them. Raises DwError."""
        if not self.space.fits(length):  # check first, to avoid transferring the data repeatedly
            raise NoSpace(
                f"not enough free space here for {length} bytes: add a brick; deletions in the primary region are "
                "replicated only after this data"
            )
        reply, payload = await self.calls.ask(self.region, replace(request, rate=self.rate()), _BYTES_S_MAX)
        if not isinstance(reply, SegmentBytes) or len(payload) < length:
            raise BadRequest(
                f"unexpected reply {type(reply).__name__} with {len(payload)} bytes from region {self.region}"
            )
        return payload, reply

    async def keep(self, length: int, wanted: Protection | None, payload: Buffer) -> Segment:
        """Store already received data on the local bricks, as `store()` does."""
        buffer = new_buffer(length)
        buffer[:length] = memoryview(payload)[:length]
        with self.space.room_for(length):
            segment = await self.segments.write(self.metadata.new_segment_id(), buffer, length, wanted)
        self.known.note(segment)
        return segment


class FeedClient:
    """The replication feed client for one source region."""

    def __init__(self, way: SourceRegion) -> None:
        self._region = way.region
        self._metadata = way.metadata
        self._segments = way.segments
        self._way = way
        self._progress = way.progress
        self._stored: dict[LogIndex, FetchedSegment] = {}  # stored but not yet referenced
        self._along: dict[LogIndex, bytes] = {}  # data received inline with commands
        self._streams = random.getrandbits(62) + 1  # random base, distinct from other leaders' and earlier runs'
        self._told = LogIndex(0)  # highest index acknowledged or being acknowledged
        self._wake = trio.Event()
        self._logged = trio.Event()
        self._acks_s = _ACKS_S
        self._everywhere = LogIndex(0)  # its index that all data regions have

    @property
    def _record(self) -> RegionRecord | None:
        return region_rows.find_region(self._metadata.state, self._region)

    async def run(self, until: LogIndex | None = None) -> None:
        """Replicate until cancelled or the state changes unexpectedly. See `FetchPlanner` for `until`."""
        record = self._record
        if record is None:
            return
        pull = FetchPlanner(record.applied, without_bytes=region_rows.is_witness(self._metadata.state), until=until)
        self._progress.pull = pull
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._acknowledge, nursery)
                while not pull.is_over and self._is_wanted(pull):
                    await self._turn(pull, nursery)
                nursery.cancel_scope.cancel()
        finally:
            unnamed = tuple(one.segment for one in self._stored.values())
            await self._remove_unnamed(unnamed)
            self._land(unnamed)
        await trio.sleep(_ANEW_S)

    def _is_wanted(self, pull: FetchPlanner) -> bool:
        """Return whether to continue. A third region's changes may have made a full resync or copy necessary."""
        record = self._record
        if pull.until is not None and merge.held_up_by(self._metadata.state):
            return False
        return record is not None and record.torn == (pull.until is not None)

    async def _turn(self, pull: FetchPlanner, nursery: trio.Nursery) -> None:
        self._wake, self._progress.awaited = trio.Event(), set()
        self._progress.staleness.reached(pull.cursor)
        for effect in pull.next(self._waits):
            nursery.start_soon(self._perform, pull, effect)
        if pull.rest_s:
            await trio.sleep(pull.rest_s * random.uniform(0.5, 1.0))  # noqa: S311  # jitter
            pull.rested()
            return
        with trio.move_on_after(_HELD_S if self._progress.awaited else math.inf):
            await self._wake.wait()

    def _waits(self, entry: Shipped) -> bool:
        state = self._metadata.state
        if entry.meant is None or region_rows.is_witness(state):
            return False
        self._progress.awaited = merge.awaited(state, self._region, entry)
        return bool(self._progress.awaited)

    async def _perform(self, pull: FetchPlanner, effect: Effect) -> None:
        try:
            match effect:
                case RequestEntries():
                    await self._ask(pull, effect)
                case FetchEntryData():
                    await self._fetch(pull, effect)
                case LogEntries():
                    await self._log(pull, effect)
        finally:
            self._wake.set()

    async def _ask(self, pull: FetchPlanner, effect: RequestEntries) -> None:
        asked = trio.current_time()
        try:
            wait_s = 0.0 if self._progress.problem or pull.until else _WAIT_S  # detect recovery immediately
            stream = self._streams + effect.stream if pull.until is None else 0
            request = AskFeed(effect.after, wait_s, self._way.rate(), stream=stream)
            reply, _ = await self._way.calls.ask(self._region, request, wait_s + _ANSWER_S_MAX)
            if not isinstance(reply, Feed):
                raise BadRequest(f"unexpected reply {type(reply).__name__} from region {self._region}")
        except DwError as failure:
            if pull.awaits(effect):
                self._failed(pull, effect, failure)
            return
        if pull.awaits(effect):
            is_slow = reply.more and trio.current_time() - asked > _QUICK_S
            await self._take(pull, effect, replace(reply, window=1) if is_slow else reply)

    async def _take(self, pull: FetchPlanner, effect: RequestEntries, reply: Feed) -> None:
        self._progress.told(reply, trio.current_time())
        self._acks_s = 0.0 if reply.awaited else _ACKS_S
        self._everywhere = reply.everywhere
        is_torn = reply.torn and reply.upto > pull.last  # otherwise other replies have filled the gap
        if is_torn and region_rows.is_witness(self._metadata.state):
            await self._skip(pull.last, reply.upto)
            pull.is_over = True
        elif is_torn and pull.until is None:  # with `until`, the needed entries are never dropped
            _log.info(
                "the outbox of region %d no longer reaches back to this region's position: starting a full resync",
                self._region,
            )
            pull.is_over = self._progress.whole = True
        else:
            self._hold(reply, pull.last)
            page = FeedPage(effect.after if reply.after is None else reply.after, reply.entries, reply.upto)
            pull.fed(effect, page, reply.window)

    def _hold(self, reply: Feed, last: LogIndex) -> None:
        """Buffer inline data until its command is processed."""
        lengths = {entry.index: bytes_of(entry) for entry in reply.entries if entry.index > last}
        if sum(map(len, self._along.values())) < _ALONG_BYTES_MAX:
            self._along |= {index: data for index, data in reply.along if len(data) == lengths.get(index)}

    async def _skip(self, after: LogIndex, upto: LogIndex) -> None:
        """Advance a witness to the start of the source's outbox. No region will ask it for earlier entries."""
        with suppress(DwError):
            await self._metadata.perform(Replicate(self._region, after, (), upto, everywhere=upto))

    def _failed(self, pull: FetchPlanner, effect: RequestEntries | FetchEntryData, failure: DwError) -> None:
        if isinstance(effect, FetchEntryData) and not isinstance(
            failure, Unreachable
        ):  # a feed reply must not clear this
            self._stays_at(pull.cursor, f"changes from region {self._region} are waiting for their data: {failure}")
            pull.failed(effect)
            return
        if not self._progress.problem:  # log once per outage
            _log.warning("cannot replicate from region %d: %s", self._region, failure)
        self._progress.problem, self._progress.is_to_compare = str(failure), True
        pull.failed(effect)

    # ---- file data ----

    async def _fetch(self, pull: FetchPlanner, effect: FetchEntryData) -> None:
        index, length = effect.entry.index, bytes_of(effect.entry)
        try:
            wanted = self._protection_of(effect.entry)
            if (payload := await self._at_hand(effect.entry)) is not None:
                self._stored[index] = FetchedSegment(await self._way.keep(length, wanted, payload))
            else:
                self._stored[index] = await self._way.store(length, wanted, FetchSegment(index, exact=True))
        except DwError as failure:
            self._failed(pull, effect, failure)
        else:
            pull.fetched(index)

    async def _at_hand(self, entry: Shipped) -> Buffer | None:
        """Return the entry's data if it arrived inline or is already stored locally."""
        if entry.index in self._along:
            return self._along.pop(entry.index)
        segment = entry.operation.segment if isinstance(entry.operation, StoreData) else None
        return None if segment is None else await self._way.known.read(segment)

    def _protection_of(self, entry: Shipped) -> Protection:
        """Return the protection that local policies require, or the volume's default for unknown files."""
        state, default = self._metadata.state, self._segments.protection
        files = entry.operation.files if isinstance(entry.operation, StoreData) else ()
        here = (file.number for file in files if file.ranges and state.find_inode(file.number) is not None)
        return strongest((effective(state, number, default) for number in here), default)

    # ---- the log ----

    async def _log(self, pull: FetchPlanner, effect: LogEntries) -> None:
        """Log the entries. Their segments stay in flight until the outcome is known, even if this is cancelled."""
        await self._metadata.catch_up()  # a backlog may arrive faster than the state store can flush
        await self._metadata.recall_for([entry.operation for entry in effect.entries])
        entries = fitting([self._ours(entry) for entry in effect.entries])  # missing data adds ranges
        if len(entries) < len(effect.entries):
            effect = LogEntries(effect.after, effect.entries[: len(entries)], entries[-1].index)
        operation = Replicate(self._region, effect.after, entries, effect.upto, self._everywhere, says_passable=True)
        named = [self._stored.pop(entry.index).segment for entry in effect.entries if entry.index in self._stored]
        if not self._acks_s:  # a writer is waiting for the acknowledgment
            self._metadata.syncs.hurry()
        try:
            await self._metadata.perform(operation, partial(self._land, named))
        except DwError as failure:
            self._refused(effect.after, failure)
            self._land(named)
            await self._remove_unnamed(named)
            await trio.sleep(_REFUSED_S)
        else:
            self._count(effect.entries)
            await self._remove_unnamed(named)
        record = self._record
        pull.logged(effect.upto, LogIndex(0) if record is None else record.applied)
        self._logged.set()

    def _count(self, entries: Sequence[Shipped]) -> None:
        """Record the lag of the applied entries, from the source's log time to the local one."""
        record, now = self._record, self._metadata.state.logged
        for entry in entries:
            if record is not None and entry.index <= record.applied:
                self._progress.arrivals.note((now - entry.time) / NS_PER_S)

    def _refused(self, after: LogIndex, failure: DwError) -> None:
        is_ahead = isinstance(failure, NamespaceRefusal) and failure.number == errno.ETIME
        why = _AHEAD if is_ahead else failure
        self._stays_at(after, f"changes from region {self._region} cannot be logged: {why}")

    def _stays_at(self, after: LogIndex, why: str) -> None:
        """Record a stall. It is logged once and reported until the cursor moves."""
        known = self._progress.unlogged
        if known is None or (known.after, known.why) != (after, why):
            self._progress.unlogged = ReplicationStall(after, trio.current_time(), why)
            _log.warning("%s", why)

    def _ours(self, entry: Shipped) -> Shipped:
        """Return the entry rewritten to reference the local segment."""
        stored = self._stored.get(entry.index)
        if stored is None or not isinstance(entry.operation, StoreData):
            return entry
        return replace(entry, operation=stored.named_by(entry.operation))

    def _land(self, segments: Sequence[Segment]) -> None:
        for segment in segments:
            self._segments.in_flight.discard(segment.id)

    async def _remove_unnamed(self, segments: Sequence[Segment]) -> None:
        """Remove the segments that no applied command references."""
        named = self._metadata.state.names_segment
        await self._segments.abandon(segment for segment in segments if not named(segment.id))

    def _other_homes(self) -> tuple[tuple[RealmId, int, RegionId], ...]:
        """Return the realms that have changed primary and that the source region may still claim."""
        realms = region_rows.realms(self._metadata.state).values()
        return tuple((one.id, one.epoch, one.home) for one in realms if one.former and one.home != self._region)

    async def _acknowledge(self, nursery: trio.Nursery) -> None:
        """Acknowledge durable progress, starting with the current position in case that was never received."""
        places = trio.Semaphore(_ACKS_MAX)
        while True:
            await places.acquire()
            nursery.start_soon(self._tell, await self._next_word(), places)
            await trio.sleep(self._acks_s)

    async def _next_word(self) -> TellAcked:
        """Wait until there is new, durable progress, and return its acknowledgment."""
        while True:
            self._logged = trio.Event()
            record = self._record
            state = self._metadata.state
            is_held_up = await hold_up_word(state, self._region, self._progress.lost_there)
            # Changes skipped for a pending copy are not here until it completes, and must not count toward a quorum.
            if is_held_up or is_given_up(state, self._region) or merge.copied_from(state):
                await trio.sleep(_GIVEN_UP_S)
            elif record is not None and not record.torn and record.applied > self._told:
                passes = region_rows.is_witness(state) and witness_log.passes(state, record)
                word, self._told = TellAcked(record.applied, self._other_homes(), passes), record.applied
                await self._metadata.barrier()
                return word
            else:
                await self._logged.wait()

    async def _tell(self, word: TellAcked, place: trio.Semaphore) -> None:
        """Send an acknowledgment, and schedule a resend if it fails and is still the latest."""
        reply = None
        with suppress(DwError):
            reply, _ = await self._way.calls.ask(self._region, word, _ANSWER_S_MAX)
        if not isinstance(reply, PeerDone):
            await trio.sleep(_ACKS_S)
            if self._told == word.index:
                self._told = LogIndex(0)
                self._logged.set()
        place.release()
