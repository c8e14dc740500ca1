"""The root group's directory of groups: where each one runs, what it is given, and the map for mounts."""

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec
import xxhash
from msgspec.structs import replace

from dwd.model.cluster_version import SPANNING_FEATURES
from dwd.model.ids import InodeNumber, NodeId
from dwd.model.limits import PARTITION_MAP_PAGE_MAX
from dwd.model.partition_ids import ROOT_GROUP
from dwd.partitions.core.group_placement import choose_replicas
from dwd.partitions.core.load import NodeCapacity
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.partition_commands import SyncGroup
from dwd.statemachine.schema.state import State
from dwd.wire.messages import MovedPartition, PartitionMap

REPLICAS: Final = 3  # of each group other than the root group


class GroupPlacement(msgspec.Struct, frozen=True):
    """The document of a group other than the root group. It outlasts the group, so that ids are not reused."""

    replicas: tuple[NodeId, ...]  # the first creates the group; empty: the group has ended
    leaving: tuple[NodeId, ...] = ()  # former replicas, which keep running until the group has removed them
    founded: bool = False  # it has had a leader, and must never be created again

    @property
    def running(self) -> tuple[NodeId, ...]:
        """The nodes that run a process of the group."""
        return self.replicas + self.leaving


def with_replicas(placement: GroupPlacement, replicas: Sequence[NodeId]) -> GroupPlacement:
    """Return a placement with other replicas."""
    leaving = tuple(node for node in placement.running if node not in replicas)
    return replace(placement, replicas=tuple(replicas), leaving=leaving)


def repaired(
    group: int, placement: GroupPlacement, nodes: Sequence[NodeCapacity], unwanted: frozenset[NodeId]
) -> GroupPlacement:
    """Return the placement with `unwanted` replicas replaced, as far as other nodes exist, and missing ones added."""
    present = {node.id for node in nodes}
    kept = [node for node in placement.replicas if node in present and node not in unwanted]
    chosen = choose_replicas(group, [node for node in nodes if node.id not in unwanted], REPLICAS, kept)
    irreplaceable = [node for node in placement.replicas if node in present and node not in chosen]
    replicas = (*chosen, *irreplaceable)[:REPLICAS]
    return placement if set(replicas) == set(placement.replicas) or not replicas else with_replicas(placement, replicas)


def configuration(root: State, index: int, group: int, replicas: Sequence[NodeId]) -> SyncGroup:
    """Return the command that brings a group up to date with the root group's state at log index `index`."""
    return SyncGroup(group, index, tuple(replicas), root.version, root.volume.read_level, _shared_rows(root))


def _shared_rows(state: State) -> tuple[tuple[bytes, bytes], ...]:
    buckets = state.store.range(*keys.documents(keys.BUCKETS)) if state.version >= SPANNING_FEATURES else ()
    trash = state.store.range(*keys.documents(keys.TRASH_SETTINGS))
    return (*state.store.range(*keys.table(b"K")), *state.store.range(*keys.table(b"N")), *buckets, *trash)


def digest(state: State, replicas: Sequence[NodeId]) -> bytes:
    """Return a value that is the same in the root group and in a group that is up to date."""
    shared = (sorted(replicas), state.version, state.volume.read_level, _shared_rows(state))
    return xxhash.xxh3_128_digest(msgspec.msgpack.encode(shared))


def map_from(root: State, placements: Mapping[int, GroupPlacement], start: int) -> PartitionMap:
    """Return a page of the map for mounts."""
    groups = tuple(sorted(group for group, placement in placements.items() if placement.founded and placement.replicas))
    table = root.partitions
    records = (table.by_id[partition_id] for partition_id in sorted(table.elsewhere) if partition_id >= start)
    moved = [record for record in records if record.group != ROOT_GROUP]
    page = tuple(
        MovedPartition(
            partition.id,
            partition.group if partition.group in groups or not partition.removed else ROOT_GROUP,
            partition.root,
            InodeNumber(0) if partition.removed else root.inode(partition.root).parent,
        )
        for partition in moved[:PARTITION_MAP_PAGE_MAX]
    )
    return PartitionMap(groups, page, complete=len(page) == len(moved))
