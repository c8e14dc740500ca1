"""The queries by which a mount reads ahead: the names in a subtree, and the small files stored next to a file."""

import stat
from collections.abc import Callable, Iterator, Sequence

import msgspec

from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import NEIGHBOR_BYTES_MAX, NEIGHBORHOOD_BYTES, NEIGHBORS_MAX, TREE_ENTRIES_MAX
from dwd.model.partition_ids import partition_of
from dwd.model.segment import Extent
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State


class TreeEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A directory entry. Also part of the wire format."""

    name: bytes
    number: InodeNumber
    is_directory: bool


class TreeDirectory(msgspec.Struct, frozen=True, array_like=True):
    """All entries of a directory. Also part of the wire format."""

    number: InodeNumber
    entries: tuple[TreeEntry, ...]


def list_tree(
    state: State, roots: Sequence[InodeNumber], limit: int, is_allowed: Callable[[InodeNumber], bool]
) -> Iterator[TreeDirectory]:
    """Yield directories depth first, with at most `limit` entries in total.

    A directory is left out, with its subtree, if it does not fit or is outside the first root's realm and partition.
    """
    first, remaining = state.directory(roots[0]), min(limit, TREE_ENTRIES_MAX)
    stack, visited = list(reversed(roots)), set[InodeNumber]()
    while stack and remaining > 0:
        number = stack.pop()
        if number in visited or partition_of(number) != partition_of(first.number) or not is_allowed(number):
            continue
        visited.add(number)
        inode = state.find_inode(number)
        if inode is None or not inode.is_directory or inode.realm != first.realm or inode.size > remaining:
            continue
        entries = tuple(_entry(*row) for row in state.store.range(*keys.rows_of(b"D", number), remaining))
        remaining -= len(entries)
        stack += (entry.number for entry in reversed(entries) if entry.is_directory)
        yield TreeDirectory(number, entries)


def _entry(key: bytes, raw: bytes) -> TreeEntry:
    record = records.ENTRY.decode(raw)
    return TreeEntry(keys.entry_name(key), record.number, stat.S_ISDIR(record.kind))


def neighbors(
    state: State, number: InodeNumber, is_wanted: Callable[[InodeNumber], bool]
) -> list[tuple[Inode, Extent]]:
    """Return the nearest small files that lie whole in the same aligned part of a segment as a file."""
    own = state.find_extent(number, 0)
    if own is None or own.inline or own.missing:
        return []
    part = own.at // NEIGHBORHOOD_BYTES
    nearby = [
        packed
        for packed in state.contents(own.segment)
        if packed.at // NEIGHBORHOOD_BYTES == part and not packed.offset and packed.inode != number
    ]
    found: list[tuple[Inode, Extent]] = []
    for packed in sorted(nearby, key=lambda packed: abs(packed.at - own.at))[:NEIGHBORS_MAX]:
        inode = state.find_inode(packed.inode) if is_wanted(packed.inode) else None
        if inode is None or inode.size > NEIGHBOR_BYTES_MAX or (extent := state.find_extent(inode.number, 0)) is None:
            continue
        if (extent.segment, extent.at, extent.length) == (own.segment, packed.at, inode.size):
            found.append((inode, extent))
    return found
