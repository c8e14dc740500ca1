"""Ask for the bytes of a small file when it is opened, and answer its first read with them. The open does not wait.

Rules: the daemon is asked after it has told of a revision, so its bytes are of that one or a later. They are an answer
only to a read that finds this revision still, by a lease or by asking: then there was no later one before that read
began. Who has dirty bytes of the file does not come here. A call that failed before anybody read is nobody's error.

Bounds: HELD_MAX files, the oldest is let go; UNANSWERED_MAX calls, beyond which reads ask for themselves.
"""

from typing import Final

import attrs

from dwd.model.ids import LogIndex
from dwd.model.inode import Inode
from dwd.wire.messages import Read
from dwfs.cache.blocks import BLOCK_BYTES
from dwfs.cache.first_reads import FirstReads
from dwfs.cache.inodes import AHEAD
from dwfs.calls import Call
from dwfs.client import Client
from dwfs.engine.inodes import Inodes

HELD_MAX: Final = 64  # 4 MiB
UNANSWERED_MAX: Final = 8  # a quarter of what the daemon takes in hand of one connection


@attrs.frozen
class _Asked:
    changed: LogIndex
    forgotten: int
    call: Call


class Openings:
    """Of all handles of a mount. It has no task: opens ask, and the client delivers."""

    def __init__(self, client: Client, inodes: Inodes) -> None:
        self._client = client
        self._inodes = inodes
        self._first_reads = FirstReads()
        self._asked: dict[int, _Asked] = {}  # by handle, the oldest first
        self._unanswered: list[Call] = []

    def ask(self, fh: int, inode: Inode) -> None:
        """A small file was opened whose bytes are not here; `inode`: as it was some time before."""
        self._unanswered = [call for call in self._unanswered if not call.is_over]
        if inode.changed >= AHEAD or not self._client.is_connected or len(self._unanswered) >= UNANSWERED_MAX:
            return
        if not self._first_reads.spend():
            return
        call = self._client.ask(Read(inode.number, 0, inode.size))
        self._unanswered.append(call)
        self._asked[fh] = _Asked(inode.changed, self._inodes.forgotten, call)
        if len(self._asked) > HELD_MAX:
            del self._asked[next(iter(self._asked))]

    async def take(self, fh: int, inode: Inode) -> memoryview | None:
        """All bytes of a file that is so now, once; None: they have to be asked for. Raises as Client.call()."""
        asked = self._asked.pop(fh, None)
        if inode.size <= BLOCK_BYTES:
            self._first_reads.needed()
        if asked is None or asked.call.failure is not None:
            return None
        if asked.changed != inode.changed or asked.forgotten != self._inodes.forgotten:
            return None
        await self._client.answer_to(asked.call)
        return asked.call.payload

    def drop(self, fh: int) -> None:
        """A handle is closed."""
        self._asked.pop(fh, None)
