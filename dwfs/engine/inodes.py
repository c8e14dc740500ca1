"""The current view of inodes: the daemon's last version, overlaid with local dirty state.

A reply may be stale by the time it is processed. A write may have completed in between, if the daemon replied before
storing the data and one socket read delivered both replies; the inode would then lack data that is no longer dirty. The
cache may also have been invalidated in between, discarding a newer reply. Callers therefore sample the counters with
`Inodes.sample_counters` before sending a request.
"""

import errno
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.statemachine.namespace.retention import check_unsealed
from dwd.statemachine.schema.commands import FileData
from dwd.statemachine.schema.outcomes import Done
from dwd.wire.messages import Found, GetInode, Stored
from dwfs.cache.coherence import Coherence
from dwfs.cache.dirty import DirtyFile, WriteBuffer
from dwfs.cache.inodes import SPECULATIVE, CacheCounters, InodeCache
from dwfs.client.client import Client, NamespaceOperation
from dwfs.client.operation_deadlines import restart_deadline
from dwfs.client.replies import expect
from dwfs.engine.metrics import INODES

_RECENT_MAX: Final = 128  # the oldest is evicted; the kernel checks permissions right before an open


class Inodes:
    """Access to the daemon's inodes, cached under exclusive access or a lease."""

    def __init__(self, client: Client, coherence: Coherence, dirty: WriteBuffer) -> None:
        self._client = client
        self._coherence = coherence
        self._dirty = dirty
        self.cache = InodeCache(watch=coherence.watch)
        self._recent: dict[InodeNumber, Inode] = {}  # recent results of get(), cacheable or not
        self._read_only: set[InodeNumber] = set()  # those that the daemon reported as read-only
        self._leased_read_only: set[InodeNumber] = set()  # likewise, when it granted a lease that is still held
        self.forgotten = 0  # count of full invalidations, which also invalidate older state kept elsewhere

    async def get(self, number: InodeNumber) -> Inode:
        """Return an inode as stored, without local dirty state.

        Raises:
            NamespaceRefusal: ESTALE, the inode no longer exists.
            Fault: the daemon is unavailable or failed.
        """
        inode = self.known(number)
        if inode is not None:
            INODES.hits += 1
            return inode
        INODES.misses += 1
        read_only = False
        while inode is None:
            counters = self.sample_counters()
            was_dirty = self._dirty.get(number) is not None
            found = expect(await self._client.call(GetInode(number)), Found)
            fetched, read_only = found.inode, found.read_only
            if fetched is None:
                raise NamespaceRefusal(errno.ESTALE, f"inode {number} no longer exists")
            if was_dirty and counters.completions != self._dirty.completions:
                restart_deadline()
                continue
            self.learn((fetched,), counters)
            inode = self.cache.newest(fetched)
        self._recent.pop(number, None)
        self._recent[number] = inode
        (self._read_only.add if read_only else self._read_only.discard)(number)
        if len(self._recent) > _RECENT_MAX:
            oldest = next(iter(self._recent))
            del self._recent[oldest]
            self._read_only.discard(oldest)
        return inode

    async def get_to_write(self, number: InodeNumber) -> Inode:
        """Return an inode for writing. Like `get`, but raises EPERM if it is sealed, and EROFS if it is remote."""
        inode = await self.get(number)
        if inode.retention:
            self.cache.drop(number)  # caches are not recalled when a seal ends
            inode = await self.get(number)
            check_unsealed(inode)
        if self.was_read_only(number) and not self._coherence.exclusive:
            raise NamespaceRefusal(errno.EROFS)
        return inode

    def was_read_only(self, number: InodeNumber) -> bool:
        """Return whether the daemon recently reported an inode as read-only. This is only a hint."""
        return number in self._read_only or number in self._leased_read_only

    def leased(self, numbers: Iterable[InodeNumber], read_only: Iterable[InodeNumber]) -> None:
        """Record which inodes are read-only at the start or end of a lease. A change to that recalls the lease."""
        if self._read_only or self._leased_read_only:
            numbers = set(numbers)
            self._read_only -= numbers
            self._leased_read_only -= numbers
        self._leased_read_only.update(read_only)

    def may_be_sealed(self, number: InodeNumber) -> bool:
        """Return False if an inode was not sealed when the kernel checked its permissions. This is only a hint."""
        inode = self.known(number) or self._recent.get(number)
        return inode is None or inode.is_sealed

    def last_seen(self, number: InodeNumber) -> Inode | None:
        """Return a possibly stale version of an inode, for use as a hint and never in a reply."""
        return self.cache.get(number) or self._recent.get(number)

    def is_kept(self, number: InodeNumber) -> bool:
        """Return whether an inode may be cached."""
        return self._coherence.exclusive or self._coherence.leases.covers(number)

    def known(self, number: InodeNumber) -> Inode | None:
        """Return an inode as stored if the cache can be trusted for it; otherwise return None."""
        return self.cache.get(number) if self._coherence.trusts(number) else None

    async def change(self, operation: NamespaceOperation) -> Done:
        """Apply a mutation synchronously and cache the result. Raises the same as `Client.call`."""
        counters, leases = self.sample_counters(), self._coherence.leases
        leases.pending_mutations += 1
        leases.watch.changed((getattr(operation, "number", InodeNumber(0)),))
        try:
            done = await self._client.mutate(operation)
        finally:
            leases.pending_mutations -= 1
        self.learn_changed(done.inodes, counters)
        return done

    async def append(self, file: FileData, payload: Sequence[bytes], *, durable: bool) -> Stored:
        """Append through the log and cache the result. Raises the same as `Client.call`."""
        counters, leases = self.sample_counters(), self._coherence.leases
        leases.pending_mutations += 1
        leases.watch.changed((file.number,))
        try:
            stored = await self._client.append(file, payload, durable=durable)
        finally:
            leases.pending_mutations -= 1
        self.learn_changed(stored.inodes, counters)
        return stored

    async def get_stored(self, number: InodeNumber) -> Inode:
        """Return an inode at a revision assigned by the daemon, not a speculative one. Raises as `get` does."""
        while (inode := await self.get(number)).changed >= SPECULATIVE:
            self.cache.drop(number)
        return inode

    def sample_counters(self) -> CacheCounters:
        """Sample the staleness counters. Call this before any request whose reply contains inodes."""
        return CacheCounters(self._dirty.completions, self.forgotten, self.cache.changes)

    async def current(self, fetched: Inode, counters: CacheCounters) -> Inode:
        """Return the inode from a reply, refetching it if a write has completed since. Raises as `get` does."""
        self.learn((fetched,), counters)
        if counters.completions == self._dirty.completions or not fetched.is_regular:
            return self.cache.newest(fetched)
        return await self.get(fetched.number)

    def is_uncertain(self, number: InodeNumber) -> bool:
        """Return whether a file has in-flight writes under a lease that is no longer trusted.

        The file must not be shown until they complete. They may have been stored long ago with only the reply delayed,
        and another mount may have overwritten or truncated the data since.
        """
        file = self._dirty.get(number)
        return file is not None and bool(file.lease and file.inflight_writes) and not self._coherence.trusts(number)

    def learn(self, inodes: Iterable[Inode], counters: CacheCounters) -> None:
        """Cache inodes from a reply, where they are cacheable and not stale."""
        coherence = self._coherence
        for inode in inodes:
            if not (coherence.exclusive or coherence.leases.seen(inode)):
                continue
            is_stale = counters.forgotten != self.forgotten or not coherence.may_keep(inode.number, counters.changes)
            if is_stale and self.cache.get(inode.number) is None:
                continue  # a cached version comes from a later request, and put() keeps the newer
            if not self.cache.is_older(inode.number, counters.changes):
                self.cache.put(inode)

    def learn_changed(self, inodes: Iterable[Inode], counters: CacheCounters) -> None:
        """Cache the inodes from the reply to a mutation.

        An inode with a later speculative change, which lacks this mutation, is dropped and refetched on demand.
        """
        inodes = tuple(inodes)
        for inode in inodes:
            if self.cache.is_older(inode.number, counters.changes):
                self.cache.drop(inode.number)
                self.forgotten += 1
        self.learn(inodes, counters)

    def confirm(self, inodes: Iterable[Inode], change: int) -> None:
        """Record that the daemon has applied a speculative change."""
        self.cache.confirm(inodes, change)

    def shown(self, inode: Inode) -> Inode:
        """Return an inode with its unstored size and timestamps applied."""
        file = self._dirty.get(inode.number)
        return inode if file is None else _overlaid(inode, file)

    def drop(self, number: InodeNumber) -> None:
        """Remove an inode from the cache."""
        self.cache.drop(number)

    def forget_all(self) -> None:
        """Invalidate all cached inodes."""
        self.cache.clear()
        self._recent.clear()
        self._read_only.clear()
        self.cache.changes += 1  # distinguishes replies to earlier requests from later ones
        self.forgotten += 1


def _overlaid(inode: Inode, file: DirtyFile) -> Inode:
    if file.mtime is None and not file.bytes:  # as after every first read
        return inode if file.atime is None else replace(inode, atime=file.atime)
    size = max(inode.size, file.end)
    mtime = inode.mtime if file.mtime is None else file.mtime  # as the daemon will store it, even if it moves backward
    return replace(
        inode,
        size=size,
        allocated=min(inode.allocated + file.bytes, max(size, inode.allocated)),
        mtime=mtime,
        ctime=max(inode.ctime, 0 if file.mtime is None else file.mtime),
        atime=inode.atime if file.atime is None else file.atime,
    )
