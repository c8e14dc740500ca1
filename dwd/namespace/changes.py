"""Changes of active-active realms: who made them, what was known there, and what they are about."""

from collections.abc import Iterable
from typing import Final

import attrs

from dwd.model.ids import InodeNumber, LogIndex, inode_bucket
from dwd.model.region import RegionId, Seen, Stamp
from dwd.model.segment import NOWHERE, Extent
from dwd.namespace import files, merge_rows, realms
from dwd.namespace.commands import (
    FileData,
    RemoveDirectory,
    Rename,
    SetAttributes,
    Shippable,
    StoreData,
    Unlink,
)
from dwd.namespace.queries import extents_within
from dwd.namespace.state import State

_KEPT_BIT: Final = 1 << 62  # in the numbers of files that were made to keep what lost; no region gives such a number
_REGION_SHIFT: Final = 58
_INDEX_SHIFT: Final = 12
NOBODY: Final = InodeNumber(0)  # no inode; of what a change touched: what all may have to do with


@attrs.frozen
class Change:
    """One change, with what its region had seen, and which inodes its names led to there."""

    stamp: Stamp
    operation: Shippable
    seen: Seen
    meant: tuple[InodeNumber, ...]
    source: Extent | None = None
    pieces: tuple[files.Pieces, ...] | None = (
        None  # of each file of a StoreData that was taken back: where its bytes are
    )


def meant(state: State, operation: Shippable) -> tuple[InodeNumber, ...]:
    """Where its names lead before it is applied (0: nowhere); of a write: beside which files its files stand."""
    match operation:
        case Unlink(parent=parent, name=name) | RemoveDirectory(parent=parent, name=name):
            places = [(parent, name)]
        case Rename():
            places = [(operation.parent, operation.name), (operation.new_parent, operation.new_name)]
        case StoreData(files=files_):
            return _beside(state, (file.number for file in files_))
        case SetAttributes(number=number):
            return _beside(state, (number,))
        case _:
            return ()
    found = [state.find_entry(*place) for place in places]
    numbers = tuple(NOBODY if entry is None else entry.number for entry in found)
    loser = state.find_inode(numbers[-1])  # of a name: it is said twice if it has others
    return (*numbers, loser.number) if loser is not None and loser.links > 1 and not loser.is_directory else numbers


def named(change: Change) -> set[InodeNumber]:
    """The inodes that a change is about, whatever comes of it."""
    return {*realms.touched(change.operation), *change.meant} - {NOBODY}


def _beside(state: State, numbers: Iterable[InodeNumber]) -> tuple[InodeNumber, ...]:
    """Which files those were made to stand beside that were kept in a conflict; others are their own. 0: no name."""
    return tuple(_stands_beside(state, number) for number in numbers)


def _stands_beside(state: State, number: InodeNumber) -> InodeNumber:
    if number & _KEPT_BIT:
        known = merge_rows.find_conflict(state, number)
        return NOBODY if known is None else known.other
    inode = state.find_inode(number)
    return number if inode is not None and inode.links else NOBODY


def kept_number(stamp: Stamp, place: int) -> InodeNumber:
    """The number of the file that keeps what a change wrote to its file number `place`: one at most is ever needed."""
    return InodeNumber(_KEPT_BIT | stamp.region << _REGION_SHIFT | stamp.index << _INDEX_SHIFT | place)


def kept_index(number: InodeNumber) -> LogIndex:
    """The index of the change whose bytes a file was made to keep."""
    return LogIndex(number % (1 << _REGION_SHIFT) >> _INDEX_SHIFT)


def maker(number: InodeNumber) -> RegionId:
    """The region whose change made an inode."""
    if number & _KEPT_BIT:
        return RegionId(number >> _REGION_SHIFT & 0xF)
    return RegionId(inode_bucket(number) + 1)


def is_kept(number: InodeNumber) -> bool:
    """Whether a file was made to keep what lost."""
    return bool(number & _KEPT_BIT)


def source_of(operation: Shippable) -> Extent | None:
    """The bytes of a segment that other regions will ask for."""
    if not isinstance(operation, StoreData) or operation.segment is None:
        return None
    length = sum(length for file in operation.files for _, length, at in file.ranges if at != NOWHERE)
    return Extent(operation.segment.changed, length, operation.segment.id)


def stripped(operation: Shippable) -> Shippable:
    """An operation without bytes: these are where it laid them."""
    if not isinstance(operation, StoreData):
        return operation
    return StoreData(None, tuple(_shape(file) for file in operation.files))


def _shape(file: FileData) -> FileData:
    ranges = (*((offset, len(raw), 0) for offset, raw in file.inline), *file.ranges)
    return FileData(file.number, ranges, (), file.mtime, file.atime)


def pieces_of(state: State, operation: StoreData) -> tuple[files.Pieces, ...]:
    """Where the bytes are that an operation has laid last of all."""
    return tuple(_pieces(state, file) for file in operation.files)


def _pieces(state: State, file: FileData) -> files.Pieces:
    return [
        piece
        for offset, length, _ in file.ranges
        for piece in extents_within(state, file.number, offset, offset + length)
    ]
