"""A read-only view of the store as of a snapshot."""

import errno
from collections.abc import Iterator, Sequence
from heapq import merge
from itertools import islice

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import LogIndex
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.snapshot_table import VERSIONED_TABLES
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store import Store

_LAST = (1 << 64) - 1


class SnapshotStore:
    """A `Store` with a snapshot's inodes, entries, attributes and extents, and the current rows of other tables.

    Every read raises NamespaceRefusal(ESTALE) once the snapshot is deleted. A range must lie within one table, and
    the store must not change while it is read.
    """

    def __init__(self, live: State, snapshot: LogIndex) -> None:
        self._live = live
        self._id = snapshot

    @property
    def _store(self) -> Store:
        if self._id not in self._live.snapshots.by_id:
            raise NamespaceRefusal(errno.ESTALE, "the snapshot has been deleted")
        return self._live.store

    def get(self, key: bytes) -> bytes | None:
        """Return the value for a key, or None."""
        raw = self._store.get(key)
        if key[0] not in VERSIONED_TABLES or (raw is not None and self._is_old(raw)):
            return raw
        versions = self._store.range(keys.saved(key, self._id), keys.saved(key, _LAST), 1)
        return next((saved for _, saved in versions if self._is_old(saved)), None)

    def get_once(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value, or None, for each key."""
        return list(map(self.get, keys))

    def put(self, key: bytes, value: bytes) -> None:  # noqa: ARG002 - required by Store
        """Raise NamespaceRefusal(EROFS)."""
        self.delete(key)

    def delete(self, key: bytes) -> None:  # noqa: ARG002 - required by Store
        """Raise NamespaceRefusal(EROFS)."""
        raise NamespaceRefusal(errno.EROFS)

    def range(self, start: bytes, end: bytes, limit: int = 0) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows with start <= key < end in key order, at most `limit` of them (0: all)."""
        if start[0] not in VERSIONED_TABLES:
            return self._store.range(start, end, limit)
        unchanged = (row for row in self._store.range(start, end) if self._is_old(row[1]))
        saved = filter(None, map(self._restored, self._store.range(*keys.saved_between(start, end))))
        return islice(merge(unchanged, saved), limit or None)

    def last(self, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        """Return the row with the greatest key in [start, end), or None."""
        store = self._store
        unchanged = store.last(start, end)
        if start[0] not in VERSIONED_TABLES:
            return unchanged
        while unchanged is not None and not self._is_old(unchanged[1]):
            unchanged = store.last(start, unchanged[0])
        first, end = keys.saved_between(start if unchanged is None else unchanged[0], end)
        while (row := store.last(first, end)) is not None:
            if (restored := self._restored(row)) is not None:
                return restored
            end = row[0]
        return unchanged

    def _is_old(self, raw: bytes) -> bool:
        return records.ANY.decode(raw).changed <= self._id

    def _restored(self, row: tuple[bytes, bytes]) -> tuple[bytes, bytes] | None:
        """Return the original of a saved row if this snapshot contains it."""
        key, until = keys.saved_fields(row[0])
        return (key, row[1]) if self._id <= until and self._is_old(row[1]) else None


def snapshot_state(live: State, snapshot: LogIndex) -> State:
    """Return the state of a snapshot, for queries. Raises NamespaceRefusal(ESTALE) if there is no such snapshot."""
    return State(SnapshotStore(live, snapshot))
