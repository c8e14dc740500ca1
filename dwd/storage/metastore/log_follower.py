"""A standby's copy of the metadata: a checkpoint from the bucket, kept current with the log in PostgreSQL (ADR 50).

The copy stays in the staging directory until a takeover installs it, so a standby's data directory never passes for the
volume. All methods block.
"""

import logging
import threading
from collections.abc import Iterable
from contextlib import closing

from dwd.codec.checkpoint import CheckpointSeal
from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.errors import CorruptStore, CorruptWal, DatabaseUnavailable, DwError, StoreFailed, VolumeMismatch
from dwd.model.ids import LogIndex, VolumeId
from dwd.model.units import MIB
from dwd.raft.record import RecordPositions, entries_of
from dwd.raft.types import EntryKind
from dwd.statemachine.apply import apply
from dwd.statemachine.schema.commands import decode_command
from dwd.statemachine.schema.state import State
from dwd.storage.metastore.bucket_checkpoints import BucketCheckpoints
from dwd.storage.metastore.bucket_claims import ClaimObject
from dwd.storage.metastore.log_database import LogDatabase, Record, VolumeRow
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.storage.metastore.wal_file import FileWal, begin_wal, has_wal, open_wal, records_after
from dwd.system.host.data_dir import DataDirectory, RestorePaths
from dwd.system.host.durable_files import sync_file

_FLUSH_ROWS = 20_000
_FLUSH_BYTES = 16 * MIB  # of log records

_log = logging.getLogger("dwd.metastore")


def can_continue(data_dir: DataDirectory, volume: VolumeId, last: int) -> bool:
    """Return whether the data directory's own metadata is intact and has the records up to `last`."""
    data_dir.finish_restoring()
    if not has_wal(data_dir.wal):
        return False
    try:
        wal, _ = open_wal(data_dir.wal, volume)
        wal.abandon()
        SqliteStore.open(data_dir.store, volume).close()
    except (CorruptWal, CorruptStore) as damage:
        _log.warning("the local metadata is damaged and will be replaced: %s", damage)
        return False
    return wal.appended_sequence >= last


def is_ahead(data_dir: DataDirectory, database: LogDatabase, volume: VolumeId, row: VolumeRow) -> bool:
    """Return whether the local log extends the database's. Raises DatabaseUnavailable.

    The database has then been restored from an older copy, whichever daemon its row names.
    """
    last = row.last_record
    if not can_continue(data_dir, volume, last + 1):
        return False
    with closing(SqliteStore.open(data_dir.store, volume)) as store:
        if all(brick.uuid != row.brick for brick in State(store).bricks()):
            return False  # a recovery has begun a new log, which uses the sequence numbers again
    local = next(records_after(data_dir.wal, volume, last - 1))
    return local[0] > last or local == next(database.records(volume, last, first=last), None)


class _Copy:
    """A state store and the log that continues it. After an error of its own it can only be closed."""

    def __init__(self, paths: RestorePaths, volume: VolumeId) -> None:
        self.last_record: Record = (0, b"")
        self.last_index = LogIndex(0)
        self._paths, self._volume = paths, volume
        self._store = SqliteStore.open(paths.store, volume)
        self._state = State(self._store)
        self._wal: FileWal | None = None
        self._positions = RecordPositions()
        self._unflushed_bytes = 0

    def extend(self, records: Iterable[Record]) -> None:
        for sequence, payload in records:
            self._wal = self._wal or begin_wal(self._paths.wal, self._volume, sequence)
            self._wal.append(payload)
            self._apply(sequence, payload)
            self.last_record = (sequence, payload)
            self._unflushed_bytes += len(payload)
            if self._store.pending_rows > _FLUSH_ROWS or self._unflushed_bytes > _FLUSH_BYTES:
                self.flush()

    def _apply(self, sequence: int, payload: bytes) -> None:
        store, entries = self._store, entries_of(sequence, payload)
        for entry in entries:  # a single node commits every entry that it logs
            if entry.index > store.applied_index + 1:
                raise CorruptWal(
                    f"the log in the database does not continue from the checkpoint at entry {store.applied_index}; "
                    "start the daemon that last served the volume, or restore a backup"
                )
            if entry.index > store.applied_index:
                if entry.kind is EntryKind.COMMAND:
                    apply(self._state, entry.index, decode_command(entry.data))
                store.mark_applied(entry.index)
            self.last_index = entry.index
        self._positions.note(sequence, entries)

    def flush(self) -> None:
        if self._store.begin_flush():
            self._store.write_flush()
            self._store.end_flush()
        if self._wal is not None:
            self._wal.sync()
            self._wal.forget_before(self._positions.release(self._store.durable_index))
        self._unflushed_bytes = 0

    def close(self) -> None:
        self._store.close()
        if self._wal is not None:
            self._wal.abandon()


class LogFollower:
    """The maintainer of the copy. Its methods may be called from any thread."""

    def __init__(self, data_dir: DataDirectory, url: str, volume: VolumeId) -> None:
        self._data_dir = data_dir
        self._database = LogDatabase(url)
        self._volume = volume
        self._copy: _Copy | None = None
        self._seals: list[CheckpointSeal] = []  # newest first
        self._position = (b"", 0)  # the token and last record of the row with which the copy is current
        self._lock = threading.RLock()
        self._is_installed = False  # an abandoned thread may still call advance()

    def advance(self, *, checks_bucket: bool = False) -> None:
        """Apply the log up to its end.

        Raises:
            CorruptWal, CorruptStore: the log is damaged, or does not continue from any intact checkpoint.
            DataBusy, VolumeMismatch: the database is older than a checkpoint.
            Refusal, Fault: the bucket, the database or the disk failed.
        """
        with self._lock:
            if self._is_installed:
                return
            if self._copy is not None and not self._continue(self._copy):
                _log.warning("the log in the database no longer continues this standby's copy; copying it again")
                self._discard()
            if self._copy is not None and not checks_bucket:
                return
            checkpoints = BucketCheckpoints(self._row().bucket, self._volume)
            self._seals = checkpoints.find() or self._seals
            copy = self._copy = self._copy or self._download(checkpoints)
            self._continue(copy)  # after the listing, so that the log must have reached every checkpoint
            if self._seals[0].applied > copy.last_index:  # going on would discard what the checkpoint proves was logged
                with closing(ClaimObject(checkpoints.url, self._row().brick)) as stored:
                    stored.contest(None)  # a recovery must not be advised while the volume is being served
                raise VolumeMismatch(
                    f"the log in the database ends at entry {copy.last_index}, before the checkpoint at entry "
                    f"{self._seals[0].applied}; the database is outdated. To lose nothing, start the daemon that last "
                    "served the volume, which sends its log again. If its data directory is lost, run "
                    f"`dwd recover --brick {checkpoints.url}` in an empty data directory"
                )

    def install(self, row: VolumeRow) -> VolumeIdentity:
        """Atomically replace the local metadata with the state as of the row that was taken. Raises as advance()."""
        with self._lock, closing(self._database):
            while self._copy is None or self._position != (row.token, row.last_record):
                self.advance(checks_bucket=True)
                row = self._row()  # this daemon owns it, so the log has not grown
            self._is_installed = True
            self._copy.flush()
            self._discard()
            self._data_dir.high_water_mark.unlink(missing_ok=True)
            self._data_dir.end_restoring()
            return self._seals[0].identity

    def _row(self) -> VolumeRow:
        if (row := self._database.find(self._volume)) is None:
            raise VolumeMismatch(f"the log of volume {self._volume.hex()} has been removed from {self._database.name}")
        return row

    def _continue(self, copy: _Copy) -> bool:
        """Apply the new records. Return False if the copy's last record has been trimmed, or lost in a failover."""
        row, last = self._row(), copy.last_record[0]
        if self._position == (row.token, row.last_record):
            return True
        self._position = (b"", 0)
        try:
            records = self._database.records(self._volume, row.last_record, first=last)
            if last and next(records, None) != copy.last_record:
                return False
            copy.extend(records)
        except DatabaseUnavailable:
            raise
        except DwError:
            self._discard()
            raise
        self._position = (row.token, copy.last_record[0])
        return True

    def _download(self, checkpoints: BucketCheckpoints) -> _Copy:
        self._data_dir.finish_restoring()
        problems = []
        for seal in self._seals:
            paths = self._data_dir.begin_restoring()
            try:
                checkpoints.extract(seal, paths.store)
                sync_file(paths.store)
            except CorruptStore as damage:
                problems.append(str(damage))
                _log.warning("%s; trying an older checkpoint", damage)
            except OSError as error:
                raise StoreFailed(f"{paths.store}: {error.strerror}") from error
            else:
                return _Copy(paths, self._volume)
        raise CorruptStore(
            f"{checkpoints.url} has no intact checkpoint ({'; '.join(problems) or 'none exists'}); start the daemon "
            "that last served the volume, or restore a backup"
        )

    def _discard(self) -> None:
        copy, self._copy, self._position = self._copy, None, (b"", 0)
        if copy is not None:
            copy.close()
