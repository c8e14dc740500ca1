"""Give a replica whose state store is damaged, and whose log is sound, a state that the log goes on from.

All that it promised is in the log, which is not touched: so it keeps its vote, and applies the log as at any start. The
state is that of the newest snapshot that is whole and fits, or the empty one while the log has its first entry.
"""

import logging
import shutil
from collections.abc import Iterator
from pathlib import Path

from dwd.adapters.data_folder import DataFolder
from dwd.adapters.durable_files import sync_file
from dwd.adapters.reach_file import ReachFile
from dwd.adapters.snapshot_files import SnapshotFiles
from dwd.adapters.sqlite_snapshot import has_sound_rows
from dwd.adapters.sqlite_store import SqliteStore
from dwd.adapters.wal_file import records_after
from dwd.model.errors import CorruptStore, CorruptWal, StoreFailed
from dwd.model.ids import LogIndex, Term, VolumeId
from dwd.raft.record import goes_on_from

_log = logging.getLogger(__name__)


def rebuild_state(folder: DataFolder, volume: VolumeId, damage: CorruptStore) -> bool:
    """Put an earlier state in the place of the damaged one, which is kept aside. Blocks.

    False: the log goes on from none that is here; or there are no others, so that only the state store could have told
    whether the log is as long as it was. Neither of the two was changed.

    Raises:
        StoreFailed, WalFault: the disk failed, or is full.
    """
    if not folder.in_cluster or not ReachFile(folder.reach).kept.bound:
        return False
    for index, term, content in _states(folder, volume):
        if _fits(folder, volume, index, term):
            _put_state(folder, volume, content)
            _log.warning(
                "this node goes on from the state after entry %d and its log, and has lost nothing; "
                "what was there is kept in %s: %s",
                *(index, folder.path / "damaged", damage),
            )
            return True
    return False


def _states(folder: DataFolder, volume: VolumeId) -> Iterator[tuple[LogIndex, Term, Path | None]]:
    """The last entry of each that is here and sound, and its content; the newest first, the empty one last."""
    for manifest, content in SnapshotFiles(folder.snapshots, folder.store, volume).whole():
        if has_sound_rows(content):
            yield manifest.index, manifest.term, content
    yield LogIndex(0), Term(0), None


def _fits(folder: DataFolder, volume: VolumeId, index: LogIndex, term: Term) -> bool:
    try:
        return goes_on_from(records_after(folder.wal, volume, 0), index, term)
    except CorruptWal:
        return False


def _put_state(folder: DataFolder, volume: VolumeId, content: Path | None) -> None:
    target = folder.begin_restoring()
    if content is None:
        SqliteStore.create(target.store, volume)
    else:
        try:
            shutil.copyfile(content, target.store)
            sync_file(target.store)
        except OSError as error:
            raise StoreFailed(f"{target.store}: {error.strerror}; see to the disk, or make room on it") from error
    folder.end_restoring()
