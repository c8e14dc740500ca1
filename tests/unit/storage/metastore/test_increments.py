"""Checkpoints and Raft snapshots of a large state store are increments of two independent chains."""

import os
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from dwd.codec.checkpoint import Part, decode_checkpoint_seal, encode_checkpoint_seal
from dwd.codec.encryption import SecretKey
from dwd.daemon.create_volume import plan_volume
from dwd.model.errors import CorruptStore
from dwd.model.protection import Protection
from dwd.raft.configuration import Configuration
from dwd.raft.types import Manifest
from dwd.statemachine.schema import keys, records
from dwd.storage.bricks.io.directory import create_brick
from dwd.storage.metastore import increments
from dwd.storage.metastore.checkpoints import find_checkpoints, write_checkpoint
from dwd.storage.metastore.keyring import add_key
from dwd.storage.metastore.snapshot_files import SnapshotFiles, decode_manifest, encode_manifest
from dwd.storage.metastore.sqlite_file import SqliteFile
from tests.harness.large_stores import padding

pytestmark = pytest.mark.slow


class Node:
    def __init__(self, path, *, version=8, is_encrypted=False):
        self.path, self.store = path, path / "store.db"
        self.identity = plan_volume(path, 3, (), None, Protection(1, 1))
        self.volume = self.identity.volume
        if is_encrypted:
            add_key(self.volume, SecretKey(os.urandom(32)))
        self.bricks = [path / location.path for location in self.identity.bricks]
        for location in self.identity.bricks:
            create_brick(path / location.path, self.volume, location.id).close()
        SqliteFile.create(self.store, self.volume)
        self.file, self.verifier = SqliteFile.open(self.store, self.volume), increments.PartVerifier()
        self.random, self.applied = Random(1), 1
        self.file.write([*padding(), (keys.VERSION, records.VERSION.encode(records.VersionRecord(1, version)))], 1)

    def change(self, count=20):
        self.applied += 1
        values = (None, b"", b"a secret value %d" % self.applied)
        numbers = self.random.sample(range(12_000), count)
        self.file.write([(b"~%06d" % number, self.random.choice(values)) for number in numbers], self.applied)

    def checkpoint(self):
        self.change()
        seal, failures = write_checkpoint(self.store, self.identity, self.bricks, 2, None, self.verifier)
        assert not failures
        return seal

    def copies(self):
        return find_checkpoints(self.bricks, self.identity)

    def assert_current(self, extract):
        extract(target := self.path / "extracted.db")
        with closing(SqliteFile.open(target, self.volume)) as file:
            ours, theirs = (each.page(b"\0", b"\xff", 20_000, reverse=False) for each in (self.file, file))
            assert (file.applied_index, set(ours) ^ set(theirs)) == (self.applied, set())
        target.unlink()


@pytest.fixture
def node(tmp_path, request):
    made = Node(tmp_path, **getattr(request, "param", {}))
    with closing(made.file):
        yield made


def _damage(path):
    with path.open("r+b") as file:
        file.seek(5000)
        file.write(b"damage")


@pytest.mark.parametrize("node", [{}, {"is_encrypted": True}], indirect=True)
def test_checkpoints_cost_in_proportion_to_the_changes(node):
    first, _, *later = [node.checkpoint() for _ in range(80)]
    assert sum(seal.length for seal in later) < first.length / 5
    assert max(len(seal.chain) for seal in later) <= 7
    copies = node.copies()
    assert [copy.seal.generation for copy in copies] == [80, 80, 79, 79]
    needed = {copy.path_of(part) for copy in copies for part in copy.seal.chain}
    assert set(node.path.glob("bricks/*/checkpoints/*")) == needed
    for copy in copies[:2]:
        node.assert_current(copy.extract)
    assert (b"a secret" in copies[0].path.read_bytes()) == (increments.key_of(node.volume) is None)


@pytest.mark.parametrize("node", [{"version": 7}], indirect=True)
def test_a_volume_that_can_be_rolled_back_gets_full_copies(node):
    assert {(seal.mark, seal.earlier) for seal in (node.checkpoint() for _ in range(3))} == {(b"", ())}


@pytest.mark.parametrize("harm", [_damage, os.unlink])
def test_a_damaged_part_affects_one_generation_and_is_replaced(node, harm, monkeypatch):
    older = [node.checkpoint() for _ in range(4)][2]
    for copy in node.copies()[2:]:
        harm(copy.path_of(older.chain[0]))
    node.assert_current(node.copies()[0].extract)
    if harm is _damage:
        monkeypatch.setattr(increments, "_TRUSTED_S", 0)
    assert not node.checkpoint().earlier
    assert node.checkpoint().earlier


def test_a_brick_that_refuses_an_increment_is_replaced_by_another(node):
    for _ in range(3):
        node.checkpoint()
    (node.bricks[0] / "checkpoints/draft").mkdir()
    assert not node.checkpoint().earlier
    assert [copy.path.parents[1] for copy in node.copies()[:2]] == node.bricks[1:]
    assert [node.checkpoint() for _ in range(3)][-1].earlier


@pytest.mark.parametrize("cause", ["overflow", "damage", "other history"])
def test_a_full_copy_is_written_if_the_changes_are_unknown(node, cause):
    node.checkpoint()
    node.copies()[0].extract(node.path / "old.db")
    assert [node.checkpoint() for _ in range(3)][-1].earlier
    if cause == "damage":
        node.file._writer.execute("UPDATE changes SET keys = zeroblob(length(keys))")
    elif cause == "overflow":
        for _ in range(8):
            node.file.write([(b"}%06d" % number, None) for number in range(10_000)], node.applied)
    else:  # it reaches the same positions and indexes with other changes
        node.applied = node.file.replace(node.path / "old.db", node.volume)
        for _ in range(3):
            node.change()
    assert not node.checkpoint().earlier
    node.assert_current(node.copies()[0].extract)


def _send(sender, receiver, manifest, damaged_at=None):
    content = bytearray()
    while chunk := sender.read(manifest.id, len(content)):
        content += chunk
    if damaged_at is not None:
        content[damaged_at] ^= 1
    receiver.receive(manifest.id, receiver.received(manifest.id), content)
    receiver.complete(manifest)


@pytest.mark.parametrize("node", [{"is_encrypted": True}], indirect=True)
def test_a_chain_is_verified_by_its_receiver_and_can_be_passed_on(node):
    first, second, third = (SnapshotFiles(node.path / name, node.store, node.volume) for name in "abc")
    for _ in range(9):
        node.change()
        draft = first.draft()
        first.keep(manifest := Manifest(draft.applied, 1, Configuration((1,)), draft.id), draft)
    assert (first.newest(), first.increments()[0][0]) == (manifest, manifest)
    for offset in (5000, -3000, -1):
        with pytest.raises(CorruptStore, match="fetched again"):
            _send(first, second, manifest, offset)
        assert not list((node.path / "b").iterdir())
    _send(first, second, manifest)
    assert second.find_verified(manifest.id)
    _send(second, third, stored := second.as_stored(manifest))
    node.assert_current(lambda target: third.extract(stored, target))


@pytest.mark.parametrize(("version", "earlier"), [(1, ()), (2, (Part(1, 2, 3, 4, b"d" * 32, b"m" * 16),))])
def test_the_formats_are_pinned(version, earlier):
    golden = Path(__file__).parents[3] / "golden"
    seal = decode_checkpoint_seal(raw := (golden / f"checkpoint_seal_v{version}.bin").read_bytes())
    assert (seal.earlier, encode_checkpoint_seal(seal)) == (earlier, raw)
    found = decode_manifest(raw := (golden / f"snapshot_manifest_v{version}.bin").read_bytes())
    assert (found.chain, encode_manifest(found.volume, found.manifest, found.chain, found.alias)) == (earlier, raw)
