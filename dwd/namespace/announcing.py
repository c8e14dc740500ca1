"""With the row of a file a whole sync lays missing bytes where its own are to come: it may never end (ADR 31).

Rules: one command has both, so no size ever stands over zeros that nobody wrote, whoever takes the mixture over. Bytes
of ours give way only where the file has changed there, and never where they may be the only sound ones. Active-active
realms are left as they are: a mixture of one is not taken over.
"""

from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
from typing import Final

import attrs
from msgspec.structs import replace

from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX, SEGMENT_BYTES_MAX
from dwd.model.region import RegionId
from dwd.model.segment import NOWHERE
from dwd.namespace import merging, strays
from dwd.namespace.commands import FileData, StoreData
from dwd.namespace.sessions import WITH_MISSING_BYTES, all_nodes_are
from dwd.namespace.state import State
from dwd.namespace.sync_messages import FileCopy

_RANGES_MAX: Final = 4096  # in one command, and those of one more copy: it has no more extents than that


@attrs.define
class Announcement:
    """What one command has of some copies."""

    copies: list[FileCopy] = attrs.field(factory=list)
    rows: list[Inode] = attrs.field(factory=list)
    coming: list[FileData] = attrs.field(factory=list)

    @property
    def data(self) -> StoreData | None:
        """To be laid behind the rows."""
        return StoreData(None, tuple(self.coming)) if self.coming else None


def announcements(
    state: State, home: RegionId, copies: Sequence[FileCopy], doubted: AbstractSet[InodeNumber]
) -> Iterator[Announcement]:
    """Of one portion. `doubted`: files that differ in silence; it may be the home that has the wrong bytes."""
    is_known, has_strays = all_nodes_are(state, WITH_MISSING_BYTES), strays.has_any(state, home)
    some, count = Announcement(), 0
    for copy in copies:
        if count >= _RANGES_MAX:
            yield some
            some, count = Announcement(), 0
        some.copies.append(copy)
        if is_known and copy.inode.is_regular and not merging.merges(state, copy.inode.realm):
            row, ranges = _announced(state, copy, spares=has_strays or copy.inode.number in doubted)
            some.rows.append(row)
            some.coming += [FileData(row.number, ranges)] if ranges else []
            count += len(ranges)
        elif not copy.begin:
            some.rows.append(copy.inode)
    yield some


def _announced(state: State, copy: FileCopy, *, spares: bool) -> tuple[Inode, tuple[tuple[int, int, int], ...]]:
    """The row, and the ranges. A file of which more is to be told ends with one missing byte until then."""
    row, known = copy.inode, state.find_inode(copy.inode.number)
    had = 0 if known is None else known.size
    # A home that does not know what we have sends all, and so does one that has repacked it.
    is_same = known is not None and (known.size, known.mtime, known.ctime) == (row.size, row.mtime, row.ctime)
    first = had if spares or is_same or copy.begin else 0
    ranges = [
        (at, min(SEGMENT_BYTES_MAX, offset + length - at), NOWHERE)
        for offset, length, is_new in copy.extents
        if is_new
        for at in range(max(offset, first), offset + length, SEGMENT_BYTES_MAX)
    ]
    if copy.end < FILE_BYTES_MAX and (untold := max(copy.end, had)) < row.size:
        return replace(row, size=untold + 1), (*ranges, (untold, 1, NOWHERE))
    return row, tuple(ranges)
