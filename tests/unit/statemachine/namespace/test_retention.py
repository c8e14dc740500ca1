"""Retention and legal holds in the state machine, with injected clocks."""

import errno
import random
from collections import Counter
from datetime import UTC, datetime
from itertools import count
from types import SimpleNamespace
from typing import get_args

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.model.errors import Refusal
from dwd.model.ids import ROOT
from dwd.model.inode import PINNED, SEALED, Inode
from dwd.model.protection import Protection
from dwd.statemachine.namespace import leases, retention
from dwd.statemachine.schema import commands as c
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema import retention_rows as rows
from dwd.statemachine.schema.file_commands import Allocate, CloneRange, MakeUnnamed, ReplaceEntry, ReplaceOnCredit
from dwd.statemachine.schema.outcomes import Refused
from dwd.statemachine.schema.region_commands import CreateRegionGroup
from dwd.statemachine.schema.retention_commands import AdvanceRetentionClock, PlaceHold, ReleaseHold, Retain, SealTarget
from dwd.statemachine.schema.store_memory import MemoryStore
from dwd.storage.maintenance.core.retention_period import retention_end
from dwd.storage.maintenance.retention_clock import RetentionClock
from tests.harness.sizes import sampled
from tests.unit.statemachine.random_logs import history, random_operation, replay
from tests.unit.statemachine.schema.version_2_examples import pinned
from tests.unit.statemachine.volume import DIRECTORY, FILE, Volume

S, SESSION, OTHER = 10**9, b"s" * 16, b"o" * 16
YEAR = 365 * 86_400 * S
GROUP = CreateRegionGroup(b"g" * 16, "east")

# Every log command belongs in one of these. One that can change a sealed inode needs a check and a case in attempts().
CLASSES = {
    "refused for a sealed inode": """Link Unlink RemoveDirectory Rename LeaveWhiteout SetAttributes SetXattr RemoveXattr
        Allocate CloneRange ReplaceEntry ReplaceOnCredit""",
    "skips sealed files": "StoreData AppendData",
    "seals or unseals": "Retain PlaceHold ReleaseHold AdvanceRetentionClock",
    "creates an inode": "MakeVolume MakeNode MakeUnnamed MakeUnmetered",
    "affects only what has no link or reference": """Reap ReleaseUnnamed CloseSession ForgetSegments DropSavedRows
        SuspendSession PurgeTrash RecountTrash MarkJournal ReapTombstones ReviewSavedRows""",
    "is applied as Unlink or RemoveDirectory": "UnlinkBy RemoveDirectoryBy",
    "changes how data is stored or counted": """IndexSegments MigrateSegments UpdateShardQueues
        Relocate MigrateShards ReencodeSegment SetProtection SetPolicy
        PutConversion DropConversion SetReadLevel SetVolumeReadLevel PutQuota DropQuota ScanQuota PurgeRegionRows""",
    "needs regions, which exclude retention": """Replicate Transfer CreateRegionGroup JoinRegionGroup PutRegion
        LimitRegion PutRealm PromotePartialResync Acked AwaitSync ScheduleCopy DeferCopy SpendToken RestoreShadowed
        Promise CastVote EndVoting YieldPrimary Confirm PruneStableChanges MergeByName MarkConflictResolved
        DissolveRegionGroup TransferPart""",
    "carries seals to another group, or checks or sets their pins": """PlanMove BeginImport ImportRows
        DrainPartition FreezePartition ActivatePartition CancelImport CancelExport ReleasePartition PublishMove
        PurgePartition RemovePartitionRoot RemovePartitionStub PinStubs UnpinStubs""",
    "changes no file": """OpenSession OpenEpoch RaiseVersion PutBrick RecordScrub PutNode PutToken UseToken
        AdvanceRotation TakeNumbers TakeLease ReturnLeases RecallLeases RevokeLeases PutLocks RenewLocks ExpireLocks
        BeginRotation PutDocument CreateSnapshot DeleteSnapshot EnablePartitions SyncGroup ReserveSpace ReclaimLease
        ShareDirectory ReserveName OpenScopedSession BeginBarrier DrainForBarrier PauseForBarrier EndBarrier
        SnapshotGroup ForgetSnapshots SyncQuotas""",
    "is refused unless the primary has shipped it": "PutConstraints",
    "consists of commands that are checked": "MakeNodes",
}


def entries_of(volume, number):
    entries = volume.store.range(*keys.table(b"D"))
    found = (key for key, raw in entries if records.ENTRY.decode(raw).number == number)
    return SealTarget(number, tuple((keys.number_of(key), keys.entry_name(key)) for key in found))


class Archive(Volume):
    """/a/b/file, also linked as /c/link, and /a/empty and /plain."""

    wall = 50 * YEAR

    def __init__(self, version=7):
        super().__init__()
        self.requests = count(1)
        self.do(c.RaiseVersion(version))
        self.do(c.OpenSession(SESSION, "mount"))
        self.a, self.c = (self.make(name, DIRECTORY).number for name in (b"a", b"c"))
        self.b, self.empty = (self.make(name, DIRECTORY, self.a).number for name in (b"b", b"empty"))
        self.file, self.plain = self.make(b"file", parent=self.b).number, self.make(b"plain").number
        self.do(c.Link(self.file, self.c, b"link"))
        self.do(c.SetXattr(self.file, b"user.a", b"1"))
        self.write(self.file, 0, b"record")
        self.write(self.plain, 0, b"plain")

    @property
    def now(self):
        return self.wall

    def request(self, operation, stamp=0):
        return self.outcome(operation, SESSION, next(self.requests), stamp=stamp)

    def retain(self, number, period):
        return self.do(Retain((entries_of(self, number),), self.wall + period, period)).value

    def hold(self, number, name="case"):
        return self.do(PlaceHold((entries_of(self, number),), name)).value

    def advance(self, elapsed, wall=None):
        self.wall += elapsed if wall is None else wall
        self.do(AdvanceRetentionClock(rows.summary(self.state).step, elapsed))
        return self.inode(self.file).is_sealed


def attempts(v):
    unnamed = v.request(MakeUnnamed(v.b, v.next_number, FILE, 0, 0)).inodes[0].number
    v.make(b"spare", DIRECTORY)
    return [
        c.Link(v.file, ROOT, b"new"),
        *(c.Unlink(v.b, b"file"), c.Unlink(v.c, b"link"), c.RemoveDirectory(v.a, b"empty")),
        *(c.Rename(v.b, b"file", v.b, b"new"), c.Rename(ROOT, b"plain", v.c, b"link")),
        *(c.Rename(ROOT, b"a", ROOT, b"new"), c.Rename(v.a, b"b", ROOT, b"new"), c.Rename(ROOT, b"c", ROOT, b"new")),
        c.Rename(ROOT, b"spare", v.a, b"empty"),
        *(c.Rename(ROOT, b"plain", v.b, b"file", exchange=True), c.Rename(ROOT, b"c", ROOT, b"plain", exchange=True)),
        c.LeaveWhiteout(v.b, b"file", ROOT, b"new", True, v.next_number, 0, 0),
        c.LeaveWhiteout(ROOT, b"plain", v.b, b"file", True, v.next_number, 0, 0),
        *(c.SetAttributes(v.file, **{name: 0}) for name in ("mode", "uid", "gid", "size", "atime", "mtime")),
        *(c.SetAttributes(v.empty, mode=0), c.SetXattr(v.file, b"user.a", b"2"), c.RemoveXattr(v.file, b"user.a")),
        *(
            Allocate(v.file, 0, 9, True, False),
            Allocate(v.file, 0, 9, False, True),
            CloneRange(v.file, 0, 5, v.plain, 0),
        ),
        *(ReplaceEntry(v.b, b"file", unnamed), ReplaceEntry(v.c, b"link", 0)),
        ReplaceOnCredit(v.b, b"file", unnamed, credit=1),
    ]


def test_every_command_is_classified():
    assert sorted(" ".join(CLASSES.values()).split()) == sorted(arg.__name__ for arg in get_args(c.Operation))
    assert {type(attempt).__name__ for attempt in attempts(Archive())} == set(
        CLASSES["refused for a sealed inode"].split()
    )


@pytest.mark.parametrize("seal", [lambda v, number: v.retain(number, YEAR), Archive.hold])
def test_every_change_to_a_sealed_inode_is_refused(seal):
    v = Archive()
    assert seal(v, v.file) == seal(v, v.empty) == 1
    for operation in attempts(v):
        assert v.request(operation) == v.request(operation, stamp=v.wall + 9 * YEAR) == Refused(errno.EPERM), operation
    v.do(CloneRange(v.plain, 0, 6, v.file, 0, default=Protection(1, 0)))
    v.do(c.SetPolicy(v.file, Protection(1, 1)))
    ((offset, extent),) = v.state.extents(v.file, 0, 9)
    assert v.do(c.Relocate(v.segment(b"record"), (c.Relocation(v.file, offset, 6, extent.changed, 0),))).value == 1
    v.make(b"new", parent=v.empty)
    v.do(c.Unlink(v.empty, b"new"))
    v.do(c.SetAttributes(v.a, mode=0o700))
    assert v.read(v.file) == b"record"
    v.check()


def test_a_write_skips_sealed_files_and_applies_to_the_others():
    v = Archive()
    v.hold(v.file)
    done = v.do(c.StoreData(v.segment(b"xxyy"), (c.FileData(v.file, ((0, 2, 0),)), c.FileData(v.plain, ((0, 2, 2),)))))
    assert (done.value, [inode.number for inode in done.inodes]) == (1, [v.plain])
    assert v.do(c.AppendData(None, (c.FileData(v.file, inline=((0, b"more"),)),))).value == 1
    assert v.do(c.StoreData(None, (c.FileData(v.file, mtime=1),))).value == 1
    assert v.do(c.StoreData(None, (c.FileData(v.file, atime=1),))).inodes[0].atime == 1
    assert (v.read(v.file), v.read(v.plain)) == (b"record", b"yyain")
    v.check()


def test_sealing_needs_every_link_and_waits_for_leases():
    v = Archive()
    link = (v.c, b"link")
    for entries in ((), (link,), (link, link), (link, (ROOT, b"plain"))):
        assert v.do(PlaceHold((SealTarget(v.file, entries),), "case")).value == 0
    v.do(c.OpenSession(OTHER, "other"))
    for request, number in zip((1, 3), (v.file, v.a), strict=True):
        lease = v.outcome(c.TakeLease((number,), True), OTHER, request).value
        assert v.request(PlaceHold((entries_of(v, v.file),), "case")) == leases.LEASED
        v.outcome(c.ReturnLeases((lease,)), OTHER, request + 1)


def test_retention_only_grows_and_holds_are_independent():
    v = Archive()
    assert [v.retain(v.file, period * S) for period in (60, 30, 100)] == [1, 0, 1]
    v.hold(v.file)
    v.do(ReleaseHold((v.file,), "case"))
    assert v.advance(99 * S)
    assert v.hold(v.file, "one") == v.hold(v.file, "two") == 1
    assert v.advance(2 * S)
    v.do(ReleaseHold((v.file,), "one"))
    assert v.refused(c.Unlink(v.b, b"file")) == errno.EPERM
    v.do(ReleaseHold((v.file,), "two"))
    assert [key for key in v.rows() if key.startswith(b"r")] == [b"r"]
    v.do(c.Rename(ROOT, b"a", ROOT, b"moved"))
    v.do(c.Unlink(v.b, b"file"))


def test_a_seal_expires_only_when_both_period_and_date_have_passed():
    v = Archive()
    v.retain(v.file, 300 * S)
    step = rows.summary(v.state).step
    assert v.advance(S, wall=10 * YEAR)
    assert rows.summary(v.state).lag > 9 * YEAR
    assert v.refused(AdvanceRetentionClock(step, 100 * S)) == errno.ESTALE
    assert v.advance(YEAR, wall=0)  # one step is bounded
    assert v.advance(100 * S, wall=-11 * YEAR)
    assert v.advance(100 * S)  # the period has elapsed, but the date has not been reached
    v.wall += 2 * YEAR
    assert not all(v.advance(retention.STEP_MAX) for _ in range(30))


def test_time_before_the_seal_does_not_count_and_earlier_lag_does_not_delay():
    v = Archive()
    v.retain(v.plain, 20 * YEAR)
    v.advance(S, wall=YEAR)
    v.wall += 50 * S
    v.retain(v.file, 20 * S)
    assert v.advance(60 * S, wall=YEAR)
    assert not v.advance(10 * S)


def test_the_leader_logs_monotonic_time_and_nothing_when_idle():
    v = Archive()

    async def perform(operation):
        return v.do(operation)

    clock = RetentionClock(SimpleNamespace(state=v.state, perform=perform, catch_up=trio.lowlevel.checkpoint))

    async def run(seconds):
        with trio.move_on_after(seconds):
            await clock.run()

    async def scenario():
        v.hold(v.plain)
        logged = len(v.log)
        await run(300)
        assert len(v.log) == logged
        v.retain(v.file, 200 * S)
        v.wall += YEAR
        await run(130)
        assert (len(v.log), len(list(clock.symptoms()))) == (logged + 3, 1)
        await trio.sleep(1000)  # no leader
        await run(75)
        assert v.inode(v.file).is_sealed
        await run(25)
        assert (v.inode(v.file).is_sealed, list(clock.symptoms())) == (False, [])

    trio.run(scenario, clock=MockClock(autojump_threshold=0))


def test_regions_of_older_versions_are_refused():
    first, second, old = Archive(version=6), Archive(version=6), Archive(version=3)
    first.hold(first.file)
    second.do(GROUP)
    assert first.refused(GROUP) == errno.EOPNOTSUPP
    for v in (second, old):
        assert v.refused(Retain((entries_of(v, v.file),), 1, 1)) == errno.EOPNOTSUPP
    first.do(ReleaseHold((first.file,), "case"))
    first.do(GROUP)


def immutable_view(v, number):
    inode = replace(v.inode(number), changed=0, atime=0, protection=None, read_level=None, project=0, retention=0)
    links, target = [], entries_of(v, number)
    pending = list(target.entries)
    while pending:
        links.append(pending.pop())
        pending += entries_of(v, links[-1][0]).entries
    xattrs = list(v.store.range(*keys.rows_of(b"X", number)))
    return (inode.mode, inode.uid) if inode.is_directory else (inode, v.read(number)), xattrs, links


@pytest.mark.parametrize("seed", sampled(range(4), 3))
def test_random_commands_never_change_a_sealed_inode(seed):
    v, rng = history(seed, length=1)[0], random.Random(seed)
    v.do(c.RaiseVersion(4))
    v.do(PlaceHold((SealTarget(ROOT),), "root"))
    for request in range(2, 800):
        before = {number: immutable_view(v, number) for number, seal in rows.seals(v.state) if seal.is_sealed}
        target, step = entries_of(v, rng.randint(2, 12)), rows.summary(v.state).step
        retention_operations = [
            Retain((target,), v.now + 9000, 5),
            PlaceHold((target,), "a"),
            AdvanceRetentionClock(step, 50_000),
        ]
        retention_operations += [ReleaseHold((target.number,), "a")] * 2
        operation = rng.choice(retention_operations) if rng.random() < 0.1 else random_operation(v, rng)
        if not isinstance(operation, c.Relocate):  # a random one points at other data
            v.outcome(operation, SESSION, request, request - 1)
        assert {number: immutable_view(v, number) for number in before} == before, operation
    seals, summary = dict(rows.seals(v.state)), rows.summary(v.state)
    pins = Counter(parent for seal in seals.values() for parent in seal.parents)
    for number, seal in seals.items():
        assert (seal.pins, v.inode(number).retention) == (
            pins[number],
            SEALED * seal.is_sealed | PINNED * (seal.pins > 0),
        )
    assert summary.files + summary.directories == sum(seal.is_sealed for seal in seals.values())
    assert "wrong-retention" not in [defect.code for defect in v.survey().defects]
    again = MemoryStore()
    replay(v.log, again, 0)
    assert dict(again.range(b"", b"\xff")) == v.rows()


def test_fsck_finds_a_lost_seal():
    v = Archive()
    v.hold(v.file)
    v.state.change(v.inode(v.file), retention=0)
    assert [defect.code for defect in v.survey().defects] == ["wrong-retention"]


def test_retention_periods_and_dates_are_parsed_and_validated():
    now = int(datetime(2028, 2, 29, tzinfo=UTC).timestamp())
    for period, until, end in (
        *(("7y", "", "2035-03-01T00:00"), ("6mo", "", "2028-08-29T00:00"), ("400d", "", "2029-04-04T00:00")),
        *(("90m", "", "2028-02-29T01:30"), ("", "2030-01-01", "2030-01-01T00:00")),
        ("", "2030-01-01T02:00+01:00", "2030-01-01T01:00"),
    ):
        assert datetime.fromtimestamp(retention_end(period, until, now), UTC).isoformat().startswith(end)
    for period in ("", "7", "0d", "-1y", "101y", "99999y", "99999w", "6M", "soon"):
        with pytest.raises(Refusal):
            retention_end(period, "", now)
    for until in ("2020-01-01", "9999-12-31T23:59-23:00", "0001-01-01T00:00+23:00", "2030-02-30"):
        with pytest.raises(Refusal):
            retention_end("", until, now)


TARGETS = (SealTarget(5, ((1, b"name"),)),)
OPERATIONS = (Retain(TARGETS, 9, 8), PlaceHold(TARGETS, "a", "b"), ReleaseHold((5,), "a"), AdvanceRetentionClock(7, 6))
ROWS = {
    "inode": (records.INODE, Inode(9, 5, 0o100644, 1, 2, 3, 4, 5, 6, retention=SEALED)),
    "summary": (rows.SUMMARY, rows.RetentionSummary(9, 1, 2, 3, 4, 5, 6, 7, 8)),
    "seal": (rows.SEAL, rows.SealRecord(9, (1,), 2, 3, ("a",), 4)),
    "hold": (rows.HOLD, rows.HoldRecord(9, "a", "b", 1, 2)),
}


def test_formats_have_not_changed():
    golden = pinned("commands_v4_retention.txt") | pinned("records_v4_retention.txt")
    for operation in OPERATIONS:
        command, raw = c.Command(1, operation), golden[type(operation).__name__]
        assert (c.encode_command(command), c.decode_command(raw)) == (raw, command)
    for label, (table, row) in ROWS.items():
        assert (table.encode(row), table.decode(golden[label])) == (golden[label], row)
