"""The rows that make up a partition, and a view of a store that hides those of some partitions."""

from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Final

from dwd.model.invariants import invariant
from dwd.model.partition_ids import inode_in, partition_of, segment_in, segment_partition
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.partition_table import PartitionTable
from dwd.statemachine.schema.store import Store

_BY_INODE: Final = frozenset(b"0 1 2 3 5 7 B D E I J O P X f j o5 oD oE oI oX ri".split())  # key prefixes
_BY_SEGMENT: Final = frozenset(b"G S T u".split())
_PREFIXES: Final = sorted(_BY_INODE | _BY_SEGMENT)
_QUOTAS: Final = ord("g")
_UNNAMED: Final = ord("t")


def ranges_of(partition: int) -> list[tuple[bytes, bytes]]:
    """Return the key ranges of a partition in key order. For its other rows, see scattered_rows()."""
    return [_range(prefix, partition) for prefix in _PREFIXES]


def _range(prefix: bytes, partition: int) -> tuple[bytes, bytes]:
    first = inode_in(partition, 0) if prefix in _BY_INODE else segment_in(partition)
    return prefix + first.to_bytes(8, "big"), prefix + (first + inode_in(1, 0)).to_bytes(8, "big")


def _prefix(key: bytes) -> bytes:
    return key[:2] if key[:1] in b"or" else key[:1]


def ranged_partition(key: bytes) -> int:
    """Return the partition in whose ranges a key lies, or 0."""
    prefix = _prefix(key)
    if len(key) < len(prefix) + 8:
        return 0
    number = keys.number_of(key[len(prefix) - 1 :])
    if prefix in _BY_INODE:
        return partition_of(number)
    return segment_partition(number) if prefix in _BY_SEGMENT else 0


def row_partition(key: bytes, value: bytes) -> int:
    """Return the partition that a row belongs to, or 0."""
    if key[0] == _QUOTAS:
        return partition_of(records.QUOTA.decode(value).directory)
    if key[0] == _UNNAMED and key != keys.UNNAMED_COUNT:
        return partition_of(keys.unnamed_fields(key)[1])
    return ranged_partition(key)


def scattered_rows(store: Store, partition: int) -> list[tuple[bytes, bytes]]:
    """Return the quotas and unnamed files of a partition. Both tables are small, and neither is keyed by inode."""
    rows = chain(store.range(*keys.table(b"g")), store.range(*keys.unnamed_of(None)))
    return [row for row in rows if row_partition(*row) == partition]


def stub_keys(table: PartitionTable, partition: int) -> tuple[bytes, ...]:
    """Return, in order, the keys that stay in the root group: the inode, protection and pin of its stub."""
    record = table.by_id[partition]
    if record.removed or not table.is_root:
        return ()
    return tuple(key(record.root) for key in (keys.inode, keys.conversion, keys.policy, keys.arrival, keys.seal))


class VisibleRows:
    """A `Store` without the rows of the partitions that are arriving or leaving.

    Repair, compaction and garbage collection therefore never act on a partial or outdated copy. The rows of a stub stay
    visible, because an entry refers to it.
    """

    def __init__(self, store: Store, table: PartitionTable) -> None:
        self._store = store
        self._hidden = frozenset(table.hidden)
        self._stubs = {partition: stub_keys(table, partition) for partition in self._hidden}

    def _hides(self, key: bytes, value: bytes) -> bool:
        partition = row_partition(key, value)
        return partition in self._hidden and key not in self._stubs[partition]

    def get(self, key: bytes) -> bytes | None:
        """Return the value for a key, or None."""
        value = self._store.get(key)
        return None if value is None or self._hides(key, value) else value

    def get_once(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value, or None, for each key."""
        rows = zip(keys, self._store.get_once(keys), strict=True)
        return [None if value is None or self._hides(key, value) else value for key, value in rows]

    def put(self, key: bytes, value: bytes) -> None:
        """Set a value."""
        invariant(not self._hides(key, value), "N15", key)
        self._store.put(key, value)

    def delete(self, key: bytes) -> None:
        """Remove a key if it exists and is visible."""
        partition = ranged_partition(key)
        if partition not in self._hidden or key in self._stubs[partition]:
            self._store.delete(key)

    def range(self, start: bytes, end: bytes, limit: int = 0) -> Iterator[tuple[bytes, bytes]]:
        """Yield the visible rows with start <= key < end in key order, at most `limit` of them (0: all)."""
        if start[:1] in {b"g", b"t"}:
            rows = (row for row in self._store.range(start, end) if not self._hides(*row))
        else:
            rows = (row for part in self._visible(start, end) for row in self._store.range(*part, limit))
        return islice(rows, limit or None)

    def last(self, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        """Return the visible row with the greatest key in [start, end), or None."""
        return next(filter(None, (self._store.last(*part) for part in reversed(self._visible(start, end)))), None)

    def _visible(self, start: bytes, end: bytes) -> list[tuple[bytes, bytes]]:
        """Return the parts of a key range that are not hidden."""
        own = ranged_partition(start)
        if own and own not in self._hidden and end <= _range(_prefix(start), own)[1]:
            return [(start, end)]
        parts = []
        for prefix in [prefix for prefix in _PREFIXES if start[: len(prefix)] <= prefix < end]:
            for partition in sorted(self._hidden):
                first, after = _range(prefix, partition)
                parts.append((start, min(end, first)))
                stubs = (key for key in self._stubs[partition] if first <= key < after)
                parts += ((max(start, stub), min(end, stub + b"\0")) for stub in stubs)
                start = max(start, after)
        return [(first, after) for first, after in (*parts, (start, end)) if first < after]


class ChangedRows:
    """The keys in a partition's ranges that were written since they were last taken. It is not replicated."""

    def __init__(self, attempt: int, keys_max: int) -> None:
        self.attempt = attempt
        self.keys: dict[bytes, None] = {}  # oldest first
        self.has_overflowed = False
        self._keys_max = keys_max

    def note(self, key: bytes) -> None:
        """Record a write."""
        if not self.has_overflowed:
            self.keys[key] = None
            if len(self.keys) > self._keys_max:
                self.keys, self.has_overflowed = {}, True
