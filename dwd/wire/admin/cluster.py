"""Admin commands for creating a cluster and managing its nodes and leadership."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from dwd.model.quantities import Unit
from dwd.model.tiers import Availability, Tier
from dwd.wire.admin.bricks import ExposureRow
from dwd.wire.admin.command import AdminCommand, AuditClass, PathKind, Permission, Request, Routing, argument, option
from dwd.wire.admin.keys import Compression, KeyCommand, KeyFile, NewKeyFile
from dwd.wire.admin.reports import Report, UnixTime

_DRY_RUN: Final = "show what would be done, without doing it"
_NAME: Final = "node name: 1 to 64 letters, digits, '.', '_' or '-'"
_LISTEN: Final = "HOST:PORT to listen on for connections from other nodes"
_ADDRESS: Final = "HOST:PORT to advertise to other nodes (default: --listen, or this host's address for a wildcard)"
_BRICK: Final = "an empty or nonexistent directory, ideally on its own disk; repeat for each brick"
_NODE: Final = "node name or id"


NodeAdminStateName: TypeAlias = Literal["active", "draining", "leaving", "removed"]
ReadLevelName: TypeAlias = Literal["strong", "quorum", "local", "eventual"]
RoleName: TypeAlias = Literal["leader", "voter", "learner", "witness", "none"]


class InitReport(Report, frozen=True, kw_only=True):
    """The result of `dwd init`: a volume that was created, or will be by the first `dwd serve`."""

    data: str
    volume: str  # hex
    name: str
    address: str
    bricks: tuple[str, ...]
    protection: str


class JoinReport(Report, frozen=True, kw_only=True):
    """The result of `dwd join`: a node that has joined and can be started with `dwd serve`."""

    data: str
    volume: str  # hex
    id: int
    name: str
    address: str
    bricks: tuple[str, ...]


class TokenReport(Report, frozen=True, kw_only=True):
    """A join token. Its bearer can add one node until it expires."""

    token: str
    expires: UnixTime
    address: str  # address of the issuing node
    began_to_listen: bool  # the node started listening for peers because of this command


class NodeRow(msgspec.Struct, frozen=True, kw_only=True):
    """One node's recorded state, and its status as seen by the leader."""

    id: int
    name: str
    address: str
    region: str
    zone: str
    rack: str
    standing: NodeAdminStateName
    role: RoleName
    connected: bool  # connected to the responding node
    lag: int | None  # log entries it is behind by; None if unknown
    bricks: int  # excluding removed bricks
    since: UnixTime  # when its admin state last changed


class NodeListReport(Report, frozen=True, kw_only=True):
    """All nodes and the position of the log. `answered_by` is the leader, unless no leader is known."""

    leader: int | None
    answered_by: int
    term: int
    commit: int
    applied: int
    changing: bool  # a membership change is in progress
    nodes: tuple[NodeRow, ...]
    problem: str = ""  # what is blocking a membership change


class NodeReport(Report, frozen=True, kw_only=True):
    """The result of a node command or, with `dry_run`, its predicted result."""

    id: int
    name: str
    standing: NodeAdminStateName
    dry_run: bool
    bricks: tuple[int, ...]  # the node's affected bricks
    warning: str = ""
    exposed: tuple[ExposureRow, ...] = ()  # data that is lost or less protected as a result


class OkToStopReport(Report, frozen=True, kw_only=True):
    """Whether a set of nodes can safely be stopped together and, if not, why."""

    ok: bool
    nodes: tuple[int, ...]
    voters: int
    needed: int  # voters needed for a quorum
    left: int  # voters that would remain online
    unreadable: int  # segments that would be unreadable without these nodes
    zero_margin: int
    reasons: tuple[str, ...]

    @property
    def clean(self) -> bool:
        """Whether the nodes can safely be stopped."""
        return self.ok


class TransferReport(Report, frozen=True, kw_only=True):
    """The leader after a leadership transfer."""

    leader: int
    name: str
    term: int


class ReadLevelReport(Report, frozen=True, kw_only=True):
    """The read consistency level of a file or directory."""

    path: str
    level: ReadLevelName
    inherited: bool  # the level is the volume's default
    changed: int  # number of files and directories changed


class InitRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd init`."""

    name: Annotated[str, option(_NAME)]
    listen: Annotated[str, option(_LISTEN)]
    address: Annotated[str, option(_ADDRESS)] = ""
    region: Annotated[str, option("the node's region")] = "default"
    zone: Annotated[str, option("the node's zone within the region")] = "default"
    rack: Annotated[str, option("the node's rack within the zone")] = "default"
    brick: Annotated[tuple[str, ...], option(f"{_BRICK}. Or s3://BUCKET/PREFIX")] = ()
    protection: Annotated[str, option("protection mode: None, Replica2, Replica3, 4+2, ...")] = ""
    tier: Annotated[str, option(", ".join(Tier))] = ""
    availability: Annotated[str, option(", ".join(Availability))] = ""
    key_file: NewKeyFile = None
    key_command: KeyCommand = None
    compression: Compression = None


class NodeJoinRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd join`."""

    name: Annotated[str, option(_NAME)]
    listen: Annotated[str, option(_LISTEN)]
    token: Annotated[str, option("the token printed by `dwd token create`")]
    address: Annotated[str, option(_ADDRESS)] = ""
    region: Annotated[str, option("the node's region")] = "default"
    zone: Annotated[str, option("the node's zone within the region")] = "default"
    rack: Annotated[str, option("the node's rack within the zone")] = "default"
    brick: Annotated[tuple[str, ...], option(f"{_BRICK}. Or the URL of the volume's bucket")] = ()
    witness: Annotated[
        bool, option("join as a witness, which votes but has no bricks or mounts; a tiebreaker for two nodes")
    ] = False
    key_file: KeyFile = None
    key_command: KeyCommand = None


class TokenCreateRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd token create`."""

    expires: Annotated[float, option("token lifetime in seconds (default: one day)", unit=Unit.SECONDS)] = 86_400.0
    listen: Annotated[
        str, option("HOST:PORT to listen on if this node is not listening yet (default: chosen automatically)")
    ] = ""


class NodeListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd node ls`."""


class NodeDrainRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd node drain`."""

    node: Annotated[str, argument(_NODE)]
    force: Annotated[bool, option("proceed even if some data would have reduced protection or could not be moved")] = (
        False
    )
    dry_run: Annotated[bool, option(_DRY_RUN)] = False

    @property
    def endangers(self) -> bool:
        """True only if --force overrides the safety checks."""
        return self.force and not self.dry_run


class NodeUndrainRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd node undrain`."""

    node: Annotated[str, argument(_NODE)]


class NodeRemoveRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd node remove`."""

    node: Annotated[str, argument(_NODE)]
    force: Annotated[
        bool, option("remove the node even if its bricks still hold shards; --dry-run shows the impact")
    ] = False
    dry_run: Annotated[bool, option(_DRY_RUN)] = False

    @property
    def endangers(self) -> bool:
        """True only with --force, without which only a node that holds no data is removed."""
        return self.force and not self.dry_run


class NodeTransferRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd node transfer`."""

    node: Annotated[
        str, argument("name or id of the new leader (default: the best candidate among the other nodes)")
    ] = ""


class OkToStopRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd node ok-to-stop`."""

    node: Annotated[tuple[str, ...], argument("names or ids of the nodes to be stopped together")]


class ReadLevelRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd read-level`."""

    path: Annotated[str, argument("a file or directory; / is the whole volume", PathKind.VOLUME)]
    level: Annotated[
        Literal["", "strong", "quorum", "local", "eventual", "default"],
        argument(
            "strong, quorum, local, eventual, or default to use the volume's level; omit to show the current level"
        ),
    ] = ""


INIT: Final = AdminCommand(
    "init", "create a volume on the first node of a cluster; start it with `dwd serve`",
    InitRequest, InitReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
JOIN: Final = AdminCommand(
    "join", "join a running cluster as a new node, using an empty data directory; start it with `dwd serve`",
    NodeJoinRequest, JoinReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
TOKEN_CREATE: Final = AdminCommand(
    "token create", "print a token that lets one node join; starts listening for peers if necessary",
    TokenCreateRequest, TokenReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
NODE_LS: Final = AdminCommand(
    "node ls", "list nodes with their admin state, role and lag, and show the leader, term and log position",
    NodeListRequest, NodeListReport, Permission.OBSERVE, AuditClass.NONE,
    routing=Routing.LEADER_WITH_RETRY,
)  # fmt: skip
NODE_DRAIN: Final = AdminCommand(
    "node drain", "move all data off a node's bricks and transfer leadership away from it",
    NodeDrainRequest, NodeReport, Permission.OWN, AuditClass.DESTRUCTIVE,
    routing=Routing.LEADER_WITH_RETRY,
)  # fmt: skip
NODE_UNDRAIN: Final = AdminCommand(
    "node undrain", "return a draining node to service",
    NodeUndrainRequest, NodeReport, Permission.OWN, AuditClass.CHANGE,
    routing=Routing.LEADER_WITH_RETRY,
)  # fmt: skip
NODE_REMOVE: Final = AdminCommand(
    "node remove", "remove a drained or lost node from the cluster; its id is never reused",
    NodeRemoveRequest, NodeReport, Permission.OWN, AuditClass.DESTRUCTIVE,
    routing=Routing.LEADER_WITH_RETRY,
)  # fmt: skip
NODE_TRANSFER: Final = AdminCommand(
    "node transfer", "transfer leadership to a node",
    NodeTransferRequest, TransferReport, Permission.OWN, AuditClass.CHANGE,
    routing=Routing.LEADER_WITH_RETRY,
)  # fmt: skip
NODE_OK_TO_STOP: Final = AdminCommand(
    "node ok-to-stop", "check whether nodes can be stopped safely; exit code 1 if not",
    OkToStopRequest, OkToStopReport, Permission.OBSERVE, AuditClass.NONE,
    routing=Routing.LEADER_WITH_RETRY,
)  # fmt: skip
READ_LEVEL: Final = AdminCommand(
    "read-level", "show or set the read consistency level of a file or directory tree",
    ReadLevelRequest, ReadLevelReport, Permission.OWN, AuditClass.CHANGE, streams=True,
)  # fmt: skip

COMMANDS: Final = (
    INIT,
    JOIN,
    TOKEN_CREATE,
    NODE_LS,
    NODE_DRAIN,
    NODE_UNDRAIN,
    NODE_REMOVE,
    NODE_TRANSFER,
    NODE_OK_TO_STOP,
    READ_LEVEL,
)
