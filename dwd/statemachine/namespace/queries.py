"""Read-only views of the namespace."""

import errno
from collections.abc import Iterable, Iterator
from itertools import chain, islice

import attrs
import msgspec

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import DIRECTORY_PAGE_BYTES_MAX, XATTR_LIST_BYTES_MAX
from dwd.model.segment import Extent, PackedRange, Segment
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.commands import Relocation
from dwd.statemachine.schema.state import State

_ORDINAL_MAX = (1 << keys.COOKIE_ORDINAL_BITS) - 1
HASHES_MAX = 2048  # hashes per page; costs the daemon a third as much as a page of entries
_KEPT_MAX = 8192  # inodes of a larger directory are not cached, because they would evict everything else
_INODES_AT_ONCE = 256


def lookup(state: State, parent: InodeNumber, name: bytes) -> Inode | None:
    """Return the inode for a name, or None. Raises NamespaceRefusal if the parent is not a directory."""
    state.directory(parent)
    entry = state.find_entry(parent, name)
    return None if entry is None else state.inode(entry.number)


class ListedEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One directory entry in a listing, which resumes after `cookie`. Also part of the wire format."""

    name: bytes
    cookie: int
    inode: Inode


class ListedRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A `ListedEntry` with its inode still encoded, because re-encoding it doubles the cost of a listing."""

    name: bytes
    cookie: int
    inode: msgspec.Raw


def list_directory(state: State, number: InodeNumber, cookie: int, limit: int) -> tuple[list[ListedEntry], bool]:
    """Return up to `limit` entries after `cookie` (0: from the start), and whether the listing is complete.

    Fewer are returned if names and link targets are long, because a page must fit in a frame. A cookie consists of a
    name's hash and its position among the names with that hash, so it stays valid while other entries are added and
    removed.
    """
    rows, complete = list_rows(state, number, cookie, limit)
    return [ListedEntry(row.name, row.cookie, records.INODE.decode(row.inode)) for row in rows], complete


def list_rows(state: State, number: InodeNumber, cookie: int, limit: int) -> tuple[list[ListedRow], bool]:
    """Return the same page as list_directory(), with the inodes still encoded."""
    resume, skip = _decode_cookie(cookie)
    listed: list[ListedRow] = []
    hashed, ordinal, size = resume, -1, 0
    for key, inode in _with_inodes(state, number, _entry_rows(state, number, resume, limit + skip + 1)):
        name_hash = keys.entry_hash(key)
        ordinal = ordinal + 1 if name_hash == hashed else 0
        hashed = name_hash
        if name_hash == resume and ordinal < skip:
            continue
        if len(listed) == limit or size > DIRECTORY_PAGE_BYTES_MAX:
            return listed, False
        if inode is None:
            raise NamespaceRefusal(errno.ENOENT)
        size += len(key) + len(inode)
        entry_cookie = keys.first_cookie(name_hash) + min(ordinal, _ORDINAL_MAX)
        listed.append(ListedRow(keys.entry_name(key), entry_cookie, msgspec.Raw(inode)))
    return listed, True


def _with_inodes(
    state: State, number: InodeNumber, entries: Iterator[tuple[bytes, bytes]]
) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield the key of each directory entry with its encoded inode."""
    directory = state.find_inode(number)
    is_large = directory is not None and directory.size > _KEPT_MAX
    while batch := dict(islice(entries, _INODES_AT_ONCE)):
        wanted = [keys.inode(records.ENTRY.decode(raw).number) for raw in batch.values()]
        yield from zip(batch, state.store.get_once(wanted) if is_large else map(state.store.get, wanted), strict=True)


def list_hashes(state: State, number: InodeNumber, start: int) -> tuple[tuple[int, ...], bool]:
    """Return the next page of a directory's name hashes from `start` on, and whether it is the last."""
    hashes = tuple(keys.entry_hash(key) for key, _ in _entry_rows(state, number, start, HASHES_MAX))
    return hashes, len(hashes) < HASHES_MAX


def numbers_listed(state: State, number: InodeNumber, cookie: int, limit: int) -> list[InodeNumber]:
    """Return the inode numbers on a page of list_directory(), and possibly a few more."""
    resume, skip = _decode_cookie(cookie)
    return [records.ENTRY.decode(raw).number for _, raw in _entry_rows(state, number, resume, limit + skip)]


def names_listed(state: State, number: InodeNumber, cookie: int, limit: int) -> list[tuple[bytes, InodeNumber]]:
    """Like numbers_listed(), with the names."""
    resume, skip = _decode_cookie(cookie)
    rows = _entry_rows(state, number, resume, limit + skip)
    return [(keys.entry_name(key), records.ENTRY.decode(raw).number) for key, raw in rows]


def _decode_cookie(cookie: int) -> tuple[int, int]:
    """Return the hash at which a listing resumes, and how many names with that hash to skip."""
    position = cookie - keys.COOKIE_FIRST
    return (0, 0) if position < 0 else (position >> keys.COOKIE_ORDINAL_BITS, (position & _ORDINAL_MAX) + 1)


def _entry_rows(state: State, number: InodeNumber, hashed: int, limit: int) -> Iterator[tuple[bytes, bytes]]:
    return state.store.range(keys.entries_from(number, hashed), keys.rows_of(b"D", number)[1], limit)


def list_xattrs(state: State, number: InodeNumber) -> list[bytes]:
    """Return the names of an inode's extended attributes. Raises NamespaceRefusal(E2BIG) if the list is too long."""
    state.inode(number)
    names: list[bytes] = []
    remaining_bytes = XATTR_LIST_BYTES_MAX
    for key, _ in state.store.range(*keys.rows_of(b"X", number)):
        names.append(keys.xattr_name(key))
        remaining_bytes -= len(names[-1]) + 1
        if remaining_bytes < 0:
            raise NamespaceRefusal(errno.E2BIG)
    return names


def extents_within(state: State, number: InodeNumber, start: int, end: int) -> Iterator[tuple[int, Extent]]:
    """Yield the extents that overlap [start, end) in order, clipped to that range. Gaps are holes."""
    first = state.extent_at(number, start) if start < end else None
    if first is not None and first[0] + first[1].length > start:
        offset, extent = first
        skip = start - offset
        yield start, extent.part(skip, min(extent.length - skip, end - start))
        if offset + extent.length >= end:
            return  # true for most small reads, and saves a second query
    for offset, extent in state.extents(number, start + 1, end):
        yield offset, extent.part(0, min(extent.length, end - offset)) if offset + extent.length > end else extent


def orphans(state: State, limit: int) -> list[InodeNumber]:
    """Return up to `limit` unlinked inodes."""
    return list(islice(state.orphans(), limit))


@attrs.frozen
class Move:
    """An extent to copy."""

    number: InodeNumber
    offset: int
    extent: Extent

    def relocation(self, at: int) -> Relocation:
        """Return this move as a log record, given its offset in the new segment."""
        return Relocation(self.number, self.offset, self.extent.length, self.extent.changed, at)


def live_extents(state: State, segment: Segment) -> Iterator[Move]:
    """Yield the live extents of a segment, each the remainder of one range that was packed into it.

    Ranges of one file may have overwritten each other, so segment offsets identify the range that an extent came from.
    """
    return live_extents_in_ranges(state, segment, state.contents(segment.id))


def live_extents_in_ranges(state: State, segment: Segment, contents: Iterable[PackedRange]) -> Iterator[Move]:
    """Yield the live extents of a segment that lie within the given packed ranges, including saved ones."""
    has_saved = state.has_saved_rows
    for packed_range in contents:
        saved = (
            state.saved_extents_in(packed_range.inode, packed_range.offset, packed_range.offset + packed_range.length)
            if has_saved
            else ()
        )
        for offset, extent in chain(_extents_within(state, packed_range), (row[1:] for row in saved)):
            if extent.segment == segment.id and extent.at - packed_range.at == offset - packed_range.offset:
                yield Move(packed_range.inode, offset, extent)


def _extents_within(state: State, packed_range: PackedRange) -> Iterable[tuple[int, Extent]]:
    """Return the extents in a packed range, trying an exact lookup first: it usually hits and is much faster."""
    first = state.find_extent(packed_range.inode, packed_range.offset)
    if first is not None and first.length >= packed_range.length:
        return ((packed_range.offset, first),)
    return state.extents(packed_range.inode, packed_range.offset, packed_range.offset + packed_range.length)
