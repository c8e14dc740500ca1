"""Log commands for fallocate, clones and unnamed files.

ReplaceEntry requires cluster version NETWORK_ACCESS, MakeUnmetered and ReplaceOnCredit ASSEMBLED_FILES, and the others
SHARED_FILES.
"""

from typing import TypeAlias

import msgspec

from dwd.model.ids import InodeNumber
from dwd.model.protection import Protection


class Allocate(msgspec.Struct, frozen=True, array_like=True, tag=70):
    """Punch a hole in a range of a file, grow the file to at least the end of the range, or both.

    One command removes a bounded number of extents. The outcome's value is the length of the completed prefix.
    """

    number: InodeNumber
    offset: int
    length: int
    punch: bool
    extend: bool
    privileged: bool = False  # keep setuid and setgid


class CloneRange(msgspec.Struct, frozen=True, array_like=True, tag=71):
    """Make a range of file `number` refer to the same data as a range of `source`.

    One command handles a bounded number of extents. The outcome's value is the length of the completed prefix, which
    is 0 only at the end of the source.
    """

    number: InodeNumber
    offset: int
    length: int
    source: InodeNumber
    source_offset: int
    privileged: bool = False  # keep setuid and setgid
    default: Protection | None = None  # the volume's protection, supplied by the daemon


class MakeUnnamed(msgspec.Struct, frozen=True, array_like=True, tag=72):
    """Create a regular file without a link, which only the requesting session may link. See MakeNode for the fields."""

    parent: InodeNumber
    number: InodeNumber
    mode: int
    uid: int
    gid: int
    masked: int = 0


class ReleaseUnnamed(msgspec.Struct, frozen=True, array_like=True, tag=73):
    """Turn an unnamed file of the requesting session, or of none, into an orphan. Any other inode is unchanged."""

    number: InodeNumber


class ReplaceEntry(msgspec.Struct, frozen=True, array_like=True, tag=78):
    """Set extended attributes on the session's unnamed file `number` and link it, replacing any non-directory.

    If `number` is 0, the name is removed instead. The outcome's first inode is the linked or removed file. Refused with
    EISDIR if the name is a directory, with EEXIST if it exists and `replace` is not set, and with ESTALE if it is not
    the `expected` file.
    """

    parent: InodeNumber
    name: bytes
    number: InodeNumber
    replace: bool = True
    expected: tuple[InodeNumber, int, int] | None = None  # inode number, content version and mtime
    xattrs: tuple[tuple[bytes, bytes], ...] = ()  # (name, value); not ACLs


class MakeUnmetered(MakeUnnamed, frozen=True, array_like=True, tag=125):
    """Create an unnamed file that counts against the directory's quota only once it is linked."""


class ReplaceOnCredit(ReplaceEntry, frozen=True, array_like=True, tag=126):
    """Link an unmetered file, which may use `credit` bytes of the quota that the session is about to free."""

    credit: int = 0


FileOperation: TypeAlias = (
    Allocate | CloneRange | MakeUnnamed | MakeUnmetered | ReleaseUnnamed | ReplaceEntry | ReplaceOnCredit
)
