"""The files of fsck: its view of the state store, its counters and its saved progress. All methods block."""

import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from typing import Final

import attrs
import msgspec

from dwd.codec.sealed_value import seal_value, unseal_value
from dwd.model.errors import CorruptIdentity, DecryptionFailed, FormatTooNew, Refusal
from dwd.model.ids import VolumeId
from dwd.model.units import MIB
from dwd.operations.backup.io.bounded import scratch_database, unusable_scratch
from dwd.statemachine.schema.store import Store
from dwd.storage.maintenance.core.inode_counts import InodeCounts
from dwd.storage.maintenance.fsck import Check
from dwd.storage.metastore.keyring import key_of, new_sealer
from dwd.storage.metastore.sqlite_connection import sql_errors
from dwd.storage.metastore.sqlite_file import pinning
from dwd.storage.metastore.sqlite_snapshot import open_snapshot
from dwd.system.host.durable_files import file_errors, inherit_owner, read_beginning, replace_file

_MAGIC: Final = b"dwfs-fsk"
_VERSION: Final = 1
_PURPOSE: Final = "fsck progress"
_BYTES_MAX: Final = 64 * MIB
_decoder: Final = msgspec.msgpack.Decoder(Check)


@attrs.define(eq=False)
class _Scratch:
    """A database that is created when the first counter overflows, so that a small volume needs no temporary file."""

    stack: ExitStack
    is_encrypted: bool
    database: sqlite3.Connection | None = None

    def write(self, row: tuple[int, int, bytes]) -> None:
        if self.database is None:
            self.database = self.stack.enter_context(scratch_database(encrypted=self.is_encrypted))
            self.query("CREATE TABLE blocks (counter, key, block, PRIMARY KEY (counter, key)) WITHOUT ROWID")
        self.query("REPLACE INTO blocks VALUES (?, ?, ?)", *row)

    def query(self, statement: str, *values: object) -> Iterator[tuple[int, bytes]]:
        try:
            return iter(()) if self.database is None else self.database.execute(statement, values)
        except sql_errors() as error:  # it must not be taken for damage of the state store
            raise unusable_scratch(error) from error


@attrs.frozen
class _Blocks:
    """Implements Overflow."""

    _scratch: _Scratch
    _counter: int

    def get(self, key: int, /) -> bytes | None:
        query = "SELECT key, block FROM blocks WHERE counter = ? AND key = ?"
        return dict(self._scratch.query(query, self._counter, key)).get(key)

    def __setitem__(self, key: int, block: bytes, /) -> None:
        self._scratch.write((self._counter, key, block))

    def items(self) -> Iterable[tuple[int, bytes]]:
        return self._scratch.query("SELECT key, block FROM blocks WHERE counter = ?", self._counter)


@attrs.frozen
class FsckFiles:
    """Implements dwd.storage.maintenance.fsck.Workspace for one group."""

    _store: Path
    _volume: VolumeId

    @contextmanager
    def view(self) -> Iterator[tuple[Store, Callable[[], InodeCounts]]]:
        """See Workspace."""
        with ExitStack() as stack, pinning(self._store), open_snapshot(self._store) as store:
            scratch, numbers = _Scratch(stack, key_of(self._volume) is not None), count()
            yield store, lambda: InodeCounts(_Blocks(scratch, next(numbers)))

    def load(self, *, read_bytes: bool) -> Check | None:
        """See Workspace."""
        with file_errors(path := self._path(read_bytes=read_bytes)):
            if not path.exists():
                return None
            raw, sealer = read_beginning(path, _BYTES_MAX), new_sealer(self._volume, _PURPOSE)
        try:
            return unseal_value(raw if sealer is None else sealer.open(raw), _MAGIC, _VERSION, _decoder)
        except (CorruptIdentity, DecryptionFailed, FormatTooNew) as error:
            raise Refusal(f"{path} cannot be used: {error}; run the check without --resume") from error

    def save(self, check: Check | None, *, read_bytes: bool) -> None:
        """See Workspace."""
        with file_errors(path := self._path(read_bytes=read_bytes)):
            if check is None:
                path.unlink(missing_ok=True)
                return
            raw, sealer = seal_value(_MAGIC, _VERSION, check), new_sealer(self._volume, _PURPOSE)
            replace_file(path, raw if sealer is None else sealer.seal(raw))
            inherit_owner(path)

    def _path(self, *, read_bytes: bool) -> Path:
        return self._store.with_name("fsck-data" if read_bytes else "fsck-metadata")
