"""Free space for a directory, which need not exist yet."""

import os
from pathlib import Path

from dwd.placement.capacity import reserve_bytes, reserve_inodes
from dwd.ports import BrickSpace
from dwd.storage.bricks.io.faults import brick_errors
from dwd.system.host.devices import device_of, free_inodes


def measure_space(directory: Path) -> BrickSpace:
    """Return the capacity and free space of the file system that holds, or will hold, a directory.

    Blocks. Raises BrickFault.
    """
    existing = directory
    with brick_errors(directory, "query its free space"):
        while not existing.exists() and existing != existing.parent:
            existing = existing.parent
        return device_space(existing)


def device_space(directory: Path, reusable_bytes: int = 0) -> BrickSpace:
    """Return the space of an existing directory's file system. Bytes are only free while inodes are. Raises OSError."""
    fs_stats, device = os.statvfs(directory), device_of(directory)
    total, free = fs_stats.f_blocks * fs_stats.f_frsize, fs_stats.f_bavail * fs_stats.f_frsize + reusable_bytes
    inodes = free_inodes(fs_stats)
    unreserved = None if inodes is None else max(0, inodes - reserve_inodes(fs_stats.f_files))
    if unreserved == 0:
        free = min(free, reserve_bytes(total)) if inodes else 0
    return BrickSpace(total, free, device.space, device.disk, device.number, unreserved)
