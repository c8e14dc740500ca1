"""An in-memory store for tests, simulation and overlays. Nothing in it outlives the process.

It behaves exactly like every other `Store`, as tests/contract/test_store.py verifies. Keys sort bytewise.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from sortedcontainers import SortedDict

_PAGE_ROWS: Final = 256  # rows copied at a time by range(), so that the map may change between pages


class MemoryStore:
    """An in-memory ordered map from bytes to bytes that implements `Store`."""

    def __init__(self) -> None:
        self._rows: SortedDict[bytes, bytes] = SortedDict()

    def get(self, key: bytes) -> bytes | None:
        """Return the value for a key, or None."""
        value: bytes | None = self._rows.get(key)
        return value

    def get_once(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value, or None, for each key."""
        return list(map(self.get, keys))

    def put(self, key: bytes, value: bytes) -> None:
        """Set a value."""
        self._rows[key] = value

    def delete(self, key: bytes) -> None:
        """Remove a key if it exists."""
        if key in self._rows:
            del self._rows[key]

    def range(self, start: bytes, end: bytes, limit: int = 0) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows with start <= key < end in key order, at most `limit` of them (0: all)."""
        rows = self._walk(start, end, min(limit, _PAGE_ROWS) or _PAGE_ROWS)
        return islice(rows, limit) if limit else rows

    def last(self, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        """Return the row with the greatest key in [start, end), or None."""
        if start >= end:
            return None
        key = next(self._rows.irange(start, end, (True, False), reverse=True), None)
        return None if key is None else (key, self._rows[key])

    def _walk(self, start: bytes, end: bytes, page_rows: int) -> Iterator[tuple[bytes, bytes]]:
        """Yield rows page by page, resuming after the last key so that concurrent changes are harmless."""
        while start < end:
            page = [(key, self._rows[key]) for key in islice(self._rows.irange(start, end, (True, False)), page_rows)]
            yield from page
            if len(page) < page_rows:
                return
            start = page[-1][0] + b"\0"
