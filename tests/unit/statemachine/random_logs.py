"""Random logs of commands."""

import random
from typing import get_args

from dwd.model.ca import RotationStage
from dwd.model.cluster import NodeAdminState, ReadLevel
from dwd.model.file_lock import FileLock, LockWait
from dwd.model.ids import BrickId, InodeNumber, LeaseId, LogIndex, NodeId, SegmentId, SessionId
from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState
from dwd.statemachine.apply import apply
from dwd.statemachine.namespace import leases
from dwd.statemachine.schema.commands import (
    AdvanceRotation,
    AppendData,
    BeginRotation,
    CloseSession,
    Command,
    DropConversion,
    ExpireLocks,
    FileData,
    ForgetSegments,
    LeaveWhiteout,
    Link,
    MakeNode,
    MakeNodes,
    MakeVolume,
    MarkJournal,
    MigrateShards,
    OpenEpoch,
    OpenScopedSession,
    OpenSession,
    Operation,
    PurgeTrash,
    PutBrick,
    PutConversion,
    PutLocks,
    PutNode,
    PutToken,
    RaiseVersion,
    Reap,
    ReapTombstones,
    RecallLeases,
    ReclaimLease,
    RecordScrub,
    RecountTrash,
    ReencodeSegment,
    Relocate,
    Relocation,
    RemoveDirectory,
    RemoveDirectoryBy,
    RemoveXattr,
    Rename,
    RenewLocks,
    ReserveName,
    ReserveSpace,
    ReturnLeases,
    RevokeLeases,
    SetAttributes,
    SetPolicy,
    SetProtection,
    SetReadLevel,
    SetVolumeReadLevel,
    SetXattr,
    ShareDirectory,
    StoreData,
    SuspendSession,
    TakeLease,
    TakeNumbers,
    TransferPart,
    Unlink,
    UnlinkBy,
    UseToken,
    decode_command,
    encode_command,
)
from dwd.statemachine.schema.constraint_commands import InodeConstraints, PutConstraints
from dwd.statemachine.schema.file_commands import (
    Allocate,
    CloneRange,
    MakeUnmetered,
    MakeUnnamed,
    ReleaseUnnamed,
    ReplaceEntry,
    ReplaceOnCredit,
)
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.partition_commands import PartitionOperation
from dwd.statemachine.schema.protection_commands import (
    CreateSnapshot,
    DeleteSnapshot,
    DropSavedRows,
    PutDocument,
    ReviewSavedRows,
)
from dwd.statemachine.schema.quota_commands import DropQuota, PutQuota, ScanQuota
from dwd.statemachine.schema.records import ConversionState
from dwd.statemachine.schema.region_commands import DissolveRegionGroup, PurgeRegionRows
from dwd.statemachine.schema.retention_commands import RetentionOperation
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore
from tests.unit.statemachine.geo.random_regions import region_operations
from tests.unit.statemachine.volume import DIRECTORY, FILE, Volume
from tests.unit.wire import repair_examples

SESSION = SessionId(b"s" * 16)
NAMES = [b"a", b"b", b"\xff", b"d", b"bad/name"]


def protection_operations(volume, rng, name):
    return [
        PutDocument("job", name, rng.choice([None, b"{}"]), rng.choice([0, 1])),
        CreateSnapshot(name),
        DeleteSnapshot(rng.choice([0, *volume.state.snapshots.by_id])),
        DropSavedRows(tuple(key for key, _ in volume.state.store.range(b"o", b"p", 9))),
    ]


def version_3_operations(volume, rng, parent, name, number, *, segment):
    project = rng.choice([0, *volume.state.quotas.by_id])
    replacement = ReplaceEntry(parent, name, rng.choice([0, number]))
    move = ReencodeSegment(segment.id, segment.bricks, Protection(1, 0), (BrickId(1),))
    return [replacement, move, PutQuota(parent, 50, rng.choice([None, 3])), ScanQuota(project), DropQuota(project)]


LaterOperation = RetentionOperation | PartitionOperation | DissolveRegionGroup | PurgeRegionRows


def version_7_operations(rng, parent, number, next_number):
    return [
        SuspendSession(SessionId(b"t" * 16)),
        ReserveSpace(rng.choice([0, 1 << 26]), 1 << 30),
        ReclaimLease((number, parent), *rng.choice([(0, 0), (number, number + 2)])),
        MakeNodes(((MakeNode(parent, b"new", next_number, FILE, 1, 2), 5),)),
        ShareDirectory((parent,), True),
        OpenScopedSession(b"scoped".ljust(16), "/mnt"),
        PutConstraints((InodeConstraints(number),)),
        ReserveName(9, parent, b"new"),
        *(UnlinkBy(parent, b"new", 7), RemoveDirectoryBy(parent, b"new", 7), PurgeTrash((b"V", b"0"))),
        RecountTrash(((number, 1, 0),)),
        *(ReapTombstones((number,)), ReviewSavedRows((b"V", b"6", b"o")), TransferPart(2, 1, number, offset=9)),
        *repair_examples.OPERATIONS,
        MarkJournal(b"", 0, 1, 1, 0, False),
        MakeUnmetered(parent, next_number, FILE, 1, 2),
        ReplaceOnCredit(parent, rng.choice(NAMES), number, credit=9),
    ]


def random_operation(volume: Volume, rng: random.Random, newest: int = 3) -> Operation:
    """Return a random operation with plausible or invalid arguments."""
    number, parent, other = rng.randint(1, 12), *(rng.choice([1, 1, 1, 2, 3, 99]) for _ in range(2))
    name, new = rng.choice(NAMES), rng.choice(NAMES)
    moves = tuple(
        Relocation(number, offset, e.length, e.changed - rng.randint(0, 1), 10 * i)
        for i, (offset, e) in enumerate(volume.state.extents(number, 0, 100))
    )
    protection = rng.choice([None, Protection(4, 2), Protection(1, 1), Protection(1, 1), Protection(0, 1)])
    segment = rng.choice([*volume.state.segments(b"S"), volume.segment(b"x")])
    brick, label = BrickId(rng.randint(0, 5)), rng.choice("abcde")
    uuid, secret, authority = bytes([brick]) * 16, rng.choice([b"1", b"2", b"3"]) * 32, volume.state.ca_rotation()
    seen = LogIndex(0 if authority is None or rng.random() < 0.2 else authority.changed)
    held = (*leases.table(volume.state).by_id, LeaseId(1))[: rng.randint(0, 2)]
    choices: list[Operation] = [
        MakeNode(parent, name, volume.next_number, rng.choice([FILE, DIRECTORY, 0o120777, 0]), 1, 2, 3, b""),
        MakeNode(parent, name, volume.next_number, rng.choice([FILE, DIRECTORY]), 1, 2),
        Link(number, parent, name),
        Unlink(parent, name),
        RemoveDirectory(parent, name),
        Rename(parent, name, other, new, rng.random() < 0.7, rng.random() < 0.3),
        SetAttributes(number, rng.choice([None, 0o700]), None, 5, rng.choice([None, 0, 7, 1 << 50]), None, 9),
        SetXattr(number, b"user." + name, new),
        RemoveXattr(number, b"user." + name),
        StoreData(volume.segment(b"x" * 20), (FileData(number, ((rng.randint(0, 20), 9, 0), (3, 9, 9))),)),
        StoreData(None, (FileData(number, (), ((rng.randint(0, 20), b"inline"),), 5, 6),)),
        Relocate(volume.segment(b"x" * 100), moves[:10]),
        Reap(tuple(volume.state.orphans())[:3]),
        ForgetSegments(tuple(s.id for s in volume.state.segments(b"G"))),
        OpenSession(SessionId(b"t" * 16), "label", NodeId(rng.randint(0, 2))),
        CloseSession(SessionId(b"t" * 16)),
        OpenEpoch(NodeId(rng.randint(1, 3))),
        MakeVolume(1, 2, 3, 4),
        SetProtection(number, protection, LogIndex(rng.choice([0, 0, 7]))),
        SetPolicy(number, protection),
        MigrateShards(segment.id, rng.choice([segment.bricks, (BrickId(9),)]), (BrickId(rng.randint(0, 5)),)),
        PutBrick(brick, uuid, NodeId(1), rng.choice([1.0, 0.5, -1.0]), rng.choice(list(BrickAdminState)), "d", "n"),
        PutConversion(number, protection, None, rng.choice(list(ConversionState))),
        DropConversion(number),
        RecordScrub(1, SegmentId(2), 3, 4, 5, 6),
        PutNode(
            NodeId(rng.randint(0, 5)), label, "h:1", "r", "z", "k", rng.choice(list(NodeAdminState)), witness=False
        ),
        PutToken(secret, volume.now + rng.choice([-1, 10_000, 100_000])),
        UseToken(secret, label, "h:1", "r", "z", "k", False, rng.choice([b"a", b"b"])),
        SetReadLevel((number, InodeNumber(1)), rng.choice([None, *ReadLevel])),
        SetVolumeReadLevel(rng.choice(list(ReadLevel))),
        BeginRotation(b"old", rng.choice([b"new", b""]), tuple(map(NodeId, range(6))), seen),
        AdvanceRotation(rng.choice(list(RotationStage)), seen),
        TakeNumbers(volume.next_number, rng.randint(1, 9)),
        LeaveWhiteout(parent, name, other, new, rng.random() < 0.7, volume.next_number, 1, 2),
        TakeLease((number, parent), rng.random() < 0.5, rng.choice([0, 0, 5]), volume.next_number),
        *(command(held) for command in (ReturnLeases, RecallLeases, RevokeLeases)),
        RaiseVersion(rng.randint(1, newest)),
        Allocate(number, rng.randint(0, 20), 9, rng.random() < 0.5, rng.random() < 0.5),
        CloneRange(number, rng.randint(0, 20), 9, other, 0, default=Protection(1, 0)),
        MakeUnnamed(parent, volume.next_number, rng.choice([FILE, DIRECTORY]), 1, 2),
        ReleaseUnnamed(number),
        *protection_operations(volume, rng, label),
        PutLocks(number, (), (), LockWait(FileLock(1, False, rng.random() < 0.5, 0, 9), True), rng.random() < 0.5),
        *(RenewLocks(rng.random() < 0.5), ExpireLocks(b"s" * 16, seen)),
        AppendData(None, (FileData(number, inline=((0, b"line"),)),)),
        *region_operations(volume, rng),
    ]
    if newest > 2:
        choices += version_3_operations(volume, rng, parent, name, number, segment=segment)
        choices += version_7_operations(rng, parent, number, volume.next_number)
        assert set(map(type, choices)) == {*get_args(Operation)} - {*get_args(LaterOperation)}
    return rng.choice(choices)


def history(seed: int, *, newest: int = 3, length: int = 400) -> tuple[Volume, list[Outcome]]:
    """Apply a log of random commands and return the volume and their outcomes."""
    volume, rng = Volume(), random.Random(seed)
    outcomes = [volume.outcome(OpenSession(SESSION, "/mnt")), volume.outcome(OpenEpoch())]
    for brick in range(1, 6):
        put = PutBrick(BrickId(brick), bytes([brick]) * 16, NodeId(1), 1.0, BrickAdminState.ACTIVE, "d", "")
        outcomes.append(volume.outcome(put))
    for request in range(1, length):
        operation = random_operation(volume, rng, newest)
        session = SESSION if rng.random() < 0.5 else SessionId(b"")
        outcomes.append(volume.outcome(operation, session, request if session else 0, max(0, request - 20)))
    return volume, outcomes


def replay(log: list[Command], store: MemoryStore, first: int) -> list[Outcome]:
    """Encode, decode and apply the log from index `first`, as a restarting daemon does."""
    state = State(store)
    return [apply(state, LogIndex(i + 1), decode_command(encode_command(log[i]))) for i in range(first, len(log))]
