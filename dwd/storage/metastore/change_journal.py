"""The table `changes` of a large state store, which lists the keys that its recent transactions wrote (ADR 81).

Each transaction appends one row. Its position is the total size of all rows so far, and its token is random. Together
they are a *mark*, which names one state of one file and its copies. If a store still has the row of a mark, the later
rows list every key in which it differs from that state. Functions block, and raise sql_errors().
"""

import secrets
import sqlite3
import struct
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
import xxhash

from dwd.model.errors import CorruptStore
from dwd.model.units import MIB

STORE_BYTES_MIN: Final = 8 * MIB  # a smaller store is always copied in full
_SINCE_VERSION: Final = 8  # earlier releases would change the store without listing the keys
_STORE_SHARE: Final = 16  # the oldest rows are dropped beyond this fraction of the store
_MARK: Final = struct.Struct(">Q8s")
_ROW_BYTES: Final = 32  # besides the keys
_CREATE: Final = "CREATE TABLE changes (position INTEGER PRIMARY KEY, token BLOB, checksum BLOB, keys BLOB)"
_STATUS: Final = """
    SELECT (page_count - freelist_count) * page_size, EXISTS (SELECT 1 FROM sqlite_master WHERE name = 'changes')
    FROM pragma_page_count, pragma_freelist_count, pragma_page_size
"""
_APPEND: Final = "INSERT INTO changes VALUES (coalesce((SELECT max(position) FROM changes), 0) + ?, ?, ?, ?)"
_TRIM: Final = "DELETE FROM changes WHERE position < (SELECT max(position) FROM changes) - ?"


def record_changes(connection: sqlite3.Connection, keys: Sequence[bytes], version: int) -> None:
    """List the keys of the open transaction. Once a store has the table, every transaction must do so."""
    size, exists = connection.execute(_STATUS).fetchone()
    if not exists:
        if version < _SINCE_VERSION or size < STORE_BYTES_MIN:
            return
        connection.execute(_CREATE)
    listed = msgspec.msgpack.encode(keys)
    row = (_ROW_BYTES + len(listed), secrets.token_bytes(8), xxhash.xxh3_64_digest(listed), listed)
    connection.execute(_APPEND, row)
    connection.execute(_TRIM, (size // _STORE_SHARE,))


def current_mark(connection: sqlite3.Connection) -> bytes:
    """Return the mark of the state, which is empty if the store lists no changes."""
    if not connection.execute(_STATUS).fetchone()[1]:
        return b""
    row = connection.execute("SELECT position, token FROM changes ORDER BY position DESC LIMIT 1").fetchone()
    return _MARK.pack(*row) if row is not None and row[0] > 0 and isinstance(row[1], bytes) else b""


def position_of(mark: bytes) -> int:
    """Return the size of all changes up to a mark."""
    return int.from_bytes(mark[:8])


def has_mark(connection: sqlite3.Connection, mark: bytes) -> bool:
    """Return whether a store with the table descends from the state of a mark, and lists all changes since."""
    query = "SELECT 1 FROM changes WHERE position = ? AND token = ?"
    return len(mark) == _MARK.size and connection.execute(query, _MARK.unpack(mark)).fetchone() is not None


def keys_since(connection: sqlite3.Connection, mark: bytes) -> Iterator[list[bytes]]:
    """Yield the keys of each transaction after a mark. Raises CorruptStore if some are missing."""
    query = "SELECT position, checksum, keys FROM changes WHERE position > ? ORDER BY position"
    previous = position_of(mark)
    for position, checksum, listed in connection.execute(query, (previous,)):
        is_next = isinstance(listed, bytes) and position == previous + _ROW_BYTES + len(listed)
        if not is_next or xxhash.xxh3_64_digest(listed) != checksum:
            raise CorruptStore("the state store's list of changes is damaged")
        yield msgspec.msgpack.decode(listed, type=list[bytes])
        previous = position
