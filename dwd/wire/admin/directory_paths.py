"""The internal command with which the command line finds the path of a mounted directory."""

from typing import Annotated, Final

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, Delegation, PathKind, Permission, Request, option
from dwd.wire.admin.reports import Report


class DirectoryPathRequest(Request, frozen=True, kw_only=True):
    """A directory, now or in a snapshot."""

    directory: Annotated[int, option("its inode number"), msgspec.Meta(ge=1)]
    snapshot: Annotated[str, option("the snapshot (default: the current files)")] = ""
    below: Annotated[str, option("a path from the directory on", PathKind.VOLUME)] = ""


class DirectoryPathReport(Report, frozen=True, kw_only=True):
    """Where the directory is."""

    path: str | None  # None if it does not exist there
    inode_below: int = 0  # of the request's `below`; 0 if there is none


DIRECTORY_PATH: Final = AdminCommand(
    "directory path", "find the path of a directory by its inode number",
    DirectoryPathRequest, DirectoryPathReport, Permission.OWN, AuditClass.NONE, streams=True,
    delegation=Delegation.NEVER,
)  # fmt: skip
