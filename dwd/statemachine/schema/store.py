"""The storage interface of the namespace, implemented both in memory and on disk."""

from collections.abc import Iterator, Sequence
from typing import Protocol


class Store(Protocol):
    """An ordered map from bytes to bytes that holds the namespace state."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value for a key, or None."""

    def get_once(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return get() for each of a few hundred keys that will not be needed again soon."""

    def put(self, key: bytes, value: bytes) -> None:
        """Set a value."""

    def delete(self, key: bytes) -> None:
        """Remove a key if it exists."""

    def range(self, start: bytes, end: bytes, limit: int = 0) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows with start <= key < end in key order, at most `limit` of them (0: all).

        The store may be modified while the iterator is open; each row then appears with either its old or its new
        value. The iterator reads ahead by at most a few hundred rows and can be abandoned at no cost. To resume, start
        at the last key seen with a zero byte appended.
        """

    def last(self, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        """Return the row with the greatest key in [start, end), or None."""
