"""The snapshots of a node, on a real disk."""

import errno
import sqlite3
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from dwd.metastore.snapshot_files import SnapshotFiles, decode_manifest, encode_manifest
from dwd.metastore.sqlite_store import SqliteStore
from dwd.model.errors import CorruptIdentity, CorruptStore, NothingToDo, StoreFailed, VolumeMismatch
from dwd.model.ids import LogIndex, NodeId, Term, VolumeId
from dwd.model.units import MIB
from dwd.ports import SnapshotDraft
from dwd.raft.configuration import Configuration
from dwd.raft.types import Manifest

VOLUME = VolumeId(b"v" * 16)
MEMBERS = Configuration((NodeId(1), NodeId(2)))
GOLDEN = Path(__file__).parents[2] / "golden" / "snapshot_manifest_v1.bin"


class Source:
    """A state store and its snapshots."""

    def __init__(self, folder: Path, volume: VolumeId = VOLUME) -> None:
        folder.mkdir(exist_ok=True)
        if not (folder / "db").exists():
            SqliteStore.create(folder / "db", volume)
        self.store = SqliteStore.open(folder / "db", volume)
        self.folder = folder / "snapshots"
        self.shelf = SnapshotFiles(self.folder, folder / "db", volume)

    def draft(self, index: int, rows: int = 10) -> SnapshotDraft:
        """A copy of the state after a command."""
        for row in range(rows):
            self.store.put(b"key %d" % row, b"value %d " % index * 100)
        self.store.mark_applied(LogIndex(index))
        self.store.begin_flush()
        self.store.write_flush()
        self.store.end_flush()
        return self.shelf.draft()

    def take(self, index: int, rows: int = 10) -> Manifest:
        """A snapshot of it."""
        draft = self.draft(index, rows)
        manifest = Manifest(draft.applied, Term(3), MEMBERS, draft.id)
        self.shelf.keep(manifest, draft)
        return manifest

    def close(self) -> None:
        self.store.close()


@pytest.fixture
def source(tmp_path: Path) -> Source:
    """Of the one who gives."""
    return Source(tmp_path / "a")


@pytest.fixture
def follower(tmp_path: Path) -> Source:
    """Of the one who is given."""
    return Source(tmp_path / "b")


def rot(path: Path) -> None:
    """Change a bit near the end of a file."""
    raw = bytearray(path.read_bytes())
    raw[-10] ^= 1
    path.write_bytes(raw)


def spoil_row(store: Path, key: bytes) -> None:
    """Put a row that does not match its seal into a store that this process has open."""
    with closing(sqlite3.connect(f"file:{store}?vfs=unix-excl", uri=True)) as connection, connection:
        connection.execute("REPLACE INTO kv VALUES (?, ?)", (key, b"what no seal fits"))


def _fetch(source: Source, follower: Source, manifest: Manifest) -> None:
    offset = follower.shelf.received(manifest.id)
    while data := source.shelf.read(manifest.id, offset):
        follower.shelf.receive(manifest.id, offset, data)
        offset += len(data)
    follower.shelf.complete(manifest)


def test_a_snapshot_goes_from_shelf_to_store(source: Source, follower: Source) -> None:
    """In pieces, verified, and then it is the whole state of the other store, with its index."""
    manifest = source.take(7, rows=30_000)
    follower.draft(3)
    follower.store.put(b"pending", b"lost")
    _fetch(source, follower, manifest)
    path = follower.shelf.find(manifest.id)
    assert path is not None
    follower.store.write_replacement(path)
    follower.store.end_replacement()
    assert follower.store.applied_index == follower.store.durable_index == 7
    assert follower.store.pending_rows == 0
    assert list(follower.store.range(b"\0", b"\xff")) == list(source.store.range(b"\0", b"\xff"))
    assert follower.store.quick_check() == []
    assert follower.shelf.newest() == manifest


def test_a_fetch_goes_on_where_it_was_cut_off(source: Source, follower: Source) -> None:
    """Also in another process; what is left of an older snapshot goes."""
    old, manifest = source.take(5), source.take(7, rows=30_000)
    follower.shelf.received(old.id)
    follower.shelf.receive(old.id, 0, b"some of it")
    assert follower.shelf.received(manifest.id) == 0
    first = source.shelf.read(manifest.id, 0)
    follower.shelf.receive(manifest.id, 0, first)
    assert follower.shelf.received(manifest.id) == len(first)
    assert len(list(follower.folder.glob("*.part"))) == 1
    _fetch(source, follower, manifest)
    assert follower.shelf.newest() == manifest
    assert not list(follower.folder.glob("*.part"))


def test_what_arrives_damaged_is_never_kept(source: Source, follower: Source) -> None:
    """It is deleted, so that the next try begins anew."""
    manifest = source.take(7)
    data = bytearray(source.shelf.read(manifest.id, 0))
    data[5000] ^= 1
    follower.shelf.received(manifest.id)
    follower.shelf.receive(manifest.id, 0, bytes(data))
    with pytest.raises(CorruptStore, match="damaged"):
        follower.shelf.complete(manifest)
    assert follower.shelf.received(manifest.id) == 0
    assert follower.shelf.newest() is None


def test_two_are_kept_and_what_is_being_read(source: Source) -> None:
    """Whoever fetches an older one can end it."""
    first, second = source.take(1), source.take(2)
    source.shelf.read(first.id, 0)
    third, fourth = source.take(3), source.take(4)
    assert source.shelf.find(first.id) is not None
    assert source.shelf.find(second.id) is None
    assert source.shelf.find(third.id) is not None
    assert source.shelf.newest() == fourth
    with pytest.raises(NothingToDo):
        source.shelf.read(second.id, 0)


def test_a_damaged_one_gives_way_to_the_one_before(source: Source) -> None:
    """At a start every byte of the newest is read."""
    first, second = source.take(1), source.take(2)
    path = source.shelf.find(second.id)
    assert path is not None
    rot(Path(path))
    assert source.shelf.newest() == first
    assert source.shelf.find(second.id) is None


def test_a_row_that_had_rotted_in_the_giver_s_store_is_not_taken(source: Source, follower: Source) -> None:
    """Though every byte is as the id says."""
    source.draft(6)
    spoil_row(source.folder.parent / "db", b"key 5")
    manifest = source.take(7, rows=0)
    with pytest.raises(CorruptStore, match="damaged"):
        _fetch(source, follower, manifest)
    assert not list(follower.folder.iterdir())


def test_no_copy_takes_the_room_of_the_log(source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    """A log without room ends its node, and all replicas copy at about the same entry. Free pages are not copied."""
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=65 * MIB))
    with pytest.raises(StoreFailed, match="free up space"):
        source.draft(1, rows=2000)
    assert not list(source.folder.iterdir())
    for row in range(2000):
        source.store.delete(b"key %d" % row)
    assert source.take(2).index == 2


def test_a_copy_that_fails_leaves_nothing(source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    """What it had written would keep the disk full."""
    monkeypatch.setattr("dwd.metastore.snapshot_files.sync_file", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    with pytest.raises(StoreFailed, match="full"):
        source.draft(1)
    assert not list(source.folder.iterdir())


def test_a_content_without_its_manifest_is_nothing(source: Source) -> None:
    """A crash came between the two: the next snapshot sweeps it away."""
    manifest = source.take(1)
    (source.folder / f"{1:016d}-{3:08d}.manifest").unlink()
    assert source.shelf.newest() is None
    assert source.shelf.find(manifest.id) is None
    source.take(2)
    assert len(list(source.folder.glob("*.db"))) == 1


def test_another_volume_s_state_is_refused(source: Source, tmp_path: Path) -> None:
    """Nothing of the store has changed then."""
    stranger = Source(tmp_path / "c", VolumeId(b"w" * 16))
    path = stranger.draft(9).path
    source.draft(2)
    with pytest.raises(VolumeMismatch):
        source.store.write_replacement(path)
    assert source.store.get(b"key 1") == b"value 2 " * 100


def test_the_manifest_s_format_is_fixed() -> None:
    """What was written is read by later versions, and damage is seen."""
    manifest = Manifest(LogIndex(70_000), Term(3), Configuration((NodeId(1), NodeId(2)), (), (NodeId(3),)), b"i" * 40)
    encoded = encode_manifest(VOLUME, manifest)
    assert encoded == GOLDEN.read_bytes()
    sealed = decode_manifest(encoded)
    assert (sealed.volume, sealed.manifest) == (VOLUME, manifest)
    for at in range(0, len(encoded), 7):
        damaged = encoded[:at] + bytes([encoded[at] ^ 1]) + encoded[at + 1 :]
        with pytest.raises(CorruptIdentity):
            decode_manifest(damaged)
