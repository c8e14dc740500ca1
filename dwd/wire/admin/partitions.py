"""Admin commands for metadata partitions."""

from typing import Annotated, Final

import msgspec

from dwd.model.scope import Scope
from dwd.wire.admin.command import (
    AdminCommand,
    AuditClass,
    Delegation,
    ExpectedInode,
    PathKind,
    Permission,
    Request,
    argument,
    option,
)
from dwd.wire.admin.reports import ByteCount, Report

EXDEV_NOTE: Final = (
    "rename() and link() between two partitions, or between a partition and the rest of the volume, fail with EXDEV, "
    "as between file systems; `mv` then copies"
)


class GroupRow(msgspec.Struct, frozen=True, kw_only=True):
    """One Raft group. Group 0, the root group, also has everything outside partitions."""

    id: int
    state: str  # ok, degraded, starting or unavailable
    leader: str
    replicas: tuple[str, ...]
    partitions: int
    inodes: int
    used_bytes: ByteCount
    requests_per_s: float
    problem: str


class PartitionRow(msgspec.Struct, frozen=True, kw_only=True):
    """One partition."""

    path: str
    id: int
    group: int
    reads_per_s: float
    writes_per_s: float
    moving_to: int | None  # a group


class PartitionsReport(Report, frozen=True, kw_only=True):
    """The partitioned directories, the groups, and the partitions by path. A long list of partitions is truncated."""

    directories: tuple[str, ...]
    groups: tuple[GroupRow, ...]
    partitions: tuple[PartitionRow, ...]
    partitions_total: int


class PartitionEnableReport(Report, frozen=True, kw_only=True):
    """A partitioned directory."""

    path: str
    changed: bool
    dry_run: bool
    warnings: tuple[str, ...]


class PartitionMoveReport(Report, frozen=True, kw_only=True):
    """The result of a split or move."""

    paths: tuple[str, ...]  # of the partitions that changed groups
    group: int
    replicas: tuple[str, ...]
    leader: str
    rows: int = 0
    pause_s: float = 0.0  # the longest time for which one of them was not served
    dry_run: bool = False


class NodeWeightReport(Report, frozen=True, kw_only=True):
    """A node's weight in the placement of groups."""

    node: str
    weight: float


class PartitionEnableRequest(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Arguments of `dwd partition enable`."""

    path: Annotated[str, argument("the directory whose new subdirectories become partitions", PathKind.VOLUME)]
    dry_run: Annotated[bool, option("check the directory and show the consequences, without changing it")] = False
    if_inode: ExpectedInode = None

    @property
    def endangers(self) -> bool:
        """Whether confirmation is needed, because applications see a difference and it cannot be undone."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The consequence for applications."""
        return f"cannot be undone, and makes each new subdirectory a partition: {EXDEV_NOTE}"


class PartitionListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd partition ls`."""

    offset: Annotated[int, option("skip this many partitions first"), msgspec.Meta(ge=0)] = 0


class PartitionSplitRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd partition split`."""

    path: Annotated[
        str, argument("a partition, or a partitioned directory to split off half of its partitions", PathKind.VOLUME)
    ]
    nodes: Annotated[str, option("the nodes of the new group, separated by commas, the leader first")] = ""
    dry_run: Annotated[bool, option("show what would move, and where")] = False


class PartitionMoveRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd partition move`."""

    path: Annotated[str, argument("a partition", PathKind.VOLUME)]
    to: Annotated[str, option("make this node the leader of its group, after giving it a replica if necessary")] = ""
    replace: Annotated[str, option("with --to: move this node's replica there, and leave the leader if possible")] = ""
    group: Annotated[int | None, option("move the partition to this existing group, which must be newer")] = None
    dry_run: Annotated[bool, option("show what would move, and where")] = False


class PartitionWeighRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd partition weigh`."""

    node: Annotated[str, argument("the node's name or id")]
    weight: Annotated[float, argument("its relative share of groups; 1 is the default"), msgspec.Meta(gt=0, le=1000)]


PARTITION_ENABLE: Final = AdminCommand(
    "partition enable", "make each new subdirectory of a directory a partition, which can move to another Raft group",
    PartitionEnableRequest, PartitionEnableReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
PARTITION_LS: Final = AdminCommand(
    "partition ls", "list the partitions, their groups and their load",
    PartitionListRequest, PartitionsReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
PARTITION_SPLIT: Final = AdminCommand(
    "partition split", "move a partition to a new Raft group while it is in use",
    PartitionSplitRequest, PartitionMoveReport, Permission.OWN, AuditClass.CHANGE, streams=True,
)  # fmt: skip
PARTITION_MOVE: Final = AdminCommand(
    "partition move", "move a partition's group to another node, or the partition to another group",
    PartitionMoveRequest, PartitionMoveReport, Permission.OWN, AuditClass.CHANGE, streams=True,
)  # fmt: skip
PARTITION_WEIGH: Final = AdminCommand(
    "partition weigh", "set the share of groups that a node is given",
    PartitionWeighRequest, NodeWeightReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip

COMMANDS: Final = (PARTITION_ENABLE, PARTITION_LS, PARTITION_SPLIT, PARTITION_MOVE, PARTITION_WEIGH)


# The calls below are made only between daemons.


class JobRequest(Request, frozen=True, kw_only=True):
    """Start a split or a move on the leader, or else get the state of job `id`."""

    split: PartitionSplitRequest | None = None
    move: PartitionMoveRequest | None = None
    id: str = ""


class JobReport(Report, frozen=True, kw_only=True):
    """The state of a job. It has ended once it has a result or an error."""

    id: str
    rows: int = 0
    stage: str = ""
    result: PartitionMoveReport | None = None
    error: tuple[str, str, bool] | None = None  # the code, the message, and whether it is a fault


class OlderMountsReport(Report, frozen=True, kw_only=True):
    """The labels of a node's mounts and gateways whose release does not support partitions."""

    labels: tuple[str, ...]


class PartitionAccessRequest(Request, frozen=True, kw_only=True):
    """A group process's question about the directories above a partition."""

    scope: Scope
    partition: int
    snapshot: int  # its volume id; 0: the current files


class PartitionAccessReport(Report, frozen=True, kw_only=True):
    """Whether the scope's user may pass those directories."""

    is_open: bool


PARTITION_ACCESS: Final = AdminCommand(
    "partition access", "check the directories above a partition for a group process",
    PartitionAccessRequest, PartitionAccessReport, Permission.OWN, AuditClass.NONE, delegation=Delegation.NEVER,
)  # fmt: skip
PARTITION_JOB: Final = AdminCommand("partition job", "", JobRequest, JobReport, Permission.OWN, AuditClass.NONE)
OLDER_MOUNTS: Final = AdminCommand("partition mounts", "", Request, OlderMountsReport, Permission.OWN, AuditClass.NONE)
