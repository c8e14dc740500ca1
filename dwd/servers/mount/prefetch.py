"""The requests by which a mount reads ahead. They leave out what another mount is writing, instead of waiting."""

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from dwd.codec.buffer_pool import Buffer
from dwd.codec.places import place_length
from dwd.model.ids import InodeNumber, LeaseId, SessionId
from dwd.model.inode import Inode
from dwd.model.segment import Extent
from dwd.servers.mount.authorization import Authorizer
from dwd.servers.mount.services import MountServices
from dwd.statemachine.namespace import leases
from dwd.statemachine.namespace.prefetch import list_tree, neighbors
from dwd.statemachine.schema.state import State
from dwd.wire import messages as wire

_MAPPED_RUNS_MAX: Final = 16  # each takes a round trip, whereas the daemon reads across the gaps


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


async def serve_neighbors(
    services: MountServices, authorizer: Authorizer, session: SessionId, request: wire.ReadNeighbors
) -> tuple[wire.Neighbors | wire.NeighborMap, Buffer]:
    """Return the reply to ReadNeighbors or MapNeighbors, and its payload. Raises SegmentLost."""
    state = services.metadata.state
    covering = leases.table(state).covering

    def is_wanted(number: InodeNumber) -> bool:
        return any(lease.session == session for lease in covering(number)) and authorizer.may_read(number)

    files, runs = _concatenated(neighbors(state, request.number, is_wanted))
    if not files:
        return wire.Neighbors(()), b""
    if isinstance(request, wire.MapNeighbors) and len(runs) <= _MAPPED_RUNS_MAX:
        recipient, length = authorizer.recipient(*(file.number for file in files)), sum(run.length for _, run in runs)
        places = await services.maps.places(state, runs, range(length), request, recipient)
        if sum(place_length(place) for _, place in places) == length:
            return wire.NeighborMap(files, places), b""
    start, end = runs[0][1].at, max(run.at + run.length for _, run in runs)
    data = memoryview(await services.reader.read_segment(runs[0][1].segment, start, end - start))
    return wire.Neighbors(files), b"".join(data[run.at - start :][: run.length] for _, run in runs)


def _concatenated(found: list[tuple[Inode, Extent]]) -> tuple[tuple[wire.Neighbor, ...], list[tuple[int, Extent]]]:
    """Lay out files of one segment in a payload, and return its extents with their offsets.

    Only adjacent files share an extent. What lies between the others belongs to other files, or has been deleted.
    """
    files, runs, offset = list[wire.Neighbor](), list[tuple[int, Extent]](), 0
    for inode, extent in sorted(found, key=lambda file: file[1].at):
        files.append(wire.Neighbor(inode.number, inode.changed, offset, extent.length))
        if runs and (run := runs[-1][1]).at + run.length == extent.at:
            runs[-1] = runs[-1][0], replace(run, length=run.length + extent.length)
        else:
            runs.append((offset, extent))
        offset += extent.length
    return tuple(files), runs
