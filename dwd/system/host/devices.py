"""The file system and the physical disks behind a directory.

`st_dev` identifies neither: each btrfs subvolume and ZFS dataset has its own although they share free space, and so
does each partition and logical volume of one disk.
"""

import os
import stat
import zlib
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import Final

import attrs

from dwd.system.host.mountinfo import MountPoint, covering_mount, list_mounts

_BLOCK_DEVICES: Final = Path("/sys/dev/block")
_CACHED_MAX: Final = 1024  # directories; the least recently used are dropped
_SECTOR_BYTES: Final = 512  # in the kernel's statistics, on any device
_POOL: Final = 1 << 62  # above every device number


@attrs.frozen
class Device:
    """The storage of a directory."""

    number: int  # st_dev
    space: int  # equal for directories that share free space
    disk: str  # equal for directories that fail together

    @property
    def failure_domain(self) -> int:
        """The disk as a number."""
        return zlib.crc32(os.fsencode(self.disk))


def device_of(path: Path) -> Device:
    """Return the storage of an existing directory. Blocks. Raises OSError."""
    return _cached(path, path.stat().st_dev)


@lru_cache(_CACHED_MAX)
def _cached(path: Path, number: int) -> Device:
    return identify(path.resolve(), number, list_mounts(), _BLOCK_DEVICES)


def identify(path: Path, number: int, mounts: Sequence[MountPoint], block_devices: Path) -> Device:
    """Return the storage of a resolved path whose st_dev is `number`."""
    mount = covering_mount(path, mounts)
    if mount is not None and mount.type == "zfs":
        pool = mount.source.partition("/")[0]
        return Device(number, _POOL | zlib.crc32(os.fsencode(pool)), f"ZFS pool {pool}")
    space = block = number
    if mount is not None and mount.type == "btrfs":  # the mount table shows one number for all subvolumes
        space = os.makedev(*map(int, mount.device.split(":")))
        block = _block_device(mount.source) or space
    entry = block_devices / f"{os.major(block)}:{os.minor(block)}"
    disk = "+".join(sorted(_disks(entry.resolve()))) if entry.exists() else f"device {entry.name}"
    return Device(number, space, disk)


def _block_device(source: str) -> int:
    """Return the number of a block device, or 0 if this process cannot see its node."""
    try:
        found = Path(source).stat()
    except OSError:
        return 0
    return found.st_rdev if stat.S_ISBLK(found.st_mode) else 0


def _disks(entry: Path) -> set[str]:
    """Return the names of the whole disks under a partition, device mapper target or RAID array in sysfs."""
    disk = entry.parent if (entry / "partition").exists() else entry
    below = [member.resolve() for member in disk.glob("slaves/*")]
    return {name for member in below for name in _disks(member)} or {disk.name}


def transferred_bytes(number: int) -> int | None:
    """Return the bytes read from and written to the block device with this st_dev, or None if there is none."""
    try:
        fields = (_BLOCK_DEVICES / f"{os.major(number)}:{os.minor(number)}" / "stat").read_bytes().split()
    except OSError:  # as on ZFS and Btrfs, and in a container without /sys
        return None
    return _SECTOR_BYTES * (int(fields[2]) + int(fields[6])) or None  # zero if accounting is switched off


def free_inodes(fs_stats: os.statvfs_result) -> int | None:
    """Return the number of files that a file system can still create, or None if it has no limit, like Btrfs."""
    return fs_stats.f_favail if fs_stats.f_files > 0 and 0 <= fs_stats.f_favail <= fs_stats.f_files else None
