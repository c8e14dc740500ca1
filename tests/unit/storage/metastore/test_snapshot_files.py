"""A node's snapshot files, on a real disk."""

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from dwd.model.errors import CorruptIdentity, CorruptStore, NothingToDo, StoreFailed, VolumeMismatch
from dwd.model.ids import LogIndex, NodeId, Term, VolumeId
from dwd.model.units import MIB
from dwd.raft.configuration import Configuration
from dwd.raft.types import Manifest
from dwd.storage.metastore.snapshot_files import decode_manifest, encode_manifest
from tests.unit.storage.metastore.snapshot_source import VOLUME, Source, corrupt_file, corrupt_row

GOLDEN = Path(__file__).parents[3] / "golden" / "snapshot_manifest_v1.bin"


@pytest.fixture
def source(tmp_path: Path) -> Source:
    """The node that sends snapshots."""
    return Source(tmp_path / "a")


@pytest.fixture
def follower(tmp_path: Path) -> Source:
    """The node that receives snapshots."""
    return Source(tmp_path / "b")


def _fetch(source: Source, follower: Source, manifest: Manifest) -> None:
    offset = follower.repository.received(manifest.id)
    while data := source.repository.read(manifest.id, offset):
        follower.repository.receive(manifest.id, offset, data)
        offset += len(data)
    follower.repository.complete(manifest)


def test_a_fetched_snapshot_replaces_the_state_of_the_follower(source: Source, follower: Source) -> None:
    """It is transferred in chunks and verified. The follower then has the same rows and applied index."""
    manifest = source.take(7, rows=30_000)
    follower.draft(3)
    follower.store.put(b"pending", b"lost")
    _fetch(source, follower, manifest)
    path = follower.repository.find(manifest.id)
    assert path is not None
    follower.store.write_replacement(path)
    follower.store.end_replacement()
    assert follower.store.applied_index == follower.store.durable_index == 7
    assert follower.store.pending_rows == 0
    assert list(follower.store.range(b"\0", b"\xff")) == list(source.store.range(b"\0", b"\xff"))
    assert follower.store.quick_check() == []
    assert follower.repository.newest() == manifest


def test_an_interrupted_fetch_resumes_at_its_offset(source: Source, follower: Source) -> None:
    """This also works after a restart. A partial download of an older snapshot is deleted."""
    old, manifest = source.take(5), source.take(7, rows=30_000)
    follower.repository.received(old.id)
    follower.repository.receive(old.id, 0, b"some of it")
    assert follower.repository.received(manifest.id) == 0
    first = source.repository.read(manifest.id, 0)
    follower.repository.receive(manifest.id, 0, first)
    assert follower.repository.received(manifest.id) == len(first)
    assert len(list(follower.directory.glob("*.part"))) == 1
    _fetch(source, follower, manifest)
    assert follower.repository.newest() == manifest
    assert not list(follower.directory.glob("*.part"))


def test_a_snapshot_damaged_in_transit_is_deleted(source: Source, follower: Source) -> None:
    """The next attempt starts from the beginning."""
    manifest = source.take(7)
    data = bytearray(source.repository.read(manifest.id, 0))
    data[5000] ^= 1
    follower.repository.received(manifest.id)
    follower.repository.receive(manifest.id, 0, bytes(data))
    with pytest.raises(CorruptStore, match="damaged"):
        follower.repository.complete(manifest)
    assert follower.repository.received(manifest.id) == 0
    assert follower.repository.newest() is None


def test_the_newest_two_snapshots_and_those_being_read_are_kept(source: Source) -> None:
    """A follower that is fetching an older snapshot can finish."""
    first, second = source.take(1), source.take(2)
    source.repository.read(first.id, 0)
    third, fourth = source.take(3), source.take(4)
    assert source.repository.find(first.id) is not None
    assert source.repository.find(second.id) is None
    assert source.repository.find(third.id) is not None
    assert source.repository.newest() == fourth
    with pytest.raises(NothingToDo):
        source.repository.read(second.id, 0)


def test_a_damaged_newest_snapshot_falls_back_to_the_previous_one(source: Source) -> None:
    """The newest snapshot is read in full at startup."""
    first, second = source.take(1), source.take(2)
    path = source.repository.find(second.id)
    assert path is not None
    corrupt_file(Path(path))
    assert source.repository.newest() == first
    assert source.repository.find(second.id) is None


def test_a_snapshot_with_a_row_corrupted_at_the_source_is_rejected(source: Source, follower: Source) -> None:
    """The file's bytes do match the snapshot id."""
    source.draft(6)
    corrupt_row(source.directory.parent / "db", b"key 5")
    manifest = source.take(7, rows=0)
    with pytest.raises(CorruptStore, match="damaged"):
        _fetch(source, follower, manifest)
    assert not list(follower.directory.iterdir())


def test_a_snapshot_leaves_free_space_for_the_log(source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    """A full log stops its node, and all replicas take a snapshot at about the same entry.

    Free pages of the store are not copied.
    """
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=65 * MIB))
    with pytest.raises(StoreFailed, match="free up space"):
        source.draft(1, rows=2000)
    assert not list(source.directory.iterdir())
    for row in range(2000):
        source.store.delete(b"key %d" % row)
    assert source.take(2).index == 2


def test_a_failed_copy_leaves_no_file(source: Source, monkeypatch: pytest.MonkeyPatch) -> None:
    """The partial file would keep the disk full."""
    monkeypatch.setattr(
        "dwd.storage.metastore.snapshot_files.sync_file", Mock(side_effect=OSError(errno.ENOSPC, "full"))
    )
    with pytest.raises(StoreFailed, match="full"):
        source.draft(1)
    assert not list(source.directory.iterdir())


def test_a_snapshot_without_a_manifest_is_ignored_and_removed(source: Source) -> None:
    """A crash between the two writes leaves this state. The next snapshot cleans it up."""
    manifest = source.take(1)
    (source.directory / f"{1:016d}-{3:08d}.manifest").unlink()
    assert source.repository.newest() is None
    assert source.repository.find(manifest.id) is None
    source.take(2)
    assert len(list(source.directory.glob("*.db"))) == 1


def test_a_snapshot_of_another_volume_is_refused(source: Source, tmp_path: Path) -> None:
    """The store is unchanged."""
    other_volume = Source(tmp_path / "c", VolumeId(b"w" * 16))
    path = other_volume.draft(9).path
    source.draft(2)
    with pytest.raises(VolumeMismatch):
        source.store.write_replacement(path)
    assert source.store.get(b"key 1") == b"value 2 " * 100


def test_the_manifest_format_matches_the_golden_file() -> None:
    """Later versions must read it, and must detect damage."""
    manifest = Manifest(LogIndex(70_000), Term(3), Configuration((NodeId(1), NodeId(2)), (), (NodeId(3),)), b"i" * 40)
    encoded = encode_manifest(VOLUME, manifest)
    assert encoded == GOLDEN.read_bytes()
    sealed = decode_manifest(encoded)
    assert (sealed.volume, sealed.manifest) == (VOLUME, manifest)
    for at in range(0, len(encoded), 7):
        damaged = encoded[:at] + bytes([encoded[at] ^ 1]) + encoded[at + 1 :]
        with pytest.raises(CorruptIdentity):
            decode_manifest(damaged)
