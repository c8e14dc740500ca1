"""Flushing a state store."""

from dwd.model.ids import LogIndex, VolumeId
from dwd.storage.metastore.sqlite_store import SqliteStore

VOLUME = VolumeId(bytes(range(16)))


def flush(store: SqliteStore, index: int) -> None:
    """Mark `index` as applied and flush."""
    store.mark_applied(LogIndex(index))
    assert store.begin_flush()
    store.write_flush()
    store.end_flush()
