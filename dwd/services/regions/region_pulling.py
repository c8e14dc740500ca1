"""Have what other regions took: the shell of dwd.geo.pulling, on the node that leads.

Rules: the state says how far we are, so whoever leads next goes on from there. Bytes are on our bricks, durably, before
the command that names them is logged; those that nobody came to name are removed.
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

from dwd.codec.memory import Buffer
from dwd.geo.pulling import Ask, Effect, Fetch, Log, Page, Pull, bytes_of
from dwd.model.errors import BadRequest, DwError, NamespaceRefusal, NoSpace, Unreachable
from dwd.model.ids import LogIndex
from dwd.model.protection import Protection
from dwd.model.region import RealmId, RegionId
from dwd.model.segment import Segment
from dwd.model.units import MIB, NS_PER_S
from dwd.namespace import merging, missing, region_rows, witnessing
from dwd.namespace.commands import FileData, Replicate, Shipped, StoreData
from dwd.namespace.fitting import fitting
from dwd.namespace.policies import effective, strongest
from dwd.namespace.promising import is_given_up
from dwd.namespace.records import RegionRecord
from dwd.namespace.sessions import WITH_COVERING, all_nodes_are
from dwd.ports import RegionCalls
from dwd.services.files.space import SpaceKeeper
from dwd.services.metadata.metadata import Metadata
from dwd.services.regions.known_bytes import KnownBytes
from dwd.services.regions.promised_bytes import hold_up_word, may_count_elsewhere
from dwd.services.regions.region_progress import Progress, Unlogged
from dwd.services.segments.segments import Segments, new_buffer
from dwd.wire.peer_messages import PeerDone
from dwd.wire.region_messages import AskFeed, Feed, FetchFiles, FetchSegment, SegmentBytes, TellAcked

_log = logging.getLogger("dwd")
_WAIT_S: Final = 10.0  # of a question for what is new
_ANSWER_S_MAX: Final = 5.0  # beyond that
_QUICK_S: Final = 2.0  # a full answer that takes longer comes over a link on which several would not be in time
_BYTES_S_MAX: Final = 300.0  # for a segment: many are on their way at once, and a link may be slow
_ACKS_S: Final = 0.2  # between two of them
_ACKS_MAX: Final = 16  # wait: under way at once
_ALONG_BYTES_MAX: Final = 16 * MIB  # drop: bytes that came with their commands and are not stored yet; they are fetched
_GIVEN_UP_S: Final = 0.5  # between two looks whether another home was chosen, or the same; or missing bytes have come
_HELD_S: Final = 0.02  # between two looks whether what a change waits for has come from a third region
_ANEW_S: Final = 0.2  # before another look at a state that said something unexpected
_REFUSED_S: Final = 2.0  # before what was refused is fetched and tried again
_AHEAD: Final = (
    "its clock was more than a minute ahead of ours: set the wrong one right; what it has stamped waits until ours is "
    "there, or until `dwd region remove --force`"
)


@attrs.frozen
class Stored:
    """The bytes of a command, on our bricks."""

    segment: Segment
    lacking: Sequence[missing.Span] = ()  # parts of it that the other region could not give
    beneath: tuple[FileData, ...] = ()  # later bytes of those, which are laid first: the missing ones cover them

    def named_by(self, data: StoreData) -> StoreData:
        """That command, as it is logged here."""
        return StoreData(self.segment, (*self.beneath, *missing.without(data, self.lacking).files))


@attrs.frozen
class Way:
    """One other region, and what it takes to have something of it."""

    region: RegionId
    metadata: Metadata
    segments: Segments
    space: SpaceKeeper
    calls: RegionCalls
    progress: Progress
    rate: Callable[[], int]  # bytes a second that may come; 0: no bound
    known: KnownBytes

    async def store(self, length: int, wanted: Protection | None, request: FetchSegment | FetchFiles) -> Stored:
        """Fetch so many bytes, and put them on our bricks, durably; nothing names them yet.

        Raises DwError: they cannot be had now, or have no room here; nothing is left of them.
        """
        payload, reply = await self.fetch(length, request)
        if reply.lacking and not all_nodes_are(self.metadata.state, WITH_COVERING):
            raise Unreachable(f"region {self.region} cannot give some bytes, and a node here is too old to note that")
        beneath: tuple[FileData, ...] = ()
        if reply.lacking and isinstance(request, FetchFiles) and may_count_elsewhere(self.metadata.state, self.region):
            payload, beneath = await self._with_later(request, payload, reply.lacking)
        return Stored(await self.keep(length, wanted, payload), reply.lacking or (), beneath)

    async def _with_later(
        self, request: FetchFiles, payload: bytes, lacking: Sequence[missing.Span]
    ) -> tuple[bytes, tuple[FileData, ...]]:
        """Of a whole sync, which passes commands by: what stands there now is no older than any that was acknowledged.

        Returns the payload with such bytes where it had none, and which these are.
        """
        asked = missing.not_given(request.files, lacking)
        later, reply = await self.fetch(request.length, replace(request, files=asked, moment=missing.NOW))
        if reply.lacking is None:  # it has sent zeros for what it lacks
            raise Unreachable(f"another node of region {self.region} answers now, and is too old to say what it lacks")
        came = missing.given(asked, reply.lacking)
        both = bytearray(payload)
        for _, length, at in (one for file in came for one in file.ranges):
            both[at : at + length] = later[at : at + length]
        return bytes(both), came

    async def fetch(self, length: int, request: FetchSegment | FetchFiles) -> tuple[bytes, SegmentBytes]:
        """So many bytes, and what it says of them. Raises DwError."""
        if not self.space.fits(length):  # else they would cross the link again and again
            raise NoSpace(f"{length} bytes do not fit here: add a brick; what is removed at the home comes behind them")
        reply, payload = await self.calls.ask(self.region, replace(request, rate=self.rate()), _BYTES_S_MAX)
        if not isinstance(reply, SegmentBytes) or len(payload) < length:
            raise BadRequest(f"region {self.region} answers {type(reply).__name__} of {len(payload)} bytes")
        return payload, reply

    async def keep(self, length: int, wanted: Protection | None, payload: Buffer) -> Segment:
        """Put bytes that have come on our bricks, as store() does."""
        buffer = new_buffer(length)
        buffer[:length] = memoryview(payload)[:length]
        with self.space.room_for(length):
            segment = await self.segments.write(self.metadata.new_segment_id(), buffer, length, wanted)
        self.known.note(segment)
        return segment


class RegionPuller:
    """What this region fetches from one other."""

    def __init__(self, way: Way) -> None:
        self._region = way.region
        self._metadata = way.metadata
        self._segments = way.segments
        self._way = way
        self._progress = way.progress
        self._stored: dict[LogIndex, Stored] = {}  # bytes that are here and not named yet
        self._along: dict[LogIndex, bytes] = {}  # bytes that came with their commands
        self._streams = random.getrandbits(62) + 1  # the number of the first: no other leader's, or earlier one's
        self._told = LogIndex(0)  # how far we have said that we are, or are saying
        self._wake = trio.Event()
        self._logged = trio.Event()
        self._acks_s = _ACKS_S
        self._everywhere = LogIndex(0)  # what all regions with data have of it

    @property
    def _record(self) -> RegionRecord | None:
        return region_rows.find_region(self._metadata.state, self._region)

    async def run(self, until: LogIndex | None = None) -> None:
        """Until something is as the state does not say it, or cancelled. `until`: as Pull has it."""
        record = self._record
        if record is None:
            return
        pull = Pull(record.applied, without_bytes=region_rows.is_witness(self._metadata.state), until=until)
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

    def _is_wanted(self, pull: Pull) -> bool:
        """What came from a third region may have said that a whole sync of this one is needed, or a copy first."""
        record = self._record
        if pull.until is not None and merging.held_up_by(self._metadata.state):
            return False
        return record is not None and record.torn == (pull.until is not None)

    async def _turn(self, pull: Pull, nursery: trio.Nursery) -> None:
        self._wake, self._progress.awaited = trio.Event(), set()
        self._progress.staleness.reached(pull.cursor)
        for effect in pull.next(self._waits):
            nursery.start_soon(self._perform, pull, effect)
        if pull.rest_s:
            await trio.sleep(pull.rest_s * random.uniform(0.5, 1.0))  # noqa: S311 - not all at once
            pull.rested()
            return
        with trio.move_on_after(_HELD_S if self._progress.awaited else math.inf):
            await self._wake.wait()

    def _waits(self, entry: Shipped) -> bool:
        state = self._metadata.state
        if entry.meant is None or region_rows.is_witness(state):
            return False
        self._progress.awaited = merging.awaited(state, self._region, entry)
        return bool(self._progress.awaited)

    async def _perform(self, pull: Pull, effect: Effect) -> None:
        try:
            match effect:
                case Ask():
                    await self._ask(pull, effect)
                case Fetch():
                    await self._fetch(pull, effect)
                case Log():
                    await self._log(pull, effect)
        finally:
            self._wake.set()

    async def _ask(self, pull: Pull, effect: Ask) -> None:
        asked = trio.current_time()
        try:
            wait_s = 0.0 if self._progress.problem or pull.until else _WAIT_S  # its end is to be known at once
            stream = self._streams + effect.stream if pull.until is None else 0
            request = AskFeed(effect.after, wait_s, self._way.rate(), stream=stream)
            reply, _ = await self._way.calls.ask(self._region, request, wait_s + _ANSWER_S_MAX)
            if not isinstance(reply, Feed):
                raise BadRequest(f"region {self._region} answers {type(reply).__name__}")
        except DwError as failure:
            if pull.awaits(effect):
                self._failed(pull, effect, failure)
            return
        if pull.awaits(effect):
            is_slow = reply.more and trio.current_time() - asked > _QUICK_S
            await self._take(pull, effect, replace(reply, window=1) if is_slow else reply)

    async def _take(self, pull: Pull, effect: Ask, reply: Feed) -> None:
        self._progress.told(reply, trio.current_time())
        self._acks_s = 0.0 if reply.awaited else _ACKS_S
        self._everywhere = reply.everywhere
        is_torn = reply.torn and reply.upto > pull.last  # else other answers have brought it meanwhile
        if is_torn and region_rows.is_witness(self._metadata.state):
            await self._skip(pull.last, reply.upto)
            pull.is_over = True
        elif is_torn and pull.until is None:  # else it dropped nothing that is wanted: it never does that
            _log.info("the outbox of region %d does not reach back to what is here: a whole sync comes", self._region)
            pull.is_over = self._progress.whole = True
        else:
            self._hold(reply, pull.last)
            page = Page(effect.after if reply.after is None else reply.after, reply.entries, reply.upto)
            pull.fed(effect, page, reply.window)

    def _hold(self, reply: Feed, last: LogIndex) -> None:
        """Bytes that came along, until it is their turn."""
        lengths = {entry.index: bytes_of(entry) for entry in reply.entries if entry.index > last}
        if sum(map(len, self._along.values())) < _ALONG_BYTES_MAX:
            self._along |= {index: data for index, data in reply.along if len(data) == lengths.get(index)}

    async def _skip(self, after: LogIndex, upto: LogIndex) -> None:
        """A witness goes on where the other's outbox begins: nobody will ask it for what is before that."""
        with suppress(DwError):
            await self._metadata.perform(Replicate(self._region, after, (), upto, everywhere=upto))

    def _failed(self, pull: Pull, effect: Ask | Fetch, failure: DwError) -> None:
        if isinstance(effect, Fetch) and not isinstance(failure, Unreachable):  # no answer of the feed ends that
            self._stays_at(pull.cursor, f"what came from region {self._region} waits for its bytes: {failure}")
            pull.failed(effect)
            return
        if not self._progress.problem:  # once for each time that it is away, whatever else is tried
            _log.warning("nothing comes from region %d: %s", self._region, failure)
        self._progress.problem, self._progress.is_to_compare = str(failure), True
        pull.failed(effect)

    # ---- bytes ----

    async def _fetch(self, pull: Pull, effect: Fetch) -> None:
        index, length = effect.entry.index, bytes_of(effect.entry)
        try:
            wanted = self._protection_of(effect.entry)
            if (payload := await self._at_hand(effect.entry)) is not None:
                self._stored[index] = Stored(await self._way.keep(length, wanted, payload))
            else:
                self._stored[index] = await self._way.store(length, wanted, FetchSegment(index, exact=True))
        except DwError as failure:
            self._failed(pull, effect, failure)
        else:
            pull.fetched(index)

    async def _at_hand(self, entry: Shipped) -> Buffer | None:
        """Its bytes, if they came along with it, or were here before."""
        if entry.index in self._along:
            return self._along.pop(entry.index)
        segment = entry.operation.segment if isinstance(entry.operation, StoreData) else None
        return None if segment is None else await self._way.known.read(segment)

    def _protection_of(self, entry: Shipped) -> Protection:
        """As our own policies say; of files that are not here yet, the volume's."""
        state, default = self._metadata.state, self._segments.protection
        files = entry.operation.files if isinstance(entry.operation, StoreData) else ()
        here = (file.number for file in files if file.ranges and state.find_inode(file.number) is not None)
        return strongest((effective(state, number, default) for number in here), default)

    # ---- the log ----

    async def _log(self, pull: Pull, effect: Log) -> None:
        """Once it is on its way, its segments are in flight until the outcome is known, whether or not we wait."""
        await self._metadata.catch_up()  # a backlog may come faster than the state store's disk takes it
        entries = fitting([self._ours(entry) for entry in effect.entries])  # bytes that are lacking make more ranges
        if len(entries) < len(effect.entries):
            effect = Log(effect.after, effect.entries[: len(entries)], entries[-1].index)
        operation = Replicate(self._region, effect.after, entries, effect.upto, self._everywhere, says_passable=True)
        named = [self._stored.pop(entry.index).segment for entry in effect.entries if entry.index in self._stored]
        if not self._acks_s:  # our word is waited for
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
        """Those that were applied, from the time of its log to that of ours; the others come again."""
        record, now = self._record, self._metadata.state.logged
        for entry in entries:
            if record is not None and entry.index <= record.applied:
                self._progress.arrivals.note((now - entry.time) / NS_PER_S)

    def _refused(self, after: LogIndex, failure: DwError) -> None:
        is_ahead = isinstance(failure, NamespaceRefusal) and failure.number == errno.ETIME
        why = _AHEAD if is_ahead else failure
        self._stays_at(after, f"what came from region {self._region} cannot be logged: {why}")

    def _stays_at(self, after: LogIndex, why: str) -> None:
        """It is said once, however often it is tried, and shown until the cursor moves."""
        known = self._progress.unlogged
        if known is None or (known.after, known.why) != (after, why):
            self._progress.unlogged = Unlogged(after, trio.current_time(), why)
            _log.warning("%s", why)

    def _ours(self, entry: Shipped) -> Shipped:
        """With the segment that its bytes are in here."""
        stored = self._stored.get(entry.index)
        if stored is None or not isinstance(entry.operation, StoreData):
            return entry
        return replace(entry, operation=stored.named_by(entry.operation))

    def _land(self, segments: Sequence[Segment]) -> None:
        for segment in segments:
            self._segments.in_flight.discard(segment.id)

    async def _remove_unnamed(self, segments: Sequence[Segment]) -> None:
        """The bytes of what is void here."""
        named = self._metadata.state.names_segment
        await self._segments.abandon(segment for segment in segments if not named(segment.id))

    def _other_homes(self) -> tuple[tuple[RealmId, int, RegionId], ...]:
        """Of which that region may take itself for the home still."""
        realms = region_rows.realms(self._metadata.state).values()
        return tuple((one.id, one.epoch, one.home) for one in realms if one.former and one.home != self._region)

    async def _acknowledge(self, nursery: trio.Nursery) -> None:
        """Say what is here for good; at first what was here before, for nobody may have heard of it."""
        places = trio.Semaphore(_ACKS_MAX)
        while True:
            await places.acquire()
            nursery.start_soon(self._tell, await self._next_word(), places)
            await trio.sleep(self._acks_s)

    async def _next_word(self) -> TellAcked:
        """When there is something to say, and a power cut cannot take it back."""
        while True:
            self._logged = trio.Event()
            record = self._record
            state = self._metadata.state
            is_held_up = await hold_up_word(state, self._region, self._progress.lost_there)
            # What was passed by for a copy is not here before that has ended, and must not count for a quorum.
            if is_held_up or is_given_up(state, self._region) or merging.copied_from(state):
                await trio.sleep(_GIVEN_UP_S)
            elif record is not None and not record.torn and record.applied > self._told:
                passes = region_rows.is_witness(state) and witnessing.passes(state, record)
                word, self._told = TellAcked(record.applied, self._other_homes(), passes), record.applied
                await self._metadata.barrier()
                return word
            else:
                await self._logged.wait()

    async def _tell(self, word: TellAcked, place: trio.Semaphore) -> None:
        """If the last that was said is not heard, it is said again."""
        reply = None
        with suppress(DwError):
            reply, _ = await self._way.calls.ask(self._region, word, _ANSWER_S_MAX)
        if not isinstance(reply, PeerDone):
            await trio.sleep(_ACKS_S)
            if self._told == word.index:
                self._told = LogIndex(0)
                self._logged.set()
        place.release()
