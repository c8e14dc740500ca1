"""What other regions fetch here: the commands that were taken, and the bytes that those name.

Rules: nothing is given that a power cut could take back. Any node answers, from a state that misses nothing. A
segment that has died since its command is kept for this; if it had to go all the same, its files give what is certainly
the same, and the rest is said to be lacking (ADR 31). While changes wait for other regions, those may have
several questions wait here, and small segments go with their commands (ADR 26). While much is left to give they may ask
ahead, so that the link does not rest (ADR 28). Neither where the rate is limited.
"""

import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final

import attrs
import trio
import xxhash
from msgspec.structs import replace

from dwd.codec.memory import Buffer
from dwd.geo.pulling import ASKS_BEHIND, ASKS_MAX, bytes_of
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
from dwd.model.topology import Standing
from dwd.model.units import MIB
from dwd.namespace import merging, missing, outbox, passing, region_rows, witnessing
from dwd.namespace.awaited_segments import find_dead
from dwd.namespace.commands import Command, Operation, Shippable, Shipped, StoreData
from dwd.namespace.outbox import OutboxRecord
from dwd.namespace.outcomes import Outcome
from dwd.namespace.promising import latest
from dwd.namespace.realms import is_changed_here
from dwd.namespace.records import RealmRecord
from dwd.namespace.region_commands import Acked, GiveWay
from dwd.namespace.sessions import WITH_LEASES, all_nodes_are
from dwd.namespace.state import State
from dwd.namespace.sync_sending import Laid
from dwd.services.files.reading import FileReader
from dwd.services.metadata.metadata import Metadata
from dwd.services.regions.fresh_bytes import FreshBytes
from dwd.services.regions.held_words import HeldWords
from dwd.services.segments.segments import Segments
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

_log = logging.getLogger("dwd")
_COUNTED_MAX: Final = 2048  # rows that are looked at to say how much is lacking; more are estimated
_SAMPLED_MAX: Final = 256  # likewise, for each answer
_COUNTED_BYTES_MAX: Final = 4 * MIB  # of those rows
_ALONG_BYTES_MAX: Final = 1 * MIB  # of one answer; the rest is fetched
_ALONG_S_MAX: Final = 1.0  # for our disks to give them; likewise
_PUT_BACK: Final = (
    "it has less of its own log than this region has of it: was it put back from an older copy? To keep what is here: "
    "`dwd region promote` here, `dwd region remove --force` it, and let it join with an empty volume"
)
_FRESH_S_MAX: Final = 4.0  # fail: while who asks still waits, so that it tries another node


@attrs.frozen
class Lacking:
    """What a region has not got yet."""

    commands: int
    bytes: int  # of the data that they name, and of themselves
    since_ns: int  # since 1970: the time of the oldest; 0: nothing is lacking


def lacking(state: State, after: LogIndex, rows_max: int = _COUNTED_MAX) -> Lacking:
    """What stands in the outbox behind an index. The rest beyond so many rows is as much as there may be of such."""
    rows = list(outbox.shipped(state, after, rows_max, _COUNTED_BYTES_MAX))
    if not rows:
        return Lacking(0, 0, 0)
    count = min(state.volume.outbox_rows, len(rows) + outbox.last(state) - rows[-1][0])
    return Lacking(count, sum(_size(row) for _, row in rows) * count // len(rows), rows[0][1].time)


def _size(row: OutboxRecord) -> int:
    operation = row.operation
    if not isinstance(operation, StoreData):
        return 0
    inline = sum(len(raw) for file in operation.files for _, raw in file.inline)
    return inline + (0 if operation.segment is None else operation.segment.length)


def _counts_words(realm: RealmRecord) -> bool:
    """Whether its changes are acknowledged by what others say, and are void there if it has another home."""
    return realm.level >= GeoLevel.QUORUM and not realm.merges


@attrs.define(eq=False)
class _Stream:
    """Questions of one region that are answered one behind the other."""

    number: int
    upto: LogIndex = attrs.field(default=LogIndex(0))  # what it was given
    is_over: bool = False  # another has begun: its questions are not to keep their places
    turn: trio.Lock = attrs.field(factory=trio.Lock)
    answered: trio.Event | None = None  # the latest answer that was begun is ready, or has failed


class Feeding:
    """On every node."""

    def __init__(
        self,
        metadata: Metadata,
        segments: Segments,
        reader: FileReader,
        rate: Callable[[RegionId], int],
        applied: Callable[[], LogIndex],
        words: HeldWords,
    ) -> None:
        """`rate`: bytes a second that may go to a region now; 0: no bound. `applied`: how far the state has our log."""
        self._applied = applied
        self._words = words
        self._rate = rate
        self._streams: dict[RegionId, _Stream] = {}  # the latest of each
        self._metadata = metadata
        self._segments = segments
        self._reader = reader
        self._fresh = FreshBytes()
        self._quickest = NO_REGION  # of those with data, the one that was the first to have something, the last time
        self._news = trio.Event()

    def applied(self, _: Command, __: Outcome) -> None:
        """There may be more to give: whoever waits looks, once for all that one turn brought."""
        self._news.set()

    def is_awaited(self, operations: Iterable[Operation]) -> bool:
        """Whether a question waits that is to be answered with one of these, as soon as that is durable."""
        return self._is_asked() and any(isinstance(one, Shippable) for one in operations)

    def written(self, segment: SegmentId, payload: Buffer) -> None:
        """A segment is on our bricks, and may be about to go along with its command."""
        if len(payload) <= _ALONG_BYTES_MAX and self._is_asked():
            self._fresh.note(segment, payload)

    def _is_asked(self) -> bool:
        """Whether a question waits here, and a user may wait for what it is answered."""
        return any(one.turn.locked() for one in self._streams.values()) and self._are_awaited()

    async def feed(self, region: RegionId, request: AskFeed) -> Feed:
        """What follows; if that is nothing, wait for it.

        Raises:
            Unreachable: this node does not know what is new.
            RegionRefused: who asks has more of our log than we have.
        """
        if not 0 <= request.wait <= FEED_WAIT_S_MAX:
            raise BadRequest(f"a region waits for {FEED_WAIT_S_MAX:.0f} s at most, not {request.wait}")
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
                    await trio.lowlevel.checkpoint()  # that one was woken with us, and begins its answer meanwhile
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
        """What follows now, once a power cut cannot take it back."""
        state, after = self._metadata.state, max(request.after, stream.upto)
        if not outbox.reaches_back(state, after):
            return Feed((), state.volume.outbox_after, 0, 0, torn=True)
        entries = tuple(self._entries(after))
        upto = stream.upto = entries[-1].index if entries else max(after, self._reached)
        rest, awaited = lacking(state, upto, _SAMPLED_MAX), self._are_awaited()
        is_free = request.stream and request.wait and not (request.rate or self._rate(region))  # no wait: it has failed
        hurries = is_free and awaited and not rest.commands
        window = ASKS_MAX if hurries else ASKS_BEHIND if is_free and rest.commands else 1
        along = await self._along(region, entries) if hurries else ()
        if not self._metadata.is_durable:  # else all other tasks would have their turn before it leaves
            await self._metadata.barrier()
        feed = Feed(entries, upto, rest.commands, rest.bytes, awaited=awaited, everywhere=self._everywhere())
        return replace(feed, after=after, window=window, along=along)

    def _everywhere(self) -> LogIndex:
        """What all others with data have, as outbox.common() says it once their words are logged."""
        state = self._metadata.state
        others = (one for one in region_rows.regions(state) if one.has_data and one.id != state.volume.region)
        return min(map(self._words.reach, others), default=state.index)

    def _quicker(self, region: RegionId) -> _Stream | None:
        """Whose answer is to leave before this region's: they share our link, and the quickest makes a quorum.

        Nobody's at level Strong, where the slowest is waited for.
        """
        realms = region_rows.realms(self._metadata.state).values()
        if region == self._quickest or any(one.level is GeoLevel.STRONG for one in realms):
            return None
        return self._streams.get(self._quickest)

    def _stream(self, region: RegionId, number: int) -> _Stream:
        """A question of none has one of its own."""
        if not number:
            return _Stream(number)
        known = self._streams.setdefault(region, _Stream(number))
        if known.number != number:
            known.is_over, self._streams[region] = True, _Stream(number)
            self._news.set()
        return self._streams[region]

    async def _until_more(self, stream: _Stream, asked: LogIndex) -> None:
        """Or until what would follow was dropped."""
        while not stream.is_over:
            after = max(asked, stream.upto)
            if self._has_more(after) or not outbox.reaches_back(self._metadata.state, after):
                return
            if self._news.is_set():
                self._news = trio.Event()
            await self._news.wait()

    async def _along(self, region: RegionId, entries: Iterable[Shipped]) -> tuple[tuple[LogIndex, bytes], ...]:
        """The bytes of the first segments that these name, as far as they are few and at hand."""
        record = region_rows.find_region(self._metadata.state, region)
        left = 0 if record is None or record.witness else _ALONG_BYTES_MAX
        found: list[tuple[LogIndex, bytes]] = []
        with trio.move_on_after(_ALONG_S_MAX), suppress(DwError):  # whoever fetches them is told why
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
        raise Unreachable("the node that was asked hears nothing of its leader")

    def _witnessed(self, request: AskFeed) -> Feed:
        """What this region, a witness, keeps of another one; nothing, if it keeps nothing or begins later."""
        origin = region_rows.find_region(self._metadata.state, request.origin)
        entries: tuple[Shipped, ...] = ()
        if origin is not None and region_rows.is_witness(self._metadata.state):
            entries = witnessing.handed_on(self._metadata.state, origin, request.after)
        return Feed(entries, entries[-1].index if entries else request.after, 0, 0)

    def _are_awaited(self) -> bool:
        """Whether a change of ours may be one that is answered when others have it."""
        state = self._metadata.state
        mine = (one for one in region_rows.realms(state).values() if is_changed_here(state, one))
        return any(one.level >= GeoLevel.QUORUM for one in mine)

    def _has_more(self, after: LogIndex) -> bool:
        return self._reached > after or any(outbox.shipped(self._metadata.state, after, 1, 1))

    @property
    def _reached(self) -> LogIndex:
        """What the foremost region has.

        Those that have the same commands are to be at the same index: else, of two that lose us, one would wait for
        what the other seems to have had.
        """
        return max((one.acked for one in region_rows.regions(self._metadata.state)), default=LogIndex(0))

    def _entries(self, after: LogIndex) -> Iterator[Shipped]:
        for index, row in outbox.shipped(self._metadata.state, after, FEED_ROWS_MAX, FEED_BYTES_MAX):
            yield Shipped(index, row.time, row.operation, row.seen, row.meant, row.passable)

    async def acked(self, region: RegionId, request: TellAcked) -> None:
        """What all regions have need not be kept.

        Who knows of a home in our place has passed our changes of that realm over. That is logged before its word, by
        which they would be acknowledged. Raises Overloaded: it cannot be, so the word is not taken; or not all of it.
        """
        state = self._metadata.state
        for news in self._other_homes(request):
            if all_nodes_are(state, WITH_LEASES):
                await self._metadata.perform(news)
        if self._other_homes(request) and not merging.copied_from(state):  # a whole sync waits for such words
            raise Overloaded("another region has taken its place as a home, and it has not heard of that yet")
        record = region_rows.find_region(state, region)
        if record is None or request.index <= record.acked:
            return
        others = (one for one in region_rows.regions(state) if one.has_data)
        if record.has_data and all(request.index > self._words.reach(one) for one in others):
            self._quickest = region
        is_older = record.witness and not request.passes
        index = passing.before_passable(state, record.acked, request.index) if is_older else request.index
        if index > record.acked and (not self._are_awaited() or await self._words.hold(region, index)):
            await self._metadata.perform(Acked(region, index))
        if index < request.index:
            raise Overloaded("the word of a witness of that version counts when the regions with data are as far")

    def _other_homes(self, request: TellAcked) -> list[GiveWay]:
        """What it says of realms that we take for ours."""
        state = self._metadata.state
        me, realms = state.volume.region, region_rows.realms(state).values()
        mine = {one.id: one.epoch for one in realms if one.home == me == latest(one)[1] and _counts_words(one)}
        told = (GiveWay(*one) for one in request.homes if one[0] in mine)
        return [one for one in told if one.home != me and (one.epoch, one.home) > (mine[one.realm], me)]

    async def segment(self, request: FetchSegment) -> tuple[SegmentBytes, Buffer]:
        """The bytes that a command names. Raises NothingToDo: it is not kept here any more; SegmentLost."""
        row = outbox.find(self._metadata.state, request.index)
        if row is None or not isinstance(operation := row.operation, StoreData):
            raise NothingToDo(f"command {request.index} is not in the outbox")
        payload = await self._bytes(operation)
        if payload is not None:
            return SegmentBytes(xxhash.xxh3_64_intdigest(payload)), payload
        _log.warning("the segment of command %d is gone, and a region gets what is left of it in files", request.index)
        length = 0 if operation.segment is None else operation.segment.length
        return await self._of_files(
            FetchFiles(operation.files, length, moment=request.index if request.exact else None), {}
        )

    async def _bytes(self, operation: StoreData) -> Buffer | None:
        """None: its segment is gone for good."""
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
        """Whether a brick of it is only away. Nobody heals a dead segment: else the feed would wait for ever."""
        away = (self._metadata.state.find_brick(one) for one in dead.bricks if one not in self._segments.bricks)
        return any(one is not None and one.standing is not Standing.REMOVED for one in away)

    async def files(
        self, request: FetchFiles, in_snapshot: Callable[[FetchFiles], Awaitable[Laid]] | None = None
    ) -> tuple[SegmentBytes, Buffer]:
        """Ranges of files as they were at a moment. Raises BadRequest, SegmentLost, Unreachable.

        `in_snapshot`: where they lay then, as far as that is known; it holds whatever has become of their files.
        """
        places = [(at, count) for file in request.files for _, count, at in file.ranges]
        needed = max(max(map(sum, places), default=0), sum(count for _, count in places))
        if any(min(place) < 0 for place in places) or not needed <= request.length <= SEGMENT_BYTES_MAX:
            raise BadRequest(f"{request.length} bytes do not hold what is asked for")
        await self._metadata.refresh()  # the sync may have begun at another node, which was further
        return await self._of_files(request, {} if in_snapshot is None else await in_snapshot(request))

    async def _of_files(self, request: FetchFiles, laid: Laid) -> tuple[SegmentBytes, Buffer]:
        """An older region names no moment, and takes nothing for lacking: it gets what stands there now, or zeros."""
        image, given, lost = bytearray(request.length), [], []
        for file in request.files:
            for offset, count, at in file.ranges:
                pieces = await self._read_extents(laid.get((file.number, offset, count), ()))
                for start, found in pieces or await self._read(file.number, (offset, count), request):
                    image[at + start - offset : at + start - offset + len(found)] = found
                    given.append((at + start - offset, len(found)))
                gone = missing.missing_within(self._metadata.state, file.number, (offset, count))
                lost += [(at + start - offset, length) for start, length in gone]
        lacking = None if request.moment is None else missing.rest(given, request.length)
        is_lost = bool(lost) and not missing.rest(given + lost, request.length)
        return SegmentBytes(xxhash.xxh3_64_intdigest(image), lacking, is_lost), image

    async def _read_extents(self, extents: Iterable[tuple[int, Extent]]) -> list[tuple[int, Buffer]]:
        """With their offsets; none, if a segment of them could not be kept."""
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

    async def _read(self, number: InodeNumber, span: missing.Span, request: FetchFiles) -> list[tuple[int, Buffer]]:
        """What can be given of a range, with its offsets. A file may change while it is read: so it is asked twice."""
        found: list[tuple[int, Buffer]] = []
        for part in self._to_give(number, span, request):
            with suppress(NamespaceRefusal):  # the file is gone
                data = await self._reader.read(number, *part)
                if self._to_give(number, part, request) == [part]:
                    found.append((part[0], data))
        return found

    def _to_give(self, number: InodeNumber, span: missing.Span, request: FetchFiles) -> list[missing.Span]:
        state, moment = self._metadata.state, request.moment
        if moment is None:
            return [span]
        ours = moment if request.origin is None else missing.our_moment(state, number, moment, request.origin)
        return [] if ours is None else missing.as_of(state, number, span, ours)
