"""The protection of running programs from writes through other mounts.

The kernel refuses such writes only on its own mount. A file has one page cache, so once another mount has changed a
running program, nobody on this mount may read the file until that program has ended. A page fault ends it with SIGBUS.
"""

import errno
import logging
from typing import Final

import attrs

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwfs.engine.flusher import Flusher
from dwfs.engine.inodes import Inodes

EXECUTING: Final = 0x20  # in the flags of the open by execve(2), whose handle lasts as long as the program

log = logging.getLogger("dwfs")


@attrs.define(eq=False)
class _Program:
    started: Inode
    handles: set[int] = attrs.field(factory=set)
    is_overwritten: bool = False


class Programs:
    """The files that are being executed."""

    def __init__(self, inodes: Inodes, flusher: Flusher) -> None:
        self._inodes, self._flusher = inodes, flusher
        self.running: Final[dict[InodeNumber, _Program]] = {}

    async def prepare(self, number: InodeNumber) -> Inode:
        """Return the version that is about to run, once this mount's own writes are part of it. Raises DwError."""
        await self._flusher.flush_file(number, durable=False)
        return await self._inodes.get_stored(number)

    def started(self, fh: int, inode: Inode) -> None:
        """Record the handle of a program, with the result of `prepare`."""
        self.running.setdefault(inode.number, _Program(inode)).handles.add(fh)

    def closed(self, fh: int, number: InodeNumber) -> None:
        """Record the release of any handle."""
        if (program := self.running.get(number)) is not None:
            program.handles.discard(fh)
            if not program.handles:
                del self.running[number]

    async def check(self, number: InodeNumber) -> None:
        """Raise NamespaceRefusal(ETXTBSY) if an earlier version of a file is running."""
        if number not in self.running:
            return
        inode = await self._inodes.get(number)
        if (program := self.running.get(number)) is None:
            return
        started = program.started
        # The resync of a region can renew the content version alone.
        if inode.content != started.content and inode.ctime != started.ctime and not program.is_overwritten:
            program.is_overwritten = True
            log.warning(
                "inode %d: another mount has overwritten a running program; replace programs by renaming", number
            )
        if program.is_overwritten:
            raise NamespaceRefusal(errno.ETXTBSY, "another mount has overwritten this running program; stop it")
