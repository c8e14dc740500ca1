"""A replica that has applied part of its log."""

from pathlib import Path

from dwd.model.ids import LogIndex, Term
from dwd.ports import WalEnd
from dwd.raft.log_loss_recovery import TERMS_RESERVED
from dwd.storage.metastore.high_water_mark import HighWaterMarkFile
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.system.host.data_dir import DataDirectory
from tests.unit.storage.metastore.replica_directory import THREE, VOLUME, make_replica

APPLIED = 20
FLOOR = 2 + TERMS_RESERVED + 1  # the first term that the node cannot have used


def replica(path: Path) -> DataDirectory:
    """Return the data directory of one of three replicas, which has been active in term 2."""
    data_dir = make_replica(path / "data", APPLIED, THREE)
    mark_file = HighWaterMarkFile(data_dir.high_water_mark)
    mark_file.want(Term(2), sole=False)
    mark_file.begin(WalEnd(1, 1 << 20))
    return data_dir


def applied_index_of(data_dir: DataDirectory) -> LogIndex:
    """Return the applied index of a replica's state store."""
    store = SqliteStore.open(data_dir.store, VOLUME)
    store.close()
    return store.applied_index
