"""Admin commands for viewing health and muting known problems."""

from typing import Annotated, Final

from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request, argument, option
from dwd.wire.admin.reports_health import HealthDetailReport, HealthReport, MuteReport


class HealthRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd health`."""


class HealthDetailRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd health detail`."""


class HealthMuteRequest(Request, frozen=True, kw_only=True, rename={"duration": "for"}):
    """Arguments of `dwd health mute`."""

    code: Annotated[str, argument("a health code, such as DWFS_BRICK_MISSING; `dwd health` lists the active codes")]
    duration: Annotated[str, option("how long to mute the code, such as 90s, 30m, 2h or 7d")]


class HealthUnmuteRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd health unmute`."""

    code: Annotated[str, argument("the health code to unmute")]


HEALTH: Final = AdminCommand(
    "health", "show active health codes and their remedies; exit code 1 if action is needed",
    HealthRequest, HealthReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
HEALTH_DETAIL: Final = AdminCommand(
    "health detail", "show each health finding with its evidence; exit code 1 if action is needed",
    HealthDetailRequest, HealthDetailReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
HEALTH_MUTE: Final = AdminCommand(
    "health mute", "mute a health code on this node for a period, or until it gets worse",
    HealthMuteRequest, MuteReport, Permission.OPERATE, AuditClass.CHANGE,
)  # fmt: skip
HEALTH_UNMUTE: Final = AdminCommand(
    "health unmute", "unmute a health code",
    HealthUnmuteRequest, MuteReport, Permission.OPERATE, AuditClass.CHANGE,
)  # fmt: skip
