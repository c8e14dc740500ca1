"""A state of the store that is fixed at once and copied later. Until then, SQLite's WAL keeps all newer changes."""

from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TypeVar

from dwd.model.errors import CorruptStore
from dwd.model.ids import VolumeId
from dwd.statemachine.schema.store import Store
from dwd.storage.metastore.keyring import key_of
from dwd.storage.metastore.sqlite_connection import connect, sql_errors
from dwd.storage.metastore.sqlite_file import SNAPSHOT_CACHE, connect_snapshot, pinning
from dwd.storage.metastore.sqlite_snapshot import SqliteSnapshot

_T = TypeVar("_T")


class PinnedState:
    """A read transaction, in the process that owns the store. Methods block, and raise CorruptStore."""

    def __init__(self, path: Path, volume: VolumeId) -> None:
        """Pin the state as of the last flush."""
        self._path, self._volume = path, volume
        with ExitStack() as stack:
            stack.enter_context(pinning(path))
            try:
                self._connection = stack.enter_context(closing(connect_snapshot(path, SNAPSHOT_CACHE)))
                self._connection.execute("BEGIN")
                query = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
                self.size: int = self._connection.execute(query).fetchall()[0][0]  # the first read fixes the view
            except sql_errors() as error:
                raise CorruptStore(f"{path}: {error}") from error
            self.close = stack.pop_all().close

    def read(self, query: Callable[[Store], _T]) -> _T:
        """Run a query."""
        try:
            return query(SqliteSnapshot(self._path, self._connection))
        except sql_errors() as error:
            raise CorruptStore(f"{self._path}: {error}") from error

    def copy(self, target: Path) -> None:
        """Write a file for open_checkpoint(), encrypted like the store. It is not synced."""
        try:
            target.touch(0o600)
            with closing(connect(target, "mode=rw", self._volume, key_of(self._volume))) as copy:
                copy.execute("PRAGMA synchronous = OFF")
                self._connection.backup(copy)
        except OSError as error:
            raise CorruptStore(f"{target}: {error.strerror}") from error
        except sql_errors() as error:
            raise CorruptStore(f"{self._path}: could not be copied to {target}: {error}") from error
