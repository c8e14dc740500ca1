"""Log commands for partitions and groups (ADR 63).

They require cluster version PARTITIONS, or from tag 148 on SPANNING_FEATURES.

In the steps of a move, `attempt` is the `plan` of the root group's record. A step of a move that has ended is refused
with ESTALE, so a former coordinator can do no harm.
"""

from typing import TypeAlias

import msgspec

from dwd.model.cluster import ReadLevel
from dwd.model.ids import InodeNumber, NodeId, SessionId
from dwd.statemachine.schema.partition_table import Totals


class EnablePartitions(msgspec.Struct, frozen=True, array_like=True, tag=100):
    """Make each directory that is created in `directory` from now on a partition."""

    directory: InodeNumber


class SyncGroup(msgspec.Struct, frozen=True, array_like=True, tag=101):
    """Give a group other than the root group what the root group had at log index `index`. Ignored if it is older."""

    group: int
    index: int
    replicas: tuple[NodeId, ...]
    version: int
    read_level: ReadLevel
    rows: tuple[tuple[bytes, bytes], ...]  # of tables K and N


class RemovePartitionRoot(msgspec.Struct, frozen=True, array_like=True, tag=102):
    """Remove the empty directory of a partition that has left the root group. Its own group applies this first."""

    number: InodeNumber


class RemovePartitionStub(msgspec.Struct, frozen=True, array_like=True, tag=103):
    """Remove that directory's entry from the root group. It is not an error if that has been done."""

    number: InodeNumber


class PlanMove(msgspec.Struct, frozen=True, array_like=True, tag=104):
    """Record in the root group that a partition is to move. The outcome's value is the attempt."""

    partition: int
    target: int


class BeginImport(msgspec.Struct, frozen=True, array_like=True, tag=105):
    """Prepare the target group for ImportRows."""

    partition: int
    attempt: int
    root: InodeNumber
    generation: int  # that the partition will have


class ImportRows(msgspec.Struct, frozen=True, array_like=True, tag=106):
    """Write rows of an arriving partition, and remove those whose value is None."""

    partition: int
    attempt: int
    rows: tuple[tuple[bytes, bytes | None], ...]


class DrainPartition(msgspec.Struct, frozen=True, array_like=True, tag=107):
    """Recall a partition's leases in the source group, and grant no more."""

    partition: int
    attempt: int


class FreezePartition(msgspec.Struct, frozen=True, array_like=True, tag=108):
    """Stop serving a drained partition. Refused with EBUSY while it has leases, or a mount is fenced."""

    partition: int
    attempt: int


class ActivatePartition(msgspec.Struct, frozen=True, array_like=True, tag=109):
    """Serve an imported partition. This decides the move."""

    partition: int
    attempt: int
    next_number: int  # the source group's inode counter
    sessions: tuple[tuple[SessionId, str], ...]  # its mounts, with their labels; they may have files open
    node: NodeId  # to which those that this group does not know are attached
    has_read_levels: bool


class CancelImport(msgspec.Struct, frozen=True, array_like=True, tag=110):
    """Cancel a move in the target group. The outcome's value is 1, and nothing changes, if it has been activated."""

    partition: int
    attempt: int
    root: InodeNumber


class CancelExport(msgspec.Struct, frozen=True, array_like=True, tag=114):
    """Cancel a move in the source group. Set `thaw` only after CancelImport has succeeded.

    The outcome's value is 1, and nothing changes, if the partition has been released, or is frozen and stays so.
    """

    partition: int
    attempt: int
    thaw: bool


class ReleasePartition(msgspec.Struct, frozen=True, array_like=True, tag=111):
    """Give up a frozen partition that the target group has activated."""

    partition: int
    attempt: int
    totals: Totals


class PublishMove(msgspec.Struct, frozen=True, array_like=True, tag=112):
    """End a planned move in the root group. If the partition has `moved`, mounts are directed to the target group."""

    partition: int
    attempt: int
    moved: bool


class PurgePartition(msgspec.Struct, frozen=True, array_like=True, tag=113):
    """Remove a bounded number of rows of a partition that another group has. Its shards are not touched."""

    partition: int


class BeginBarrier(msgspec.Struct, frozen=True, array_like=True, tag=148):
    """Begin a write barrier in the root group. The outcome's value is its id. Refused with EBUSY during another."""


class DrainForBarrier(msgspec.Struct, frozen=True, array_like=True, tag=149):
    """Join or renew a write barrier, and recall all write leases. The outcome's value is 1 if the group can pause."""

    id: int


class PauseForBarrier(msgspec.Struct, frozen=True, array_like=True, tag=150):
    """Make the changes of mounts wait. Refused with ESTALE if the barrier has ended, or the group cannot pause."""

    id: int


class EndBarrier(msgspec.Struct, frozen=True, array_like=True, tag=151):
    """End a write barrier. The outcome's value is 1 if the group was still paused for it."""

    id: int


BarrierOperation: TypeAlias = BeginBarrier | DrainForBarrier | PauseForBarrier | EndBarrier
MoveOperation: TypeAlias = (
    PlanMove
    | BeginImport
    | ImportRows
    | DrainPartition
    | FreezePartition
    | ActivatePartition
    | CancelImport
    | CancelExport
    | ReleasePartition
    | PublishMove
    | PurgePartition
)
PartitionOperation: TypeAlias = (
    EnablePartitions | SyncGroup | RemovePartitionRoot | RemovePartitionStub | MoveOperation | BarrierOperation
)
