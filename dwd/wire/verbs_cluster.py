"""The verbs about nodes: how a cluster is made, how it grows and shrinks, and who leads it."""

from typing import Annotated, Final, Literal

from dwd.model.tiers import Availability, Tier
from dwd.wire.reports_cluster import (
    InitReport,
    JoinReport,
    NodeListReport,
    NodeReport,
    OkToStopReport,
    ReadLevelReport,
    TokenReport,
    TransferReport,
)
from dwd.wire.verb import AuditClass, PathKind, Permission, Request, Verb, argument, option

_DRY_RUN: Final = "say what it would do, and do nothing"
_NAME: Final = "what the node is called: 1 to 64 letters, digits, '.', '_' or '-'"
_LISTEN: Final = "HOST:PORT on which it waits for the other nodes"
_ADDRESS: Final = "HOST:PORT at which they find it; needed where --listen stands for every address of the machine"
_BRICK: Final = "an empty or absent folder, best on a disk of its own; give it once for each"
_NODE: Final = "the node, by name or id"


class InitRequest(Request, frozen=True, kw_only=True):
    """Ask for a new volume in an empty data folder, on a node that others can join."""

    name: Annotated[str, option(_NAME)]
    listen: Annotated[str, option(_LISTEN)]
    address: Annotated[str, option(_ADDRESS)] = ""
    region: Annotated[str, option("the region it stands in")] = "default"
    zone: Annotated[str, option("the zone of the region")] = "default"
    rack: Annotated[str, option("the rack of the zone")] = "default"
    brick: Annotated[tuple[str, ...], option(_BRICK)] = ()
    protection: Annotated[str, option("None, Replica2, Replica3, 4+2, ...")] = ""
    tier: Annotated[str, option(", ".join(Tier))] = ""
    availability: Annotated[str, option(", ".join(Availability))] = ""


class JoinCommand(Request, frozen=True, kw_only=True):
    """Ask to make an empty data folder a node of a cluster that runs."""

    name: Annotated[str, option(_NAME)]
    listen: Annotated[str, option(_LISTEN)]
    token: Annotated[str, option("what `dwd token create` printed")]
    address: Annotated[str, option(_ADDRESS)] = ""
    region: Annotated[str, option("the region it stands in")] = "default"
    zone: Annotated[str, option("the zone of the region")] = "default"
    rack: Annotated[str, option("the rack of the zone")] = "default"
    brick: Annotated[tuple[str, ...], option(_BRICK)] = ()
    witness: Annotated[bool, option("it votes, and has no bricks and no mounts: the third beside two nodes")] = False


class TokenCreateRequest(Request, frozen=True, kw_only=True):
    """Ask for a token with which one node may join."""

    expires: Annotated[float, option("seconds that it is good for; a day unless given")] = 86_400.0
    listen: Annotated[str, option("HOST:PORT, for a node that never listened; chosen unless given")] = ""


class NodeListRequest(Request, frozen=True, kw_only=True):
    """Ask which nodes there are."""


class NodeDrainRequest(Request, frozen=True, kw_only=True):
    """Ask to empty the bricks of a node."""

    node: Annotated[str, argument(_NODE)]
    force: Annotated[bool, option("also if some of it would stay below its protection, or stay where it is")] = False
    dry_run: Annotated[bool, option(_DRY_RUN)] = False

    @property
    def endangers(self) -> bool:
        """Only when safety is waived."""
        return self.force and not self.dry_run


class NodeUndrainRequest(Request, frozen=True, kw_only=True):
    """Ask to take a node that drains into service again."""

    node: Annotated[str, argument(_NODE)]


class NodeRemoveRequest(Request, frozen=True, kw_only=True):
    """Ask to take a node out of the cluster for good."""

    node: Annotated[str, argument(_NODE)]
    force: Annotated[bool, option("although its bricks hold shards; --dry-run says what that would cost")] = False
    dry_run: Annotated[bool, option(_DRY_RUN)] = False

    @property
    def endangers(self) -> bool:
        """Only when safety is waived: else only one that holds nothing is removed."""
        return self.force and not self.dry_run


class NodeTransferRequest(Request, frozen=True, kw_only=True):
    """Ask that a node leads."""

    node: Annotated[str, argument("the node that is to lead, by name or id; the best of the others unless given")] = ""


class OkToStopRequest(Request, frozen=True, kw_only=True):
    """Ask whether nodes may be stopped."""

    node: Annotated[tuple[str, ...], argument("the nodes that would be stopped at once, by name or id")]


class ReadLevelRequest(Request, frozen=True, kw_only=True):
    """Ask how fresh reads of a file or directory are, or set it for it and all below it."""

    path: Annotated[str, argument("a file or directory; / is the volume", PathKind.VOLUME)]
    level: Annotated[
        Literal["", "strong", "quorum", "local", "eventual", "default"],
        argument("default: as the volume; nothing: only say how it is"),
    ] = ""


INIT: Final = Verb(
    "init", "make a volume on a node that others can join; `dwd serve` runs it",
    InitRequest, InitReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
JOIN: Final = Verb(
    "join", "make an empty data folder a node of a cluster that runs; `dwd serve` runs it",
    JoinCommand, JoinReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
TOKEN_CREATE: Final = Verb(
    "token create", "print a token with which one node may join; a node that never listened begins to",
    TokenCreateRequest, TokenReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
NODE_LS: Final = Verb(
    "node ls", "every node: standing, role, how far behind; leader, term and log",
    NodeListRequest, NodeListReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
NODE_DRAIN: Final = Verb(
    "node drain", "empty the bricks of a node, and let another lead",
    NodeDrainRequest, NodeReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
NODE_UNDRAIN: Final = Verb(
    "node undrain", "take a node that drains into service again",
    NodeUndrainRequest, NodeReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
NODE_REMOVE: Final = Verb(
    "node remove", "take a drained or lost node out of the cluster; its id is never used again",
    NodeRemoveRequest, NodeReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
NODE_TRANSFER: Final = Verb(
    "node transfer", "let a node lead",
    NodeTransferRequest, TransferReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
NODE_OK_TO_STOP: Final = Verb(
    "node ok-to-stop", "whether nodes may be stopped without harm; exit code 1 if not",
    OkToStopRequest, OkToStopReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
READ_LEVEL: Final = Verb(
    "read-level", "how fresh reads of a file or directory are, or set it for all below",
    ReadLevelRequest, ReadLevelReport, Permission.OWN, AuditClass.CHANGE, streams=True,
)  # fmt: skip
