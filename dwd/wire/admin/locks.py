"""Admin commands for file locks."""

from typing import Final, Literal

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request
from dwd.wire.admin.reports import Report

LOCKS_LISTED_MAX: Final = 2000  # the rest are only counted


class LockRow(msgspec.Struct, frozen=True, kw_only=True):
    """One lock or waiting request. Kind `fcntl` includes open file description locks."""

    inode: int
    kind: Literal["flock", "fcntl"]
    mode: Literal["shared", "exclusive"]
    start: int
    length: int  # 0: to the end of the file
    state: Literal["held", "waiting", "expired"]
    pid: int  # on the mount's host
    mount: str
    node: int


class LocksReport(Report, frozen=True, kw_only=True):
    """The file locks of the volume's mounts."""

    locks: tuple[LockRow, ...]
    locks_total: int
    note: str = ""


class LockListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd lock ls`."""


LOCK_LS: Final = AdminCommand(
    "lock ls", "list the file locks that mounts hold or wait for",
    LockListRequest, LocksReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip

COMMANDS: Final = (LOCK_LS,)
