"""The terms of audited mounts, which mounts, daemons and group processes share (ADR 54)."""

import enum
import errno
from typing import Final

import msgspec

from dwd.model.ids import InodeNumber

UNRECORDED: Final = errno.ENOKEY  # refuses a read that no record on its connection covers
LINKS_MAX: Final = 256  # of the path of one inode in a request; the daemon finds those above


class Action(enum.StrEnum):
    """What a process does through a mount. The values are sent and recorded."""

    OPEN = "open"
    OPENDIR = "opendir"
    RESUME = "resume"  # of an open file or directory, after a reconnect or a change of policy
    GETXATTR = "getxattr"
    WRITE = "write"  # this and the next are recorded by the daemon, if the mount has announced no open
    CLONE = "clone"
    SETATTR = "setattr"
    SETXATTR = "setxattr"
    REMOVEXATTR = "removexattr"
    CREATE = "create"
    REMOVE = "remove"
    RENAME = "rename"
    LINK = "link"


class AuditPolicy(msgspec.Struct, frozen=True, array_like=True):
    """The rule that mounts must announce each access. A volume without audited files has none."""

    is_protected: bool  # each access needs a grant
    digest: bytes  # changes with the grants and the audited directories


class Principal(msgspec.Struct, frozen=True, array_like=True):
    """The owner of a mount connection, as the daemon has established it."""

    host: str  # a name, or the address of a client-only mount
    user: str = ""  # of a client-only mount's token
    is_squashed: bool = False


class FilePath(msgspec.Struct, frozen=True, array_like=True):
    """The path of an accessed file."""

    path: bytes  # empty for the root
    directories: tuple[InodeNumber, ...]  # those on the path, from the bottom up
    is_verified: bool = True  # otherwise the volume contradicts the mount, or neither knows the name
    may_be_elsewhere: bool = False  # it may also be in other directories
    partition: int = 0  # if set, the path starts at this partition's directory


class FileAccess(msgspec.Struct, frozen=True, array_like=True):
    """An access that is to be authorized and recorded."""

    principal: Principal
    action: Action
    uid: int | None  # None for a change that the mount has not announced
    subject: FilePath
    target: FilePath | None
    detail: dict[str, str]
