"""The snapshots of a volume, as cached by `State`."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from typing import Final

from dwd.model.ids import LogIndex
from dwd.statemachine.schema.records import SnapshotRecord

VERSIONED_TABLES: Final = b"IDXE5"  # each key begins with an inode number


class SnapshotTable:
    """An immutable index of table z.

    A group other than the root group also has the records of the groups that its partitions came from.
    """

    def __init__(self, snapshots: Iterable[SnapshotRecord]) -> None:
        """Index snapshots, which must be ordered from oldest to newest."""
        self.by_id: Final = {snapshot.changed: snapshot for snapshot in snapshots}
        self._ids = list(self.by_id)
        self.latest: Final = self.by_id[self._ids[-1]] if self._ids else None
        self.by_volume_id: Final = {snapshot.volume_id: snapshot for snapshot in self.by_id.values()}
        self.by_partition: Final[dict[int, SnapshotTable]] = {}  # the cache of `State.snapshots_of`
        self._subsets: dict[tuple[int, ...], SnapshotTable] = {}

    def during(self, tenure: Sequence[int]) -> "SnapshotTable":
        """Return the snapshots that were created while a partition was in their group (`ArrivalRecord.tenure`)."""
        ids = tuple(index for index in self._ids if bisect_right(tenure, index) % 2)
        if ids not in self._subsets:
            self._subsets[ids] = SnapshotTable(self.by_id[index] for index in ids)
        return self._subsets[ids]

    def named(self, name: str) -> SnapshotRecord | None:
        """Return the snapshot with a name, or None."""
        return next((snapshot for snapshot in self.by_id.values() if snapshot.name == name), None)

    def last_before(self, index: int) -> LogIndex:
        """Return the id of the last snapshot created before a log index, or 0."""
        position = bisect_left(self._ids, index)
        return self._ids[position - 1] if position else LogIndex(0)

    def any_between(self, first: int, last: int) -> bool:
        """Return whether some snapshot's id is in [first, last]."""
        position = bisect_left(self._ids, first)
        return position < len(self._ids) and self._ids[position] <= last

    def between(self, first: int, last: int) -> list[LogIndex]:
        """Return the ids in [first, last]."""
        return self._ids[bisect_left(self._ids, first) : bisect_right(self._ids, last)]
