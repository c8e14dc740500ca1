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
from dwfs.cache.inodes import SPECULATIVE
from dwfs.cache.prefetch_credit import PrefetchCredit
from dwfs.client.calls import Call
from dwfs.client.client import Client
from dwfs.engine.inodes import Inodes

HELD_MAX: Final = 64  # 4 MiB
UNANSWERED_MAX: Final = 8  # a quarter of the daemon's concurrent reads per connection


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
        self._credit = PrefetchCredit()
        self._prefetches: dict[int, _Prefetch] = {}  # by handle, oldest first
        self._outstanding: list[Call] = []

    def request(self, fh: int, inode: Inode) -> None:
        """Start prefetching a small uncached file that was just opened. `inode` may be stale."""
        self._outstanding = [call for call in self._outstanding if not call.is_over]
        if inode.changed >= SPECULATIVE or not self._client.is_connected or len(self._outstanding) >= UNANSWERED_MAX:
            return
        if not self._credit.spend():
            return
        call = self._client.request(Read(inode.number, 0, inode.size))
        self._outstanding.append(call)
        self._prefetches[fh] = _Prefetch(inode.changed, self._inodes.forgotten, call)
        if len(self._prefetches) > HELD_MAX:
            del self._prefetches[next(iter(self._prefetches))]

    async def take(self, fh: int, inode: Inode) -> memoryview | None:
        """Return the prefetched file once, if it matches this revision, or None. Raises as `Client.call` does."""
        prefetch = self._prefetches.pop(fh, None)
        if inode.size <= BLOCK_BYTES:
            self._credit.needed()
        if prefetch is None or prefetch.call.failure is not None:
            return None
        if prefetch.changed != inode.changed or prefetch.forgotten != self._inodes.forgotten:
            return None
        await self._client.wait_for_reply(prefetch.call)
        return prefetch.call.payload

    def drop(self, fh: int) -> None:
        """Discard the prefetch of a closed handle."""
        self._prefetches.pop(fh, None)
