"""Admin commands for offline recovery and for nodes that have moved."""

from typing import Annotated, Final, Literal

from dwd.wire.admin.command import (
    AdminCommand,
    AnyAdminCommand,
    AuditClass,
    Permission,
    Request,
    argument,
    option,
)
from dwd.wire.admin.keys import KeyCommand, KeyFile
from dwd.wire.admin.reports import Report, Seconds, UnixTime

DAMAGED_FILES_MAX: Final = 100_000


class RecoverRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd recover`."""

    force_new_cluster: Annotated[
        bool, option("after the permanent loss of a quorum, make this node the only member of its cluster")
    ] = False
    brick: Annotated[
        tuple[str, ...],
        option(
            "a brick that the data directory does not list, such as a lost node's or s3://BUCKET/PREFIX; repeatable"
        ),
    ] = ()
    group: Annotated[
        int | None, option("after a group has lost its majority for good, continue it from this node's replica alone")
    ] = None
    abandon_partitions: Annotated[
        bool, option("continue even if no copy of a partition is found; it becomes an empty directory")
    ] = False
    detach: Annotated[
        bool, option("permanently separate this region from the others, and continue as a standalone volume")
    ] = False
    suspend_users: Annotated[
        bool, option("accept no credential until `dwd suspended resume`, in case a revocation was lost")
    ] = False
    dry_run: Annotated[bool, option("report what would be restored and lost, and change nothing")] = False
    key_file: KeyFile = None
    key_command: KeyCommand = None

    @property
    def endangers(self) -> bool:
        """Whether the request needs confirmation."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The risk, as a phrase that follows the command name."""
        if self.group is not None:
            return "discards the other replicas of the group and may lose its recent changes"
        if self.detach:
            others = "nodes and regions" if self.force_new_cluster else "regions"
            return f"permanently separates this volume from all other {others} and may lose recent changes"
        if self.force_new_cluster:
            return "permanently removes all other nodes and may lose recent changes"
        return "may replace the metadata with an older state"


class RecoverReport(Report, frozen=True, kw_only=True):
    """The result of `dwd recover`."""

    outcome: Literal["healthy", "recovered", "forced"]
    summary: str
    dry_run: bool
    volume: str  # hex
    node: int
    problems: tuple[str, ...] = ()  # the damage that was found
    source: str = ""
    index: int  # the last log entry that the state includes
    state_time: UnixTime | None = None  # the state has the changes up to this time
    age_s: Seconds | None = None
    may_be_lost: tuple[str, ...] = ()
    removed_nodes: tuple[int, ...] = ()
    detached_regions: tuple[str, ...] = ()  # the other regions, with which the volume no longer replicates
    damaged_files_total: int = 0
    damaged_files: tuple[str, ...] = ()  # at most DAMAGED_FILES_MAX
    damaged_snapshots: tuple[str, ...] = ()
    missing_partitions: tuple[str, ...] = ()  # of which no copy was found
    kept_groups: tuple[int, ...] = ()  # other than the root group; this node is now their only replica
    ended_groups: tuple[int, ...] = ()  # of which no metadata was found
    shards_set_aside: int = 0
    replaced_files: str = ""  # the directory that keeps the previous log and state store
    warnings: tuple[str, ...] = ()


class SetAddressRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd node set-address`."""

    node: Annotated[str, argument("the name or id of the node that has moved")]
    address: Annotated[str, argument("the HOST:PORT at which other nodes now reach it")]
    listen: Annotated[str, option("for this node: the HOST:PORT to listen on, if that differs from the address")] = ""


class SetAddressReport(Report, frozen=True, kw_only=True):
    """The result of `dwd node set-address`."""

    id: int
    address: str
    listen: str = ""  # only for the node on which the command ran
    summary: str


class OldestStateRequest(Request, frozen=True, kw_only=True):
    """The leader's request that a member replace the states from which `dwd recover` could start."""

    wanted: int  # dead segments are retained for states before this log index
    released: int  # segments that states before this log index may refer to were removed for lack of space


class OldestStateReport(Report, frozen=True, kw_only=True):
    """The log index of a member's oldest such state."""

    oldest: int


NODE_OLDEST_STATE: Final = AdminCommand(
    "recover oldest-state", "", OldestStateRequest, OldestStateReport, Permission.OWN, AuditClass.NONE
)
RECOVER: Final = AdminCommand(
    "recover", "restore lost metadata, or rebuild a cluster from one node; the daemon must be stopped",
    RecoverRequest, RecoverReport, Permission.OWN, AuditClass.DESTRUCTIVE, streams=True,
)  # fmt: skip
NODE_SET_ADDRESS: Final = AdminCommand(
    "node set-address", "change the address of this node or a peer; needs no daemon or quorum",
    SetAddressRequest, SetAddressReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip

COMMANDS: Final[tuple[AnyAdminCommand, ...]] = (RECOVER, NODE_SET_ADDRESS)
