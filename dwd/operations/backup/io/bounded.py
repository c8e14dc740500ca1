"""A set and a thread pool whose memory use does not grow with the size of a backup."""

import secrets
import sqlite3
import tempfile
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final, TypeVar

from dwd.codec.encryption import KEY_BYTES, SecretKey
from dwd.model.errors import Fault
from dwd.model.units import MIB
from dwd.storage.metastore.sqlite_connection import SALT_BYTES, connect, sql_errors

_THREADS: Final = 6
_PENDING_MAX: Final = 64
_PENDING_BYTES_MAX: Final = 40 * MIB

T = TypeVar("T")


@contextmanager
def scratch_database(*, encrypted: bool = False) -> Iterator[sqlite3.Connection]:
    """Open a database that spills to a temporary file, which may be encrypted with a throwaway key. Raises Fault."""
    try:
        with _encrypted_database() if encrypted else closing(sqlite3.connect("")) as connection:
            connection.execute("PRAGMA journal_mode = OFF")
            connection.execute("PRAGMA cache_size = -32768")
            yield connection
    except sql_errors() as error:
        raise unusable_scratch(error) from error


@contextmanager
def _encrypted_database() -> Iterator[sqlite3.Connection]:
    try:
        file = tempfile.NamedTemporaryFile(prefix="dwd-scratch-")  # noqa: SIM115 - closed below
    except OSError as error:
        raise unusable_scratch(error) from error
    key = SecretKey(secrets.token_bytes(KEY_BYTES))
    with file, closing(connect(Path(file.name), "mode=rw", bytes(SALT_BYTES), key)) as connection:
        connection.execute("PRAGMA synchronous = OFF")
        connection.isolation_level = "DEFERRED"  # one transaction, as in a plain scratch database
        yield connection


def unusable_scratch(error: Exception) -> Fault:
    """Return the error for a scratch database that has failed."""
    return Fault(f"cannot use a temporary file: {error}; set TMPDIR to a directory with free space")


class DigestSet:
    """A set of digests in a scratch database."""

    def __init__(self, database: sqlite3.Connection, name: str = "digests") -> None:
        """Create a set. Each one in a database needs its own name."""
        self._run = database.execute
        self._run(f"CREATE TABLE {name} (digest BLOB PRIMARY KEY) WITHOUT ROWID")
        self._insert = f"INSERT OR IGNORE INTO {name} VALUES (?)"  # noqa: S608 - the name is a constant
        self._delete = f"DELETE FROM {name} WHERE digest = ?"  # noqa: S608
        self._select = f"SELECT 1 FROM {name} WHERE digest = ?"  # noqa: S608

    def add(self, digest: bytes) -> bool:
        """Add a digest, and return whether it is new."""
        return self._run(self._insert, (digest,)).rowcount > 0

    def discard(self, digest: bytes) -> bool:
        """Remove a digest, and return whether it was present."""
        return self._run(self._delete, (digest,)).rowcount > 0

    def __contains__(self, digest: bytes) -> bool:
        return self._run(self._select, (digest,)).fetchone() is not None


def in_parallel(jobs: Iterable[tuple[int, Callable[[], T]]]) -> Generator[T, None, None]:
    """Run jobs in threads and yield their results in order. Each job comes with the number of bytes that it handles."""
    pending: deque[tuple[int, Future[T]]] = deque()
    total = 0
    pool = ThreadPoolExecutor(_THREADS)
    try:
        for size, job in jobs:
            pending.append((size, pool.submit(job)))
            total += size
            while pending and (total >= _PENDING_BYTES_MAX or len(pending) >= _PENDING_MAX or pending[0][1].done()):
                total -= pending[0][0]
                yield pending.popleft()[1].result()
        while pending:
            yield pending.popleft()[1].result()
    finally:
        pool.shutdown(cancel_futures=True)
