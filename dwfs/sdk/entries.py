"""The attributes of a file, as the client returns them."""

import base64
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal, Self


@dataclass(frozen=True, slots=True)
class Entry:
    """A file, directory, symbolic link or special file.

    Bytes of `name` that are not UTF-8 are surrogate escapes, as in `os.listdir`. The `size` of a directory is its
    number of entries. Only a file has an `etag`, and only a symbolic link has a `target`.
    """

    name: str
    type: Literal["file", "directory", "symlink", "other"]
    size: int
    mode: int
    uid: int
    gid: int
    links: int
    inode: int
    mtime_ns: int
    ctime_ns: int
    etag: str = ""
    target: str = ""

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Self:
        """Convert an entry in the gateway's reply."""
        exact = fields.get("name_b64")
        return cls(
            name=base64.b64decode(exact).decode(errors="surrogateescape") if exact else fields["name"],
            type=fields["type"],
            size=fields["size"],
            mode=int(fields["mode"], 8),
            uid=fields["uid"],
            gid=fields["gid"],
            links=fields["links"],
            inode=fields["inode"],
            mtime_ns=fields["mtime_ns"],
            ctime_ns=fields["ctime_ns"],
            etag=fields.get("etag", ""),
            target=fields.get("target", ""),
        )
