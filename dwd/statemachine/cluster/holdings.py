"""Queries for what bricks hold. They read the brick index, and scan the segments that it does not cover yet.

Each is an iterator of short steps, between which the caller may let the state change.
"""

import heapq
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import groupby, islice
from operator import itemgetter
from typing import Final, NamedTuple

from dwd.codec.shard_header import HEADER_BYTES
from dwd.model.bitmaps import RUN_IDS, decode_bitmap, ids_in
from dwd.model.ids import NO_BRICK, BrickId, SegmentId
from dwd.model.partition_ids import segment_partition
from dwd.model.segment import Segment
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.brick_index import (
    ANY_BRICK,
    BITMAP,
    COMPLETE,
    HOLDING,
    TOTALS_PREFIX,
    HoldingRecord,
    IndexChanges,
    Layout,
    SetName,
    bitmap_key,
    name_in,
    segments_by_run,
)
from dwd.statemachine.schema.state import State

_CHUNK: Final = 64  # segments in one step


class Holdings:
    """The totals of a group's segments. They include the partitions that are arriving or leaving."""

    def __init__(self) -> None:
        self.by_set: defaultdict[SetName, HoldingRecord] = defaultdict(HoldingRecord)
        self.by_brick: dict[BrickId, HoldingRecord] = {}  # ids up to NO_BRICK stand for shards that were never placed
        self.by_layout: dict[Layout, HoldingRecord] = {}
        self.total = HoldingRecord()

    def add(self, sets: Iterable[tuple[SetName, HoldingRecord]]) -> None:
        """Add the totals of some sets."""
        for (layout, brick), record in sets:
            self.by_set[layout, brick].add(record)
            if brick == ANY_BRICK:
                self.by_layout.setdefault(layout, HoldingRecord()).add(record)
                self.total.add(record)
            else:
                self.by_brick.setdefault(brick, HoldingRecord()).add(record)

    def on(self, brick: BrickId) -> HoldingRecord:
        """Return the totals of one brick."""
        return self.by_brick.get(brick) or HoldingRecord()

    @property
    def unplaced(self) -> set[BrickId]:
        """The notional bricks that hold the shards which were never placed."""
        return {brick for brick in self.by_brick if brick <= NO_BRICK}


class Run(NamedTuple):
    """The members of some sets among the segment ids of one run."""

    number: int
    bitmaps: Mapping[SetName, int]
    changed: int  # no shard of these has been added or moved after this log index

    def on(self, brick: BrickId | None = None) -> int:
        """Return the segments on a brick, or those in any of the sets."""
        union = 0
        for (_, holder), bitmap in self.bitmaps.items():
            union |= bitmap if brick in {None, holder} else 0
        return union


def file_bytes(record: HoldingRecord) -> int:
    """Return the size of one shard file of each segment."""
    return record.shard_bytes + HEADER_BYTES * record.segments


def is_indexed(state: State) -> bool:
    """Return whether the index covers all segments."""
    end = state.brick_index.end
    return end == COMPLETE or not any(state.all_rows.range(keys.segment(SegmentId(end)), keys.table(b"S")[1], 1))


def indexed_segments(state: State) -> int:
    """Return the number of segments that the index covers."""
    return sum(record.segments for (_, brick), record in _stored_totals(state) if brick == ANY_BRICK)


def count_into(holdings: Holdings, state: State) -> Iterator[int]:
    """Fill empty holdings, and yield the number of segments so far after each step of a scan."""
    holdings.add(_stored_totals(state))
    for _, changes in _scan(state, state.brick_index.end):
        holdings.add(changes.totals.items())
        yield holdings.total.segments


def holdings_of(state: State, progress: Callable[[int], None] = lambda _: None) -> Holdings:
    """Return the totals without pausing."""
    holdings = Holdings()
    for done in count_into(holdings, state):
        progress(done)
    return holdings


def _stored_totals(state: State) -> list[tuple[SetName, HoldingRecord]]:
    rows = state.all_rows.range(TOTALS_PREFIX, TOTALS_PREFIX + b"\xff")
    return [(name_in(key), HOLDING.decode(raw)) for key, raw in rows]


def _scan(state: State, first: int) -> Iterator[tuple[int, IndexChanges]]:
    if first == COMPLETE:
        return
    rows = state.store.range(keys.segment(SegmentId(first)), keys.segment(state.segments_end()))
    for run, segments in segments_by_run(rows):
        changes = IndexChanges()
        changes.add_run(run, segments)
        yield run, changes


def is_hidden(state: State, run: int) -> bool:
    """Return whether a run belongs to a partition that is arriving or leaving."""
    return segment_partition(run * RUN_IDS) in state.partitions.hidden


def runs_on(state: State, bricks: Collection[BrickId], first: int = 0) -> Iterator[Run]:
    """Yield the sets of these bricks in ascending order, from run `first` on. A run may be empty."""
    end = state.brick_index.end
    sets = [
        stored_bitmaps(state, name, first, end // RUN_IDS) for name, _ in _stored_totals(state) if name[1] in bricks
    ]
    for number, group in groupby(heapq.merge(*sets, key=itemgetter(0)), itemgetter(0)):
        rows = [] if is_hidden(state, number) else list(group)
        yield Run(number, {name: bitmap for _, name, bitmap, _ in rows}, max((row[3] for row in rows), default=0))
    for number, changes in _scan(state, max(end, first * RUN_IDS)) if bricks else ():
        yield Run(
            number, {name: bitmap for (name, _), bitmap in changes.flipped.items() if name[1] in bricks}, COMPLETE
        )


def stored_bitmaps(
    state: State, name: SetName, first: int, end: int = COMPLETE, limit: int = 0
) -> Iterator[tuple[int, SetName, int, int]]:
    """Yield the run, name, bitmap and log index of a set's rows for the runs in [first, end)."""
    for key, raw in state.all_rows.range(bitmap_key(name, first), bitmap_key(name, end), limit):
        record = BITMAP.decode(raw)
        yield int.from_bytes(key[-8:], "big"), name, decode_bitmap(record.bitmap), record.changed


def last_bitmap(state: State, name: SetName, last: int) -> list[tuple[int, int]]:
    """Return the run and the bitmap of a set's last row up to run `last`, if there is one."""
    row = state.all_rows.last(bitmap_key(name, 0), bitmap_key(name, last + 1))
    return [] if row is None else [(int.from_bytes(row[0][-8:], "big"), decode_bitmap(BITMAP.decode(row[1]).bitmap))]


def find_segments(state: State, numbers: Iterable[SegmentId]) -> list[Segment]:
    """Return those of a few hundred segments that are in use, without displacing cached rows."""
    return [records.SEGMENT.decode(raw) for raw in state.store.get_once(list(map(keys.segment, numbers))) if raw]


def chunks_of(state: State, run: int, bitmap: int) -> Iterator[list[Segment]]:
    """Yield the current records of a bitmap's segments in at least one chunk, so that the caller can always pause."""
    numbers = ids_in(run, bitmap)
    if not bitmap:
        yield []
    while chunk := list(islice(numbers, _CHUNK)):
        yield find_segments(state, chunk)


def chunks_on(state: State, bricks: Collection[BrickId], first: int = 0) -> Iterator[list[Segment]]:
    """Yield the segments that have, or just had, a shard on one of these bricks, from run `first` on."""
    for run in runs_on(state, bricks, first):
        yield from chunks_of(state, run.number, run.on())


def index_problems(state: State, progress: Callable[[int], None]) -> Iterator[str]:
    """Compare the index with the segment records, which must not change meanwhile."""
    end, expected, bitmaps = state.brick_index.end, Holdings(), 0
    rows = state.all_rows.range(b"S", keys.segment(SegmentId(end)))
    for run, segments in segments_by_run(rows):
        changes = IndexChanges()
        changes.add_run(run, segments)
        expected.add(changes.totals.items())
        for (name, _), bitmap in changes.flipped.items():
            bitmaps += 1
            if [row[2] for row in stored_bitmaps(state, name, run, run + 1)] != [bitmap]:
                yield f"the index of brick {name[1]} is wrong for the segments from {run * RUN_IDS:016x} on"
        progress(expected.total.segments)
    stored = dict(_stored_totals(state))
    for name in {**stored, **expected.by_set}:
        found, right = stored.get(name, HoldingRecord()), expected.by_set[name]
        if (found.segments, found.shard_bytes) != (right.segments, right.shard_bytes):
            yield f"the index counts {found.segments} shards on brick {name[1]}, and the records {right.segments}"
        bitmaps -= sum(1 for _ in stored_bitmaps(state, name, 0))
    if bitmaps < 0:
        yield f"the brick index has {-bitmaps} rows for segments that do not exist"
