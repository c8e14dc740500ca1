"""A replica's data folder, made without a daemon, with a log that can be damaged."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from dwd.codec.volume_identity import VolumeIdentity
from dwd.host.data_dir import DataDirectory
from dwd.metastore.discovery import DiscoveredVolume
from dwd.metastore.loader import open_metadata
from dwd.metastore.sqlite_store import SqliteStore
from dwd.metastore.wal_file import open_wal
from dwd.model.ids import LogIndex, NodeId, Term, VolumeId
from dwd.model.protection import Protection
from dwd.raft.configuration import Configuration, IndexedConfiguration
from dwd.raft.record import Recovery, encode_record
from dwd.raft.types import Entry, EntryKind, HardState
from tests.unit.metastore.mirrored import Killed

VOLUME = VolumeId(b"s" * 16)
IDENTITY = VolumeIdentity(VOLUME, NodeId(1), 1, Protection(1, 0), (), made=True)
THREE = Configuration((NodeId(1), NodeId(2), NodeId(3)))
RECORDS = 40
VOTE = NodeId(3)


def _data(index: int) -> bytes:
    return b"command %d " % index * 20


def make_replica(path: Path, applied: int, members: Configuration) -> DataDirectory:
    """A data folder whose log has entries 1 to RECORDS and whose state store has applied some of them."""
    folder = DataDirectory.open(path)
    folder.put_identity(IDENTITY)
    (path / "cluster").mkdir()
    folder.store.parent.mkdir()
    SqliteStore.create(folder.store, VOLUME)
    store = SqliteStore.open(folder.store, VOLUME)
    store.mark_applied(LogIndex(applied))
    assert store.begin_flush()
    store.write_flush()
    store.close()
    wal, _ = open_wal(folder.wal, VOLUME)
    for index in range(1, RECORDS + 1):
        state = HardState(Term(2), VOTE, LogIndex(index - 1), (IndexedConfiguration(LogIndex(0), members),))
        wal.append(encode_record(state, [Entry(Term(2), LogIndex(index), EntryKind.COMMAND, _data(index))]))
        wal.sync()
    wal.close()
    return folder


def damage(folder: DataDirectory, index: int) -> None:
    """Change a bit of the record that brought an entry."""
    (path,) = folder.wal.glob("*.wal")
    raw = bytearray(path.read_bytes())
    raw[raw.index(_data(index)) + 3] ^= 4
    path.write_bytes(raw)


def open_replica(folder: DataDirectory) -> Recovery:
    """As a daemon opens it."""
    with open_metadata(folder, DiscoveredVolume(IDENTITY, None, None, IDENTITY), None) as opened:
        return opened.recovery


@contextmanager
def killed_after_renames(count: int) -> Iterator[None]:
    """Whatever is done stops at its next rename after so many; those of the log itself do not count."""
    rename, done = Path.rename, 0

    def limited(path: Path, target: Path) -> Path:
        nonlocal done
        done += path.name != "next.tmp"
        if done > count:
            raise Killed
        return rename(path, target)

    with pytest.MonkeyPatch.context() as patched, suppress(Killed):
        patched.setattr(Path, "rename", limited)
        yield
