"""Admin commands for listing and managing bricks."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, PathKind, Permission, Request, Routing, argument, option
from dwd.wire.admin.reports import ByteCount, Report, Seconds, UnixTime

_ID: Final = msgspec.Meta(ge=0, le=(1 << 63) - 1)  # the range that fits in a state store key
_DRY_RUN: Final = "show what would be done, without doing it"


BrickAdminStateName: TypeAlias = Literal["active", "draining", "ejected", "removed"]
ConditionName: TypeAlias = Literal["online", "suspected", "missing", "faulted", "other-volume"]


class BrickRow(msgspec.Struct, frozen=True, kw_only=True):
    """The current health and the recorded state of one brick."""

    id: int
    path: str
    state: ConditionName
    standing: BrickAdminStateName
    weight: float
    domain: str
    total: ByteCount  # capacity of its device
    free: ByteCount
    shards: int  # shards recorded as stored on it
    held: ByteCount  # size of those shards
    metadata: bool  # whether it holds a metadata mirror
    since: UnixTime  # when its admin state last changed
    evidence: str  # the reason for its health state or admin state


class BrickListReport(Report, frozen=True, kw_only=True):
    """All bricks of this node that have not been removed."""

    bricks: tuple[BrickRow, ...]
    warning: str = ""  # why `shards` and `held` may be too low


class ExposureRow(msgspec.Struct, frozen=True, kw_only=True):
    """The files and bytes for which `fate` would be the worst effect of a loss."""

    fate: Literal["unreadable", "zero-margin", "degraded"]
    files: int
    bytes: ByteCount
    segments: int
    some: tuple[str, ...]  # the first few paths
    snapshots: tuple[str, ...] = ()  # those that contain such data; `files` and `bytes` count only current files


class BrickReport(Report, frozen=True, kw_only=True):
    """The result of a brick command or, with `dry_run`, its predicted result."""

    id: int
    path: str
    standing: BrickAdminStateName
    weight: float
    dry_run: bool
    shards: int  # shards that are or were on the brick
    bytes_to_move: ByteCount  # off or onto the brick
    seconds: Seconds | None  # estimated duration; None if unknown
    warning: str  # describes data that has reduced protection until it is repaired
    exposed: tuple[ExposureRow, ...]  # data that is lost or less protected as a result


class BalanceReport(Report, frozen=True, kw_only=True):
    """The amount of data that a rebalance moves."""

    dry_run: bool
    bytes_to_move: ByteCount
    least: ByteCount  # the minimum that any plan must move to match the weights
    seconds: Seconds | None


class BrickListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd brick ls`."""


class BrickAddRequest(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Arguments of `dwd brick add`."""

    folder: Annotated[
        str,
        argument("an empty or nonexistent directory, ideally on its own disk, or s3://BUCKET/PREFIX", PathKind.BRICK),
    ]
    weight: Annotated[float | None, option("placement weight relative to the others (default: by capacity)")] = None
    domain: Annotated[str, option("failure domain, as REGION/RACK/NODE (default: this node)")] = ""
    dry_run: Annotated[bool, option(_DRY_RUN)] = False


class BrickDrainRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd brick drain`."""

    id: Annotated[int, argument("the brick id"), _ID]
    cancel: Annotated[bool, option("return a draining or ejected brick to service")] = False
    wait: Annotated[bool, option("wait until the brick is empty")] = False
    force: Annotated[bool, option("proceed even if some data would have reduced protection or could not be moved")] = (
        False
    )
    dry_run: Annotated[bool, option(_DRY_RUN)] = False

    @property
    def endangers(self) -> bool:
        """True only if --force overrides the safety checks."""
        return self.force and not self.dry_run and not self.cancel


class BrickReplaceRequest(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Arguments of `dwd brick replace`. Defaults are not sent, because an older daemon lacks `node`."""

    id: Annotated[int, argument("the id of the lost or failing brick"), _ID]
    folder: Annotated[str, argument("an empty or nonexistent directory for the replacement brick", PathKind.BRICK)]
    wait: Annotated[bool, option("wait until the rebuild is complete")] = False
    force: Annotated[
        bool, option("proceed even if the brick is healthy or holds the only copy of some data, which is then lost")
    ] = False
    dry_run: Annotated[bool, option(_DRY_RUN)] = False
    node: Annotated[str, option("the name of the node that has the brick and the directory (default: this node)")] = ""

    @property
    def endangers(self) -> bool:
        """True only with --force, without which a healthy or indispensable brick is not replaced."""
        return self.force and not self.dry_run


class BrickRemoveRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd brick remove`."""

    id: Annotated[int, argument("the id of a drained brick"), _ID]
    force: Annotated[bool, option("remove the brick even if it still holds shards; --dry-run shows the impact")] = False
    dry_run: Annotated[bool, option(_DRY_RUN)] = False

    @property
    def endangers(self) -> bool:
        """True only with --force, without which only an empty brick is removed."""
        return self.force and not self.dry_run


class BrickWeighRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd brick weigh`."""

    id: Annotated[int, argument("the brick id"), _ID]
    weight: Annotated[float, argument("placement weight relative to the other bricks")]
    dry_run: Annotated[bool, option(_DRY_RUN)] = False


class BrickBalanceRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd brick balance`."""

    dry_run: Annotated[bool, option(_DRY_RUN)] = False


class BrickPurgeRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd brick purge`."""

    dry_run: Annotated[bool, option(_DRY_RUN)] = False

    @property
    def endangers(self) -> bool:
        """True except for a dry run."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The risk."""
        return "deletes data that a newer copy of the metadata would need"


class BrickPurgeReport(Report, frozen=True, kw_only=True):
    """The unknown shards that are being removed in the background."""

    shards: int
    bricks: tuple[int, ...]
    dry_run: bool


BRICK_LS: Final = AdminCommand(
    "brick ls", "list bricks with their health, admin state, capacity and usage",
    BrickListRequest, BrickListReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
BRICK_ADD: Final = AdminCommand(
    "brick add", "add an empty directory or a bucket as a brick; existing data moves in the background",
    BrickAddRequest, BrickReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
BRICK_DRAIN: Final = AdminCommand(
    "brick drain", "move all data off a brick so that it can be removed",
    BrickDrainRequest, BrickReport, Permission.OWN, AuditClass.DESTRUCTIVE, streams=True,
)  # fmt: skip
BRICK_REPLACE: Final = AdminCommand(
    "brick replace", "replace a lost or failing brick with an empty directory and rebuild its shards",
    BrickReplaceRequest, BrickReport, Permission.OWN, AuditClass.DESTRUCTIVE, streams=True,
)  # fmt: skip
BRICK_REMOVE: Final = AdminCommand(
    "brick remove", "remove a drained brick; its id is never reused",
    BrickRemoveRequest, BrickReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
BRICK_WEIGH: Final = AdminCommand(
    "brick weigh", "change a brick's placement weight",
    BrickWeighRequest, BrickReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
BRICK_BALANCE: Final = AdminCommand(
    "brick balance", "rebalance data to match the brick weights, moving as little as possible",
    BrickBalanceRequest, BalanceReport, Permission.OWN, AuditClass.CHANGE, streams=True,
    routing=Routing.LEADER,
)  # fmt: skip
BRICK_PURGE: Final = AdminCommand(
    "brick purge", "remove the shards that the metadata does not know, and that are being kept",
    BrickPurgeRequest, BrickPurgeReport, Permission.OWN, AuditClass.DESTRUCTIVE, routing=Routing.LEADER_WITH_RETRY,
)  # fmt: skip

COMMANDS: Final = (
    BRICK_LS,
    BRICK_ADD,
    BRICK_DRAIN,
    BRICK_REPLACE,
    BRICK_REMOVE,
    BRICK_WEIGH,
    BRICK_BALANCE,
    BRICK_PURGE,
)
