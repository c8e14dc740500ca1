"""The durable store: an ordered in-memory overlay of recent changes over a write-behind SQLite file.

All methods except write_flush(), write_replacement(), quick_check() and close() run on the owner's thread, and access
the disk only to read rows that are not in memory. A batch reaches the file atomically with its log index. Changes that
a crash loses from memory are replayed from the log.

A read consults four layers, newest first: `pending` (changes since the last flush), `flushed` (the last batch, while it
is written and then as a cache until the next flush), the read cache, and the file. A deleted key is None in the first
two layers and masks the rest. A cached value of a pending key is masked too, and is discarded when that batch begins to
flush. The file is not read for a name that the filter reports as absent.

The file's pages of a few small tables are cached too, until the next flush begins. Only the rows of `flushed` can
change in the file meanwhile, and those are masked.
"""

from collections.abc import Iterator, Sequence
from enum import Enum, auto
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Final, Self

from dwd.model.ids import LogIndex, VolumeId
from dwd.model.invariants import invariant
from dwd.model.units import MIB
from dwd.ports import StoreStatistics
from dwd.storage.metastore.name_filter import ENTRIES, NameFilter
from dwd.storage.metastore.row_cache import RowCache
from dwd.storage.metastore.row_overlay import RowOverlay
from dwd.storage.metastore.sqlite_file import SqliteFile

_CACHE_BYTES: Final = 24 * MIB  # about 80,000 inodes
_PAGE_ROWS: Final = 256  # rows that range() merges at a time: most directories fit, and it takes well under 1 ms
_POLLED_TABLES: Final = frozenset({b"K", b"M", b"N"})  # bricks, sessions and nodes, which periodic tasks read in full
_POLLED_PAGES_MAX: Final = 32


class _Flush(Enum):
    """Flush state. A flush is NONE -> BEGUN -> WRITTEN -> NONE; a replacement is NONE -> REPLACED -> NONE."""

    NONE = auto()
    BEGUN = auto()
    WRITTEN = auto()
    REPLACED = auto()


class SqliteStore:
    """The SQLite-backed state store. Implements ports.DurableStore."""

    def __init__(self, file: SqliteFile, volume: VolumeId) -> None:
        self._file = file
        self._volume = volume
        self._pending = RowOverlay()
        self._pending_bytes = 0
        self._flushed = RowOverlay()
        self._cache = RowCache(_CACHE_BYTES)
        self._polled_page = lru_cache(_POLLED_PAGES_MAX)(file.page)
        self._names = NameFilter(file.keys, ())
        self._flush = _Flush.NONE
        self._flush_index = self._applied = self._durable = file.applied_index
        self._inside_batch = False
        self._collected: dict[bytes, bytes | None] | None = None
        self._file_reads = self._flushes = self._flushed_rows = 0

    @classmethod
    def create(cls, path: Path, volume: VolumeId) -> None:
        """Create an empty store. Blocks. Raises VolumeMismatch if one exists, StoreFailed if the disk fails."""
        SqliteFile.create(path, volume)

    @classmethod
    def open(cls, path: Path, volume: VolumeId) -> Self:
        """Open a store as of its last durable batch. Blocks.

        Raises:
            CorruptStore: the file is missing, damaged or not a store.
            FormatTooNew: a newer version wrote it.
            VolumeMismatch: it belongs to another volume.
            DataBusy: another process has it open.
            StoreFailed: the disk failed.
        """
        return cls(SqliteFile.open(path, volume), volume)

    @property
    def applied_index(self) -> LogIndex:
        """The index of the last applied command."""
        return self._applied

    @property
    def durable_index(self) -> LogIndex:
        """The index of the last command whose effects are durable."""
        return self._durable

    @property
    def pending_rows(self) -> int:
        """The number of rows changed since the last flush began."""
        return len(self._pending)

    @property
    def pending_bytes(self) -> int:
        """The total size of the pending keys and values."""
        return self._pending_bytes

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        if key in self._pending.rows:
            return self._pending.rows[key]
        if key in self._flushed.rows:
            return self._flushed.rows[key]
        if self._names.is_absent(key):
            return None
        if key in self._cache:
            return self._cache.recall(key)
        self._file_reads += 1
        value = self._file.get(key)
        self._cache.remember(key, value)
        if value is None:
            self._names.missed(key)
        return value

    def get_once(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return each key's value or None, with one file query and without updating the cache."""
        pending, flushed = self._pending.rows, self._flushed.rows
        unchanged = [key for key in keys if key not in pending and key not in flushed]
        self._file_reads += len(unchanged)
        stored = self._file.get_all(unchanged)
        return [pending[key] if key in pending else flushed.get(key, stored.get(key)) for key in keys]

    def put(self, key: bytes, value: bytes | None) -> None:
        """Set a value; None removes it."""
        rows = self._pending.rows
        self._inside_batch = True
        if key in rows:
            self._pending_bytes += len(value or b"") - len(rows[key] or b"")
        else:
            self._pending_bytes += len(key) + len(value or b"")
            if key[:1] == ENTRIES:
                self._names.add(key)
        rows[key] = value
        if self._collected is not None:
            self._collected[key] = value

    def delete(self, key: bytes) -> None:
        """Delete a key. A missing key is not an error."""
        self.put(key, None)

    def range(self, start: bytes, end: bytes, limit: int = 0) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the rows with start <= key < end in key order, at most `limit` of them (0: all)."""
        rows = self._walk(start, end, min(limit, _PAGE_ROWS) or _PAGE_ROWS, reverse=False)
        return islice(rows, limit) if limit else rows

    def last(self, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        """Return the row with the greatest key in [start, end), or None."""
        return next(self._walk(start, end, 1, reverse=True), None)

    def count_durable(self, start: bytes, end: bytes, limit: int) -> int:
        """Count the rows of [start, end) as of the last flush, up to `limit`."""
        return self._file.count(start, end, limit)

    def collect(self, rows: dict[bytes, bytes | None] | None) -> None:
        """Record every later change in `rows` too, with None for a deletion. Pass None to stop recording."""
        self._collected = rows

    def mark_applied(self, index: LogIndex) -> None:
        """Record that all commands up to `index` are fully applied, so a batch may end here."""
        invariant(index >= self._applied, "K1", ("applied out of order", index, self._applied))
        self._applied = index
        self._inside_batch = False

    def begin_flush(self) -> bool:
        """Freeze the pending batch for write_flush(). Returns False if there is nothing to write."""
        invariant(self._flush is _Flush.NONE, "K2", f"one flush at a time: {self._flush}")
        invariant(
            not self._inside_batch,
            "K3",
            f"a batch must end at an applied index: rows were written after {self._applied}",
        )
        if self._applied == self._durable:
            return False
        self._flushed, self._pending, self._pending_bytes = self._pending, RowOverlay(), 0
        self._cache.discard(self._flushed.rows.keys())
        self._polled_page.cache_clear()
        if self._names.is_spent:
            self._names = NameFilter(self._file.keys, self._flushed.rows)
        self._flush_index = self._applied
        self._flush = _Flush.BEGUN
        return True

    def write_flush(self) -> None:
        """Write the frozen batch and its index durably. Blocks; call it from a worker thread.

        Raises:
            DiskFull: nothing was written; call cancel_flush().
            StoreFailed: the batch is not durable; the process must exit.
        """
        invariant(self._flush is _Flush.BEGUN, "K2", f"a flush must be written once, after it begins: {self._flush}")
        self._file.write(self._flushed.in_order(), self._flush_index)
        self._flush = _Flush.WRITTEN

    def cancel_flush(self) -> None:
        """Make the frozen batch pending again, beneath the changes made since."""
        invariant(self._flush is _Flush.BEGUN, "K2", f"only an unwritten flush can be canceled: {self._flush}")
        self._flushed.rows.update(self._pending.rows)
        self._pending, self._flushed = self._flushed, RowOverlay()
        self._pending_bytes = sum(len(key) + len(value or b"") for key, value in self._pending.rows.items())
        self._flush = _Flush.NONE

    def end_flush(self) -> None:
        """Record that the batch is durable and advance durable_index."""
        invariant(self._flush is _Flush.WRITTEN, "K2", f"a flush must be written before it ends: {self._flush}")
        self._durable = self._flush_index
        self._flushes += 1
        self._flushed_rows += len(self._flushed)
        self._flush = _Flush.NONE

    def write_replacement(self, path: str) -> None:
        """Replace the durable content with that of another file. Blocks; call it from a worker thread.

        Raises:
            CorruptStore, VolumeMismatch, FormatTooNew: the file is not a usable store of this volume; nothing changed.
            DiskFull: nothing changed.
            StoreFailed: the replacement is not durable; the process must exit.
        """
        invariant(self._flush is _Flush.NONE, "K2", f"no flush while the state is replaced: {self._flush}")
        self._flush_index = self._file.replace(Path(path), self._volume)
        self._flush = _Flush.REPLACED

    def end_replacement(self) -> None:
        """Complete a replacement: discard the overlays and caches, and adopt the new file's index."""
        invariant(self._flush is _Flush.REPLACED, "K2", f"a replacement must be written before it ends: {self._flush}")
        self._pending, self._pending_bytes, self._flushed = RowOverlay(), 0, RowOverlay()
        self._cache = RowCache(_CACHE_BYTES)
        self._polled_page.cache_clear()
        self._names = NameFilter(self._file.keys, ())
        self._applied = self._durable = self._flush_index
        self._inside_batch = False
        self._flush = _Flush.NONE

    def quick_check(self) -> list[str]:
        """Read the whole file and return any problems. Blocks; a flush may run concurrently."""
        return self._file.check()

    def close(self) -> None:
        """Close the file. Pending changes are dropped: flush first, or rely on log replay. Blocks."""
        self._file.close()

    def statistics(self) -> StoreStatistics:
        """Return an immutable snapshot."""
        return StoreStatistics(
            applied_index=self._applied,
            durable_index=self._durable,
            pending_rows=len(self._pending),
            pending_bytes=self._pending_bytes,
            cached_rows=len(self._cache),
            cached_bytes=self._cache.bytes_used,
            file_reads=self._file_reads,
            flushes=self._flushes,
            flushed_rows=self._flushed_rows,
        )

    def _walk(self, start: bytes, end: bytes, rows_max: int, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        """Yield rows page by page, resuming after the last key, so that changes between pages are safe."""
        while start < end:
            page, boundary = self._page(start, end, rows_max, reverse=reverse)
            yield from page
            if boundary is None:
                return
            start, end = (start, boundary) if reverse else (boundary + b"\0", end)
            rows_max = min(2 * rows_max, _PAGE_ROWS)

    def _page(
        self, start: bytes, end: bytes, rows_max: int, *, reverse: bool
    ) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """Merge the next rows of the three layers; return them and the key they are complete up to (None: all)."""
        file_page = self._polled_page if start[:1] in _POLLED_TABLES else self._file.page
        sources = (
            file_page(start, end, rows_max, reverse=reverse),
            self._flushed.page(start, end, rows_max, reverse=reverse),
            self._pending.page(start, end, rows_max, reverse=reverse),
        )
        merged: dict[bytes, bytes | None] = {}
        for rows in sources:
            merged.update(rows)
        keys = sorted(merged, reverse=reverse)
        boundaries = [rows[-1][0] for rows in sources if len(rows) == rows_max]
        boundary = None if not boundaries else max(boundaries) if reverse else min(boundaries)
        if boundary is not None:
            keys = keys[: keys.index(boundary) + 1]
        return [(key, value) for key in keys if (value := merged[key]) is not None], boundary
