"""The kernel's mount table."""

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import attrs

_MOUNTINFO: Final = Path("/proc/self/mountinfo")
_TYPE: Final = "fuse.dwfs"
_USER: Final = re.compile(r"\buser_id=(\d+)")
_ESCAPED: Final = re.compile(r"\\([0-7]{3})")


@attrs.frozen
class MountPoint:
    """One line of mountinfo."""

    device: str  # major:minor
    path: Path
    type: str
    source: str
    root: Path = Path("/")  # the mounted subtree; a bind mount may expose a subdirectory
    user: int = 0  # uid of the mounting user
    id: int = 0  # the mnt_id of /proc/PID/fdinfo
    options: str = ""  # of the mount, then of the file system
    parent: int = attrs.field(default=0, eq=False)  # the id of the mount that it is attached to

    @property
    def is_dwfs(self) -> bool:
        """Whether it is a mount of a volume."""
        return self.type == _TYPE


def list_mounts(mountinfo: Path | None = None) -> list[MountPoint]:
    """Return the mounts in a mountinfo file, by default this process's. Later mounts cover earlier ones."""
    return parse_mounts((mountinfo or _MOUNTINFO).read_bytes())


def parse_mounts(mountinfo: bytes) -> list[MountPoint]:
    """Parse the contents of a mountinfo file.

    The kernel escapes spaces and newlines. Other characters that Python treats as separators (CR, U+2028, U+00A0) are
    part of a name.
    """
    return [_parse(line) for line in os.fsdecode(mountinfo).split("\n") if line]


def covering_mount(path: Path, mounts: Sequence[MountPoint]) -> MountPoint | None:
    """Return the mount that contains an absolute path: the longest match, and of two at one place the later."""
    covering = [mount for mount in reversed(mounts) if path.is_relative_to(mount.path)]
    return max(covering, key=lambda mount: len(mount.path.parts), default=None)


def is_on_mount(path: bytes) -> bool:
    """Return whether a path, which need not exist, is on a dwfs mount. Only the mount table is read."""
    mount = covering_mount(Path(os.path.abspath(os.fsdecode(path))), list_mounts())
    return mount is not None and mount.is_dwfs


def _parse(line: str) -> MountPoint:
    """Parse a mountinfo line: the fields before " - ", then type, source and options."""
    before, _, after = line.partition(" - ")
    fields, rest = before.split(" "), after.split(" ")
    user = _USER.search(rest[2])
    return MountPoint(
        device=fields[2],
        path=Path(_unescaped(fields[4])),
        type=rest[0],
        source=_unescaped(rest[1]),
        root=Path(_unescaped(fields[3])),
        user=int(user[1]) if user else 0,
        id=int(fields[0]),
        parent=int(fields[1]),
        options=f"{fields[5]} {rest[2]}",
    )


def _unescaped(text: str) -> str:
    return _ESCAPED.sub(lambda match: chr(int(match[1], 8)), text)
