"""Admin commands for live monitoring in a terminal or a browser."""

from typing import Annotated, Final

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request, option
from dwd.wire.admin.delays import DelaysReport
from dwd.wire.admin.reports_overview import OverviewReport, UiReport


class TopRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd top`."""

    once: Annotated[bool, option("print once and exit (the default when output is not a terminal)")] = False
    since: Annotated[
        float, option("include only the last hour's samples taken after this Unix time"), msgspec.Meta(ge=0)
    ] = 0.0


class DelaysRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd delays`."""

    last: Annotated[float, option("how many seconds to look back (default: 300)"), msgspec.Meta(ge=0)] = 300.0


class UiRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd ui`."""


TOP: Final = AdminCommand(
    "top", "show a live view of health, capacity, bricks, performance and repair",
    TopRequest, OverviewReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
DELAYS: Final = AdminCommand(
    "delays", "show this node's recent waits for its log, bricks, other nodes, regions and mounts",
    DelaysRequest, DelaysReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
UI: Final = AdminCommand(
    "ui", "print a one-time login URL for this node's web UI",
    UiRequest, UiReport, Permission.OBSERVE, AuditClass.READ,
)  # fmt: skip
