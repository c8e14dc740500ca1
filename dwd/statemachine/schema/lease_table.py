"""An in-memory index of table s by inode, consulted for every change and query from a mount."""

from bisect import bisect_right, insort
from collections import Counter
from collections.abc import Iterable

from dwd.model.ids import InodeNumber, LeaseId, SessionId
from dwd.statemachine.schema.records import InodeLeaseState, LeaseRecord


class LeaseTable:
    """All leases of the volume, derived from the store and kept in sync by dwd.statemachine.namespace.leases."""

    def __init__(self, records: Iterable[LeaseRecord]) -> None:
        self.by_id: dict[LeaseId, LeaseRecord] = {}
        self.recalled: set[LeaseId] = set()
        self.revoked: dict[LeaseId, SessionId] = {}
        self.named = 0  # total inodes named by all leases
        self._naming: dict[InodeNumber, tuple[LeaseId, ...]] = {}
        self._ranges: list[tuple[InodeNumber, LeaseId]] = []  # sorted by first number; ranges never overlap
        self._writing: Counter[SessionId] = Counter()  # write leases per holder
        self._by_session: dict[SessionId, dict[LeaseId, LeaseRecord]] = {}
        for record in records:
            self.put(record)

    def covering(self, number: InodeNumber) -> list[LeaseRecord]:
        """Return the leases that name an inode, and the lease under which it was created."""
        found = [self.by_id[lease] for lease in self._naming.get(number, ())]
        lender = self.lender(number)
        return found if lender is None else [*found, lender]

    def held_by(self, session: SessionId) -> list[LeaseRecord]:
        """Return a session's leases, in any state."""
        return list(self._by_session.get(session, {}).values())

    def shared_on(self, directory: InodeNumber) -> list[LeaseRecord]:
        """Return the shared leases on a directory."""
        named = (self.by_id[lease] for lease in self._naming.get(directory, ()))
        return [lease for lease in named if lease.reserved is not None]

    def lender(self, number: InodeNumber) -> LeaseRecord | None:
        """Return the lease that reserved an inode number, or None."""
        index = bisect_right(self._ranges, (number + 1,))
        record = self.by_id[self._ranges[index - 1][1]] if index else None
        return record if record is not None and number < record.end else None

    def has_other_writers(self, session: SessionId) -> bool:
        """Return whether another session holds a write lease, and so may have changes that are not in the state."""
        return len(self._writing) > (session in self._writing)

    def is_fenced(self, session: SessionId) -> bool:
        """Return whether a session has a revoked write lease that it has not returned yet."""
        return session in self.revoked.values()

    def put(self, record: LeaseRecord) -> None:
        """Add a lease or update its state. Its holder and the inodes it covers never change."""
        if record.id not in self.by_id:
            self._index(record)
        self.by_id[record.id] = self._by_session.setdefault(record.session, {})[record.id] = record
        if record.state is InodeLeaseState.RECALLED:
            self.recalled.add(record.id)
        else:
            self.recalled.discard(record.id)
        if record.state is InodeLeaseState.REVOKED:
            self.revoked[record.id] = record.session

    def _index(self, record: LeaseRecord) -> None:
        self.named += len(record.numbers)
        for number in record.numbers:
            self._naming[number] = (*self._naming.get(number, ()), record.id)
        if record.end:
            insort(self._ranges, (record.first, record.id))
        if record.writes:
            self._writing[record.session] += 1

    def remove(self, lease: LeaseId) -> None:
        """Remove a lease if it exists."""
        record = self.by_id.pop(lease, None)
        if record is None:
            return
        self.named -= len(record.numbers)
        del self._by_session[record.session][lease]
        if not self._by_session[record.session]:
            del self._by_session[record.session]
        self.recalled.discard(lease)
        self.revoked.pop(lease, None)
        for number in record.numbers:
            if others := tuple(lease_id for lease_id in self._naming.pop(number) if lease_id != lease):
                self._naming[number] = others
        if record.end:
            self._ranges.remove((record.first, lease))
        if record.writes:
            self._writing -= Counter((record.session,))
