"""Missing-data placeholders for files whose data a full resync has not delivered yet (ADR 31).

A resync may never finish, so one command writes both the inode row and the placeholders. A file therefore never exposes
zeros that nobody wrote, even if a partially resynced realm is promoted. Local data is replaced only if the file has
changed at the source, and never if it may be the only intact copy. Active-active realms get no placeholders, because
they cannot be promoted while partially resynced.
"""

from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
from typing import Final

import attrs
from msgspec.structs import replace

from dwd.geo.core import divergence
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX, SEGMENT_BYTES_MAX
from dwd.model.region import RegionId
from dwd.model.segment import NOWHERE
from dwd.statemachine.cluster.version import WITH_MISSING_BYTES, all_nodes_are
from dwd.statemachine.geo import merge
from dwd.statemachine.geo.resync_messages import FileCopy
from dwd.statemachine.schema.commands import FileData, StoreData
from dwd.statemachine.schema.state import State

_RANGES_MAX: Final = 512  # per command, plus the ranges of one more file copy


@attrs.define
class PlaceholderBatch:
    """The inode rows and placeholders that one command writes for a group of file copies."""

    copies: list[FileCopy] = attrs.field(factory=list)
    rows: list[Inode] = attrs.field(factory=list)
    coming: list[FileData] = attrs.field(factory=list)

    @property
    def data(self) -> StoreData | None:
        """The placeholders to write after the rows, or None if there are none."""
        return StoreData(None, tuple(self.coming)) if self.coming else None


def announcements(
    state: State, primary: RegionId, copies: Sequence[FileCopy], suspect_inodes: AbstractSet[InodeNumber]
) -> Iterator[PlaceholderBatch]:
    """Split the file copies of one resync reply into command-sized announcements.

    `suspect_inodes` holds the files that have silently diverged. Their local data is kept, because the primary may be
    the one with the wrong data.
    """
    is_supported, has_divergent = all_nodes_are(state, WITH_MISSING_BYTES), divergence.has_any(state, primary)
    batch, count = PlaceholderBatch(), 0
    for copy in copies:
        if count >= _RANGES_MAX:
            yield batch
            batch, count = PlaceholderBatch(), 0
        batch.copies.append(copy)
        if is_supported and copy.inode.is_regular and not merge.merges(state, copy.inode.realm):
            row, ranges = _row_with_placeholders(
                state, copy, keeps_local=has_divergent or copy.inode.number in suspect_inodes
            )
            batch.rows.append(row)
            batch.coming += [FileData(row.number, ranges)] if ranges else []
            count += len(ranges)
        elif not copy.begin:
            batch.rows.append(copy.inode)
    yield batch


def _row_with_placeholders(
    state: State, copy: FileCopy, *, keeps_local: bool
) -> tuple[Inode, tuple[tuple[int, int, int], ...]]:
    """Return the inode row and its placeholder ranges.

    If more of the file will be described later, it ends with one missing byte until then.
    """
    row, known = copy.inode, state.find_inode(copy.inode.number)
    local_size = 0 if known is None else known.size
    # A primary sends all data if it does not know what this region has, or if it has compacted the file.
    is_same = known is not None and (known.size, known.mtime, known.ctime) == (row.size, row.mtime, row.ctime)
    first = local_size if keeps_local or is_same or copy.begin else 0
    ranges = [
        (at, min(SEGMENT_BYTES_MAX, offset + length - at), NOWHERE)
        for offset, length, is_new in copy.extents
        if is_new
        for at in range(max(offset, first), offset + length, SEGMENT_BYTES_MAX)
    ]
    if copy.end < FILE_BYTES_MAX and (undescribed_offset := max(copy.end, local_size)) < row.size:
        return replace(row, size=undescribed_offset + 1), (*ranges, (undescribed_offset, 1, NOWHERE))
    return row, tuple(ranges)
