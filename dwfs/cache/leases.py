"""The leases that this mount holds, and whether it may rely on them now (DESIGN D6, ADR 21). Pure, by a given clock.

What a lease *covers* is cached, and kept up with this mount's own changes. It is *trusted* for LEASE_TERM_S from when
the daemon was last asked which leases stand: none is revoked sooner. That is asked only while they are used, so a mount
that rests says nothing. While the daemon is asked for a change, others may see it before its answer is here: read
leases are not trusted then.

Bounds: _LEASES_MAX leases and _INODES_MAX inodes; the oldest leases are returned.
"""

import math
from collections.abc import Callable, Iterable
from typing import Final

import attrs

from dwd.model.ids import NO_LEASE, InodeNumber, LeaseId
from dwd.model.inode import Inode
from dwd.model.limits import LEASE_TERM_S
from dwd.namespace.commands import (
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
from dwfs.cache.wishes import Wishes

WRITE_IDLE_S: Final = 5.0  # then a write lease is returned: nobody is to wait for a mount that has finished
IDLE_S: Final = 60.0  # without a use of any: all are
_RENEWAL_S: Final = LEASE_TERM_S / 2  # before its end
_SHOWN_S: Final = 0.5  # for so long the kernel may keep attributes, if the term lasts: it counts from a little later
_LEASES_MAX: Final = 512
_INODES_MAX: Final = 49_152  # less than the inodes that are cached


@attrs.define(eq=False)
class Lease:
    """One that is held."""

    id: LeaseId
    writes: bool
    named: tuple[InodeNumber, ...]
    since: int  # the changes that had been made here when it came: what was asked for before may be older than it
    used: float  # to write, last
    first_number: InodeNumber  # of those that were lent with it
    numbers_end: InodeNumber
    next_number: InodeNumber = attrs.Factory(lambda self: self.first_number, takes_self=True)
    opened: set[InodeNumber] = attrs.field(factory=set)

    @property
    def made(self) -> range:
        """The numbers of what was made under it."""
        return range(self.first_number, self.next_number)


class Leases:
    """All of them, and which more are wished for."""

    def __init__(self, clock: Callable[[], float]) -> None:
        """`clock`: seconds; it goes on while the machine sleeps."""
        self.clock = clock
        self.wake: Callable[[], None] = lambda: None  # called when there is something to ask the daemon for
        self.wishes = Wishes()
        self.changes_asked = 0  # of the daemon, and not answered
        self.wants_renewal = False
        self._held: dict[LeaseId, Lease] = {}  # oldest first
        self._of: dict[InodeNumber, Lease] = {}  # the newest that covers it
        self._shown: dict[InodeNumber, float] = {}  # of those that are covered: until when the kernel has attributes
        self._until = -math.inf
        self._owed: dict[LeaseId, float] = {}  # are being returned, and may be write leases: until when they stand

    def __len__(self) -> int:
        """How many are held."""
        return len(self._held)

    def all(self) -> list[Lease]:
        """Those that are held, the oldest first."""
        return list(self._held.values())

    def find(self, lease: LeaseId) -> Lease | None:
        """One that is held."""
        return self._held.get(lease)

    def covers(self, number: InodeNumber, asked: float = math.inf) -> bool:
        """Whether an inode is leased, and was when it was asked for, after so many changes."""
        lease = self._of.get(number)
        return lease is not None and lease.since <= asked

    def is_written(self, number: InodeNumber) -> bool:
        """Whether it is a write lease that covers an inode."""
        return number in self._of and self._of[number].writes

    def is_unseen(self, number: InodeNumber) -> bool:
        """Whether an inode was made under a lease that is still held: no other mount knows of it."""
        lease = self._of.get(number)
        return lease is not None and number in lease.made

    def trusts(self, number: InodeNumber) -> bool:
        """Whether nobody has changed an inode unknown to this mount."""
        lease = self._of.get(number)
        return lease is not None and (lease.writes or not self.changes_asked) and self._is_in_term()

    def trusts_all(self, directory: InodeNumber) -> bool:
        """The same of a directory, and of each inode that is cached."""
        return not self.changes_asked and self.trusts(directory)

    def to_write(self, number: InodeNumber) -> Lease | None:
        """The lease under which an inode may be changed here now; it counts as used."""
        lease = self._of.get(number)
        if lease is None or not lease.writes or not self._is_in_term():
            return None
        lease.used = self.clock()
        return lease

    @property
    def may_be_fenced(self) -> bool:
        """Whether one that is being returned may be revoked: until it is back, the log refuses all that is foreseen."""
        return bool(self._owed) and min(self._owed.values()) <= self.clock()

    def made(self, lease: Lease) -> None:
        """The next number of a lease has an inode."""
        self._of[lease.next_number] = lease
        lease.next_number = InodeNumber(lease.next_number + 1)

    def open(self, number: InodeNumber) -> bool:
        """A file is opened; whether the kernel may keep its pages: one lease has covered it since it dropped them."""
        if not self.trusts(number):
            return False
        opened = self._of[number].opened
        is_known = number in opened
        opened.add(number)
        return is_known

    def lifetime(self, number: InodeNumber) -> float:
        """For how long the kernel may keep the attributes that it is given now."""
        now = self.clock()
        if not self.trusts(number) or now + _SHOWN_S > self._until:
            return 0.0
        self._shown[number] = self._until
        return _SHOWN_S

    def take_shown(self, numbers: list[InodeNumber]) -> list[InodeNumber]:
        """Those of these whose attributes the kernel may have still."""
        now = self.clock()
        return [number for number in numbers if self._shown.pop(number, now) > now]

    # What is wished for

    def seen(self, inode: Inode) -> bool:
        """The daemon has told of an inode; whether it is covered."""
        if inode.number in self._of:
            return True
        self.wishes.seen(inode, self.clock())
        self._wake_for_wishes()
        return False

    def write(self, number: InodeNumber) -> LeaseId:
        """Bytes are written to a file: the lease under which they may be held back."""
        lease = self.to_write(number)
        if lease is None:
            self._wish_to_write(number)
        return NO_LEASE if lease is None else lease.id

    def changed(self, operation: Operation) -> None:
        """The daemon was asked for a change."""
        match operation:
            case MakeNode(parent=parent):
                lease = self._of.get(parent)
                if lease is None or lease.next_number == lease.numbers_end:
                    self.wishes.changed(parent, self.clock(), makes=True)
            case Unlink(parent=parent) | RemoveDirectory(parent=parent) | Rename(parent=parent):
                if self.is_written(parent):
                    self.wishes.emptied(parent)
                self._wish_to_write(parent)
                if isinstance(operation, Rename):
                    self._wish_to_write(operation.new_parent)
            case (
                SetAttributes(number=number)
                | SetXattr(number=number)
                | RemoveXattr(number=number)
                | Link(parent=number)
            ):
                self._wish_to_write(number)
            case _:
                pass
        self._wake_for_wishes()

    def _wish_to_write(self, number: InodeNumber) -> None:
        if not self.is_written(number):
            self.wishes.changed(number, self.clock())
            self._wake_for_wishes()

    def _wake_for_wishes(self) -> None:
        if self.wishes:
            self.wake()

    # Coming and going

    def add(self, lease: Lease, asked_at: float) -> list[InodeNumber]:
        """One is granted. Returns those of its inodes that others may have changed since they were last trusted."""
        new = [number for number in lease.named if not (number in self._of and self._is_in_term())]
        if not self._held:
            self._until = asked_at + LEASE_TERM_S
        self._held[lease.id] = lease
        for number in lease.named:
            if lease.writes or not self.is_written(number):
                self._of[number] = lease
        return new

    def remove(self, lease: Lease) -> list[InodeNumber]:
        """One is relied on no more. Returns the inodes that are not covered now."""
        del self._held[lease.id]
        if lease.writes:
            self._owed[lease.id] = self._until
        covered = (*lease.named, *map(InodeNumber, lease.made))
        numbers = [number for number in covered if self._of.get(number) is lease]
        for number in numbers:
            del self._of[number]
        return numbers

    def owe(self, lease: LeaseId) -> None:
        """One is asked back whose grant never came here."""
        self._owed[lease] = -math.inf

    def returned(self, ids: Iterable[LeaseId]) -> None:
        """The daemon has these back."""
        for one in ids:
            self._owed.pop(one, None)

    def renewed(self, asked_at: float) -> None:
        """All that are held stood when the daemon was asked, or later."""
        self._until = asked_at + LEASE_TERM_S

    def spare(self) -> list[Lease]:
        """Those to return unasked: what is not used, and what is beyond the bounds."""
        now = self.clock()
        if now > self._until + IDLE_S:
            return self.all()
        spare: list[Lease] = []
        leases, inodes = len(self._held), len(self._of)
        for lease in self._held.values():
            if leases > _LEASES_MAX or inodes > _INODES_MAX or (lease.writes and now > lease.used + WRITE_IDLE_S):
                spare.append(lease)
                leases, inodes = leases - 1, inodes - len(lease.named) - len(lease.made)
        return spare

    def _is_in_term(self) -> bool:
        left = self._until - self.clock()
        if left < _RENEWAL_S and not self.wants_renewal:
            self.wants_renewal = True
            self.wake()
        return left > 0
