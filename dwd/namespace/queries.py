"""Read-only views of the namespace."""

import errno
from collections.abc import Iterator
from itertools import islice

import msgspec

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import DIRECTORY_PAGE_BYTES_MAX, XATTR_LIST_BYTES_MAX
from dwd.model.segment import Extent
from dwd.namespace import keys, records
from dwd.namespace.state import State

_ORDINAL_MAX = (1 << keys.COOKIE_ORDINAL_BITS) - 1
HASHES_MAX = 2048  # of a page: it takes the daemon a third of what a page of entries does
_KEPT_MAX = 8192  # entries of a directory whose inodes are worth the store's memory: a larger one would shed all else
_INODES_AT_ONCE = 256


def lookup(state: State, parent: InodeNumber, name: bytes) -> Inode | None:
    """The inode under a name, or None. Raises NamespaceRefusal when the parent is no directory."""
    state.directory(parent)
    entry = state.find_entry(parent, name)
    return None if entry is None else state.inode(entry.number)


class Listed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One name of a directory; listing goes on behind `cookie`. On the wire too."""

    name: bytes
    cookie: int
    inode: Inode


class ListedRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A Listed whose inode is still the row of the store: half of a listing's work was decoding and encoding it."""

    name: bytes
    cookie: int
    inode: msgspec.Raw


def list_directory(state: State, number: InodeNumber, cookie: int, limit: int) -> tuple[list[Listed], bool]:
    """At most `limit` entries behind a cookie (0: from the start), and whether that was all.

    Fewer when their names and targets are long: a page must fit in a frame.

    A cookie is a name's hash and its place among the names with the same hash, so it stays right while
    others come and go.
    """
    rows, complete = list_rows(state, number, cookie, limit)
    return [Listed(row.name, row.cookie, records.INODE.decode(row.inode)) for row in rows], complete


def list_rows(state: State, number: InodeNumber, cookie: int, limit: int) -> tuple[list[ListedRow], bool]:
    """The same, with rows."""
    resume, skip = _place(cookie)
    listed: list[ListedRow] = []
    hashed, ordinal, size = resume, -1, 0
    for key, inode in _with_inodes(state, number, _entry_rows(state, number, resume, limit + skip + 1)):
        here = keys.entry_hash(key)
        ordinal = ordinal + 1 if here == hashed else 0
        hashed = here
        if here == resume and ordinal < skip:
            continue
        if len(listed) == limit or size > DIRECTORY_PAGE_BYTES_MAX:
            return listed, False
        if inode is None:
            raise NamespaceRefusal(errno.ENOENT)
        size += len(key) + len(inode)
        place = keys.first_cookie(here) + min(ordinal, _ORDINAL_MAX)
        listed.append(ListedRow(keys.entry_name(key), place, msgspec.Raw(inode)))
    return listed, True


def _with_inodes(
    state: State, number: InodeNumber, entries: Iterator[tuple[bytes, bytes]]
) -> Iterator[tuple[bytes, bytes | None]]:
    """The key of each entry of a directory, and its inode as the store has it."""
    directory = state.find_inode(number)
    is_large = directory is not None and directory.size > _KEPT_MAX
    while some := dict(islice(entries, _INODES_AT_ONCE)):
        wanted = [keys.inode(records.ENTRY.decode(raw).number) for raw in some.values()]
        yield from zip(some, state.store.get_once(wanted) if is_large else map(state.store.get, wanted), strict=True)


def list_hashes(state: State, number: InodeNumber, start: int) -> tuple[tuple[int, ...], bool]:
    """The next hashes of a directory's names that are not below `start`, and whether that was all."""
    hashes = tuple(keys.entry_hash(key) for key, _ in _entry_rows(state, number, start, HASHES_MAX))
    return hashes, len(hashes) < HASHES_MAX


def numbers_listed(state: State, number: InodeNumber, cookie: int, limit: int) -> list[InodeNumber]:
    """The inodes that such a page shows, and perhaps a few more."""
    resume, skip = _place(cookie)
    return [records.ENTRY.decode(raw).number for _, raw in _entry_rows(state, number, resume, limit + skip)]


def _place(cookie: int) -> tuple[int, int]:
    """The hash at which a listing goes on, and how many names with that hash it has had."""
    position = cookie - keys.COOKIE_FIRST
    return (0, 0) if position < 0 else (position >> keys.COOKIE_ORDINAL_BITS, (position & _ORDINAL_MAX) + 1)


def _entry_rows(state: State, number: InodeNumber, hashed: int, limit: int) -> Iterator[tuple[bytes, bytes]]:
    return state.store.range(keys.entries_from(number, hashed), keys.rows_of(b"D", number)[1], limit)


def list_xattrs(state: State, number: InodeNumber) -> list[bytes]:
    """The names of an inode's extended attributes. Raises NamespaceRefusal: E2BIG when they are too many to be told."""
    state.inode(number)
    names: list[bytes] = []
    room = XATTR_LIST_BYTES_MAX
    for key, _ in state.store.range(*keys.rows_of(b"X", number)):
        names.append(keys.xattr_name(key))
        room -= len(names[-1]) + 1
        if room < 0:
            raise NamespaceRefusal(errno.E2BIG)
    return names


def extents_within(state: State, number: InodeNumber, start: int, end: int) -> Iterator[tuple[int, Extent]]:
    """The extents that hold bytes of [start, end), each cut to it, in order; what lies between is a hole."""
    first = state.extent_at(number, start) if start < end else None
    if first is not None and first[0] + first[1].length > start:
        offset, extent = first
        skip = start - offset
        yield start, extent.part(skip, min(extent.length - skip, end - start))
        if offset + extent.length >= end:
            return  # as most small reads do: one query, not two
    for offset, extent in state.extents(number, start + 1, end):
        yield offset, extent.part(0, min(extent.length, end - offset)) if offset + extent.length > end else extent


def orphans(state: State, limit: int) -> list[InodeNumber]:
    """Some of the inodes that have no name."""
    return list(islice(state.orphans(), limit))
