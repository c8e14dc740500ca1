"""Admin commands for viewing health and muting known problems."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request, argument, option
from dwd.wire.admin.reports import Report, UnixTime

SeverityName: TypeAlias = Literal["info", "warning", "error"]


class HealthRow(msgspec.Struct, frozen=True, kw_only=True):
    """One active health code."""

    code: str
    severity: SeverityName
    count: int  # number of affected items
    summary: str
    remedy: str
    since: UnixTime  # when this daemon first saw the problem
    muted_until: UnixTime | None = None


class HealthReport(Report, frozen=True, kw_only=True):
    """The overall status, ignoring muted codes, and each active code, most severe first."""

    status: Literal["ok", "warning", "error"]
    codes: tuple[HealthRow, ...]

    @property
    def clean(self) -> bool:
        """Whether no action is needed."""
        return self.status == "ok"


class HealthFinding(msgspec.Struct, frozen=True, kw_only=True):
    """One occurrence of a health code."""

    code: str
    severity: SeverityName
    subject: str
    evidence: str
    remedy: str
    count: int
    muted: bool


class HealthDetailReport(Report, frozen=True, kw_only=True):
    """The findings, most severe first. The list stops at FINDINGS_MAX; `findings_total` counts all."""

    status: Literal["ok", "warning", "error"]
    findings: tuple[HealthFinding, ...]
    findings_total: int

    @property
    def clean(self) -> bool:
        """Whether no action is needed."""
        return self.status == "ok"


class MuteRow(msgspec.Struct, frozen=True, kw_only=True):
    """One muted health code."""

    code: str
    until: UnixTime
    count: int  # the mute ends if more items than this are affected


class MuteReport(Report, frozen=True, kw_only=True):
    """The health codes currently muted on this node."""

    muted: tuple[MuteRow, ...]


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

COMMANDS: Final = (HEALTH, HEALTH_DETAIL, HEALTH_MUTE, HEALTH_UNMUTE)
