"""Clones: ranges of files that refer to the same segment data.

Each reference counts toward a segment's live bytes and is listed in its contents (table T), through which compaction
and loss reports find it. Inline data is copied. Whatever rewrites a segment gives each reference its own copy.

A contents row has at most CONTENTS_RANGES_MAX ranges. Deleting a file does not update the row, so each clone examines a
few of its ranges and drops those that are no longer used.
"""

import errno
from typing import Final

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import SegmentId
from dwd.model.inode import Inode
from dwd.model.limits import CONTENTS_RANGES_MAX, EXTENTS_EDITED_MAX, FILE_BYTES_MAX
from dwd.model.protection import Protection
from dwd.model.segment import Extent, PackedRange
from dwd.model.units import KIB
from dwd.statemachine.namespace import quotas, retention
from dwd.statemachine.namespace.allocation import bounded_end, modified, regular_file, searchable_end
from dwd.statemachine.namespace.files import ExtentEdit, Pieces
from dwd.statemachine.namespace.queries import extents_within
from dwd.statemachine.schema.file_commands import CloneRange
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.state import State

# These constants determine outcomes, so changing one requires a new cluster version.
_INLINE_BYTES_MAX: Final = 256 * KIB  # copied per command
_SEGMENTS_MAX: Final = 64  # shared per command
_RANGES_MAX: Final = 2 * CONTENTS_RANGES_MAX  # ranges in the contents rows that one command rewrites
_PRUNED_RANGES: Final = 8  # ranges of a contents row examined per command
_PRUNED_EXTENTS: Final = 4  # extents examined per range; a range with more is kept


def clone_range(state: State, op: CloneRange) -> Done:
    """Apply a CloneRange command. EOPNOTSUPP means that the data cannot be shared and must be copied."""
    source, target = regular_file(state, op.source), regular_file(state, op.number)
    retention.check_unsealed(target)
    length = min(op.length, source.size - op.source_offset)
    if length <= 0:
        return Done((target,))
    _check(op, source, target, length)
    length = searchable_end(state, op.source, op.source_offset, op.source_offset + length) - op.source_offset
    length = bounded_end(state, op.number, op.offset, op.offset + length) - op.offset
    plan = _ClonePlan(state, target, target.protection or op.default)
    for position, extent in extents_within(state, op.source, op.source_offset, op.source_offset + length):
        if not plan.add(op.offset + position - op.source_offset, extent):
            length = position - op.source_offset
            break
    if not length:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    if target.project:
        quotas.check_growth(state, target, plan.growth(op.offset, op.offset + length))
    allocated = plan.write(op.offset, op.offset + length)
    size = max(target.size, op.offset + length)
    return Done((modified(state, target, size, allocated, privileged=op.privileged),), value=length)


def _check(op: CloneRange, source: Inode, target: Inode, length: int) -> None:
    if op.offset + length > FILE_BYTES_MAX:
        raise NamespaceRefusal(errno.EFBIG)
    if op.source == op.number and abs(op.offset - op.source_offset) < length:
        raise NamespaceRefusal(errno.EINVAL)
    if (source.protection or op.default) != (target.protection or op.default):
        raise NamespaceRefusal(errno.EOPNOTSUPP)


class _ClonePlan:
    """The extents and contents rows that one command will write."""

    def __init__(self, state: State, target: Inode, protection: Protection | None) -> None:
        self._state = state
        self._target = target
        self._protection = protection
        self._pieces: Pieces = []
        self._contents: dict[SegmentId, list[PackedRange]] = {}
        self._inline_bytes = 0
        self._ranges = 0

    def add(self, offset: int, extent: Extent) -> bool:
        """Add an extent at an offset of the target. Return False if it must be left to a later command or copied."""
        if len(self._pieces) == EXTENTS_EDITED_MAX or self._inline_bytes >= _INLINE_BYTES_MAX:
            return False
        if extent.inline:
            self._inline_bytes += extent.length
        else:
            ranges = self._contents.get(extent.segment) or self._load(extent.segment)
            if ranges is None or len(ranges) >= CONTENTS_RANGES_MAX:
                return False
            ranges.append(PackedRange(self._target.number, offset, extent.length, extent.at))
            self._contents[extent.segment] = ranges
        self._pieces.append((offset, extent))
        return True

    def growth(self, start: int, end: int) -> int:
        """Return the change in the target's allocated bytes that write() will make."""
        replaced = extents_within(self._state, self._target.number, start, end)
        return sum(extent.length for _, extent in self._pieces) - sum(extent.length for _, extent in replaced)

    def write(self, start: int, end: int) -> int:
        """Replace [start, end) of the target with the planned extents and return its allocated bytes."""
        number, edit = self._target.number, ExtentEdit(self._state)
        allocated = self._target.allocated - edit.cut(number, start, end)
        for offset, extent in self._pieces:
            edit.share(number, offset, extent)
            allocated += extent.length
        edit.finish()
        for segment, ranges in self._contents.items():
            others = [packed_range for packed_range in ranges if packed_range.inode != number]
            self._state.put_contents(
                segment, (*others, *_merged([packed_range for packed_range in ranges if packed_range.inode == number]))
            )
        return allocated

    def _load(self, number: SegmentId) -> list[PackedRange] | None:
        """Return the pruned contents of a segment, or None if this command cannot share it."""
        if len(self._contents) == _SEGMENTS_MAX or self._ranges >= _RANGES_MAX:
            return None
        segment = self._state.find_segment(number)
        if segment is None or segment.meant != self._protection:  # the source may be awaiting conversion
            return None
        ranges = list(self._state.contents(number))
        self._ranges += len(ranges)
        first = self._state.index % len(ranges) if len(ranges) > _PRUNED_RANGES else 0
        window = slice(first, first + _PRUNED_RANGES)
        ranges[window] = [
            packed_range for packed_range in ranges[window] if _may_be_used(self._state, number, packed_range)
        ]
        return ranges


def _may_be_used(state: State, segment: SegmentId, packed_range: PackedRange) -> bool:
    if state.may_have_tombstones(packed_range.inode):  # a dead extent may yet be saved for a snapshot
        return True
    if state.has_saved_rows and any(
        state.saved_extents_in(packed_range.inode, packed_range.offset, packed_range.offset + packed_range.length)
    ):
        return True
    rows = list(
        state.extents(
            packed_range.inode, packed_range.offset, packed_range.offset + packed_range.length, _PRUNED_EXTENTS
        )
    )
    shift = packed_range.offset - packed_range.at
    return len(rows) == _PRUNED_EXTENTS or any(
        extent.segment == segment and offset - extent.at == shift for offset, extent in rows
    )


def _merged(ranges: list[PackedRange]) -> list[PackedRange]:
    """Join the ranges of one file that overlap and map the same bytes, so that no extent is listed twice."""
    merged: list[PackedRange] = []
    for packed_range in sorted(
        ranges, key=lambda packed_range: (packed_range.offset - packed_range.at, packed_range.at)
    ):
        last = merged[-1] if merged else None
        if (
            last is not None
            and last.offset - last.at == packed_range.offset - packed_range.at
            and packed_range.at <= last.at + last.length
        ):
            merged[-1] = PackedRange(
                packed_range.inode,
                last.offset,
                max(last.length, packed_range.at + packed_range.length - last.at),
                last.at,
            )
        else:
            merged.append(packed_range)
    return merged
