"""A hash of the rows that apply has written since a window of the log began.

Replicas flush at different entries, so their batches cannot be compared. Rows are collected beside them instead, and
hashed now and then, at the same entries everywhere: by key, and as they are by then. So the order of a command's writes
does not count, and a row that every command changes costs once.
"""

from typing import Final

import msgspec
from xxhash import xxh3_64_digest, xxh3_128

from dwd.ports import DurableStore

_VERSION_BYTES: Final = 8
_encoder: Final = msgspec.msgpack.Encoder()


class RowHashes:
    """Of one replica. A hash begins with a mark of the program's version: another may write the same in other bytes."""

    def __init__(self, store: DurableStore, version: str) -> None:
        self._store = store
        self._version = xxh3_64_digest(version.encode())
        self._rows: dict[bytes, bytes | None] = {}  # since the last fold()
        self._hash: xxh3_128 | None = None  # None: the beginning of the window was missed

    def begin(self) -> None:
        """The next entry is the first of a window."""
        self._hash = xxh3_128()
        self._store.collect(self._rows)

    def forget(self) -> None:
        """Nothing is collected until the next window."""
        self._hash = None
        self._rows.clear()
        self._store.collect(None)

    def fold(self) -> bytes:
        """What the window has come to so far; empty: not known."""
        if self._hash is None:
            return b""
        keys = sorted(self._rows)  # quicker than sorting pairs
        self._hash.update(_encoder.encode((keys, list(map(self._rows.get, keys)))))
        self._rows.clear()
        return self._version + self._hash.digest()


def are_comparable(one: bytes, other: bytes) -> bool:
    """Whether both are known, and of one version."""
    return bool(one) and one[:_VERSION_BYTES] == other[:_VERSION_BYTES]
