"""Responses of the health commands."""

from typing import Literal, TypeAlias

import msgspec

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
