"""Comparison of a directory tree in two states of one volume."""

import errno
from collections.abc import Iterator, Sequence
from heapq import merge
from itertools import groupby, zip_longest
from operator import itemgetter
from typing import Literal, TypeAlias

from dwd.model.errors import NamespaceRefusal
from dwd.model.escaping import shown_name
from dwd.model.ids import ROOT
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX
from dwd.statemachine.namespace.queries import lookup
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State

Change: TypeAlias = Literal["added", "removed", "modified", "replaced"]
_Pair: TypeAlias = tuple[bytes, Inode | None, Inode | None]


def components(path: bytes) -> list[bytes]:
    """Split a path from the volume root into names, resolving . and .. textually."""
    names: list[bytes] = []
    for name in path.split(b"/"):
        if name == b"..":
            del names[-1:]
        elif name not in {b"", b"."}:
            names.append(name)
    return names


def inodes_on_path(state: State, names: Sequence[bytes]) -> list[Inode]:
    """Return the root and the inodes of as many leading names as exist. Symbolic links are not followed."""
    found = [state.inode(ROOT)]
    for name in names:
        inode = lookup(state, found[-1].number, name) if found[-1].is_directory else None
        if inode is None:
            break
        found.append(inode)
    return found


def differences(old: State, new: State, path: bytes) -> Iterator[tuple[Change | None, bytes, Inode]]:
    """Yield (change, path, inode) for each path at or below `path` in either state; None means unchanged.

    Raises:
        NamespaceRefusal: neither state has the path.
    """
    names = components(path)
    before, after = (next(iter(inodes_on_path(state, names)[len(names) :]), None) for state in (old, new))
    if before is None and after is None:
        raise NamespaceRefusal(errno.ENOENT, shown_name(path))
    pending: list[Iterator[_Pair]] = [iter([(b"".join(b"/" + name for name in names), before, after)])]
    while pending:
        pair = next(pending[-1], None)
        if pair is None:
            pending.pop()
            continue
        path, before, after = pair
        if (inode := after or before) is not None:
            yield _change(old, before, new, after), path or b"/", inode
        if any(inode is not None and inode.is_directory for inode in (before, after)):
            pending.append(_children(path, (old, before), (new, after)))


def _children(path: bytes, *sides: tuple[State, Inode | None]) -> Iterator[_Pair]:
    listings = (_entries(side, state, inode) for side, (state, inode) in enumerate(sides))
    for (_, name), rows in groupby(merge(*listings), key=itemgetter(0)):
        found = {side: sides[side][0].find_inode(records.ENTRY.decode(raw).number) for _, side, raw in rows}
        yield path + b"/" + name, found.get(0), found.get(1)


def _entries(side: int, state: State, inode: Inode | None) -> Iterator[tuple[tuple[int, bytes], int, bytes]]:
    if inode is not None and inode.is_directory:
        for key, raw in state.store.range(*keys.rows_of(b"D", inode.number)):
            yield (keys.entry_hash(key), keys.entry_name(key)), side, raw


def _change(old: State, before: Inode | None, new: State, after: Inode | None) -> Change | None:
    if before is None or after is None:
        return "added" if before is None else "removed"
    if before.number != after.number:
        return "replaced"
    return None if is_same(old, before, new, after) else "modified"


def is_same(old: State, before: Inode, new: State, after: Inode) -> bool:
    """Return whether two versions of an inode agree, apart from access times, links and a directory's entries."""
    if before.changed == after.changed:
        return True
    if (before.mode, before.uid, before.gid) != (after.mode, after.uid, after.gid):
        return False
    if not before.is_directory and (before.size, before.mtime) != (after.size, after.mtime):
        return False
    # Data can change while the size and the time do not, so compare the versions of the extents.
    return _xattrs(old, before) == _xattrs(new, after) and all(
        old_extent == new_extent for old_extent, new_extent in zip_longest(_extents(old, before), _extents(new, after))
    )


def _xattrs(state: State, inode: Inode) -> dict[bytes, bytes]:
    rows = state.store.range(*keys.rows_of(b"X", inode.number)) if inode.xattr_bytes else ()
    return {key: records.XATTR.decode(raw).value for key, raw in rows}


def _extents(state: State, inode: Inode) -> Iterator[tuple[int, int]]:
    for offset, extent in state.extents(inode.number, 0, FILE_BYTES_MAX):
        yield offset, extent.changed
