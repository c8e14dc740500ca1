"""The requests by which a mount reads ahead. They leave out what another mount is writing, instead of waiting."""

from collections.abc import Callable

from dwd.codec.buffer_pool import Buffer
from dwd.model.ids import InodeNumber, LeaseId, SessionId
from dwd.statemachine.namespace import leases
from dwd.statemachine.namespace.prefetch import list_tree, neighbors
from dwd.statemachine.schema.state import State
from dwd.storage.files.reader import FileReader
from dwd.wire import messages as wire


def read_tree(
    state: State, session: SessionId, request: wire.ReadTree, is_allowed: Callable[[InodeNumber], bool]
) -> wire.Tree:
    """Return the reply to ReadTree."""
    directories = list_tree(state, (request.number, *request.others), request.limit, is_allowed)
    return wire.Tree(
        tuple(found for found in directories if not leases.obstacles(state, session, (found.number,), to_write=False))
    )


def readers_of(state: State, session: SessionId, tree: wire.Tree) -> set[LeaseId]:
    """Return the other sessions' read leases on the inodes of a tree."""
    numbers = [directory.number for directory in tree.directories]
    numbers += (entry.number for directory in tree.directories for entry in directory.entries)
    records = leases.table(state).by_id
    return {lease for lease in leases.obstacles(state, session, numbers, to_write=True) if not records[lease].writes}


async def read_neighbors(
    state: State,
    reader: FileReader,
    session: SessionId,
    number: InodeNumber,
    is_allowed: Callable[[InodeNumber], bool],
) -> tuple[wire.Neighbors, Buffer]:
    """Return the reply to ReadNeighbors, and its payload. Raises SegmentLost."""
    covering = leases.table(state).covering
    found = neighbors(
        state, number, lambda other: any(lease.session == session for lease in covering(other)) and is_allowed(other)
    )
    if not found:
        return wire.Neighbors(()), b""
    start, end = min(extent.at for _, extent in found), max(extent.at + extent.length for _, extent in found)
    data = memoryview(await reader.read_segment(found[0][1].segment, start, end - start))
    files, payload = list[wire.Neighbor](), bytearray()
    for inode, extent in found:  # what lies between them belongs to other files, or has been deleted
        files.append(wire.Neighbor(inode.number, inode.changed, len(payload), extent.length))
        payload += data[extent.at - start :][: extent.length]
    return wire.Neighbors(tuple(files)), payload
