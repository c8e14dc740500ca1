"""Free space for a directory, which need not exist yet."""

import os
from pathlib import Path

from dwd.bricks.io.faults import brick_errors
from dwd.host.devices import device_of
from dwd.ports import BrickSpace


def room_of(folder: Path) -> BrickSpace:
    """Return the capacity and free space of the file system that holds, or will hold, a directory.

    Blocks. Raises BrickFault.
    """
    existing = folder
    while not existing.exists() and existing != existing.parent:
        existing = existing.parent
    with brick_errors(folder, "query its free space"):
        found = os.statvfs(existing)
        device = device_of(existing).space
    return BrickSpace(found.f_blocks * found.f_frsize, found.f_bavail * found.f_frsize, device)
