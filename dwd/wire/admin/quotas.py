"""Admin commands for directory quotas."""

from typing import Annotated, Final

import msgspec

from dwd.model.ids import InodeNumber
from dwd.wire.admin.command import (
    AdminCommand,
    AuditClass,
    Delegation,
    ExpectedInode,
    PathKind,
    Permission,
    Request,
    argument,
    option,
)
from dwd.wire.admin.reports import ByteCount, Report


class QuotaRow(msgspec.Struct, frozen=True, kw_only=True):
    """One quota. A limit of None is unlimited."""

    path: str
    used_bytes: ByteCount
    limit_bytes: ByteCount | None
    used_inodes: int
    limit_inodes: int | None
    scanning: bool  # existing files are still being counted


class QuotasReport(Report, frozen=True, kw_only=True):
    """The quotas of the volume, by path. A long list is truncated."""

    quotas: tuple[QuotaRow, ...]
    quotas_total: int


class QuotaSetReport(Report, frozen=True, kw_only=True):
    """A new or changed quota."""

    path: str
    used_bytes: ByteCount
    limit_bytes: ByteCount | None
    used_inodes: int
    limit_inodes: int | None
    warnings: tuple[str, ...]


class QuotaRemoveReport(Report, frozen=True, kw_only=True):
    """A removed quota."""

    removed: str
    dry_run: bool


class QuotaSetRequest(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Arguments of `dwd quota set`."""

    path: Annotated[str, argument("the directory", PathKind.VOLUME)]
    bytes: Annotated[str, option("limit the data below it to this size, such as 500M or 2T; 0 is unlimited")] = ""
    size: Annotated[str, option("the same as --bytes")] = ""
    inodes: Annotated[int | None, option("limit the number of files and directories below it; 0 is unlimited")] = None
    if_inode: ExpectedInode = None


class QuotaListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd quota ls`."""

    offset: Annotated[int, option("skip this many quotas first"), msgspec.Meta(ge=0)] = 0


class QuotaRemoveRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd quota rm`."""

    path: Annotated[str, argument("the directory", PathKind.VOLUME)]
    dry_run: Annotated[bool, option("check that the directory has a quota, without removing it")] = False


class BoundaryRequest(Request, frozen=True, kw_only=True):
    """A directory that bounds a token's scope."""

    path: Annotated[str, argument("the directory")]
    prepares: Annotated[bool, option("create an unlimited quota if there is none, and check the hard links")] = False


class BoundaryReport(Report, frozen=True, kw_only=True):
    """A directory and the id of its quota, which is 0 for the volume's root or if it has none."""

    directory: InodeNumber
    project: int


# Sent by the root group to the group that has the directory. It is not in the registry.
QUOTA_BOUNDARY: Final = AdminCommand(
    "quota boundary", "find or prepare the quota that bounds a scope",
    BoundaryRequest, BoundaryReport, Permission.OWN, AuditClass.NONE, streams=True, delegation=Delegation.NEVER,
)  # fmt: skip
QUOTA_SET: Final = AdminCommand(
    "quota set", "limit the bytes or inodes below a directory; a limit that is not given stays as it is",
    QuotaSetRequest, QuotaSetReport, Permission.OWN, AuditClass.CHANGE, streams=True,
)  # fmt: skip
QUOTA_LS: Final = AdminCommand(
    "quota ls", "list the directory quotas and their usage",
    QuotaListRequest, QuotasReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
QUOTA_RM: Final = AdminCommand(
    "quota rm", "remove the quota of a directory; its files are not changed",
    QuotaRemoveRequest, QuotaRemoveReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip

COMMANDS: Final = (QUOTA_SET, QUOTA_LS, QUOTA_RM)
