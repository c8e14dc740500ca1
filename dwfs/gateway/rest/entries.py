"""The JSON form of files and directory listings."""

import base64
import stat
from typing import Annotated, Final, Literal, TypeAlias
from urllib.parse import quote_from_bytes

import msgspec

from dwd.model.content_versions import content_version
from dwd.model.inode import Inode
from dwd.model.validation import VolumePath

PREFIX: Final = "/v1/fs"
EntryType: TypeAlias = Literal["file", "directory", "symlink", "other"]
_TYPES: Final[dict[int, EntryType]] = {stat.S_IFREG: "file", stat.S_IFDIR: "directory", stat.S_IFLNK: "symlink"}


class Entry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A file, directory, symbolic link or special file."""

    name: Annotated[str, msgspec.Meta(description="bytes that are not UTF-8 appear as U+FFFD")]
    name_b64: Annotated[str, msgspec.Meta(description="the exact name, present only if it is not UTF-8")] = ""
    href: Annotated[str, msgspec.Meta(description="the URL path of the entry")]
    type: EntryType
    size: Annotated[int, msgspec.Meta(description="in bytes; for a directory, the number of entries")]
    mode: Annotated[str, msgspec.Meta(description="the permission bits in octal")]
    uid: int
    gid: int
    links: int
    inode: int
    mtime_ns: int
    ctime_ns: int
    etag: Annotated[str, msgspec.Meta(description="of a file, with its quotes")] = ""
    target: Annotated[str, msgspec.Meta(description="of a symbolic link")] = ""


class Listing(msgspec.Struct, frozen=True):
    """One page of a directory, in no particular order."""

    entries: list[Entry]
    next_cursor: Annotated[str | None, msgspec.Meta(description="the `cursor` of the next page; null on the last")]


def href_of(path: VolumePath) -> str:
    """Return the URL path of a file."""
    return f"{PREFIX}/{quote_from_bytes(b'/'.join(path))}"


def entry_of(path: VolumePath, inode: Inode) -> Entry:
    """Describe the inode at a path."""
    raw = path[-1] if path else b""
    name = raw.decode(errors="replace")
    return Entry(
        name=name,
        name_b64="" if name.encode() == raw else base64.b64encode(raw).decode(),
        href=href_of(path),
        type=_TYPES.get(inode.kind, "other"),
        size=inode.size,
        mode=f"{stat.S_IMODE(inode.mode):04o}",
        uid=inode.uid,
        gid=inode.gid,
        links=inode.links,
        inode=inode.number,
        mtime_ns=inode.mtime,
        ctime_ns=inode.ctime,
        etag=f'"{content_version(inode)}"' if inode.is_regular else "",
        target=inode.target.decode(errors="replace"),
    )
