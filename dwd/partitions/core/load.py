"""The observed load of nodes, groups and partitions, and the actions that redistribute it."""

from typing import TypeAlias

import msgspec

from dwd.model.ids import NodeId


class PartitionLoad(msgspec.Struct, frozen=True):
    """The request rates of one partition, per second, summed over the replicas of its group."""

    bucket: int  # identifies the partition; 0: everything outside partitions, which never leaves the root group
    path: str
    reads: float
    writes: float
    obstacle: str = ""  # why it cannot be split off, or "" if it can


class GroupLoad(msgspec.Struct, frozen=True):
    """One Raft group. Every node has a replica of the root group, whose id is 0, so only its leader can move."""

    id: int
    replicas: tuple[NodeId, ...]
    voters: tuple[NodeId, ...]  # the replicas that can become leader
    leader: NodeId  # 0: none
    partitions: tuple[PartitionLoad, ...]


class NodeCapacity(msgspec.Struct, frozen=True):
    """A node that can run groups."""

    id: NodeId
    name: str
    zone: str
    rack: str
    weight: float  # relative capacity; 1 is the default
    is_available: bool  # it is reachable and is not being drained


class ClusterLoad(msgspec.Struct, frozen=True):
    """One observation of the cluster."""

    nodes: tuple[NodeCapacity, ...]
    groups: tuple[GroupLoad, ...]
    groups_max: int  # a split that needs a new group is refused once this many exist


class MoveLeader(msgspec.Struct, frozen=True, tag="move leader"):
    """Make another voter the leader of a group."""

    group: int
    node: NodeId


class MoveReplica(msgspec.Struct, frozen=True, tag="move replica"):
    """Replace one replica of a group other than the root group."""

    group: int
    source: NodeId
    target: NodeId


class Split(msgspec.Struct, frozen=True, tag="split"):
    """Move partitions of one group to a new group."""

    group: int
    buckets: tuple[int, ...]
    replicas: tuple[NodeId, ...] = ()  # the first becomes leader; empty: chosen by rendezvous hashing


Action: TypeAlias = MoveLeader | MoveReplica | Split
