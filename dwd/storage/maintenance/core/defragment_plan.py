"""Defragmentation planning: which files to examine, and which of their extents to rewrite (ADR 61).

The plans are pure; dwd.storage.maintenance.defragmentation executes them. A file is planned one window at a time, and a
window fits in one segment. Rewriting a window leaves nothing to gain in it, so repeated planning ends.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Generator, Iterable, Sequence
from itertools import pairwise
from typing import Final

import attrs

from dwd.model.ids import InodeNumber, SegmentId
from dwd.model.limits import FILE_BYTES_MAX, SEGMENT_BYTES_MAX
from dwd.model.segment import Extent
from dwd.model.units import KIB, MIB
from dwd.statemachine.namespace.files import may_join
from dwd.statemachine.namespace.queries import Move, live_extents_in_ranges
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State

BREAKS_MIN: Final = 16  # that rewriting a window must remove
BYTES_PER_BREAK_MAX: Final = 64 * KIB  # that it may copy for each
_EXTENT_BYTES_MAX: Final = 1 * MIB  # a larger extent stays where it is
_WINDOW_ROWS: Final = 2048  # bounds the time of one Relocate; a full segment of 4 KiB blocks
_SCAN_ROWS: Final = 1024


@attrs.frozen
class Window:
    """The extents to rewrite in one part of a file, if any."""

    moves: tuple[Move, ...]
    following: int | None  # the offset of the next window
    rows: int  # extents examined


def find_candidates(state: State, start: bytes) -> tuple[list[InodeNumber], bytes | None]:
    """Return the files with many small extents in one page of table E from key `start` on, and where to resume."""
    first, end = keys.table(b"E")
    rows = list(state.store.range(max(first, start), end, _SCAN_ROWS))
    small = (key for key, raw in rows if records.EXTENT.decode(raw).length <= _EXTENT_BYTES_MAX)
    counts = Counter(InodeNumber(keys.number_of(key)) for key in small)
    found = [number for number, count in counts.items() if count > BREAKS_MIN]
    if len(rows) < _SCAN_ROWS:
        return found, None
    last = keys.number_of(rows[-1][0])
    return found, keys.rows_of(b"E", last)[1] if last in found else rows[-BREAKS_MIN][0]  # the pages overlap


def planning_window(
    state: State, number: InodeNumber, start: int, written_by: int | None
) -> Generator[None, None, Window]:
    """Plan the window at offset `start`, unless it has changed after log index `written_by`, if given.

    This generator yields every few milliseconds. Extents that change meanwhile are skipped when the plan is applied.
    """
    inode = state.find_inode(number)
    if inode is None or state.is_orphan(number):
        return Window((), None, 0)
    latest = state.snapshots_of(number).latest
    saved_by = 0 if latest is None else latest.changed
    moves: list[Move] = []
    following, rows, total, is_busy = None, 0, 0, False
    for offset, extent in state.extents(number, start, FILE_BYTES_MAX, _WINDOW_ROWS + 1):
        is_movable = extent.length <= _EXTENT_BYTES_MAX and not extent.missing and extent.changed > saved_by
        total += extent.length if is_movable else 0
        if rows == _WINDOW_ROWS or total > SEGMENT_BYTES_MAX:
            following = offset
            break
        rows += 1
        is_busy |= written_by is not None and extent.changed > written_by
        if is_movable:
            moves.append(Move(number, offset, extent))
    joins = may_join(state, number)
    if is_busy or not _is_worthwhile(moves, joins=joins):
        return Window((), following, rows)
    moves = yield from _unshared(state, moves)
    return Window(tuple(moves) if _is_worthwhile(moves, joins=joins) else (), following, rows)


def _is_worthwhile(moves: Sequence[Move], *, joins: bool) -> bool:
    breaks = sum(_is_break(move, other, joins=joins) for move, other in pairwise(moves))
    return breaks >= BREAKS_MIN and breaks * BYTES_PER_BREAK_MAX >= sum(move.extent.length for move in moves)


def _is_break(move: Move, other: Move, *, joins: bool) -> bool:
    """Return whether rewriting two successive extents saves a read or a row."""
    first, second = move.extent, other.extent
    if joins and move.offset + first.length == other.offset:
        return True
    is_stored_together = first.segment == second.segment and first.at + first.length == second.at
    return not (is_stored_together or (first.inline and second.inline))


def _unshared(state: State, moves: Sequence[Move]) -> Generator[None, None, list[Move]]:
    """Return the moves whose data no clone or snapshot also refers to. Moving that data would store it twice."""
    by_segment: defaultdict[SegmentId, list[Move]] = defaultdict(list)
    for move in moves:
        if not move.extent.inline:
            by_segment[move.extent.segment].append(move)
    saved: defaultdict[SegmentId, list[Extent]] = defaultdict(list)
    if state.has_saved_rows:
        first, end = max(0, moves[0].offset - SEGMENT_BYTES_MAX), moves[-1].offset + moves[-1].extent.length
        for count, (_, _, extent) in enumerate(state.saved_extents_in(moves[0].number, first, end), 1):
            if extent.segment in by_segment:
                saved[extent.segment].append(extent)
            if not count % _SCAN_ROWS:
                yield
    shared: set[int] = set()
    for segment, segment_moves in by_segment.items():
        others = _Spans([*saved[segment], *_cloned(state, segment, segment_moves)])
        shared.update(move.offset for move in segment_moves if others.count(move.extent.at, move.extent.length))
        yield
    return [move for move in moves if move.offset not in shared]


def _cloned(state: State, number: SegmentId, moves: Sequence[Move]) -> list[Extent]:
    """Return the other extents that refer to the data of one file's moves out of a segment."""
    segment = state.find_segment(number)
    if segment is None:
        return []
    by_shift: defaultdict[int, list[Extent]] = defaultdict(list)
    for move in moves:
        by_shift[move.offset - move.extent.at].append(move.extent)
    ours, found = _Spans(move.extent for move in moves), []
    for placed in state.contents(number):
        own = by_shift.get(placed.offset - placed.at, ()) if placed.inode == moves[0].number else ()
        # The range that our extents came from is a clone only in relation to our other extents.
        if ours.count(placed.at, placed.length) > (_Spans(own).count(placed.at, placed.length) if own else 0):
            found += [move.extent for move in live_extents_in_ranges(state, segment, (placed,))]
    return found


class _Spans:
    """The parts of one segment that some extents refer to."""

    def __init__(self, extents: Iterable[Extent]) -> None:
        spans = [(extent.at, extent.at + extent.length) for extent in extents]
        self._starts = sorted(start for start, _ in spans)
        self._ends = sorted(end for _, end in spans)

    def count(self, at: int, length: int) -> int:
        """Return how many of them overlap a range."""
        return bisect_left(self._starts, at + length) - bisect_right(self._ends, at)
