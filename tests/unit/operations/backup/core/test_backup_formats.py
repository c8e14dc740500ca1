"""The pure parts of backups."""

from hashlib import sha256

import pytest

from dwd.codec.merkle_tree import MerkleTree
from dwd.model.errors import CorruptStore
from dwd.operations.backup.core.backup_retention import KeepRules
from dwd.operations.backup.core.manifest import backup_id, manifest_name
from dwd.operations.backup.core.objects import Entry, Kind, chunk_rows, decode_object, decode_rows, encode_object
from dwd.operations.backup.core.order import BackupOrder

DAY = 86_400


def tree_hash(leaves):
    """The recursive definition."""
    if len(leaves) <= 1:
        return sha256(b"\0" + leaves[0] if leaves else b"").digest()
    split = 1 << (len(leaves) - 1).bit_length() - 1
    return sha256(b"\1" + tree_hash(leaves[:split]) + tree_hash(leaves[split:])).digest()


def test_the_merkle_root_follows_rfc_6962():
    tree, leaves = MerkleTree(), []
    for number in range(40):
        assert tree.root() == tree_hash(leaves)
        leaves.append(bytes(number))
        tree.add(leaves[-1])


def test_removing_a_row_changes_few_chunks():
    rows = [(b"I%08d" % number, bytes(100)) for number in range(20_000)]
    before = list(chunk_rows(rows))
    assert [row for chunk in before for row in decode_rows(chunk)] == rows
    assert len(before) > 10
    assert len(set(chunk_rows(rows[1:])) - set(before)) == 1


@pytest.mark.parametrize("content", [b"abc", bytes(500)])
def test_every_flipped_byte_of_an_object_is_detected(content):
    entry, stored = Entry.of(Kind.SEGMENT, content), encode_object(content)
    assert decode_object(entry, stored) == content
    for at in range(len(stored)):
        with pytest.raises(CorruptStore):
            decode_object(entry, stored[:at] + bytes([stored[at] ^ 16]) + stored[at + 1 :])


def test_an_object_is_not_decompressed_beyond_its_length():
    with pytest.raises(CorruptStore, match="length"):
        decode_object(Entry.of(Kind.SEGMENT, bytes(500)), encode_object(bytes(1 << 20)))


@pytest.mark.parametrize(
    ("rules", "kept"),
    [
        (KeepRules(), "abcde"),
        (KeepRules(last=2), "de"),
        (KeepRules(daily=2), "ce"),
        (KeepRules(weekly=9), "abe"),
        (KeepRules(monthly=2, last=2), "bde"),
        (KeepRules(within_s=2 * DAY), "cde"),
    ],
)
def test_retention(rules, kept):
    created = {"a": 0, "b": 20 * DAY, "c": 40 * DAY, "d": 41 * DAY, "e": 41 * DAY + 60}
    assert rules.kept(created) == set(kept)


@pytest.mark.parametrize("error_days", [-1000, -100, 100, 1000])
@pytest.mark.parametrize(
    "rules", [KeepRules(within_s=30 * DAY), KeepRules(daily=7), KeepRules(daily=1, weekly=4, monthly=3)]
)
def test_a_wrong_date_displaces_no_backup_and_expires_in_its_turn(rules, error_days):
    def pruned(created):
        kept = rules.kept(created)
        return {backup: time for backup, time in created.items() if backup in kept}

    good = pruned({str(day): day * DAY for day in range(2000, 2200)})
    created = pruned(good | {"wrong": (2199 + error_days) * DAY})
    assert set(created) == {*good, "wrong"}
    for day in range(2200, 2400):
        created, good = (pruned(backups | {str(day): day * DAY}) for backups in (created, good))
        assert set(created) >= set(good)
    assert "wrong" not in created


def test_backups_keep_the_order_in_which_they_were_taken():
    names, taken = [], []
    for second in (50, 51, 900, 52, 1, 53, 901, 54):
        backup = backup_id(second * 10**9)
        for mark in BackupOrder(names).marks_before(backup):
            names.append(mark)
            assert BackupOrder(names).ids == taken
        names.append(manifest_name(backup))
        taken.append(backup)
        assert BackupOrder(sorted(names)).ids == taken
