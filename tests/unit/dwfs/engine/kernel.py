"""Stand-ins for the kernel's side of the engine."""

import trio

from dwd.model.inode import Inode
from tests.unit.dwfs.engine.conftest import World


async def listed(world: World, fh: int, cookie: int = 0, entries_max: int = 1000) -> list[tuple[bytes, Inode, int]]:
    """Return the entries of one readdir call."""
    taken: list[tuple[bytes, Inode, int]] = []

    def take(name: bytes, inode: Inode, next_cookie: int) -> bool:
        if len(taken) == entries_max:
            return False
        taken.append((name, inode, next_cookie))
        return True

    await world.namespace._directories.feed(fh, cookie, take)
    return taken


class FakeInvalidator:
    def __init__(self, *, expires_names=True):
        self.expires_names = expires_names
        self.calls = []
        self.unlocked = trio.Event()
        self.unlocked.set()

    async def delivered(self, threads, fragile):
        if threads:
            self.calls.append(set(threads))

    async def expire(self, inodes, names):
        self.calls.append((sorted(inodes), sorted(names)))
        if names:
            await self.unlocked.wait()
        return self.expires_names or not names
