"""An in-memory index of tables f and k, with the decisions on lock requests that depend only on them."""

import errno
from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import TypeAlias

from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.file_lock import END_OF_FILE, FileLock, LockWait, find_conflict, with_lock
from dwd.model.ids import InodeNumber, LogIndex, SessionId
from dwd.model.limits import FILE_LOCKS_MAX, LOCKS_MAX
from dwd.statemachine.schema.commands import PutLocks
from dwd.statemachine.schema.records import LockHolderRecord, LockHolderState, LockRecord

_Owner: TypeAlias = tuple[SessionId, int]


class LockVerdict(IntEnum):
    """The result of a PutLocks."""

    GRANTED = 0
    CONTENDED = 1  # granted, and a request of another session can now proceed
    BLOCKED = 2
    CLOSING = 3  # blocked only by sessions that may be about to release their locks
    LOST = 4  # the locks that the session had granted by itself conflict with others, so it is fenced


class LockTable:
    """All file locks of the volume, derived from the store and kept in sync by dwd.statemachine.namespace.locks."""

    def __init__(self, records: Iterable[LockRecord] = (), holders: Iterable[LockHolderRecord] = ()) -> None:
        self.holders = {holder.session: holder for holder in holders}
        self.by_file: dict[InodeNumber, dict[SessionId, LockRecord]] = {}
        self.by_session: dict[SessionId, dict[InodeNumber, LockRecord]] = {}
        self.count = 0  # locks and waiting requests
        self._waiting: dict[tuple[InodeNumber, SessionId], LockRecord] = {}  # the records that have waits
        for record in records:
            self.put(record)

    def find(self, number: InodeNumber, session: SessionId) -> LockRecord | None:
        """Return a session's record for a file, or None."""
        return self.by_file.get(number, {}).get(session)

    def state_of(self, session: SessionId) -> LockHolderState:
        """Return the state of a session; one without locks is active."""
        holder = self.holders.get(session)
        return LockHolderState.ACTIVE if holder is None else holder.state

    def is_locked_by_others(self, number: InodeNumber, session: SessionId) -> bool:
        """Return whether another session holds or awaits a lock on a file."""
        return any(other != session for other in self.by_file.get(number, ()))

    def waiting(self) -> Iterable[LockRecord]:
        """Return the records that have waiting requests."""
        return self._waiting.values()

    def put(self, record: LockRecord) -> bool:
        """Replace a session's record for a file. Return False if it is empty and so is not kept."""
        self.remove(record.number, record.session)
        if not (record.held or record.waits or record.delegated):
            return False
        self.by_file.setdefault(record.number, {})[record.session] = record
        self.by_session.setdefault(record.session, {})[record.number] = record
        self.count += _weight(record)
        if record.waits:
            self._waiting[record.number, record.session] = record
        return True

    def remove(self, number: InodeNumber, session: SessionId) -> None:
        """Remove a session's record for a file, if there is one."""
        record = self.find(number, session)
        if record is None:
            return
        self.count -= _weight(record)
        self._waiting.pop((number, session), None)
        del self.by_file[number][session], self.by_session[session][number]
        if not self.by_file[number]:
            del self.by_file[number]
        if not self.by_session[session]:
            del self.by_session[session]

    def conflicts(
        self, number: InodeNumber, session: SessionId, wanted: FileLock, state: LockHolderState = LockHolderState.ACTIVE
    ) -> Iterator[tuple[LockRecord, FileLock]]:
        """Yield the conflicting locks of other sessions in the given state. A delegation conflicts with everything."""
        for record in self.by_file.get(number, {}).values():
            if record.session == session or self.state_of(record.session) is not state:
                continue
            if record.delegated:
                yield record, FileLock(0, wanted.is_flock, exclusive=True, start=0, end=END_OF_FILE)
            else:
                yield from ((record, lock) for lock in record.held if lock.excludes(wanted))

    def may_proceed(self, record: LockRecord) -> bool:
        """Return whether a record has a waiting request that no other session blocks."""
        return any(not any(self.conflicts(record.number, record.session, wait.lock)) for wait in record.waits)

    def decide(self, index: LogIndex, session: SessionId, op: PutLocks) -> tuple[LockRecord, LockVerdict]:
        """Return the record that results from a command, and whether its request is granted. Changes nothing.

        Raises:
            NamespaceRefusal: EDEADLK or ENOLCK.
        """
        record = LockRecord(index, op.number, session, op.held, op.waits, op.delegated, op.closing)
        if op.wanted is None:
            return record, LockVerdict.GRANTED
        lock = op.wanted.lock
        others = [other for other, _ in self.conflicts(op.number, session, lock)]
        is_blocked_locally = find_conflict(op.held, lock) is not None
        if not (others or is_blocked_locally):
            return self._within_limits(replace(record, held=with_lock(op.held, lock))), LockVerdict.GRANTED
        if not op.blocking:
            is_closing = not is_blocked_locally and all(other.closing for other in others)
            return record, LockVerdict.CLOSING if is_closing else LockVerdict.BLOCKED
        if op.wanted.is_posix and self._is_deadlock(record, lock):
            raise NamespaceRefusal(errno.EDEADLK)
        return self._within_limits(replace(record, waits=(*op.waits, op.wanted))), LockVerdict.BLOCKED

    def _within_limits(self, record: LockRecord) -> LockRecord:
        if _weight(record) > FILE_LOCKS_MAX or self.count >= LOCKS_MAX:
            raise NamespaceRefusal(errno.ENOLCK)
        return record

    def _is_deadlock(self, own: LockRecord, wanted: FileLock) -> bool:
        """Return whether the owners that block a request wait, directly or through others, for its owner."""
        waits: dict[_Owner, list[tuple[InodeNumber, LockWait]]] = {}
        for record in {**self._waiting, (own.number, own.session): own}.values():
            for wait in record.waits:
                if wait.is_posix:
                    waits.setdefault((record.session, wait.lock.owner), []).append((record.number, wait))
        pending = list(self._blockers(own, own.number, own.session, wanted))
        while pending:
            owner = pending.pop()
            if owner == (own.session, wanted.owner):
                return True
            for number, wait in waits.pop(owner, ()):
                pending.extend(self._blockers(own, number, owner[0], wait.lock))
        return False

    def _blockers(self, own: LockRecord, number: InodeNumber, session: SessionId, wanted: FileLock) -> set[_Owner]:
        records = self.by_file.get(number, {}) | ({own.session: own} if number == own.number else {})
        live = (record for record in records.values() if record is own or self._is_exact(record))
        owners = {(record.session, lock.owner) for record in live for lock in record.held if lock.excludes(wanted)}
        return owners - {(session, wanted.owner)}

    def _is_exact(self, record: LockRecord) -> bool:
        return not record.delegated and self.state_of(record.session) is LockHolderState.ACTIVE


def _weight(record: LockRecord) -> int:
    return len(record.held) + len(record.waits)
