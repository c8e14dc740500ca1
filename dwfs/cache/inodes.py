"""LRU cache of inodes, as last reported by the daemon or as speculatively changed by this mount.

An inode's `changed` field orders the daemon's versions, so replies may arrive in any order. An unacknowledged local
change takes precedence over the reply to any earlier request. To detect this, local changes are numbered, each request
records the current number (`requested_at`), and each inode records the last change that touched it. Such an inode has a
`changed` of SPECULATIVE or more until the daemon reports the real value.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

import msgspec

from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwfs.cache.change_watch import ChangeWatch

INODES_MAX: Final = 65_536  # LRU eviction; about 30 MiB
_EVICT_DIVISOR: Final = 16  # evict 1/16 at once: finding a dict's first key is slow after many deletions at the front
SPECULATIVE: Final = 1 << 62  # greater than any real log index


class CacheCounters(msgspec.Struct, frozen=True, gc=False):
    """Counters sampled when a request is sent: completed writes, full invalidations and local changes."""

    completions: int
    forgotten: int
    changes: int


class InodeCache:
    """The cached inodes of a mount."""

    def __init__(self, inodes_max: int = INODES_MAX, watch: ChangeWatch | None = None) -> None:
        self._watch = watch or ChangeWatch()
        self._inodes: dict[InodeNumber, Inode] = {}
        self._inodes_max = inodes_max
        self._touched: dict[InodeNumber, int] = {}  # the last unacknowledged change of each inode
        self.changes = 0  # local changes so far
        self.sheds = 0  # evictions; anything read before the last one may be older than an evicted inode

    def __len__(self) -> int:
        """Return the number of cached inodes."""
        return len(self._inodes)

    def get(self, number: InodeNumber) -> Inode | None:
        """Return a cached inode, or None, and mark it most recently used."""
        inode = self._inodes.pop(number, None)
        if inode is not None:
            self._inodes[number] = inode
        return inode

    def revision(self, number: InodeNumber) -> int | None:
        """Return the `changed` field of a cached inode, or None."""
        inode = self._inodes.get(number)
        return None if inode is None else inode.changed

    def all_of(self, numbers: Iterable[InodeNumber]) -> list[Inode] | None:
        """Return several inodes, or None if any is not cached.

        The LRU order is unchanged, so that a tree walk does not evict the working set.
        """
        try:
            return list(map(self._inodes.__getitem__, numbers))
        except KeyError:
            return None

    def newest(self, inode: Inode) -> Inode:
        """Return the newer of this inode and its cached version."""
        known = self._inodes.get(inode.number, inode)
        return inode if known.changed < inode.changed else known

    def is_older(self, number: InodeNumber, requested_at: int) -> bool:
        """Return whether a reply to a request sent at change `requested_at` predates a local change to the inode."""
        return self._touched.get(number, 0) > requested_at

    def put(self, inode: Inode) -> None:
        """Cache an inode unless a newer version is cached. The caller has checked `is_older`."""
        if inode.device and inode.is_stub:
            return  # listed in place of a partition's directory while its group is unavailable
        known = self._inodes.pop(inode.number, None)
        if known is not None and inode.changed < known.changed < SPECULATIVE:
            inode = known
        self._set(inode)

    def put_all(self, inodes: Iterable[Inode]) -> None:
        """Cache several inodes."""
        for inode in inodes:
            self.put(inode)

    def put_speculative(self, inodes: Iterable[Inode], change: int) -> int:
        """Cache the speculative result of local change number `change`; return the latest log index that it hides."""
        revision = 0
        for inode in inodes:
            before = self._inodes.pop(inode.number, None)
            if before is not None and revision < before.changed < SPECULATIVE:
                revision = before.changed
            self._set(inode)
            self._touched[inode.number] = change
        return revision

    def confirm(self, inodes: Iterable[Inode], change: int) -> None:
        """Cache the daemon's result of a local change, skipping inodes evicted or changed again since."""
        for inode in inodes:
            if self._touched.get(inode.number) == change:
                del self._touched[inode.number]
                if inode.number in self._inodes:
                    self.put(inode)

    def void(self, inodes: Iterable[Inode], change: int) -> None:
        """Record that a local change did not take effect."""
        for inode in inodes:
            if self._touched.get(inode.number) == change:
                del self._touched[inode.number]

    def drop(self, number: InodeNumber) -> None:
        """Remove one inode from the cache."""
        self._inodes.pop(number, None)
        self._watch.changed((number,))

    def clear(self) -> None:
        """Remove all inodes from the cache."""
        self._inodes.clear()
        self._watch.all_changed()

    def _set(self, inode: Inode) -> None:
        self._inodes[inode.number] = inode
        if (watched := self._watch.watched.get(inode.number)) is not None and not _has_same_data(inode, watched):
            self._watch.on_change(inode.number)
        if len(self._inodes) > self._inodes_max:
            self.sheds += 1
            for number in list(islice(self._inodes, 1 + self._inodes_max // _EVICT_DIVISOR)):
                self.drop(number)


def _has_same_data(inode: Inode, stored: Inode) -> bool:
    return inode.changed < SPECULATIVE and (inode.content, inode.size) == (stored.content, stored.size)
