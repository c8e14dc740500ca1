"""The nodes from which a client-only mount should read a range that is in a bucket (ADR 60).

The choice affects only the path of the bytes, because every replica can serve every range.
"""

from collections.abc import Mapping
from itertools import islice
from typing import Final

import xxhash

from dwd.model.buckets import is_bucket
from dwd.model.ids import NodeId, SegmentId
from dwd.model.units import KIB
from dwd.statemachine.namespace.queries import extents_within
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.bricks import Bricks
from dwd.wire.messages import Locate, Located

_EXTENTS_MAX: Final = 64  # the rest of a fragmented range goes with the last of these
_RANGE_BYTES_MIN: Final = 32 * KIB  # a shorter range goes with the one before it


def serving_nodes(state: State) -> dict[NodeId, str]:
    """Return the addresses of the nodes that have this group's state."""
    table = state.partitions
    return {
        node.id: node.address
        for node in state.nodes()
        if node.is_present and not node.witness and (table.is_root or node.id in table.group.replicas)
    }


def caching_node(segment: SegmentId, nodes: Mapping[NodeId, str]) -> NodeId:
    """Return the node that caches a segment of a bucket, by rendezvous hashing."""
    return max(nodes, key=lambda node: xxhash.xxh3_64_intdigest(segment.to_bytes(8), node), default=NodeId(0))


def locate(state: State, bricks: Bricks, own: NodeId, request: Locate) -> Located:
    """Divide a range among the nodes. Raises NamespaceRefusal."""
    inode, nodes = state.inode(request.number), serving_nodes(state)
    end = max(request.offset, min(request.offset + request.length, inode.size))
    starts: list[tuple[int, NodeId]] = []
    for start, extent in islice(extents_within(state, inode.number, request.offset, end), _EXTENTS_MAX):
        if extent.inline or extent.length < _RANGE_BYTES_MIN or (segment := state.find_segment(extent.segment)) is None:
            continue
        node = caching_node(segment.id, nodes) if is_bucket(segment.bricks[0]) else own
        if not starts or starts[-1][1] != node:
            starts.append((start if starts else request.offset, node))
    starts = starts or [(request.offset, own)]
    ends = [*(start for start, _ in starts[1:]), end]
    ranges = tuple(
        (start, stop - start, "" if node == own and state.partitions.is_root else nodes.get(node, ""))
        for (start, node), stop in zip(starts, ends, strict=True)
    )
    return Located(
        inode.changed, state.partitions.group.id, ranges, has_peers=len(nodes) > 1 and bricks.bucket is not None
    )
