"""The rows that each kind of log command reads and writes do not grow with the size of a file or tree."""

from collections import Counter
from typing import get_args

import pytest
from msgspec.structs import replace

from dwd.model.cluster import ReadLevel
from dwd.model.cluster_version import NEWEST
from dwd.model.ids import ROOT
from dwd.model.partition_ids import partition_of
from dwd.model.region import RealmMode
from dwd.operations.backup.snapshot_reclaim import reclaim_steps
from dwd.statemachine import apply
from dwd.statemachine.schema import commands as c
from dwd.statemachine.schema import file_commands as f
from dwd.statemachine.schema import keys, trash_settings
from dwd.statemachine.schema import partition_commands as p
from dwd.statemachine.schema import retention_commands as r
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.partition_table import Totals
from dwd.statemachine.schema.protection_commands import CreateSnapshot, DeleteSnapshot, PutDocument
from dwd.statemachine.schema.quota_commands import DropQuota, PutQuota, ScanQuota
from dwd.statemachine.schema.records import ConversionState
from dwd.statemachine.schema.region_commands import PruneStableChanges
from dwd.statemachine.schema.store_memory import MemoryStore
from tests.unit.statemachine.geo import merging_sites
from tests.unit.statemachine.volume import DIRECTORY, FILE, NONE, RS, Volume

pytestmark = pytest.mark.slow

SIZES = (2048, 4096)  # extents of a file, and entries of a directory; both exceed what one command handles
ROWS_MAX = 8192
SESSION = b"s" * 16

# A command that no scenario below measures belongs in one of these. ADR 79 lists the cases that are not bounded.
UNMEASURED = {
    "reads no file or directory": """OpenScopedSession ReserveSpace MarkJournal OpenEpoch PutBrick RecordScrub PutNode
        PutToken UseToken BeginRotation AdvanceRotation ReturnLeases RecallLeases RevokeLeases RenewLocks ExpireLocks
        SyncGroup BeginImport CancelImport BeginBarrier DrainForBarrier PauseForBarrier EndBarrier SnapshotGroup
        ForgetSnapshots SyncQuotas LimitRegion AwaitSync ScheduleCopy DeferCopy SpendToken Promise CastVote EndVoting
        YieldPrimary DissolveRegionGroup""",
    "handles only the rows that it lists": """ForgetSegments MigrateShards ReencodeSegment ReclaimLease ShareDirectory
        ReserveName PutLocks ImportRows ActivatePartition RemovePartitionRoot RemovePartitionStub PinStubs UnpinStubs
        PutConstraints PromotePartialResync RestoreShadowed MarkConflictResolved MigrateSegments UpdateShardQueues""",
    "stops after a fixed number of rows": "AdvanceRetentionClock PurgeRegionRows Acked IndexSegments",
}


def _writes(segment, number, size):
    return [
        c.StoreData(segment(b"x" * 64), (c.FileData(number, tuple((first + at, 1, at) for at in range(64))),))
        for first in range(0, size, 64)
    ]


class LargeVolume(Volume):
    def __init__(self, size):
        super().__init__()
        self.size = size
        self.do(c.RaiseVersion(NEWEST))
        self.do(c.OpenSession(SESSION, "mount"))

    def ask(self, *operations):
        for operation in operations:
            done = self.outcome(operation, SESSION, len(self.log), len(self.log) - 1)
            assert isinstance(done, Done), (operation, done)
        return done

    def fill(self, number):
        for write in _writes(self.segment, number, self.size):
            self.do(write)
        return number

    def file(self, name, parent=ROOT):
        return self.fill(self.make(name, parent=parent).number)

    def directory(self, name):
        number = self.make(name, DIRECTORY).number
        for index in range(self.size):
            self.make(b"%d" % index, parent=number)
        return number


def _data(size):
    volume = LargeVolume(size)
    cut, punched, overwritten, source, target = (volume.file(bytes([name])) for name in b"abcde")
    snapshot = volume.do(CreateSnapshot("before")).value
    volume.ask(c.SetAttributes(cut, size=500), c.SetAttributes(cut, size=0))
    volume.write(cut, size - 9, b"far")
    volume.ask(f.Allocate(cut, 0, size, True, False), f.Allocate(punched, 0, size, True, True))
    volume.write(overwritten, 0, bytes(size))
    volume.ask(f.CloneRange(target, 0, size, source, 0, default=NONE))
    volume.ask(c.AppendData(None, (c.FileData(source, inline=((0, b"end"),)),)))
    volume.do(c.Relocate(volume.segment(b"end"), (c.Relocation(source, size, 3, volume.state.index, 0),)))
    while volume.state.has_tombstones:
        volume.do(c.ReapTombstones((cut, overwritten)))
    volume.do(DeleteSnapshot(snapshot))
    for step in reclaim_steps(volume.state):
        volume.do(step)


def _scattered_writes(size):
    """Each write splits the tombstone of a truncation, which has not been reaped when the next commands arrive."""
    volume = LargeVolume(5 * size)
    number, other = volume.file(b"file"), volume.make(b"other").number
    volume.ask(c.SetAttributes(number, size=0))
    offsets = range(6, 5 * size, 6)
    for offset in offsets:
        volume.write(number, offset, b"x", inline=True)
    for offset in offsets:
        volume.ask(f.Allocate(number, offset, 1, True, False))
    volume.ask(f.Allocate(number, 0, 5 * size, True, False), f.CloneRange(other, 0, 5 * size, number, 0, default=NONE))
    volume.ask(c.SetAttributes(number, size=9), c.SetAttributes(number, size=0))
    while volume.state.has_tombstones:
        volume.do(c.ReapTombstones((number,)))


def _removals(size):
    volume = LargeVolume(size)
    for name in b"abcde":
        volume.file(bytes([name]))
    for make, link in ((f.MakeUnnamed, f.ReplaceEntry), (f.MakeUnmetered, f.ReplaceOnCredit)):
        number = volume.fill(volume.ask(make(ROOT, volume.next_number, FILE, 0, 0)).inodes[0].number)
        volume.ask(link(ROOT, b"a", number))
    volume.ask(c.Link(number, ROOT, b"link"), c.Rename(ROOT, b"a", ROOT, b"b"), c.Unlink(ROOT, b"c"))
    volume.ask(c.LeaveWhiteout(ROOT, b"b", ROOT, b"d", True, volume.next_number, 0, 0))
    volume.do(c.Reap(tuple(volume.state.orphans())))
    volume.do(PutDocument(keys.TRASH_SETTINGS, trash_settings.NAME, b'{"seconds": 60}', None))
    (number,) = volume.ask(c.UnlinkBy(ROOT, b"e", 1)).orphans
    volume.ask(c.Reap((number,)), c.RecountTrash(((number, 1, 0),)))
    assert volume.do(c.PurgeTrash(tuple(dict(volume.store.range(*keys.table(b"0")))))).value
    for _ in range(2):
        number = volume.fill(volume.ask(f.MakeUnnamed(ROOT, volume.next_number, FILE, 0, 0)).inodes[0].number)
    volume.ask(f.ReleaseUnnamed(number))
    volume.do(c.SuspendSession(SESSION))
    volume.do(c.CloseSession(SESSION))


def _trees(size):
    volume = LargeVolume(size)
    top, other = volume.directory(b"top"), volume.make(b"other", DIRECTORY).number
    volume.refused(c.RemoveDirectory(ROOT, b"top"))
    volume.refused(c.RemoveDirectoryBy(ROOT, b"top", 1))
    volume.ask(c.SetPolicy(other, RS), c.Rename(ROOT, b"top", other, b"top"), c.SetProtection(top, RS))
    volume.ask(c.SetPolicy(top, NONE), c.PutConversion(top, NONE, RS, ConversionState.RUNNING), c.DropConversion(top))
    volume.ask(c.SetReadLevel((top,), ReadLevel.STRONG), c.SetVolumeReadLevel(ReadLevel.STRONG))
    volume.ask(c.SetXattr(top, b"user.a", b"a"), c.RemoveXattr(top, b"user.a"), PutQuota(top, 1 << 30, None))
    volume.ask(ScanQuota(*volume.state.quotas.by_id), DropQuota(*volume.state.quotas.by_id))
    number = volume.ask(c.TakeNumbers(volume.next_number, 1)).value
    volume.ask(c.MakeNodes(((c.MakeNode(top, b"new", number, FILE, 0, 0), 1),)))
    targets = (r.SealTarget(top, ((other, b"top"),)),)
    volume.ask(r.PlaceHold(targets, "case", ""), r.ReleaseHold((top,), "case"), r.Retain(targets, 10**9, 10**9))
    volume.ask(c.TakeLease((top,), True))


def _partitions(size):
    volume = LargeVolume(size)
    volume.do(p.EnablePartitions(ROOT))
    partition = partition_of(volume.directory(b"top"))
    for moves in (False, True):
        move = partition, volume.do(p.PlanMove(partition, 1)).value
        end = p.ReleasePartition(*move, Totals()) if moves else p.CancelExport(*move, True)
        for step in (p.DrainPartition(*move), p.FreezePartition(*move), end, p.PublishMove(*move, moves)):
            volume.do(step)
    volume.do(p.PurgePartition(partition))


def _regions(size):
    for mode in (RealmMode.HOME, RealmMode.ACTIVE_ACTIVE):
        first, second = sites = merging_sites.sites(2, mode=mode)
        for site in sites:
            site.do(c.RaiseVersion(NEWEST), 1)
        *numbers, shrunk, punched = (merging_sites.make(first, bytes([name]), 1) for name in b"abcd")
        for number in (*numbers, shrunk, punched):
            for write in _writes(merging_sites.stored, number, size):
                first.do(write, 1)
                merging_sites.quiesce(sites, 1)
        for number in numbers:
            first.do(c.SetAttributes(number, size=1), 2)
        merging_sites.quiesce(sites, 2)
        assert [second.read(number) for number in numbers] == [b"x", b"x"]
        first.do(PruneStableChanges(), 2)
        row = replace(second.state.inode(shrunk), size=0)
        second.do(c.Transfer(first.number, first.index, inodes=(row,), holes=((punched, 0, size),)), 3)
        second.do(c.TransferPart(first.number, first.index, ROOT, offset=1), 3)


def _measure(size):
    """Return the most rows that one command has touched, by scenario and kind of command."""
    most, rows, scan, perform = Counter(), [0], MemoryStore.range, apply._perform

    def counted(method):
        def call(*arguments):
            rows[0] += 1
            return method(*arguments)

        return call

    def measured(state, command):
        rows[0], key = 0, (scenario.__name__, type(command.operation).__name__)
        outcome = perform(state, command)
        most[key] = max(most[key], rows[0])
        return outcome

    with pytest.MonkeyPatch.context() as patch:
        for name in ("get", "put", "delete", "last"):
            patch.setattr(MemoryStore, name, counted(getattr(MemoryStore, name)))
        patch.setattr(MemoryStore, "range", lambda *arguments: map(counted(tuple), scan(*arguments)))
        patch.setattr(apply, "_perform", measured)
        for scenario in (_data, _scattered_writes, _removals, _trees, _partitions, _regions):
            scenario(size)
    return most


@pytest.fixture(scope="module")
def counts():
    return [_measure(size) for size in SIZES]


def test_no_command_touches_more_rows_when_files_and_trees_double(counts):
    small, large = counts
    alignment = 32  # a batch may span one segment more
    assert {
        key: (small[key], rows) for key, rows in large.items() if rows > min(small[key] + alignment, ROWS_MAX)
    } == {}


def test_every_command_is_measured_or_classified(counts):
    names = [*{name for _, name in counts[0]}, *" ".join(UNMEASURED.values()).split()]
    assert sorted(names) == sorted(command.__name__ for command in get_args(c.Operation))
