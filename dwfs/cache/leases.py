"""The leases held by this mount and their validity (ADR 21). Pure; the clock is injected.

Inodes that a lease *covers* are cached and updated with this mount's own changes. A lease is *trusted* for LEASE_TERM_S
from the last renewal request, because the daemon revokes none sooner. Leases are renewed only while in use, so an idle
mount sends nothing. Read leases are not trusted while a mutation is outstanding, because other mounts may see its
effect before the reply arrives.

Beyond _LEASES_MAX leases or _INODES_MAX inodes, the oldest leases are returned.
"""

import math
from collections.abc import Callable, Iterable
from typing import Final

import attrs

from dwd.model.ids import NO_LEASE, InodeNumber, LeaseId
from dwd.model.inode import Inode
from dwd.model.limits import LEASE_TERM_S
from dwd.statemachine.schema.commands import (
    Link,
    MakeNode,
    Operation,
    RemoveDirectory,
    RemoveXattr,
    Rename,
    SetAttributes,
    SetXattr,
    Unlink,
)
from dwfs.cache.change_watch import ChangeWatch
from dwfs.cache.lease_policy import LeasePolicy

WRITE_IDLE_S: Final = 5.0  # an idle write lease is then returned, so that no mount waits for one that has finished
IDLE_S: Final = 60.0  # all leases are returned if none is used for this long
_RENEWAL_S: Final = LEASE_TERM_S / 2  # renew this long before expiry
KERNEL_S: Final = 1.0  # the kernel's timeout, if the term allows; also the longest that it can delay a recall
_LEASES_MAX: Final = 2048
_INODES_MAX: Final = 49_152  # below the capacity of the inode cache
_LOW_WATER_FRACTION: Final = 15 / 16  # of those limits, once one is exceeded


@attrs.define(eq=False)
class Lease:
    """A lease held by this mount."""

    id: LeaseId
    writes: bool
    named: tuple[InodeNumber, ...]
    since: int  # local change number at the grant; replies to earlier requests may predate the lease
    used: float  # when it was last used to write
    first_number: InodeNumber  # start of the inode numbers lent with it
    numbers_end: InodeNumber
    next_number: InodeNumber = attrs.Factory(lambda self: self.first_number, takes_self=True)
    opened: set[InodeNumber] = attrs.field(factory=set)
    requested_at: float = -math.inf  # when it was requested
    uses: int = 0  # the named inodes for which no newer lease has replaced it
    directory: InodeNumber | None = None  # of a shared lease, which covers only the files created under it

    @property
    def made(self) -> range:
        """The numbers of the inodes created under this lease."""
        return range(self.first_number, self.next_number)


class Leases:
    """The table of held leases, with the policy for requesting more."""

    def __init__(self, clock: Callable[[], float]) -> None:
        """Create an empty table. `clock` returns seconds and must keep running during suspend."""
        self.clock = clock
        self.wake: Callable[[], None] = lambda: None  # called when a lease request or renewal is due
        self.policy = LeasePolicy()
        self.watch: Final = ChangeWatch()
        self.pending_mutations = 0  # outstanding mutations
        self.wants_renewal = False
        self._held: dict[LeaseId, Lease] = {}  # oldest first
        self._by_inode: dict[InodeNumber, Lease] = {}  # the newest lease covering each inode
        self.shared: dict[InodeNumber, Lease] = {}  # by directory
        self._expires_at = -math.inf
        self._returning: dict[LeaseId, float] = {}  # expiry of possible write leases that are being returned

    def __len__(self) -> int:
        """Return the number of held leases."""
        return len(self._held)

    def all(self) -> list[Lease]:
        """Return the held leases, oldest first."""
        return list(self._held.values())

    def find(self, lease: LeaseId) -> Lease | None:
        """Return a held lease by id, or None."""
        return self._held.get(lease)

    def covers(self, number: InodeNumber, requested_at: float = math.inf) -> bool:
        """Return whether an inode is leased, and already was when a request was sent at change `requested_at`."""
        lease = self._by_inode.get(number)
        return lease is not None and lease.since <= requested_at

    def is_written(self, number: InodeNumber) -> bool:
        """Return whether a write lease covers an inode."""
        return number in self._by_inode and self._by_inode[number].writes

    def lease_of(self, number: InodeNumber) -> LeaseId:
        """Return the lease that covers an inode, or NO_LEASE."""
        return self._by_inode[number].id if number in self._by_inode else NO_LEASE

    def write_lease_of(self, number: InodeNumber) -> LeaseId:
        """Return the write lease that covers an inode, or NO_LEASE."""
        return self._by_inode[number].id if self.is_written(number) else NO_LEASE

    def is_unseen(self, number: InodeNumber) -> bool:
        """Return whether an inode was created under a lease still held, so that no other mount knows of it."""
        lease = self._by_inode.get(number)
        return lease is not None and number in lease.made

    def trusts(self, number: InodeNumber) -> bool:
        """Return whether a valid lease guarantees that the cached state of an inode is current."""
        lease = self._by_inode.get(number)
        return lease is not None and (lease.writes or not self.pending_mutations) and self._is_in_term()

    def is_valid(self, number: InodeNumber) -> bool:
        """Return whether an inode is leased and the term has not ended."""
        return number in self._by_inode and self._is_in_term()

    def valid_until(self, number: InodeNumber) -> float:
        """Return when an inode's lease must have been renewed."""
        return self._expires_at if self.is_valid(number) else -math.inf

    def valid_shared(self, directory: InodeNumber) -> Lease | None:
        """Return the shared lease on a directory if it is trusted, by the rule for read leases."""
        lease = self.shared.get(directory)
        return lease if lease is not None and not self.pending_mutations and self._is_in_term() else None

    @property
    def is_expired(self) -> bool:
        """Whether the held leases, and any that is added to them, must be renewed before they are trusted."""
        return bool(self._held) and self._expires_at <= self.clock()

    @property
    def is_full(self) -> bool:
        """Whether further leases will displace held ones."""
        return (
            len(self._held) > _LOW_WATER_FRACTION**2 * _LEASES_MAX
            or len(self._by_inode) > _LOW_WATER_FRACTION**2 * _INODES_MAX
        )

    @property
    def is_over_limit(self) -> bool:
        """Whether some leases must be returned."""
        return len(self._held) > _LEASES_MAX or len(self._by_inode) > _INODES_MAX

    def trusts_all(self, directory: InodeNumber) -> bool:
        """Return whether the cached state of a directory and of every cached inode is current."""
        return not self.pending_mutations and self.trusts(directory)

    def to_write(self, number: InodeNumber) -> Lease | None:
        """Return the valid write lease on an inode and mark it used, or return None."""
        lease = self._by_inode.get(number)
        if lease is None or not lease.writes or not self._is_in_term():
            return None
        lease.used = self.clock()
        return lease

    @property
    def may_be_fenced(self) -> bool:
        """Whether a lease being returned may have been revoked.

        Until a revoked lease is returned, the log refuses all speculative changes.
        """
        return bool(self._returning) and min(self._returning.values()) <= self.clock()

    def made(self, lease: Lease) -> None:
        """Record that the lease's next inode number has been used."""
        self._by_inode[lease.next_number] = lease
        lease.next_number = InodeNumber(lease.next_number + 1)

    def open(self, number: InodeNumber) -> bool:
        """Record an open; return whether the kernel may keep the file's cached pages.

        It may if the same lease has covered the file since the pages were last dropped.
        """
        if not self.trusts(number):
            return False
        opened = self._by_inode[number].opened
        is_known = number in opened
        opened.add(number)
        return is_known

    def lifetime(self, number: InodeNumber) -> float:
        """Return how long the kernel may cache an inode."""
        return max(0.0, min(KERNEL_S, self._expires_at - self.clock())) if self.trusts(number) else 0.0

    # Deciding which leases to request

    def seen(self, inode: Inode) -> bool:
        """Record that the daemon reported an inode; return whether a lease covers it."""
        if inode.number in self._by_inode:
            return True
        self.policy.seen(inode, self.clock())
        self._wake_if_wanted()
        return False

    def is_uncontended(self, number: InodeNumber) -> bool:
        """Return whether an inode should be leased at its first use."""
        return self.policy.is_uncontended(number, self.clock())

    def want_read(self, number: InodeNumber) -> None:
        """Request a read lease in the background."""
        self.policy.read(number)
        self.wake()

    def write(self, number: InodeNumber) -> LeaseId:
        """Record a write to a file; return the lease under which it may be buffered, or NO_LEASE."""
        lease = self.to_write(number)
        if lease is None:
            self._want_write(number)
        return NO_LEASE if lease is None or self.may_be_fenced else lease.id

    def changed(self, operation: Operation) -> None:
        """Record a mutation that was sent to the daemon synchronously."""
        match operation:
            case MakeNode(parent=parent):
                lease = self._by_inode.get(parent)
                if lease is None or lease.next_number == lease.numbers_end:
                    self.policy.changed(parent, self.clock(), entry=True, makes=True)
            case Unlink(parent=parent) | RemoveDirectory(parent=parent) | Rename(parent=parent):
                self._want_write(parent, entry=True)
                if isinstance(operation, Rename) and operation.new_parent != parent:
                    self._want_write(operation.new_parent, entry=True)
            case (
                SetAttributes(number=number)
                | SetXattr(number=number)
                | RemoveXattr(number=number)
                | Link(parent=number)
            ):
                self._want_write(number)
            case _:
                pass
        self._wake_if_wanted()

    def _want_write(self, number: InodeNumber, *, entry: bool = False) -> None:
        if not self.is_written(number):
            self.policy.changed(number, self.clock(), entry=entry)
            self._wake_if_wanted()

    def _wake_if_wanted(self) -> None:
        if self.policy:
            self.wake()

    # Adding and removing leases

    def add(self, lease: Lease, requested_at: float) -> list[InodeNumber]:
        """Add a granted lease; return its inodes that other mounts may have changed since last trusted."""
        new = [number for number in lease.named if not (number in self._by_inode and self._is_in_term())]
        self._expires_at = min(self._expires_at if self._held else math.inf, requested_at + LEASE_TERM_S)
        self._held[lease.id], lease.requested_at = lease, requested_at
        for number in lease.named:
            older = self._by_inode.get(number)
            if older is None or lease.writes or not older.writes:
                self._by_inode[number] = lease
                lease.uses += 1
                if older is not None:
                    older.uses -= 1
        if lease.directory is not None:
            self.shared[lease.directory] = lease
        self.policy.granted(lease.named, writes=lease.writes)
        return new

    def remove(self, lease: Lease) -> list[InodeNumber]:
        """Stop relying on a lease; return the inodes that are no longer covered."""
        del self._held[lease.id]
        if lease.directory is not None and self.shared.get(lease.directory) is lease:
            del self.shared[lease.directory]
        if lease.writes:
            self._returning[lease.id] = self._expires_at
        covered = (*lease.named, *map(InodeNumber, lease.made))
        numbers = [number for number in covered if self._by_inode.get(number) is lease]
        for number in numbers:
            del self._by_inode[number]
        self.watch.changed(numbers)
        return numbers

    def owe(self, lease: LeaseId) -> None:
        """Record the recall of a lease whose grant this mount never received."""
        self._returning[lease] = -math.inf

    def returned(self, ids: Iterable[LeaseId]) -> None:
        """Record that the daemon has acknowledged the return of these leases."""
        for lease in ids:
            self._returning.pop(lease, None)

    def renewed(self, requested_at: float) -> None:
        """Extend the term of all held leases, which were still valid at `requested_at` or later."""
        self._expires_at = requested_at + LEASE_TERM_S

    def spare(self) -> list[Lease]:
        """Return the leases to give back voluntarily: idle and replaced ones, and those over the limits."""
        now = self.clock()
        if now > self._expires_at + IDLE_S:
            return self.all()
        spare: list[Lease] = []
        leases, inodes = len(self._held), len(self._by_inode)
        fraction = _LOW_WATER_FRACTION if self.is_over_limit else 1
        for lease in self._held.values():
            is_unused = now > lease.used + WRITE_IDLE_S if lease.writes else not lease.uses
            if is_unused or leases > fraction * _LEASES_MAX or inodes > fraction * _INODES_MAX:
                spare.append(lease)
                leases, inodes = leases - 1, inodes - len(lease.named) - len(lease.made)
        return spare

    def _is_in_term(self) -> bool:
        remaining_s = self._expires_at - self.clock()
        if remaining_s < _RENEWAL_S and not self.wants_renewal:
            self.wants_renewal = True
            self.wake()
        return remaining_s > 0
