"""The admin command that compares a deployment with a tier."""

from typing import Annotated, Final

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request, argument
from dwd.wire.admin.reports import Report


class TierCheckRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd tier check`."""

    tier: Annotated[str, argument("individual, smb, enterprise, high-stakes or hyperscale (default: the volume's)")] = (
        ""
    )


class MissingRow(msgspec.Struct, frozen=True, kw_only=True):
    """A requirement that is not met."""

    requirement: str
    problem: str
    remedy: str


class TierReport(Report, frozen=True, kw_only=True):
    """The requirements of a tier."""

    tier: str
    met: tuple[str, ...]
    missing: tuple[MissingRow, ...]

    @property
    def clean(self) -> bool:
        """Whether nothing is missing."""
        return not self.missing


TIER_CHECK: Final = AdminCommand(
    "tier check", "list what the deployment lacks for a tier; exit code 1 if anything is missing",
    TierCheckRequest, TierReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
COMMANDS: Final = (TIER_CHECK,)
