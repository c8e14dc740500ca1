"""Cache coherence: what may be cached, for how long, and when the kernel's copies expire.

While the mount has exclusive access to the volume, the kernel may cache replies for CACHE_LIFETIME_S. After a recall
nothing new is cached, and the recall is acknowledged once everything handed out earlier has expired.

On a shared volume, dwfs caches what its leases cover, and the kernel caches only attributes. Attributes can be
invalidated at any time. A directory entry cannot be while its directory is locked by a call, and that call may be
waiting for a mount that is waiting for this one.
"""

from typing import Final

from dwd.model.cluster_version import BASELINE
from dwd.model.ids import InodeNumber
from dwfs.cache.leases import Leases

# for the kernel's entries, negative entries and attributes; bounds the duration of a recall
CACHE_LIFETIME_S: Final = 5.0


class Coherence:
    """The caching state of one mount: exclusive or shared. Times are monotonic seconds."""

    def __init__(self, leases: Leases) -> None:
        self.leases = leases
        self.exclusive = False
        self.version = BASELINE  # the cluster version
        self._spells = 0
        self._expires = 0.0

    @property
    def spell(self) -> int:
        """The number of the current exclusive period, starting at 1; 0 while the volume is shared.

        Anything that the kernel cached before this period and does not revalidate may be stale, such as the size and
        pages of an open file.
        """
        return self._spells if self.exclusive else 0

    def period(self, number: InodeNumber) -> int:
        """Return a number that stays the same while no other mount can change an inode, or 0 if one can now."""
        if self.exclusive:
            return self._spells
        return -self.leases.lease_of(number) if self.leases.trusts(number) else 0

    def trusts(self, number: InodeNumber) -> bool:
        """Return whether the cached state of an inode and its entries may be used to answer a request."""
        return self.exclusive or self.leases.trusts(number)

    def may_keep(self, number: InodeNumber, asked: int) -> bool:
        """Return whether no other mount can have changed an inode since a request sent at change `asked`."""
        return self.exclusive or self.leases.covers(number, asked)

    def lifetime(self, now: float) -> float:
        """Return how long the kernel may cache a reply given now, and record its expiry."""
        if not self.exclusive:
            return 0.0
        self._expires = now + CACHE_LIFETIME_S
        return CACHE_LIFETIME_S

    def welcome(self, *, exclusive: bool) -> None:
        """Start a new period, exclusive or shared. Other mounts may have changed the volume before it."""
        self.exclusive = exclusive
        self._spells += 1

    def recall(self) -> None:
        """Give up exclusive access. From now on, only leased inodes are cached."""
        self.exclusive = False

    def expires(self) -> float:
        """Return the time by which everything that the kernel was allowed to cache has expired."""
        return self._expires
