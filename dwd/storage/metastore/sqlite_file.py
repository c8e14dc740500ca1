"""The SQLite file of the durable store: checksummed rows and the index of the last applied command.

There are two connections. The reader runs on the owner's thread, and the writer in one worker thread at a time. They
share SQLite's WAL index in process memory (the "unix-excl" VFS), so a read needs no locking system call and other
processes are locked out. A batch is one transaction that includes its log index, and synchronous=FULL makes it durable
when COMMIT returns. The checkpoint that follows only keeps SQLite's WAL short. If a reader such as check() blocks it,
the WAL grows until the next checkpoint.

The writer puts many rows into each statement, so that SQLite runs for longer without the GIL. Row by row, it would have
to reacquire the GIL from a busy owner thread each time, at up to 5 ms per row.

SQLite does not detect bit rot, so each row is sealed with a checksum of its key and value. A row that fails its
checksum is never returned.

Format: application_id "DWFS"; tables kv and meta, both (k, v), with v = value + xxh3_64(k + value) big-endian; meta has
"volume" (16 bytes) and "applied" (u64, big-endian). user_version is the cluster version. It changes in the transaction
that writes the version row, and snapshots and mirrors inherit it. SQLCipher encrypts every page of an encrypted
volume's store, including this header (dwd.storage.metastore.sqlite_connection). A large store also has the table
of dwd.storage.metastore.change_journal.
"""

import fcntl
import os
import sqlite3
import struct
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final, Self

import xxhash

from dwd.model.cluster_version import BASELINE, NEWEST
from dwd.model.errors import CorruptStore, DataBusy, DiskFull, Fault, FormatTooNew, StoreFailed, VolumeMismatch
from dwd.model.ids import LogIndex, VolumeId
from dwd.model.units import KIB, MIB
from dwd.statemachine.schema.keys import VERSION as VERSION_KEY
from dwd.statemachine.schema.records import VERSION
from dwd.storage.metastore.change_journal import record_changes
from dwd.storage.metastore.keyring import key_of, locked
from dwd.storage.metastore.sqlite_connection import SALT_BYTES, connect, connect_copy, sql_errors
from dwd.system.host.durable_files import rewrite_file

_APPLICATION: Final = int.from_bytes(b"DWFS", "big")
_SEAL_BYTES: Final = 8
_VOLUME: Final = b"volume"
_APPLIED: Final = b"applied"
_index: Final = struct.Struct(">Q")
_header: Final = struct.Struct(">16s2xBB40xI4xI")  # magic, write and read versions, user_version, application_id
_MAGIC: Final = b"SQLite format 3\0"
_JOURNALS: Final = {1, 2}  # the file format versions that SQLite knows; others are read-only or unreadable

_READER_CACHE: Final = 12 * MIB  # interior pages and hot leaves; each batch clears it, so more would not help
SNAPSHOT_CACHE: Final = 4 * MIB
_WRITER_CACHE: Final = 4 * MIB  # beyond this, a batch's dirty pages spill to SQLite's WAL
_STATEMENT_ROWS: Final = 256  # per statement: about 0.7 ms of work, a seventh of it holding the GIL
_STATEMENT_BYTES: Final = 512 * KIB  # value bytes per statement, so that large values do not accumulate
_LOCK_WAIT_S: Final = 1.0  # wait for a running read; after that, the checkpoint is left to the next batch

_SCHEMA: Final = (
    "CREATE TABLE kv (k BLOB PRIMARY KEY, v BLOB NOT NULL) WITHOUT ROWID",
    "CREATE TABLE meta (k BLOB PRIMARY KEY, v BLOB NOT NULL) WITHOUT ROWID",
    f"PRAGMA application_id = {_APPLICATION}",
    f"PRAGMA user_version = {BASELINE}",
)
_GET: Final = "SELECT v FROM kv WHERE k = ?"
_PAGE: Final = "SELECT k, v FROM kv WHERE k >= ? AND k < ? ORDER BY k LIMIT ?"
_PAGE_REVERSE: Final = "SELECT k, v FROM kv WHERE k >= ? AND k < ? ORDER BY k DESC LIMIT ?"
_KEYS: Final = "SELECT k FROM kv WHERE k >= ? AND k < ? LIMIT ?"
_COUNT: Final = "SELECT count(*) FROM (SELECT 1 FROM kv WHERE k >= ? AND k < ? LIMIT ?)"
_META: Final = "SELECT v FROM meta WHERE k = ?"
_SET_META: Final = "REPLACE INTO meta VALUES (?, ?)"

# The volumes of the open stores. A view cannot read the file's header, because closing it would release SQLite's locks.
_open_stores: dict[Path, VolumeId] = {}
_pinned: list[Path] = []  # once for each read that is too long for a checkpoint to wait for


class SqliteFile:
    """An open store file. Only write(), check() and close() may be called outside the owner's thread."""

    def __init__(
        self,
        path: Path,
        volume: VolumeId,
        reader: sqlite3.Connection,
        writer: sqlite3.Connection,
        applied_index: LogIndex,
    ) -> None:
        self.applied_index: Final = applied_index  # at the time the file was opened
        self._path = path
        self._volume = _open_stores[path] = volume
        self._reader = reader
        self._writer = writer
        self._write_failed = False
        self._rows = reader.cursor()  # shared by all reads, which never overlap

    @classmethod
    def create(cls, path: Path, volume: VolumeId) -> None:
        """Create an empty store for a volume, atomically and durably. Blocks.

        Raises:
            VolumeMismatch: a store, or part of one, already exists.
            StoreFailed: the disk failed.
        """
        for taken in (path, _log_of(path)):
            if taken.exists():
                raise VolumeMismatch(
                    f"{taken} exists and may hold a volume's state; move it away to create a new store"
                )
        draft = path.with_name(path.name + ".new")
        try:
            for left_over in (draft, _log_of(draft)):
                left_over.unlink(missing_ok=True)
            with closing(_connect(draft, volume, "rwc", _WRITER_CACHE)) as connection:
                connection.execute("BEGIN")
                for statement in _SCHEMA:
                    connection.execute(statement)
                connection.execute(_SET_META, (_VOLUME, _seal(_VOLUME, volume)))
                connection.execute(_SET_META, (_APPLIED, _seal(_APPLIED, _index.pack(0))))
                connection.execute("COMMIT")
            draft.rename(path)
            _sync_directory(path.parent)
        except sql_errors() as error:
            raise _fault(path, error) from error
        except OSError as error:
            raise StoreFailed(f"{path}: {error.strerror}; nothing was created: check the disk and try again") from error

    @classmethod
    def open(cls, path: Path, volume: VolumeId) -> Self:
        """Open a volume's store and checkpoint SQLite's WAL into the file. Blocks.

        Raises:
            CorruptStore: the file is missing, damaged or not a store.
            FormatTooNew: a newer version wrote it.
            VolumeMismatch: it belongs to another volume.
            DataBusy: another process has it open.
            StoreFailed: the disk failed.
        """
        _check_header(path, volume)
        _rewrite_log(path)
        try:
            writer = _connect(path, volume, "rw", _WRITER_CACHE)
        except sql_errors() as error:
            raise _fault(path, error) from error
        try:
            _check_version(path, _version_of(path, writer))
            _check_volume(path, writer, volume)
            _checkpoint(writer)
            applied = applied_index_of(path, writer)
            return cls(path, volume, _connect(path, volume, "ro", _READER_CACHE), writer, applied)
        except sql_errors() as error:
            writer.close()
            raise _fault(path, error) from error
        except (CorruptStore, FormatTooNew, VolumeMismatch):
            writer.close()
            raise

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""
        try:
            row = self._rows.execute(_GET, (key,)).fetchone()
        except sql_errors() as error:
            raise _fault(self._path, error) from error
        return None if row is None else unseal(self._path, key, row[0])

    def get_all(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Return the rows that exist for `keys`, which may number a few hundred."""
        try:
            found = self._rows.execute(select_rows(len(keys)), list(map(bytearray, keys))).fetchall()
        except sql_errors() as error:
            raise _fault(self._path, error) from error
        return {key: unseal(self._path, key, sealed) for key, sealed in found}

    def page(self, start: bytes, end: bytes, rows_max: int, *, reverse: bool) -> list[tuple[bytes, bytes]]:
        """Return the first `rows_max` rows of [start, end), or with `reverse` the last ones in descending order."""
        try:
            found = self._rows.execute(_PAGE_REVERSE if reverse else _PAGE, (start, end, rows_max)).fetchall()
        except sql_errors() as error:
            raise _fault(self._path, error) from error
        return [(key, unseal(self._path, key, sealed)) for key, sealed in found]

    def keys(self, start: bytes, end: bytes, most: int) -> list[bytes]:
        """Return at most `most` keys of [start, end), without verifying their rows."""
        try:
            return [key for (key,) in self._rows.execute(_KEYS, (start, end, most)).fetchall()]
        except sql_errors() as error:
            raise _fault(self._path, error) from error

    def count(self, start: bytes, end: bytes, most: int) -> int:
        """Count the rows of [start, end), up to `most`. Counting 100,000 takes a few milliseconds."""
        try:
            (found,) = self._rows.execute(_COUNT, (start, end, most)).fetchone()
        except sql_errors() as error:
            raise _fault(self._path, error) from error
        return int(found)

    def write(self, rows: Iterable[tuple[bytes, bytes | None]], applied: LogIndex) -> None:
        """Write rows and the applied index in one durable transaction; a None value deletes the row. Blocks.

        Raises:
            DiskFull: nothing was written.
            StoreFailed: the write is not durable. The process must exit, because the state on disk is unknown.
        """
        run, rows = self._writer.execute, list(rows)
        try:
            run("BEGIN IMMEDIATE")
            for statement, values in _statements(rows):
                run(statement, values)
            run(_SET_META, (_APPLIED, _seal(_APPLIED, _index.pack(applied))))
            version = _version_of(self._path, self._writer)
            if run("PRAGMA user_version").fetchone() != (version,):
                run(f"PRAGMA user_version = {version}")
            record_changes(self._writer, [key for key, _ in rows], version)
            run("COMMIT")
            if self._path not in _pinned:
                _checkpoint(self._writer)
        except sql_errors() as error:
            raise self._write_failure(error) from error

    def check_settled(self) -> None:
        """Raise DiskFull if some writes are only in SQLite's WAL, so that the file is incomplete by itself."""
        if _log_of(self._path).stat().st_size:
            raise DiskFull(f"{self._path}: the disk is full; free some space")

    def _write_failure(self, error: Exception) -> Fault | DataBusy:
        """Translate the failure of a transaction. On a full disk, roll it back so that it can be repeated."""
        if _is_full(error):
            try:
                self._writer.rollback()
                _checkpoint(self._writer)  # frees the space that the attempt took
            except sql_errors() as later:
                error = later
        self._write_failed |= not _is_full(error)
        return _fault(self._path, error)

    def replace(self, path: Path, volume: VolumeId) -> LogIndex:
        """Replace the store's content with that of another file, atomically and durably. Blocks.

        The reader sees the old content until the replacement commits. Returns the new applied index.

        Raises:
            CorruptStore, VolumeMismatch, FormatTooNew: the file is not a usable store of this volume.
            DiskFull: nothing was changed.
            StoreFailed: the replacement is not durable; the process must exit.
        """
        _check_header(path, volume)
        try:
            with closing(connect_copy(path)) as source:
                source.text_factory = bytes
                _check_version(path, _version_of(path, source))
                _check_volume(path, source, volume)
                applied = applied_index_of(path, source)
                source.backup(self._writer)
            _checkpoint(self._writer)
        except sql_errors() as error:
            raise self._write_failure(error) from error
        return applied

    def check(self) -> list[str]:
        """Read the whole file and return any problems in SQLite's structure or in the rows. Blocks."""
        try:
            with pinning(self._path), closing(_connect(self._path, self._volume, "ro", _READER_CACHE)) as connection:
                verdict = [
                    line.decode(errors="backslashreplace") for (line,) in connection.execute("PRAGMA quick_check")
                ]
                structure = [f"{self._path}: {line}" for line in verdict if line != "ok"]
                return structure or list(_damaged_rows(self._path, connection))
        except sql_errors() as error:
            return [str(_fault(self._path, error))]

    def close(self) -> None:
        """Close the database. Blocks.

        The last connection to close checkpoints SQLite's log and deletes it. After a failed sync that would lose
        pages: SQLite does not copy them again, and the kernel has marked them clean. The read-only connection, which
        cannot checkpoint, then closes last, and the next open replays the whole log.
        """
        _open_stores.pop(self._path, None)
        if self._write_failed:
            self._writer.close()
        self._reader.close()
        self._writer.close()


_REMEDY: Final = "restore it from a backup or another copy of the metadata; do not create a new store over it"


def _connect(path: Path, volume: bytes, mode: str, cache_bytes: int) -> sqlite3.Connection:
    """Open a connection and access the file, so that a file that is not a database fails here."""
    connection = connect(path, f"mode={mode}&vfs=unix-excl", volume, key_of(volume), _LOCK_WAIT_S)
    connection.text_factory = bytes
    try:
        for setting in (
            f"cache_size = {-cache_bytes // KIB}",
            "mmap_size = 0",  # with mmap, a disk error would raise SIGBUS
            "temp_store = MEMORY",
            "journal_mode = WAL",
            "synchronous = FULL",
            "wal_autocheckpoint = 0",  # never in the middle of a batch
            "secure_delete = OFF",
        ):
            connection.execute(f"PRAGMA {setting}").fetchall()
    except sql_errors():
        connection.close()
        raise
    return connection


def _checkpoint(writer: sqlite3.Connection) -> None:
    """Move SQLite's WAL into the file. On a full disk, its transactions stay durable where they are until the next."""
    try:
        writer.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
    except sql_errors() as error:
        if not _is_full(error):
            raise


def _is_full(error: Exception) -> bool:
    """Return whether a write was refused for lack of space. A failed sync is an I/O error, whatever its cause."""
    return getattr(error, "sqlite_errorname", "") == "SQLITE_FULL"


@contextmanager
def pinning(path: Path) -> Iterator[None]:
    """Announce a long read transaction, so that flushes do not wait for its end."""
    _pinned.append(path)
    try:
        yield
    finally:
        _pinned.remove(path)


def connect_snapshot(path: Path, cache_bytes: int) -> sqlite3.Connection:
    """Open a separate connection for a long read transaction. Raises sql_errors()."""
    return _connect(path, _open_stores.get(path) or _salt_of(path), "ro", cache_bytes)


def _salt_of(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(SALT_BYTES)
    except OSError as error:
        raise CorruptStore(f"{path}: {error.strerror}") from error


def applied_index_of(path: Path, connection: sqlite3.Connection) -> LogIndex:
    """Return the index of the last command applied to the file. Raises sql_errors(), CorruptStore."""
    (applied,) = _index.unpack(_read_meta(path, connection, _APPLIED))
    return LogIndex(applied)


def _check_header(path: Path, volume: VolumeId) -> None:
    """Validate the file's header before SQLite can modify the file."""
    try:
        with path.open("rb") as file:
            header = file.read(_header.size)
    except FileNotFoundError as error:
        raise CorruptStore(f"{path} is missing") from error
    except OSError as error:
        raise StoreFailed(f"{path}: {error.strerror}; check the disk and restart") from error
    if (key := key_of(volume)) is not None or header.startswith(volume):
        if key is None:
            raise locked(path)
        if not header.startswith(volume):
            raise CorruptStore(f"{path} is not an encrypted state store of this volume; {_REMEDY}")
        return
    magic, written, read, version, application = _header.unpack(header.ljust(_header.size, b"\0"))
    if (magic, application) != (_MAGIC, _APPLICATION) or not {written, read} <= _JOURNALS:
        raise CorruptStore(f"{path} is not a state store; {_REMEDY}")
    _check_version(path, version)


def _check_version(path: Path, version: int) -> None:
    if version > NEWEST:
        raise FormatTooNew(f"{path} has format {version}, but this version supports only {NEWEST}; use a newer version")


def _version_of(path: Path, connection: sqlite3.Connection) -> int:
    """Return the cluster version in the rows. After a crash, the file's header may not show it yet."""
    row = connection.execute(_GET, (VERSION_KEY,)).fetchone()
    return BASELINE if row is None else VERSION.decode(unseal(path, VERSION_KEY, row[0])).version


def _rewrite_log(path: Path) -> None:
    """Write SQLite's log to disk again before SQLite recovers from it.

    After a failed sync the log may exist only in clean pages of the page cache, which no later sync writes. SQLite
    would checkpoint from it, and a power failure during that checkpoint would leave half a transaction in the database.
    """
    log = _log_of(path)
    try:
        if log.exists():
            with path.open("r+b") as database:
                fcntl.lockf(database, fcntl.LOCK_EX | fcntl.LOCK_NB)  # conflicts with SQLite's locks
                rewrite_file(log)
    except BlockingIOError as error:
        raise DataBusy(f"{path} is open in another process; stop that process") from error
    except OSError as error:
        raise StoreFailed(f"{log}: {error.strerror}; check the disk and restart") from error


def _check_volume(path: Path, connection: sqlite3.Connection, volume: VolumeId) -> None:
    found = _read_meta(path, connection, _VOLUME)
    if found != volume:
        raise VolumeMismatch(
            f"{path} belongs to volume {found.hex()}, not {volume.hex()}; replace it with the correct file"
        )


def _read_meta(path: Path, connection: sqlite3.Connection, name: bytes) -> bytes:
    row = connection.execute(_META, (name,)).fetchone()
    if row is None:
        raise CorruptStore(f"{path} lacks its {name.decode()} record; {_REMEDY}")
    return unseal(path, name, row[0])


def _seal(key: bytes, value: bytes) -> bytes:
    return value + xxhash.xxh3_64_digest(key + value)


def unseal(path: Path, key: object, sealed: object) -> bytes:
    """Verify a row's checksum and return its value. Corruption can also change a column's type."""
    if not (isinstance(key, bytes) and isinstance(sealed, bytes)):
        raise CorruptStore(f"{path}: row {key!r} has the wrong column type; {_REMEDY}")
    value = sealed[:-_SEAL_BYTES]
    if xxhash.xxh3_64_digest(key + value) != sealed[-_SEAL_BYTES:]:
        raise CorruptStore(f"{path}: the row {key.hex()} does not match its checksum; {_REMEDY}")
    return value


def _statements(rows: Iterable[tuple[bytes, bytes | None]]) -> Iterator[tuple[str, Sequence[bytearray]]]:
    """Yield a few large statements for the rows, bounded in rows and bytes.

    Keys are unique, so order does not matter. Blobs are passed as bytearrays, because for each bytes object sqlite3
    looks for an adapter and raises two internal exceptions.
    """
    puts: list[bytearray] = []
    put_bytes = 0
    deletes: list[bytearray] = []
    for key, value in rows:
        if value is None:
            deletes.append(bytearray(key))
            if len(deletes) == _STATEMENT_ROWS:
                yield _delete(_STATEMENT_ROWS), deletes
                deletes = []
            continue
        puts += (bytearray(key), bytearray(_seal(key, value)))
        put_bytes += len(value)
        if len(puts) == 2 * _STATEMENT_ROWS or put_bytes >= _STATEMENT_BYTES:
            yield _replace(len(puts) // 2), puts
            puts, put_bytes = [], 0
    if puts:
        yield _replace(len(puts) // 2), puts
    if deletes:
        yield _delete(len(deletes)), deletes


def select_rows(rows: int) -> str:
    """Return the statement that reads the rows of this many keys."""
    return f"SELECT k, v FROM kv WHERE k IN ({','.join('?' * rows)})"  # noqa: S608 (placeholders only)


def _replace(rows: int) -> str:
    return "REPLACE INTO kv VALUES " + ",".join(["(?,?)"] * rows)  # noqa: S608 (placeholders only)


def _delete(rows: int) -> str:
    return f"DELETE FROM kv WHERE k IN ({','.join('?' * rows)})"  # noqa: S608 (placeholders only)


def _damaged_rows(path: Path, connection: sqlite3.Connection) -> Iterator[str]:
    """Yield one message for each row that fails its checksum."""
    for name in (_VOLUME, _APPLIED):
        try:
            _read_meta(path, connection, name)
        except CorruptStore as damage:
            yield str(damage)
    for key, sealed in connection.execute("SELECT k, v FROM kv"):
        try:
            unseal(path, key, sealed)
        except CorruptStore as damage:
            yield str(damage)


def _fault(path: Path, error: Exception) -> Fault | DataBusy:
    """Translate an SQLite error.

    SQLITE_ERROR means that a statement does not match the schema. The statements are fixed, so the schema is corrupt.
    """
    name = getattr(error, "sqlite_errorname", "")
    if isinstance(error, UnicodeDecodeError) or name.startswith(("SQLITE_CORRUPT", "SQLITE_NOTADB", "SQLITE_ERROR")):
        return CorruptStore(f"{path}: {error}; {_REMEDY}")
    if name.startswith("SQLITE_BUSY"):
        return DataBusy(f"{path} is open in another process; stop that process")
    if _is_full(error):
        return DiskFull(f"{path}: the disk is full; free some space: no acknowledged change is lost")
    return StoreFailed(f"{path}: {error}; check the disk and restart: no acknowledged change is lost")


def _log_of(path: Path) -> Path:
    return path.with_name(path.name + "-wal")


def _sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
