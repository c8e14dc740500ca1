"""Log commands for partitions and groups (ADR 63).

They require cluster version PARTITIONS, or from tag 148 on SPANNING_FEATURES.

In the steps of a move, `attempt` is the `plan` of the root group's record. A step of a move that has ended is refused
with ESTALE, so a former coordinator can do no harm.
"""

from typing import TypeAlias

import msgspec

from dwd.model.cluster import ReadLevel
from dwd.model.ids import InodeNumber, NodeId, SessionId
from dwd.statemachine.schema.partition_table import FeatureCounts, Totals
from dwd.statemachine.schema.records import HoldRecord, QuotaRecord, SnapshotRecord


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
    """Write rows of an arriving partition, and remove those whose value is None.

    The `due` of a seal is the time that remains of its period.
    """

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


class Inheritance(msgspec.Struct, frozen=True, array_like=True):
    """The rows of the source group that a frozen partition's rows refer to."""

    tenure: tuple[int, ...]  # as in ArrivalRecord, up to the freeze
    snapshots: tuple[SnapshotRecord, ...]
    quota: QuotaRecord | None  # on a directory above the partition
    holds: tuple[HoldRecord, ...]


class ActivatePartition(msgspec.Struct, frozen=True, array_like=True, tag=109):
    """Serve an imported partition. This decides the move."""

    partition: int
    attempt: int
    next_number: int  # the source group's inode counter
    sessions: tuple[tuple[SessionId, str], ...]  # its mounts, with their labels; they may have files open
    node: NodeId  # to which those that this group does not know are attached
    has_read_levels: bool
    inheritance: Inheritance | None = None  # from cluster version SPANNING_FEATURES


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
    counts: FeatureCounts | None = None  # from cluster version SPANNING_FEATURES
    activated: int = 0  # likewise: an index of the target group's log at which that group has it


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


class SnapshotGroup(msgspec.Struct, frozen=True, array_like=True, tag=152):
    """Create one group's part of a snapshot. Refused with ESTALE unless the group is paused for the barrier.

    The root group's part comes last, and commits the snapshot. The outcome's value is the number of inodes.
    """

    barrier: int
    name: str
    series: str = ""
    lifetime_s: int = 0
    inodes_elsewhere: int = 0


class ForgetSnapshots(msgspec.Struct, frozen=True, array_like=True, tag=153):
    """Delete a group's parts of the snapshots that the root group has deleted or never committed."""

    volume_ids: tuple[int, ...]


class QuotaShare(msgspec.Struct, frozen=True, array_like=True):
    """What a group is told of a quota on a directory above partitions."""

    id: int
    directory: InodeNumber
    bytes_max: int
    inodes_max: int
    bytes_elsewhere: int
    inodes_elsewhere: int
    partitions: tuple[int, ...] = ()  # to be scanned and added to it


class SyncQuotas(msgspec.Struct, frozen=True, array_like=True, tag=154):
    """Update a group's rows of the quotas that span groups. The root group takes only the others' usage."""

    shares: tuple[QuotaShare, ...]
    dropped: tuple[int, ...] = ()


class PinStubs(msgspec.Struct, frozen=True, array_like=True, tag=155):
    """Keep the directories of partitions in other groups, and those above them, from being renamed."""

    numbers: tuple[InodeNumber, ...]


class UnpinStubs(msgspec.Struct, frozen=True, array_like=True, tag=156):
    """Undo PinStubs, except for those that were pinned again after log index `seen`."""

    numbers: tuple[InodeNumber, ...]
    seen: int


SpanningOperation: TypeAlias = SnapshotGroup | ForgetSnapshots | SyncQuotas | PinStubs | UnpinStubs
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
    EnablePartitions
    | SyncGroup
    | RemovePartitionRoot
    | RemovePartitionStub
    | MoveOperation
    | BarrierOperation
    | SpanningOperation
)
