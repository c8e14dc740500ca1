"""The on-disk formats of the namespace's commands, outcomes and records, pinned byte for byte."""

from typing import get_args

from msgspec.structs import replace

from dwd.model.ca import RotationStage
from dwd.model.cluster import NodeAdminState, ReadLevel
from dwd.model.ids import BrickId, InodeNumber, LogIndex, NodeId, SegmentId, VolumeId
from dwd.model.inode import Inode
from dwd.model.region import RealmId, RegionAdminState, RegionId
from dwd.model.segment import PackedRange
from dwd.model.topology import BrickAdminState
from dwd.statemachine.schema.commands import (
    AdvanceRotation,
    BeginRotation,
    CloseSession,
    DropConversion,
    FileData,
    ForgetSegments,
    LeaseOperation,
    LeaveWhiteout,
    Link,
    MakeNode,
    MakeVolume,
    MarkJournal,
    MigrateShards,
    OpenEpoch,
    OpenSession,
    Operation,
    PutBrick,
    PutConversion,
    PutNode,
    PutToken,
    Reap,
    ReapTombstones,
    RecordScrub,
    RecountTrash,
    Relocate,
    Relocation,
    RemoveDirectory,
    RemoveXattr,
    Rename,
    Replicate,
    SetAttributes,
    SetPolicy,
    SetProtection,
    SetReadLevel,
    SetVolumeReadLevel,
    SetXattr,
    StoreData,
    TakeNumbers,
    Transfer,
    TransferPart,
    Unlink,
    UseToken,
    decode_command,
    encode_command,
)
from dwd.statemachine.schema.file_commands import MakeUnmetered, ReplaceOnCredit
from dwd.statemachine.schema.outcomes import Done, Outcome, Refused, pack_outcome, unpack_outcome
from dwd.statemachine.schema.partition_commands import PartitionOperation
from dwd.statemachine.schema.protection_commands import ReviewSavedRows
from dwd.statemachine.schema.records import (
    ConversionState,
)
from dwd.statemachine.schema.region_commands import (
    Acked,
    AwaitSync,
    Ballot,
    CastVote,
    Confirm,
    CreateRegionGroup,
    DeferCopy,
    DissolveRegionGroup,
    EndVoting,
    JoinRegionGroup,
    LimitRegion,
    MarkConflictResolved,
    MergeByName,
    Promise,
    PromotePartialResync,
    PruneStableChanges,
    PurgeRegionRows,
    PutRegion,
    RestoreShadowed,
    ScheduleCopy,
    SpendToken,
    YieldPrimary,
)
from dwd.statemachine.schema.retention_commands import RetentionOperation
from tests.unit.fixtures.golden_labels import label_of
from tests.unit.statemachine.namespace import returning_mounts
from tests.unit.statemachine.schema import version_2_examples, version_3_examples
from tests.unit.statemachine.schema.examples import (
    FILE,
    GROUP,
    HASH,
    INODE,
    KEY,
    LARGE,
    PARENT,
    PROTECTED,
    REALM,
    RECORDS,
    RS,
    SEGMENT,
    SESSION,
    SHIPPED,
    command,
    pinned,
)
from tests.unit.wire import repair_examples

REGION = PutRegion(
    RegionId(2),
    "west",
    ("10.0.0.2:7420",),
    VolumeId(GROUP),
    b"pem",
    RegionAdminState.PAUSED,
    witness=True,
    seen=LogIndex(8),
)
OPERATIONS: list[Operation] = [
    MakeNode(PARENT, b"\xff", LARGE, 0o100644, 1000, 1001, 0x801, b"target", 0o022),
    Link(FILE, PARENT, b"b"),
    Unlink(PARENT, b"a"),
    RemoveDirectory(PARENT, b"a"),
    Rename(PARENT, b"a", FILE, b"b", replace=False, exchange=True),
    SetAttributes(FILE, 0o600, 1, 2, 3, -4, 5, privileged=True),
    SetXattr(FILE, b"user.a", b"v", create=True, replace=True),
    RemoveXattr(FILE, b"user.a"),
    StoreData(SEGMENT, (FileData(FILE, ((4096, 200, 100),), ((0, b"x"),), 5, None),)),
    Relocate(SEGMENT, (Relocation(FILE, 4096, 200, 8, 100),)),
    Reap((FILE,)),
    ForgetSegments((SegmentId(5),)),
    OpenSession(SESSION, "/mnt", NodeId(2), daemon=True),
    CloseSession(SESSION),
    OpenEpoch(NodeId(2)),
    MakeVolume(7, 0, 0, 0o755),
    SetProtection(FILE, RS, LogIndex(8)),
    SetPolicy(FILE, None, reverts=True),
    MigrateShards(SEGMENT.id, SEGMENT.bricks, (BrickId(1), BrickId(2), BrickId(3))),
    PutBrick(BrickId(3), bytes(range(16)), NodeId(1), 1.5, BrickAdminState.DRAINING, "rack 1", "by hand", LogIndex(8)),
    PutConversion(FILE, RS, None, ConversionState.PAUSED, LogIndex(8)),
    DropConversion(FILE, LogIndex(8)),
    RecordScrub(5, SEGMENT.id, 0, 7, 300, 1),
    PutNode(NodeId(2), "b", "10.0.0.2:7420", "eu", "z", "r1", NodeAdminState.DRAINING, True, LogIndex(8)),
    PutToken(HASH, 9),
    UseToken(HASH, "b", "10.0.0.2:7420", "eu", "z", "r1", True, KEY),
    SetReadLevel((FILE, LARGE), None),
    SetVolumeReadLevel(ReadLevel.QUORUM),
    BeginRotation(b"old", b"new", (NodeId(1), NodeId(2)), LogIndex(8)),
    AdvanceRotation(RotationStage.ISSUE, LogIndex(8)),
    TakeNumbers(FILE, 4096),
    LeaveWhiteout(PARENT, b"a", FILE, b"b", False, LARGE, 1000, 1001),
    CreateRegionGroup(GROUP, "east"),
    JoinRegionGroup(GROUP, RegionId(2), 7, (REGION,), (REALM,)),
    REGION,
    REALM,
    Replicate(RegionId(1), LogIndex(7), (SHIPPED, replace(SHIPPED, operation=REALM)), LogIndex(12), LogIndex(6)),
    Transfer(
        RegionId(1),
        LogIndex(12),
        FILE,
        (Inode(LogIndex(9), FILE, 0o100644, 1, 1000, 1001, 5, 6, 7, 300, 200, realm=RealmId(17)),),
        ((PARENT, b"a", FILE), (PARENT, b"b", InodeNumber(0))),
        ((FILE, b"user.a", b"v"), (FILE, b"user.b", None)),
        (LARGE,),
        ((FILE, 0, 4096),),
        StoreData(SEGMENT, (FileData(FILE, ((4096, 200, 100),)),)),
        (REALM,),
    ),
    Acked(RegionId(2), LogIndex(8)),
    Confirm(),
    MarkConflictResolved(FILE),
    SpendToken(b"h" * 32, b"u" * 32),
    Promise(RegionId(2), ((RealmId(17), 3),)),
    EndVoting(RealmId(17), 4),
    CastVote(Ballot(RealmId(17), 4, RegionId(2), (3, RegionId(1)), LogIndex(7), (RegionId(1),)), LogIndex(8)),
    LimitRegion(RegionId(2), 1 << 20, 480, 1080),
    YieldPrimary(RealmId(17), 4, RegionId(2)),
    PruneStableChanges(),
    MergeByName(),
    RestoreShadowed(RealmId(17), LogIndex(8), SEGMENT, (PackedRange(FILE, 4096, 200, 100),)),
    AwaitSync(RegionId(2)),
    PromotePartialResync(
        ((RealmId(17), 3),),
        (Inode(LogIndex(9), FILE, 0o100644, 1, 0, 0, 5, 6, 7),),
        ((PARENT, b"a", FILE),),
        takes=True,
    ),
    ScheduleCopy(RegionId(2)),
    DeferCopy(RegionId(2), is_deferred=True),
]
UNMASKED = MakeNode(PARENT, b"\xff", LARGE, 0o100644, 1000, 1001, 0x801, b"target")
BEFORE_UMASKS: dict[str, Operation] = {"MakeNode": UNMASKED}
BEFORE_NODES: dict[str, Operation] = {"OpenSession": OpenSession(SESSION, "/mnt"), "OpenEpoch": OpenEpoch()}
BEFORE_FENCES = ("PutBrick", "PutConversion", "DropConversion", "PutNode")
UNFENCED = {label_of(o): replace(o, seen=None) for o in OPERATIONS if label_of(o) in BEFORE_FENCES}
OUTCOMES: list[Outcome] = [Done((PROTECTED,), (LARGE,), 3), Done(), Refused(2)]


def test_commands_have_not_changed() -> None:
    """Every log ever written can still be replayed, and commands are still encoded identically."""
    golden = pinned("commands_v1.24.txt")
    for before in map(pinned, ("commands_v1.21.txt", "commands_v1.22.txt", "commands_v1.23.txt")):
        assert all(decode_command(raw) == decode_command(golden[label]) for label, raw in before.items())
    later = version_2_examples  # and test_leases.py
    elsewhere = {
        *get_args(LeaseOperation),
        *map(type, repair_examples.OPERATIONS),
        *map(type, returning_mounts.OPERATIONS),
        *(DissolveRegionGroup, PurgeRegionRows),  # tests/unit/statemachine/geo/test_dissolution.py
        *(MakeUnmetered, ReplaceOnCredit),  # tests/unit/statemachine/namespace/test_quotas.py
        *(ReapTombstones, ReviewSavedRows),  # tests/unit/statemachine/namespace/test_tombstones.py
        TransferPart,  # tests/unit/geo/core/test_resync_resumption.py
        MarkJournal,  # tests/unit/dwfs/engine/test_journal_file.py
        RecountTrash,  # tests/unit/statemachine/namespace/test_trash.py
        *get_args(PartitionOperation),  # tests/partitions/test_formats.py
        *get_args(RetentionOperation),  # tests/unit/statemachine/namespace/test_retention.py
        *map(type, (*later.OPERATIONS, *later.PROTECTION, *version_3_examples.OPERATIONS)),
    }
    assert {type(o) for o in OPERATIONS} == set(get_args(Operation)) - elsewhere
    assert golden.keys() == {label_of(o) for o in OPERATIONS}
    for operation in OPERATIONS:
        raw = golden[label_of(operation)]
        assert encode_command(command(operation)) == raw
        assert decode_command(raw) == command(operation)


def test_outcomes_have_not_changed() -> None:
    """Every outcome ever stored can still be returned to a retry."""
    golden = pinned("outcomes_v1.3.txt")
    for name, outcome in zip(("Done", "Done-empty", "Refused"), OUTCOMES, strict=True):
        assert pack_outcome(outcome) == golden.pop(name)
        assert unpack_outcome(pack_outcome(outcome)) == outcome
    assert not golden


def test_records_have_not_changed() -> None:
    """Every stored row of every table stays readable."""
    golden = pinned("records_v1.14.txt")
    assert golden.keys() == RECORDS.keys()
    for name, (record, layout) in RECORDS.items():
        assert layout.encode(record) == golden[name]
        assert layout.decode(golden[name]) == record


def test_older_encodings_decode_with_defaults_for_missing_fields() -> None:
    """This covers the logs, stores and stored outcomes of every earlier version."""
    fenced = {label_of(o): o for o in OPERATIONS} | BEFORE_UMASKS
    latest = fenced | UNFENCED
    old = latest | BEFORE_NODES
    for name, raw in (*pinned("commands_v1.txt").items(), *pinned("commands_v1.2.txt").items()):
        assert decode_command(raw) == command(old[name])
    for name, raw in pinned("commands_v1.3.txt").items():
        assert decode_command(raw) == command(latest[name])
    for name, raw in pinned("commands_v1.4.txt").items():
        assert decode_command(raw) == command(fenced[name])
    for name, raw in pinned("commands_v1.6.txt").items():
        assert decode_command(raw) == command({label_of(o): o for o in OPERATIONS}[name])
    for version in ("records_v1.txt", "records_v1.1.txt", "records_v1.3.txt", "records_v1.4.txt"):
        for name, raw in pinned(version).items():
            record, layout = RECORDS[name]
            assert layout.decode(raw) == record
    assert unpack_outcome(pinned("outcomes_v1.txt")["Done"]) == Done((INODE,), (LARGE,), 3)
    for version in ("outcomes_v1.1.txt", "outcomes_v1.2.txt"):
        assert unpack_outcome(pinned(version)["Done"]) == OUTCOMES[0]
    before, after = pinned("commands_v1.1.txt"), pinned("commands_v1.2.txt")
    assert {name for name in after if after[name] != before.get(name)} == {"SetPolicy"}
    assert decode_command(before["SetPolicy"]) == command(SetPolicy(FILE, None))


def test_each_format_version_changes_only_the_expected_encodings() -> None:
    """A value whose fields did not change keeps its bytes."""
    before, after = pinned("commands_v1.2.txt"), pinned("commands_v1.3.txt")
    assert {name for name in before if before[name] != after[name]} == set(BEFORE_NODES)
    before, after = after, pinned("commands_v1.4.txt")
    assert {name for name in before if before[name] != after[name]} == set(BEFORE_FENCES)
    before, after = after, pinned("commands_v1.5.txt")
    assert {name for name in before if before[name] != after[name]} == set(BEFORE_UMASKS)
    before, after = after, pinned("commands_v1.6.txt")
    assert after == before | {name: after[name] for name in ("BeginRotation", "AdvanceRotation")}
    before, after = after, pinned("commands_v1.7.txt")
    stamped = {name: b"\x96" + raw[1:] + b"\0" for name, raw in before.items()}
    assert after == stamped | {"TakeNumbers": after["TakeNumbers"]}
    changed = {name for name, raw in pinned("records_v1.1.txt").items() if raw != pinned("records_v1.2.txt")[name]}
    assert changed == {"V", "I", "I-protected", "M"}
    rows = pinned("records_v1.3.txt")
    assert rows == pinned("records_v1.2.txt") | {"A": rows["A"]}
    assert {name for name, _ in pinned("records_v1.4.txt").items() - rows.items()} == {"M", "M-daemon", "M-lent"}
