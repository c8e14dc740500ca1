"""Snapshots, a quota and seals across groups, during moves and faults in the simulator."""

from collections import Counter
from contextlib import suppress
from copy import copy
from random import Random

import pytest
import trio

from dwd.model.cluster_version import BOUNDED_COMMANDS, SPANNING_FEATURES
from dwd.model.errors import DwError
from dwd.model.units import NS_PER_S
from dwd.operations.backup.snapshot_reclaim import SnapshotReclaimer
from dwd.partitions.feature_sync import FeatureSync
from dwd.partitions.write_barrier import BarrierExpiry, create_snapshot
from dwd.statemachine.namespace import barriers, files, partition_seals, shared_quotas
from dwd.statemachine.schema import keys, retention_rows
from dwd.statemachine.schema.partition_commands import EndBarrier
from dwd.statemachine.schema.protection_commands import CreateSnapshot, DeleteSnapshot
from dwd.statemachine.schema.quota_commands import PutQuota, ScanQuota
from dwd.statemachine.schema.retention_commands import AdvanceRetentionClock, PlaceHold, Retain, SealTarget
from dwd.statemachine.schema.snapshot_table import SnapshotTable
from dwd.statemachine.schema.store_snapshot import snapshot_state
from dwd.storage.files.tombstone_reaper import TombstoneReaper
from tests.harness.sizes import size
from tests.partitions.simulation import Simulation, run, tree

_PERIOD_NS = 3600 * NS_PER_S


def _files(found):
    """Leave out the locks, which snapshots do not have."""
    return {name: (*row[:4], _files(row[5]) if isinstance(row[5], dict) else row[5]) for name, row in found.items()}


class WithFeatures(Simulation):
    version = SPANNING_FEATURES

    def __init__(self, seed, nursery):
        super().__init__(seed, nursery)
        self.sync, self.snapshots = FeatureSync(self.root, self), {}
        self.history = []  # the trees at which a snapshot in progress may have cut each partition
        for volume in (self.root, self.reference):
            self.project = volume.do(PutQuota(volume.find(b"t").number, 1 << 30, 0)).value
            volume.do(ScanQuota(self.project))
            target = SealTarget(self.roots[16], ((volume.find(b"t").number, b"a"),))
            volume.do(Retain((target,), 1 << 62, _PERIOD_NS))
            for _ in range(10):
                volume.do(AdvanceRetentionClock(retention_rows.summary(volume.state).step, 120 * NS_PER_S))

    def running(self):
        return range(1, len(self.groups))

    def start_features(self, nursery):
        nursery.start_soon(self._take_snapshots)
        nursery.start_soon(self.sync.run)
        for group in self.groups:
            nursery.start_soon(SnapshotReclaimer(group).run)

    def _change(self, volume, partition, seed):
        rng, directory = Random(seed), self.roots[partition]
        if seed < 0.03 and volume.state.partitions.serves(partition) and (file := volume.find(b"e", directory)):
            targets = (SealTarget(file.number, ((directory, b"e"),)),)
            seal = rng.choice((PlaceHold(targets, rng.choice("xy")), Retain(targets, 1 << 62, _PERIOD_NS)))
            return getattr(volume.request(seal), "number", 0)
        result = super()._change(volume, partition, seed)
        if volume is self.reference and self.history:
            self.history.append(self.history[-1] | {partition: _files(tree(volume, directory))})
        return result

    async def _take_snapshots(self):
        for number in range(12):
            self.history = [{key: _files(tree(self.reference, root)) for key, root in self.roots.items()}]
            with suppress(DwError), trio.move_on_after(2):
                await create_snapshot(self.root, self, CreateSnapshot(str(number)))
            for group in self.groups:  # as its expiry does
                group.do(EndBarrier(group.state.partitions.barrier.id))
            if (record := self.root.state.snapshots.named(str(number))) is not None:
                self.snapshots[record] = self.history
                self.counts["snapshots"] += 1
            self.history = []
            if self.snapshots and self.draw.random() < 0.3:
                self._delete(self.draw.choice(list(self.snapshots)))
            await trio.sleep(self.draw.random() / 3)

    async def _deliver_late(self, service, request):
        await super()._deliver_late(service, request)
        if type(operation := getattr(request, "operation", None)).__name__.endswith("Barrier"):
            for group in self.groups:
                group.do(EndBarrier(getattr(operation, "id", group.state.partitions.barrier.id)))

    def _delete(self, record):
        self.root.do(DeleteSnapshot(record.changed))
        del self.snapshots[record]

    async def finish(self):
        self.fault_rate = 0.0
        await trio.sleep(5)
        for group in self.groups:
            with trio.move_on_after(1):
                await BarrierExpiry(group).run()
        assert await self._try_to_settle()
        await self._reclaim()
        for record, history in self.snapshots.items():
            assert {partition: self._in_snapshot(partition, record) for partition in self.roots} in history
        for record in list(self.root.state.snapshots.by_id.values()):
            self.root.do(DeleteSnapshot(record.changed))
        await self._reclaim()
        await super().finish()
        self._check_counts()

    async def _reclaim(self):
        await self.sync.synchronize()
        for group in self.groups:
            with trio.move_on_after(3):
                await SnapshotReclaimer(group).run()

    def _in_snapshot(self, partition, record):
        view = copy(self.groups[self.root.state.partitions.by_id[partition].group])
        view.state = snapshot_state(view.state, record.volume_id)
        return _files(tree(view, self.roots[partition]))

    def _check_counts(self):
        expected, holds = self.reference.state.quotas.by_id[self.project], Counter()
        for state in (group.state for group in self.groups):
            assert not state.has_saved_rows
            assert not any(state.all_rows.range(*keys.table(b"o")))
            quota = state.quotas.by_id.get(self.project, expected)
            assert (quota.total_bytes, quota.total_inodes) == (expected.bytes, expected.inodes)
            holds.update({hold.name: hold.inodes for hold in retention_rows.holds(state)})
            periods, summary = retention_rows.next_to_expire(state, 0), retention_rows.summary(state)
            assert len(periods) == summary.retained == len(list(state.all_rows.range(b"re", b"rf")))
            for number, seal in periods:
                elapsed_s = 1200 if number == self.roots[16] else 0
                assert 0 <= (seal.due - summary.clock - _PERIOD_NS) / NS_PER_S + elapsed_s < 600
        assert holds == {hold.name: hold.inodes for hold in retention_rows.holds(self.reference.state)}
        for root in self.roots.values():
            assert bool(self.root.state.inode(root).retention) == bool(self.reference.state.inode(root).retention)


class WithTombstones(WithFeatures):
    version = BOUNDED_COMMANDS

    def start_features(self, nursery):
        super().start_features(nursery)
        nursery.start_soon(TombstoneReaper(self.groups[1]).run)

    async def _reclaim(self):
        for group in (*self.groups, self.reference):
            self.counts["tombstones"] += group.state.has_tombstones and not group.state.partitions.is_root
            with trio.move_on_after(3):
                await TombstoneReaper(group).run()
        await super()._reclaim()


def test_moves_carry_tombstones_and_the_target_indexes_the_saved_rows(monkeypatch):
    monkeypatch.setattr(files, "_CUT_ROWS", 0)
    monkeypatch.setattr(files, "_FEW_ROWS", 0)
    assert run(range(size(2, 200, "DWFS_MOVE_SEEDS")), WithTombstones)["tombstones"]


def test_moves_keep_snapshots_usage_and_periods_and_a_snapshot_is_one_instant():
    counts = run(range(size(4, 200, "DWFS_MOVE_SEEDS")), WithFeatures)
    assert all(counts[event] > 2 for event in ("moved", "stayed", "snapshots"))


@pytest.mark.long
@pytest.mark.parametrize(
    ("owner", "name", "broken"),
    [
        (barriers, "refusal_for", lambda *_: None),
        (SnapshotTable, "during", lambda table, _: table),
        (shared_quotas, "leave", lambda *_: None),
        (partition_seals, "exported", lambda _, raw: raw),
    ],
    ids=["nothing pauses", "any group's index is used", "usage counts twice", "a period keeps its old clock"],
)
def test_the_simulator_detects_a_broken_feature(monkeypatch, owner, name, broken):
    monkeypatch.setattr(owner, name, broken)
    with pytest.raises(ExceptionGroup) as caught:
        run(range(40), WithFeatures)
    assert caught.group_contains(AssertionError)
