"""Table s in memory, by what each lease covers: every change and every query of a mount looks here."""

from bisect import bisect_right, insort
from collections import Counter
from collections.abc import Iterable

from dwd.model.ids import InodeNumber, LeaseId, SessionId
from dwd.namespace.records import LeaseRecord, LeaseStanding


class LeaseTable:
    """All leases of the volume. Derived from the store, and kept alike by who changes it (leases.py)."""

    def __init__(self, records: Iterable[LeaseRecord]) -> None:
        self.by_id: dict[LeaseId, LeaseRecord] = {}
        self.recalled: set[LeaseId] = set()
        self.revoked: dict[LeaseId, SessionId] = {}
        self.named = 0  # inodes, by all leases together
        self._naming: dict[InodeNumber, tuple[LeaseId, ...]] = {}
        self._ranges: list[tuple[InodeNumber, LeaseId]] = []  # by their first numbers; no two overlap
        self._writing: Counter[SessionId] = Counter()  # write leases, by their holders
        for record in records:
            self.put(record)

    def covering(self, number: InodeNumber) -> list[LeaseRecord]:
        """The leases that name an inode, and the one that it was made under."""
        found = [self.by_id[one] for one in self._naming.get(number, ())]
        lender = self.lender(number)
        return found if lender is None else [*found, lender]

    def lender(self, number: InodeNumber) -> LeaseRecord | None:
        """The lease with which this number was lent."""
        behind = bisect_right(self._ranges, (number + 1,))
        record = self.by_id[self._ranges[behind - 1][1]] if behind else None
        return record if record is not None and number < record.end else None

    def has_other_writers(self, session: SessionId) -> bool:
        """Whether another session may know more than the state."""
        return len(self._writing) > (session in self._writing)

    def is_fenced(self, session: SessionId) -> bool:
        """Whether a session has lost a write lease, and has not returned it yet."""
        return session in self.revoked.values()

    def put(self, record: LeaseRecord) -> None:
        """Keep a lease, or how it stands now: whose it is and what it covers never change."""
        if record.id not in self.by_id:
            self._index(record)
        self.by_id[record.id] = record
        if record.standing is LeaseStanding.RECALLED:
            self.recalled.add(record.id)
        else:
            self.recalled.discard(record.id)
        if record.standing is LeaseStanding.REVOKED:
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
        """Forget a lease, if it is there."""
        record = self.by_id.pop(lease, None)
        if record is None:
            return
        self.named -= len(record.numbers)
        self.recalled.discard(lease)
        self.revoked.pop(lease, None)
        for number in record.numbers:
            if others := tuple(one for one in self._naming.pop(number) if one != lease):
                self._naming[number] = others
        if record.end:
            self._ranges.remove((record.first, lease))
        if record.writes:
            self._writing -= Counter((record.session,))
