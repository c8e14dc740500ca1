"""The trash in the state machine, together with snapshots and clones."""

import errno

import pytest

from dwd.operations.trash.removals import Directories, newest_versions, removal_ending_at
from dwd.statemachine.schema import commands, keys, records, trash_settings
from dwd.statemachine.schema.protection_commands import CreateSnapshot, PutDocument
from dwd.statemachine.schema.store_snapshot import snapshot_state
from dwd.storage.maintenance.core.metadata_check import survey
from tests.unit.statemachine.namespace.snapshot_history import History
from tests.unit.statemachine.schema.version_2_examples import pinned


def _with_trash(seed=0):
    history = History(seed)
    history.do(commands.RaiseVersion(7))
    history.do(PutDocument(keys.TRASH_SETTINGS, trash_settings.NAME, b'{"seconds":60}', None))
    return history


def _rows(history):
    return {key: records.REMOVAL.decode(raw) for key, raw in history.state.store.range(*keys.table(b"0"))}


def _make(history, parent, name, mode=0o100644):
    return history.do(commands.MakeNode(parent, name, history.state.volume.next_number, mode, 0, 0)).inodes[0].number


@pytest.mark.parametrize("seed", range(12))
def test_a_file_lasts_as_long_as_its_record_and_purging_changes_no_snapshot(seed):
    history, expected = _with_trash(seed), {}
    state = history.state
    for step in range(400):
        history.change()
        rows = _rows(history)
        assert all(state.is_orphan(record.number) for record in rows.values() if record.is_last_link)
        if step % 50 == 0:
            expected[history.do(CreateSnapshot(str(step))).value] = history.tree(state)
        if step % 40 == 0 and rows:
            history.do(commands.PurgeTrash((history.rng.choice(list(rows)),)))
            assert survey(state, lambda _: None).defects == []
    history.do(commands.PurgeTrash(tuple(_rows(history))))
    history.do(commands.Reap(tuple(state.orphans())))
    assert list(state.store.range(b"0", b"4")) == []
    assert all(records.INODE.decode(raw).links for _, raw in state.store.range(*keys.table(b"I")))
    assert {number: history.tree(snapshot_state(state, number)) for number in expected} == expected


def test_a_partly_purged_file_is_hidden():
    history = _with_trash()
    file = _make(history, 1, b"a")
    history.do(commands.StoreData(None, (commands.FileData(file, inline=tuple((2 * n, b"x") for n in range(600))),)))
    history.do(commands.Reap(history.do(commands.Unlink(1, b"a")).orphans))
    purge = commands.PurgeTrash(tuple(_rows(history)))
    assert (history.state.trash_usage.bytes, history.do(purge).value) == (600, 1)
    assert [record.is_hidden for record in _rows(history).values()] == [True]
    assert (history.do(purge).value, history.state.volume.used) == (0, 0)


def test_two_directories_with_one_path_are_never_mixed():
    history, directories = _with_trash(), Directories()
    for name in (b"old", b"new"):
        directory = _make(history, 1, b"d", 0o40755)
        _make(history, directory, name)
        history.do(commands.UnlinkBy(directory, name, 7))
        history.do(commands.RemoveDirectoryBy(1, b"d", 7))
    for record in _rows(history).values():
        directories.add(0, record)
    items = [directories.item(0, *row) for row in reversed(_rows(history).items())]
    for last, name in ((items[0], b"/d/new"), (items[2], b"/d/old")):
        assert [item.path for item in newest_versions(removal_ending_at(items, last), directories)] == [b"/d", name]


def test_a_removed_link_keeps_a_file_whose_other_name_is_replaced():
    history = _with_trash()
    file, _ = _make(history, 1, b"a"), _make(history, 1, b"new")
    history.do(commands.Link(file, 1, b"b"))
    history.do(commands.Unlink(1, b"b"))
    history.do(commands.Reap(history.do(commands.Rename(1, b"new", 1, b"a")).orphans))
    assert history.state.is_in_trash(file)
    history.do(commands.PurgeTrash(tuple(_rows(history))))
    assert history.state.find_inode(file) is None


def test_recounts_need_version_8_and_keep_their_encoding():
    recount = commands.RecountTrash(((2, 3, 1),))
    assert _with_trash().do(recount).number == errno.EOPNOTSUPP
    assert pinned("trash_v8.txt") == {
        "RecountTrash": commands.encode_command(commands.Command(1, recount)),
        "orphan": records.ORPHAN.encode(records.OrphanRecord(9, 8, 3, 1)),
        "trash-usage": records.TRASH_USAGE.encode(records.TrashUsageRecord(9, 1, 3, 1)),
    }
