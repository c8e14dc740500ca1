"""The admin command that creates a support bundle."""

from typing import Annotated, Final

from dwd.wire.admin.command import AdminCommand, AuditClass, PathKind, Permission, Request, option
from dwd.wire.admin.reports import ByteCount, Report


class DebugBundleRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd debug bundle`."""

    redact: Annotated[bool, option("replace names, addresses and paths with consistent pseudonyms")] = False
    output: Annotated[
        str, option("output file (default: dwd-bundle-TIME.tar.gz in the current directory)", PathKind.FOLDER)
    ] = ""


class DebugBundleReport(Report, frozen=True, kw_only=True):
    """The bundle that was written, and the items that could not be collected."""

    output: str
    size: ByteCount
    redacted: bool
    files: tuple[str, ...]  # the files in the bundle
    missing: tuple[str, ...]  # each item with the reason


DEBUG_BUNDLE: Final = AdminCommand(
    "debug bundle", "collect diagnostics for a bug report into one file, without secrets; needs no daemon",
    DebugBundleRequest, DebugBundleReport, Permission.OWN, AuditClass.READ,
)  # fmt: skip

COMMANDS: Final = (DEBUG_BUNDLE,)
