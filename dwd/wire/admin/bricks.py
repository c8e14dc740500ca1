"""Admin commands for listing and managing bricks."""

from typing import Annotated, Final

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, PathKind, Permission, Request, argument, option
from dwd.wire.admin.reports_bricks import BalanceReport, BrickListReport, BrickReport

_ID: Final = msgspec.Meta(ge=0, le=(1 << 63) - 1)  # the range that fits in a state store key
_DRY_RUN: Final = "show what would be done, without doing it"


class BrickListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd brick ls`."""


class BrickAddRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd brick add`."""

    folder: Annotated[str, argument("an empty or nonexistent directory, ideally on its own disk", PathKind.FOLDER)]
    weight: Annotated[float, option("placement weight relative to the other bricks (default: 1)")] = 1.0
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


class BrickReplaceRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd brick replace`."""

    id: Annotated[int, argument("the id of the lost or failing brick"), _ID]
    folder: Annotated[str, argument("an empty or nonexistent directory for the replacement brick", PathKind.FOLDER)]
    wait: Annotated[bool, option("wait until the rebuild is complete")] = False
    force: Annotated[
        bool, option("proceed even if the brick is healthy or holds the only copy of some data, which is then lost")
    ] = False
    dry_run: Annotated[bool, option(_DRY_RUN)] = False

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


BRICK_LS: Final = AdminCommand(
    "brick ls", "list bricks with their health, admin state, capacity and usage",
    BrickListRequest, BrickListReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
BRICK_ADD: Final = AdminCommand(
    "brick add", "add an empty directory as a brick; existing data is rebalanced in the background",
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
)  # fmt: skip
