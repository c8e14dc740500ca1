"""Asynchronous prefetch of a small file at open, used to answer its first read.

The request is sent after the daemon has reported a revision, so the data is of that revision or a later one. It is used
only if the read finds the same revision, through a lease or a request, which proves that there was no later one before
the read began. Files with dirty data bypass this module. A prefetch that fails before the read is ignored.

At most HELD_MAX files are held, and the oldest is dropped. Beyond UNANSWERED_MAX outstanding calls, opens do not
prefetch.
"""

from typing import Final

import attrs

from dwd.model.ids import LogIndex
from dwd.model.inode import Inode
from dwd.wire.messages import Read
from dwfs.cache.blocks import BLOCK_BYTES
from dwfs.cache.inodes import AHEAD
from dwfs.cache.prefetch_credit import PrefetchCredit
from dwfs.client.calls import Call
from dwfs.client.client import Client
from dwfs.engine.inodes import Inodes

HELD_MAX: Final = 64  # 4 MiB
UNANSWERED_MAX: Final = 8  # a quarter of the daemon's concurrent requests per connection


@attrs.frozen
class _Prefetch:
    changed: LogIndex
    forgotten: int
    call: Call


class OpenPrefetcher:
    """The open-time prefetches of a mount. It has no task: opens send requests and the client delivers replies."""

    def __init__(self, client: Client, inodes: Inodes) -> None:
        self._client = client
        self._inodes = inodes
        self._first_reads = PrefetchCredit()
        self._asked: dict[int, _Prefetch] = {}  # by handle, oldest first
        self._unanswered: list[Call] = []

    def ask(self, fh: int, inode: Inode) -> None:
        """Start prefetching a small uncached file that was just opened. `inode` may be stale."""
        self._unanswered = [call for call in self._unanswered if not call.is_over]
        if inode.changed >= AHEAD or not self._client.is_connected or len(self._unanswered) >= UNANSWERED_MAX:
            return
        if not self._first_reads.spend():
            return
        call = self._client.ask(Read(inode.number, 0, inode.size))
        self._unanswered.append(call)
        self._asked[fh] = _Prefetch(inode.changed, self._inodes.forgotten, call)
        if len(self._asked) > HELD_MAX:
            del self._asked[next(iter(self._asked))]

    async def take(self, fh: int, inode: Inode) -> memoryview | None:
        """Return the prefetched file once, if it matches this revision, or None. Raises as `Client.call` does."""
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
        """Discard the prefetch of a closed handle."""
        self._asked.pop(fh, None)
