"""Admin commands for upgrades and the cluster version."""

from typing import Annotated, Final

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request, option
from dwd.wire.admin.reports import Report


class UpgradeNodeRow(msgspec.Struct, frozen=True, kw_only=True):
    """One node that has not been removed."""

    id: int
    name: str  # empty for a standalone node
    supports: int | None  # the newest cluster version that its running daemon supports; None if it is not connected


class UpgradeMountRow(msgspec.Struct, frozen=True, kw_only=True):
    """A mount that runs an older dwfs. Its locks stay local to it until it is remounted."""

    label: str
    pid: int
    supports: int


class UpgradeReport(Report, frozen=True, kw_only=True):
    """The cluster version, and what stands between it and the newest version."""

    cluster_version: int
    newest_version: int  # the newest that this node supports
    can_finalize: bool
    enables: tuple[str, ...]  # the features that finalizing enables, or has just enabled
    blockers: tuple[str, ...]  # one for each node that prevents finalizing
    nodes: tuple[UpgradeNodeRow, ...]
    older_mounts: tuple[UpgradeMountRow, ...]  # on this node only
    note: str = ""
    changed: bool = False  # this command raised the version
    dry_run: bool = False


class UpgradeStatusRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd upgrade status`."""


class UpgradeFinalizeRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd upgrade finalize`."""

    dry_run: Annotated[bool, option("check whether the upgrade can be finalized, without changing anything")] = False

    @property
    def endangers(self) -> bool:
        """True except for a dry run, because the version cannot be lowered."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The risk, which here concerns rollback rather than data."""
        return "permanently prevents older releases from running this volume"


UPGRADE_STATUS: Final = AdminCommand(
    "upgrade status", "show the cluster version, what each node supports and what finalizing enables",
    UpgradeStatusRequest, UpgradeReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
UPGRADE_FINALIZE: Final = AdminCommand(
    "upgrade finalize", "raise the cluster version to enable new features; older releases can no longer be used",
    UpgradeFinalizeRequest, UpgradeReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip

COMMANDS: Final = (UPGRADE_STATUS, UPGRADE_FINALIZE)
