"""Cache coherence: whether a mount may cache an inode, because it has exclusive access or a lease."""

from dwd.model.cluster_version import BASELINE
from dwd.model.ids import InodeNumber
from dwfs.cache.leases import Leases


class Coherence:
    """The caching state of one mount: exclusive or shared."""

    def __init__(self, leases: Leases) -> None:
        self.leases = leases
        self.watch = leases.watch
        self.exclusive = False
        self.version = BASELINE  # the cluster version
        self.has_trash = False
        self._period = 0

    @property
    def exclusive_period(self) -> int:
        """The number of the current exclusive period, starting at 1; 0 while the volume is shared.

        Anything that the kernel cached before this period and does not revalidate may be stale, such as the size and
        pages of an open file.
        """
        return self._period if self.exclusive else 0

    def period(self, number: InodeNumber) -> int:
        """Return a number that stays the same while no other mount can change an inode, or 0 if one can now."""
        if self.exclusive:
            return self._period
        return -self.leases.lease_of(number) if self.leases.trusts(number) else 0

    def trusts(self, number: InodeNumber) -> bool:
        """Return whether the cached state of an inode and its entries may be used to answer a request."""
        return self.exclusive or self.leases.trusts(number)

    def may_keep(self, number: InodeNumber, requested_at: int) -> bool:
        """Return whether no other mount can have changed an inode since a request sent at change `requested_at`."""
        return self.exclusive or self.leases.covers(number, requested_at)

    def welcome(self, *, exclusive: bool) -> None:
        """Start a new period, exclusive or shared. Other mounts may have changed the volume before it."""
        self.exclusive = exclusive
        self._period += 1
        self.watch.all_changed()

    def recall(self) -> None:
        """Give up exclusive access. From now on, only leased inodes are cached."""
        self.exclusive = False
        self.watch.all_changed()
