"""A state store with snapshots, and ways to damage them."""

import sqlite3
from contextlib import closing
from pathlib import Path

from dwd.model.ids import LogIndex, NodeId, Term, VolumeId
from dwd.ports import SnapshotDraft
from dwd.raft.configuration import Configuration
from dwd.raft.types import Manifest
from dwd.storage.metastore.snapshot_files import SnapshotFiles
from dwd.storage.metastore.sqlite_store import SqliteStore

VOLUME = VolumeId(b"v" * 16)
MEMBERS = Configuration((NodeId(1), NodeId(2)))


class Source:
    """A state store and its snapshots."""

    def __init__(self, directory: Path, volume: VolumeId = VOLUME) -> None:
        directory.mkdir(exist_ok=True)
        if not (directory / "db").exists():
            SqliteStore.create(directory / "db", volume)
        self.store = SqliteStore.open(directory / "db", volume)
        self.directory = directory / "snapshots"
        self.repository = SnapshotFiles(self.directory, directory / "db", volume)

    def draft(self, index: int, rows: int = 10) -> SnapshotDraft:
        """Write rows at log index `index`, flush, and return a draft snapshot."""
        for row in range(rows):
            self.store.put(b"key %d" % row, b"value %d " % index * 100)
        self.store.mark_applied(LogIndex(index))
        self.store.begin_flush()
        self.store.write_flush()
        self.store.end_flush()
        return self.repository.draft()

    def take(self, index: int, rows: int = 10) -> Manifest:
        """Take a snapshot at log index `index`."""
        draft = self.draft(index, rows)
        manifest = Manifest(draft.applied, Term(3), MEMBERS, draft.id)
        self.repository.keep(manifest, draft)
        return manifest

    def close(self) -> None:
        self.store.close()


def corrupt_file(path: Path) -> None:
    """Flip a bit near the end of a file."""
    raw = bytearray(path.read_bytes())
    raw[-10] ^= 1
    path.write_bytes(raw)


def corrupt_row(store: Path, key: bytes) -> None:
    """Insert a row with a wrong checksum into a store that this process has open."""
    with closing(sqlite3.connect(f"file:{store}?vfs=unix-excl", uri=True)) as connection, connection:
        connection.execute("REPLACE INTO kv VALUES (?, ?)", (key, b"what no seal fits"))
