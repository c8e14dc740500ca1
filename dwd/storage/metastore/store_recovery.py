"""Recovery of a replica whose state store is damaged but whose log is intact.

Everything that the replica promised is in the log, which is not modified. It therefore keeps its vote, and replays the
log as in any other start. The new state is the newest intact snapshot that the log continues from, or the empty state
if the log still has its first entry.
"""

import logging
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from dwd.model.errors import CorruptStore, CorruptWal, StoreFailed
from dwd.model.ids import LogIndex, Term, VolumeId
from dwd.raft.record import continues_from
from dwd.storage.metastore.high_water_mark import HighWaterMarkFile
from dwd.storage.metastore.snapshot_files import SnapshotFiles
from dwd.storage.metastore.sqlite_snapshot import has_intact_rows
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.storage.metastore.wal_file import records_after
from dwd.system.host.data_dir import DataDirectory
from dwd.system.host.durable_files import sync_file

_log = logging.getLogger("dwd.metastore")


def rebuild_state(data_dir: DataDirectory, volume: VolumeId, damage: CorruptStore) -> bool:
    """Replace the damaged state store with an earlier state, keeping the damaged one in damaged/. Blocks.

    Return False, changing neither the log nor the store, if the log does not continue from any local state. Also return
    False if the node has no peers, because then only the state store could have shown whether the log has lost its
    tail.

    Raises:
        StoreFailed, WalFault: the disk failed or is full.
    """
    if not data_dir.in_cluster or not HighWaterMarkFile(data_dir.high_water_mark).kept.bound:
        return False
    for index, term, write in _states(data_dir, volume):
        if _fits(data_dir, volume, index, term):
            _put_state(data_dir, write)
            _log.warning(
                "this node is recovering from the state as of entry %d and its log, with no data loss; the "
                "damaged state store is kept in %s: %s",
                *(index, data_dir.path / "damaged", damage),
            )
            return True
    return False


def _states(data_dir: DataDirectory, volume: VolumeId) -> Iterator[tuple[LogIndex, Term, Callable[[Path], None]]]:
    """Yield the last index, term and writer of each intact snapshot, newest first, then the empty state."""
    snapshots = SnapshotFiles(data_dir.snapshots, data_dir.store, volume)
    for manifest, content in snapshots.intact_snapshots():
        if has_intact_rows(content):
            yield manifest.index, manifest.term, partial(snapshots.extract, manifest)
    yield LogIndex(0), Term(0), partial(SqliteStore.create, volume=volume)


def _fits(data_dir: DataDirectory, volume: VolumeId, index: LogIndex, term: Term) -> bool:
    try:
        return continues_from(records_after(data_dir.wal, volume, 0), index, term)
    except CorruptWal:
        return False


def _put_state(data_dir: DataDirectory, write: Callable[[Path], None]) -> None:
    target = data_dir.begin_restoring()
    try:
        write(target.store)
        sync_file(target.store)
    except OSError as error:
        raise StoreFailed(f"{target.store}: {error.strerror}; check the disk, or free up space on it") from error
    data_dir.end_restoring()
