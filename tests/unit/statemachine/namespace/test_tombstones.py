"""Tombstones and the index of saved rows. With a budget of one row, small files take the paths of large ones."""

import errno
import random

import pytest
from msgspec.structs import replace

from dwd.model.cluster_version import BOUNDED_COMMANDS
from dwd.operations.backup.snapshot_reclaim import reclaim_steps
from dwd.statemachine.namespace import files, snapshots, tombstones
from dwd.statemachine.namespace.queries import extents_within
from dwd.statemachine.schema import commands as c
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.file_commands import Allocate, CloneRange
from dwd.statemachine.schema.protection_commands import CreateSnapshot, DeleteSnapshot, ReviewSavedRows
from dwd.statemachine.schema.quota_commands import PutQuota, ScanQuota
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_snapshot import snapshot_state
from tests.unit.statemachine.geo import merging_sites
from tests.unit.statemachine.schema.version_2_examples import pinned
from tests.unit.statemachine.volume import DIRECTORY, NONE, Volume
from tests.unit.storage.maintenance.core.compaction import perform, plan_compaction, plan_inline


@pytest.fixture(autouse=True)
def _small_budgets(monkeypatch):
    monkeypatch.setattr(files, "_CUT_ROWS", 1)
    monkeypatch.setattr(files, "_FEW_ROWS", 1)
    monkeypatch.setattr(files, "_REAP_ROWS", 3)
    monkeypatch.setattr(tombstones, "_REAPED_ROWS", 3)


def _volume(version=BOUNDED_COMMANDS):
    volume = Volume()
    volume.do(c.RaiseVersion(version))
    return volume


def _fragments(segment, number, offset):
    return c.StoreData(
        segment, (c.FileData(number, tuple((offset + at, 2, at) for at in range(0, segment.length, 2))),)
    )


def _file(volume, parent=1):
    number = volume.make(b"file", parent=parent).number
    volume.do(_fragments(volume.segment(b"x" * 40), number, 0))
    return number


def _reaping(state):
    return c.ReapTombstones(tuple(tombstones.files_from(state, 0, 99)))


def _reap_all(volume):
    while volume.state.has_tombstones:
        volume.do(_reaping(volume.state))


def _reclaim(volume):
    """Return the number of rows that were reviewed."""
    reviewed = 0
    for step in filter(None, reclaim_steps(volume.state)):
        volume.do(step)
        reviewed += len(step.keys)
    assert not any(snapshots.is_unused(volume.state, *row) for row in volume.store.range(*keys.table(b"o")))
    return reviewed


def _read(state, written, number):
    content = bytearray(state.inode(number).size)
    for start in range(0, len(content), 13):
        for offset, extent in extents_within(state, number, start, start + 13):
            assert extent.inline or state.find_segment(extent.segment)
            content[offset : offset + extent.length] = (
                extent.data or written[extent.segment][extent.at :][: extent.length]
            )
    return bytes(content)


def _change(volume, rng, model):
    number, other = rng.sample(sorted(model), 2)
    offset, data, old = rng.randrange(60), rng.randbytes(2 * rng.choice([1, 2, 5, 20])), model[number]
    match rng.randrange(7):
        case 0 | 1:
            volume.do(c.SetAttributes(number, size=offset))
            model[number] = old[:offset].ljust(offset, b"\0")
            return
        case 2:
            volume.do(Allocate(number, offset, len(data), True, True))
            data = bytes(len(data))
        case 3:
            data = model[other][: volume.do(CloneRange(number, offset, 20, other, 0, default=NONE)).value]
        case 4:
            volume.write(number, offset, data, inline=rng.random() < 0.5)
        case _:
            volume.do(_fragments(volume.segment(data), number, offset))
    if data:
        model[number] = old[:offset].ljust(offset, b"\0") + data + old[offset + len(data) :]


def _maintain(volume, rng, model, saved):
    match rng.randrange(10):
        case 0 if len(saved) < 4:
            saved[volume.do(CreateSnapshot(str(volume.now))).value] = dict(model)
        case 1 if saved:
            volume.do(DeleteSnapshot(chosen := rng.choice(sorted(saved))))
            del saved[chosen]
        case 2:
            _reclaim(volume)
        case 3:
            volume.state = State(volume.store)
        case 4:
            plan = rng.choice([plan_inline(volume.state, NONE), plan_compaction(volume.state, 0, NONE)[0]])
            if plan.moves:
                perform(volume, plan)
        case 5 | 6:
            volume.do(_reaping(volume.state))


@pytest.mark.parametrize("seed", range(8))
def test_files_and_snapshots_match_a_model_at_every_step_and_all_space_returns(seed):
    volume, rng, saved, buried, superseded = _volume(), random.Random(seed), {}, 0, 0
    top = volume.make(b"top", DIRECTORY).number
    volume.do(PutQuota(top, 1 << 20, None))
    volume.do(ScanQuota(*volume.state.quotas.by_id))
    model = {volume.make(name, parent=top).number: b"" for name in (b"a", b"b")}
    for _ in range(120):
        _change(volume, rng, model)
        _maintain(volume, rng, model, saved)
        buried += volume.state.has_tombstones
        superseded += any(map(volume.state.tombstone_generations, model))
        for number in model:
            live = tombstones.live_rows(*(volume.store.range(*keys.rows_of(table, number)) for table in (b"E", b"5")))
            assert [keys.extent_offset(key) for key, _ in live] == list(dict(volume.state.extents(number, 0, 1 << 20)))
        for index, expected in {0: model, **saved}.items():
            view = snapshot_state(volume.state, index) if index else volume.state
            assert {number: _read(view, volume.written, number) for number in model} == expected
        volume.check()
    assert buried > 20
    assert superseded
    for operation in (c.Unlink(top, b"a"), c.Unlink(top, b"b"), *map(DeleteSnapshot, saved)):
        volume.do(operation)
    while volume.do(c.Reap(tuple(model))).value:
        volume.check()
    _reclaim(volume)
    assert [key for key in volume.rows() if key[:1] in b"567ESo"] == [keys.SAVED_INDEX]


def _merged_history(seed):
    """Return the files on which regions agree after concurrent changes, and how often there were tombstones."""
    rng, sites, saved, buried = random.Random(seed), merging_sites.sites(2), [], 0
    for site in sites:
        site.do(c.RaiseVersion(BOUNDED_COMMANDS), 1)
    number = merging_sites.make(sites[0], b"file", 1)
    merging_sites.exchange(sites, 1)
    for now in range(100, 5000, 100):
        site, other = rng.sample(sites, 2)
        match rng.randrange(9):
            case 0 | 1:
                site.do(c.SetAttributes(number, size=rng.randrange(40)), now)
            case 2 | 3 | 4:
                segment = merging_sites.stored(rng.randbytes(rng.choice([2, 30])))
                site.do(_fragments(segment, number, rng.randrange(30)), now)
            case 5:
                saved.append((site, site.do(CreateSnapshot(str(now)), now).value, site.read(number)))
            case 6:
                merging_sites.quiesce(sites, now)
            case _:
                site.fetch(other, now, 2)
        buried += site.state.has_tombstones
        site.do(_reaping(site.state), now)
        site.check()
    merging_sites.quiesce(sites, 9000)
    for site in sites:
        while site.state.has_tombstones:
            site.do(_reaping(site.state), 9000)
        site.check()
    for site, index, content in saved:
        assert _read(snapshot_state(site.state, index), merging_sites.WRITTEN, number) == content
    assert sites[0].tree() == sites[1].tree()
    return sites[0].tree(), buried


@pytest.mark.parametrize("seed", range(8))
def test_active_active_regions_merge_alike_with_and_without_tombstones(seed, monkeypatch):
    tree, buried = _merged_history(seed)
    monkeypatch.setattr(files, "_CUT_ROWS", 1 << 20)
    assert buried
    assert _merged_history(seed) == (tree, 0)


@pytest.mark.parametrize("size", [0, 15])
def test_a_dense_file_has_its_exact_allocation_at_once(size):
    volume = _volume()
    assert volume.do(c.SetAttributes(_file(volume), size=size)).inodes[0].allocated == size
    assert volume.state.has_tombstones


@pytest.mark.parametrize(("is_removed", "allocated"), [(False, 2), (True, 12)])
def test_the_allocation_of_a_sparse_file_is_corrected_unless_the_trash_may_have_recorded_it(is_removed, allocated):
    volume = _volume()
    number = volume.make(b"file").number
    volume.do(_fragments(volume.segment(b"x" * 40), number, 10))
    volume.do(c.SetAttributes(number, size=12))
    before = volume.do(c.Unlink(1, b"file")).inodes[0] if is_removed else volume.inode(number)
    _reap_all(volume)
    assert replace(volume.inode(number), changed=0) == replace(before, changed=0, allocated=allocated)
    volume.check()


def test_a_later_snapshot_does_not_hold_truncated_data():
    volume = _volume()
    volume.do(c.SetAttributes(_file(volume), size=0))
    volume.do(CreateSnapshot("later"))
    assert volume.state.volume.used
    _reap_all(volume)
    assert not volume.state.volume.used


@pytest.mark.parametrize(("version", "first"), [(BOUNDED_COMMANDS, 1), (BOUNDED_COMMANDS - 1, 23)])
def test_a_deletion_reviews_only_the_rows_of_its_snapshot_once_older_rows_are_indexed(version, first):
    volume = _volume(version)
    number = _file(volume)
    old = volume.do(CreateSnapshot("old")).value
    volume.do(c.SetAttributes(number, size=0))
    volume.do(c.RaiseVersion(BOUNDED_COMMANDS))
    _reap_all(volume)
    for expected in (first, 1):
        index = volume.do(CreateSnapshot("new")).value
        volume.do(c.SetAttributes(number, mode=0o600))
        volume.do(DeleteSnapshot(index))
        assert _reclaim(volume) == expected
    volume.do(DeleteSnapshot(old))
    assert (_reclaim(volume), volume.state.volume.used) == (21, 0)


def test_earlier_versions_have_none_of_these_rows_or_commands():
    volume = _volume(BOUNDED_COMMANDS - 1)
    number = _file(volume)
    volume.do(CreateSnapshot("old"))
    volume.do(c.SetAttributes(number, size=0))
    assert not [key for key in volume.rows() if key[:1] in b"567E"]
    assert volume.refused(c.ReapTombstones((number,))) == volume.refused(ReviewSavedRows(())) == errno.EOPNOTSUPP


def test_the_encodings_have_not_changed():
    assert pinned("bounded_commands_v8.txt") == {
        "ReapTombstones": c.encode_command(c.Command(1, c.ReapTombstones((2,)))),
        "ReviewSavedRows": c.encode_command(c.Command(1, ReviewSavedRows((b"o",), 3, 4))),
        "tombstone": keys.tombstone(2, 8) + records.TOMBSTONE.encode(records.TombstoneRecord(9, 1, 8, 7)),
        "generations": keys.tombstone_in(2, 1, 8) + records.GENERATIONS.encode(records.GenerationsRecord(9, ((4, 1),))),
        "saved-index": keys.SAVED_INDEX + records.SAVED_INDEX.encode(records.SavedIndexRecord(9, True)),
        "keys": keys.dead_bytes(2) + keys.saved_for(3, b"o"),
    }
