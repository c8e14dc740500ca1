"""A read-only view of the store as of a snapshot."""

import errno
import stat
from collections.abc import Iterator, Sequence
from heapq import merge
from itertools import islice

from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber, LogIndex
from dwd.model.inode import STUB, Inode
from dwd.model.partition_ids import partition_of
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.partition_rows import ranged_partition
from dwd.statemachine.schema.snapshot_table import VERSIONED_TABLES
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store import Store

_LAST = (1 << 64) - 1


class SnapshotStore:
    """A `Store` with a snapshot's inodes, entries, attributes and extents, and the current rows of other tables.

    Every read raises NamespaceRefusal(ESTALE) once the snapshot is deleted. A range must lie within one table and one
    partition, and the store must not change while it is read.
    """

    def __init__(self, live: State, volume_id: int) -> None:
        self._live = live
        self._volume_id = volume_id

    @property
    def _store(self) -> Store:
        if self._live.partitions.is_root and self._volume_id not in self._live.snapshots.by_volume_id:
            raise _deleted()
        return self._live.store

    def _index(self, key: bytes) -> LogIndex:
        """Return the log index at which the snapshot was created in the group that had a row at that time."""
        number = keys.number_of(key)
        if (found := self._live.snapshots_of(number).by_volume_id.get(self._volume_id)) is None:
            raise _deleted() if self._live.partitions.serves(partition_of(number)) else NamespaceRefusal(errno.EREMOTE)
        return found.changed

    def get(self, key: bytes) -> bytes | None:
        """Return the value for a key, or None."""
        raw, table = self._store.get(key), self._live.partitions
        if key[0] not in VERSIONED_TABLES:
            return raw
        if table.elsewhere and table.is_root and key[:1] == b"I" and ranged_partition(key) in table.elsewhere:
            return _stub(InodeNumber(keys.number_of(key)), raw)
        index = self._index(key)
        if raw is not None and _is_old(raw, index):
            return raw
        versions = self._store.range(keys.saved(key, index), keys.saved(key, _LAST), 1)
        return next((saved for _, saved in versions if _is_old(saved, index)), None)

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
        index = self._index(start)
        unchanged = (row for row in self._store.range(start, end) if _is_old(row[1], index))
        saved = filter(None, (_restored(row, index) for row in self._store.range(*keys.saved_between(start, end))))
        return islice(merge(unchanged, saved), limit or None)

    def last(self, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        """Return the row with the greatest key in [start, end), or None."""
        store = self._store
        unchanged = store.last(start, end)
        if start[0] not in VERSIONED_TABLES:
            return unchanged
        index = self._index(start)
        while unchanged is not None and not _is_old(unchanged[1], index):
            unchanged = store.last(start, unchanged[0])
        first, end = keys.saved_between(start if unchanged is None else unchanged[0], end)
        while (row := store.last(first, end)) is not None:
            if (restored := _restored(row, index)) is not None:
                return restored
            end = row[0]
        return unchanged


def _deleted() -> NamespaceRefusal:
    return NamespaceRefusal(errno.ESTALE, "the snapshot has been deleted")


def _is_old(raw: bytes, index: LogIndex) -> bool:
    return records.ANY.decode(raw).changed <= index


def _restored(row: tuple[bytes, bytes], index: LogIndex) -> tuple[bytes, bytes] | None:
    """Return the original of a saved row if the snapshot contains it."""
    key, until = keys.saved_fields(row[0])
    return (key, row[1]) if index <= until and _is_old(row[1], index) else None


def _stub(number: InodeNumber, current: bytes | None) -> bytes:
    """Return a stub for a partition's directory, whose versions are all in the group that has the partition now."""
    removed = Inode(LogIndex(0), number, stat.S_IFDIR, 2, 0, 0, 0, 0, 0, parent=ROOT)
    return records.INODE.encode(replace(removed if current is None else records.INODE.decode(current), device=STUB))


def snapshot_state(live: State, volume_id: int) -> State:
    """Return the state of a snapshot, for queries. Raises NamespaceRefusal(ESTALE) if there is no such snapshot."""
    has_tombstones = live.has_tombstones or any(live.store.range(b"o5", b"o6", 1))
    # A partition may arrive later, with tombstones that the snapshot contains.
    state = State(SnapshotStore(live, volume_id), assumes_tombstones=has_tombstones or live.partitions.in_use)
    state.store = state.all_rows  # `live` hides the partitions that are moving at the time of each read
    return state


def directory_versions(live: State, number: InodeNumber) -> Iterator[tuple[str, int, Inode]]:
    """Yield the name and the volume id of each snapshot that contains a directory, with its inode there."""
    for snapshot in live.snapshots_of(number).by_id.values():
        raw = SnapshotStore(live, snapshot.volume_id).get(keys.inode(number))
        if raw is not None and (inode := records.INODE.decode(raw)).is_directory and inode.links:
            yield snapshot.name, snapshot.volume_id, inode
