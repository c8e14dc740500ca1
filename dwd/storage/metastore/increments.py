"""Copies of the state store as a chain of parts: one full copy, and increments with the rows changed since (ADR 81).

An increment is an SQLite file, encrypted like the store, whose table kv has NULL for a deleted row. The two newest
checkpoints or snapshots belong to different chains, so that no damaged file affects both. All functions block.
"""

import logging
import sqlite3
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final, TypeAlias

from blake3 import blake3

from dwd.codec.checkpoint import Part
from dwd.model.errors import CorruptStore
from dwd.model.ids import LogIndex, VolumeId
from dwd.model.units import MIB
from dwd.storage.metastore.change_journal import current_mark, has_mark, keys_since, position_of
from dwd.storage.metastore.copy_throttle import SYNC_BYTES, CopyThrottle
from dwd.storage.metastore.keyring import key_of
from dwd.storage.metastore.sqlite_connection import connect, connect_copy, sql_errors
from dwd.storage.metastore.sqlite_file import (
    SNAPSHOT_CACHE,
    SqliteFile,
    applied_index_of,
    connect_snapshot,
    pinning,
    select_rows,
    unseal,
)
from dwd.storage.metastore.sqlite_snapshot import copy_bytes, copy_state
from dwd.system.host.durable_files import forget_cached

Chain: TypeAlias = tuple[Part, ...]
ReadPart: TypeAlias = Callable[[Part], Iterable[bytes]]  # raises CorruptStore, OSError

_PARTS_MAX: Final = 32
_GROWTH_MAX: Final = 1.5  # of a chain, relative to its full copy and to the store
_STATEMENT_ROWS: Final = 256
_BATCH_BYTES: Final = 4 * MIB  # of rows per transaction
_TRUSTED_BYTES_MIN: Final = 1 * MIB  # a smaller part is read whenever it is relied on
_TRUSTED_S: Final = 86_400.0
_TRUSTED_MAX: Final = 1024  # beyond this, the least recently used part is forgotten

_log = logging.getLogger("dwd.metastore")


def are_independent(chain: Chain, other: Chain) -> bool:
    """Return whether two chains share no file."""
    return chain[:1] != other[:1]


def kept_parts(chain: Chain, position: int, size: int, is_listed: Callable[[bytes], bool]) -> Chain:
    """Return the parts on which the next increment builds, or none if a full copy of `size` bytes is due.

    The increment absorbs each last part that has up to twice its changes, so a chain's length is logarithmic.
    """
    if not chain or not is_listed(chain[-1].mark):
        return ()
    if sum(part.length for part in chain) > _GROWTH_MAX * min(size, chain[0].length):
        return ()
    while len(chain) > 1 and is_listed(chain[-2].mark):
        start, end = position_of(chain[-2].mark), position_of(chain[-1].mark)
        if end - start > 2 * (position - end):
            break
        chain = chain[:-1]
    return chain if len(chain) < _PARTS_MAX else ()


def draft_part(
    store: Path, volume: VolumeId, draft: Path, chain: Chain, generation: int, throttle: CopyThrottle | None
) -> Chain:
    """Write the flushed state to a new, unsynced file, as an increment of `chain` if possible. Return the new chain.

    Raises:
        CorruptStore, OSError: the store cannot be read, or the file cannot be written.
    """
    taken = time.time_ns()
    draft.touch(0o600)
    try:
        written = _try_increment(store, volume, draft, chain, throttle) if chain and chain[-1].mark else None
        if written is None:
            applied = copy_state(store, draft, throttle)
            with closing(connect_copy(draft)) as copy:
                written = (), applied, current_mark(copy)
    except sql_errors() as error:
        raise CorruptStore(f"{store}: could not be copied to {draft}: {error}") from error
    (earlier, applied, mark), length, hasher = written, draft.stat().st_size, blake3()
    for data in read_range(draft, 0, length):
        hasher.update(data)
    return (*earlier, Part(generation, applied, taken, length, hasher.digest(), mark))


def _try_increment(
    store: Path, volume: VolumeId, draft: Path, chain: Chain, throttle: CopyThrottle | None
) -> tuple[Chain, LogIndex, bytes] | None:
    size = copy_bytes(store)
    with pinning(store), closing(connect_snapshot(store, SNAPSHOT_CACHE)) as source:
        source.execute("BEGIN")
        mark = current_mark(source)
        if not (mark and (kept := kept_parts(chain, position_of(mark), size, lambda old: has_mark(source, old)))):
            return None
        try:
            with closing(connect(draft, "mode=rw", volume, key_of(volume))) as target:
                _copy_rows(store, source, target, keys_since(source, kept[-1].mark), throttle)
        except CorruptStore as damage:
            _log.warning("copying the whole state store instead of its changes: %s", damage)
            draft.write_bytes(b"")
            return None
        return kept, applied_index_of(store, source), mark


def _copy_rows(
    store: Path,
    source: sqlite3.Connection,
    target: sqlite3.Connection,
    changes: Iterable[Sequence[bytes]],
    throttle: CopyThrottle | None,
) -> None:
    target.executescript(
        "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; BEGIN;"
        "CREATE TABLE kv (k BLOB PRIMARY KEY, v BLOB) WITHOUT ROWID"
    )
    for keys in changes:
        for start in range(0, len(keys), _STATEMENT_ROWS):
            batch = keys[start : start + _STATEMENT_ROWS]
            found = dict(source.execute(select_rows(len(batch)), batch))
            for key, sealed in found.items():
                unseal(store, key, sealed)
            statement = "REPLACE INTO kv VALUES " + ",".join(["(?,?)"] * len(batch))  # noqa: S608 (placeholders only)
            target.execute(statement, [column for key in batch for column in (key, found.get(key))])
            if throttle is not None and throttle():
                raise sqlite3.OperationalError("interrupted")  # as SQLite ends a full copy
    target.execute("COMMIT")


def read_range(path: Path, start: int, length: int) -> Iterator[bytes]:
    """Yield as much of a range as a file has. Raises OSError."""
    with path.open("rb") as file:
        file.seek(start)
        while data := file.read(min(SYNC_BYTES, start + length - file.tell())):
            yield data


def read_from_disk(path: Path, part: Part) -> Iterator[bytes]:
    """Yield the part with which a file begins, bypassing the page cache. Raises OSError."""
    forget_cached(path)
    return read_range(path, 0, part.length)


def _verify(part: Part, read: ReadPart, consume: Callable[[bytes], object]) -> None:
    hasher = blake3()
    for data in read(part):
        hasher.update(data)
        consume(data)
    if hasher.digest() != part.digest:
        raise CorruptStore("the content does not match its checksum")


def assemble(chain: Chain, read: ReadPart, target: Path, volume: VolumeId) -> None:
    """Write the state store of a chain to a new, unsynced file. Raises CorruptStore, OSError, StoreFailed, DiskFull."""

    def fetch(part: Part, path: Path) -> None:
        with path.open("xb") as file:
            path.chmod(0o600)
            _verify(part, read, file.write)

    fetch(chain[0], target)
    increment = target.with_name(f"{target.name}-increment")
    for part in chain[1:]:
        try:
            increment.unlink(missing_ok=True)
            fetch(part, increment)
            _apply(increment, target, volume, part.applied)
        finally:
            increment.unlink(missing_ok=True)


def _apply(increment: Path, target: Path, volume: VolumeId, applied: LogIndex) -> None:
    try:
        with closing(connect_copy(increment)) as source, closing(SqliteFile.open(target, volume)) as file:
            batch, size = list[tuple[bytes, bytes | None]](), 0
            for key, sealed in source.execute("SELECT k, v FROM kv"):
                batch.append((key, None if sealed is None else unseal(increment, key, sealed)))
                if (size := size + len(key) + len(sealed or b"")) >= _BATCH_BYTES:
                    file.write(batch, applied)
                    batch, size = [], 0
            file.write(batch, applied)
            file.check_settled()
    except sql_errors() as error:
        raise CorruptStore(f"{increment}: {error}") from error


class PartVerifier:
    """Reads a part before the first increment relies on it, and daily from then on. For one thread at a time."""

    def __init__(self) -> None:
        self._read_at: dict[tuple[object, Part], float] = {}

    def is_intact(self, location: object, chain: Chain, read: ReadPart) -> bool:
        """Return whether the copy of a chain at a location is intact, as far as is known."""
        try:
            for part in chain:
                read_at = self._read_at.pop((location, part), None)
                if read_at is None or time.monotonic() - read_at >= _TRUSTED_S:
                    _verify(part, read, len)
                    read_at = time.monotonic()
                if part.mark and part.length >= _TRUSTED_BYTES_MIN:
                    self._read_at[location, part] = read_at
                if len(self._read_at) > _TRUSTED_MAX:
                    del self._read_at[next(iter(self._read_at))]
        except (OSError, CorruptStore) as damage:
            _log.warning("a copy of the metadata in %s is damaged and will be replaced: %s", location, damage)
            return False
        return True
