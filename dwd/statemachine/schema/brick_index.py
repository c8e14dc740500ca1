"""Table 8: the segments that each brick holds, and their totals (ADR 83).

The table derives from table S, including the rows of hidden partitions. It covers the segment ids below its *end*,
which `IndexSegments` advances. Without any row, the end is 0. `dwd.statemachine.cluster.holdings` has the queries.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import groupby, islice
from typing import Final, NamedTuple

import msgspec

from dwd.model.bitmaps import RUN_IDS, decode_bitmap, encode_bitmap, locate
from dwd.model.ids import NO_BRICK, BrickId, LogIndex, SegmentId
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.store import Store

END_KEY: Final = b"8"
TOTALS_PREFIX: Final = b"8a"
COMPLETE: Final = (1 << 64) - 1  # the end of a finished index
ANY_BRICK: Final = BrickId(-128)  # holds every segment; the shards that a segment lacks are held by 0, -1, -2 and so on
_BITMAPS_PREFIX: Final = b"8b"


class Layout(NamedTuple):
    """What the segments of one set have in common."""

    protection: Protection
    wanted: Protection | None
    in_bucket: bool

    @property
    def meant(self) -> Protection:
        """See `Segment`."""
        return self.wanted or self.protection

    @property
    def is_fallback(self) -> bool:
        """See `Segment`."""
        return self.wanted is not None and not self.in_bucket


SetName = tuple[Layout, BrickId]


class BitmapRecord(msgspec.Struct, frozen=True, array_like=True):
    """Tables 8 and 9: the members of a set among 1,024 consecutive segment ids."""

    changed: LogIndex
    bitmap: bytes  # little-endian, without trailing zeros


class HoldingRecord(msgspec.Struct, array_like=True):
    """Table 8: the totals of the segments of one layout on one brick."""

    changed: LogIndex = LogIndex(0)
    segments: int = 0
    shard_bytes: int = 0  # of one shard of each, without headers
    stored_bytes: int = 0
    latest: SegmentId = SegmentId(0)  # the last to be added; it may have left since

    def add(self, other: "HoldingRecord") -> None:
        """Add other totals to these."""
        self.changed = max(self.changed, other.changed)
        self.segments += other.segments
        self.shard_bytes += other.shard_bytes
        self.stored_bytes += other.stored_bytes
        self.latest = other.latest or self.latest


BITMAP: Final = records.Format(BitmapRecord)
HOLDING: Final = records.Format(HoldingRecord)
_name_decoder: Final[msgspec.msgpack.Decoder[SetName]] = msgspec.msgpack.Decoder(SetName)
_encode_name: Final = lru_cache(4096)(msgspec.msgpack.encode)


def name_in(totals_key: bytes) -> SetName:
    """Return the set to which a row of totals belongs."""
    return _name_decoder.decode(totals_key[len(TOTALS_PREFIX) :])


def bitmap_key(name: SetName, run: int) -> bytes:
    """Return the key of one bitmap of a set."""
    return _BITMAPS_PREFIX + _encode_name(name) + run.to_bytes(8, "big")


def read_bitmap(store: Store, key: bytes) -> int:
    """Return the bitmap in a row, or 0 if there is none."""
    raw = store.get(key)
    return 0 if raw is None else decode_bitmap(BITMAP.decode(raw).bitmap)


def write_bitmap(store: Store, key: bytes, bitmap: int, index: LogIndex) -> None:
    """Store a bitmap. An empty one has no row."""
    if bitmap:
        store.put(key, BITMAP.encode(BitmapRecord(index, encode_bitmap(bitmap))))
    else:
        store.delete(key)


def holders(segment: Segment) -> Iterator[BrickId]:
    """Yield the real and the notional bricks in whose sets a segment is."""
    yield ANY_BRICK
    yield from {brick: None for brick in segment.bricks if brick > NO_BRICK}
    yield from (BrickId(-number) for number in range(segment.bricks.count(NO_BRICK)))


class IndexChanges:
    """The segments to add to sets and to remove from them."""

    def __init__(self) -> None:
        self.totals: defaultdict[SetName, HoldingRecord] = defaultdict(HoldingRecord)
        self.flipped: defaultdict[tuple[SetName, int], int] = defaultdict(int)  # by set and run

    def count(self, segment: Segment, sign: int, unmoved: tuple[BrickId, ...] = ()) -> None:
        """Add or remove a segment, except on the `unmoved` bricks."""
        layout, (run, bit) = Layout(segment.protection, segment.wanted, segment.in_bucket), locate(segment.id)
        stored = segment.stored_length
        shard = _shard_length(segment.protection, stored)
        for brick in holders(segment):
            if brick not in unmoved:
                name = layout, brick
                totals = self.totals[name]
                totals.segments += sign
                totals.shard_bytes += sign * shard
                totals.stored_bytes += sign * stored
                if sign > 0:
                    totals.latest = segment.id
                self.flipped[name, run] ^= bit

    def add_run(self, run: int, segments: Sequence[Segment]) -> None:
        """Add segments of one run. The result is that of `count`, with a fraction of its work for each shard."""
        by_layout = defaultdict[tuple[Protection, Protection | None, bool], list[Segment]](list)
        for segment in segments:
            by_layout[segment.protection, segment.wanted, segment.in_bucket].append(segment)
        for fields, alike in by_layout.items():
            layout, stored = Layout(*fields), [segment.stored_length for segment in alike]
            lengths = {length: _shard_length(layout.protection, length) for length in set(stored)}
            shards, bits = [lengths[length] for length in stored], [1 << segment.id % RUN_IDS for segment in alike]
            for brick, positions in _positions_by_holder(alike).items():
                totals = self.totals[layout, brick]
                totals.segments += len(positions)
                totals.shard_bytes += sum(map(shards.__getitem__, positions))
                totals.stored_bytes += sum(map(stored.__getitem__, positions))
                totals.latest = alike[positions[-1]].id
                self.flipped[(layout, brick), run] ^= sum(map(bits.__getitem__, positions))


def _shard_length(protection: Protection, stored_length: int) -> int:
    return protection.shard_length(stored_length) if protection.k > 0 else 0


def _positions_by_holder(segments: Sequence[Segment]) -> dict[BrickId, list[int]]:
    positions = defaultdict[BrickId, list[int]](list, {ANY_BRICK: list(range(len(segments)))})
    for position, segment in enumerate(segments):
        bricks = segment.bricks
        is_plain = min(bricks, default=NO_BRICK) > NO_BRICK and len(set(bricks)) == len(bricks)
        for brick in bricks if is_plain else islice(holders(segment), 1, None):
            positions[brick].append(position)
    return positions


def segments_by_run(rows: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[int, list[Segment]]]:
    """Decode consecutive rows of table S, and yield each run with its segments."""
    decode = records.SEGMENT.decode
    for run, segments in groupby((decode(raw) for _, raw in rows), lambda segment: segment.id // RUN_IDS):
        yield run, list(segments)


class BrickIndex:
    """The writer of the table. A command's changes are combined, because its segments share most of their rows."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._end: int | None = None
        self.changes = IndexChanges()
        self.is_deferred = False  # a command is being applied, at whose end `write` is called

    @property
    def end(self) -> int:
        """The first segment id that is not indexed."""
        if self._end is None:
            raw = self._store.get(END_KEY)
            self._end = 0 if raw is None else records.COUNT.decode(raw).count
        return self._end

    def put_end(self, end: int, index: LogIndex) -> None:
        """Store the end."""
        self._end = end
        self._store.put(END_KEY, records.COUNT.encode(records.CountRecord(index, end)))

    def replace(self, number: SegmentId, new: Segment | None, index: LogIndex) -> None:
        """Follow a change to a row of table S, before it is made."""
        if not self.end and not any(self._store.range(*keys.table(b"S"), 1)):
            self.put_end(COMPLETE, index)
        if number >= self.end:
            return
        raw = self._store.get(keys.segment(number))
        old = None if raw is None else records.SEGMENT.decode(raw)
        unmoved: tuple[BrickId, ...] = ()
        if old is not None and new is not None and _shape(old) == _shape(new):
            if old.bricks == new.bricks:
                return
            unmoved = tuple(brick for brick in old.bricks if brick in new.bricks)
        for segment, sign in ((old, -1), (new, 1)):
            if segment is not None:
                self.changes.count(segment, sign, unmoved)
        if not self.is_deferred:
            self.write(index)

    def write(self, index: LogIndex) -> None:
        """Store the changes. The bitmap of ANY_BRICK is rewritten when a shard moves, which dates the run."""
        self.is_deferred = False
        if not self.changes.totals:
            return
        store, changes, self.changes = self._store, self.changes, IndexChanges()
        for (name, run), flipped in changes.flipped.items():
            key = bitmap_key(name, run)
            write_bitmap(store, key, read_bitmap(store, key) ^ flipped, index)
        for name, difference in changes.totals.items():
            raw = store.get(key := TOTALS_PREFIX + _encode_name(name))
            totals = HoldingRecord() if raw is None else HOLDING.decode(raw)
            totals.add(difference)
            totals.changed = index
            if totals.segments:
                store.put(key, HOLDING.encode(totals))
            else:
                store.delete(key)


def _shape(segment: Segment) -> tuple[object, ...]:
    return segment.protection, segment.wanted, segment.in_bucket, segment.stored_length
