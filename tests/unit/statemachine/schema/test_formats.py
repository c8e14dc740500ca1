"""The on-disk formats of the namespace's commands, outcomes and records, pinned byte for byte."""

from pathlib import Path
from typing import Final, get_args

import msgspec
from msgspec.structs import replace

from dwd.model.ca import RotationStage
from dwd.model.cluster import NodeAdminState, ReadLevel
from dwd.model.ids import BrickId, Epoch, InodeNumber, LogIndex, NodeId, RequestNumber, SegmentId, SessionId, VolumeId
from dwd.model.inode import Inode
from dwd.model.protection import Protection
from dwd.model.region import GeoLevel, RealmId, RealmMode, RegionAdminState, RegionId
from dwd.model.segment import Extent, PackedRange, Segment
from dwd.model.topology import BrickAdminState
from dwd.statemachine.geo.outbox import OUTBOX, OutboxRecord
from dwd.statemachine.geo.pinned_segments import SYNC, SyncRecord
from dwd.statemachine.geo.witness_log import WITNESSED, WitnessedRecord
from dwd.statemachine.schema import records
from dwd.statemachine.schema.commands import (
    AdvanceRotation,
    BeginRotation,
    CloseSession,
    Command,
    DropConversion,
    FileData,
    ForgetSegments,
    LeaseOperation,
    LeaveWhiteout,
    Link,
    MakeNode,
    MakeVolume,
    MigrateShards,
    OpenEpoch,
    OpenSession,
    Operation,
    PutBrick,
    PutConversion,
    PutNode,
    PutToken,
    Reap,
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
    Shipped,
    StoreData,
    TakeNumbers,
    Transfer,
    Unlink,
    UseToken,
    decode_command,
    encode_command,
)
from dwd.statemachine.schema.file_commands import MakeUnmetered, ReplaceOnCredit
from dwd.statemachine.schema.merge_rows import PUT_OFF, DeferredCopyRecord
from dwd.statemachine.schema.outcomes import Done, Outcome, Refused, pack_outcome, unpack_outcome
from dwd.statemachine.schema.partition_commands import PartitionOperation
from dwd.statemachine.schema.records import (
    BrickRecord,
    CaRotationRecord,
    ContentsRecord,
    ConversionRecord,
    ConversionState,
    EntryRecord,
    EpochRecord,
    InlineRecord,
    NewestEpochRecord,
    NodeRecord,
    OrphanRecord,
    PendingConversionRecord,
    PolicyRecord,
    RealmRecord,
    RegionRecord,
    ScrubRecord,
    SessionRecord,
    TokenRecord,
    VolumeRecord,
    XattrRecord,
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
    PutRealm,
    PutRegion,
    RestoreShadowed,
    ScheduleCopy,
    SpendToken,
    YieldPrimary,
)
from dwd.statemachine.schema.retention_commands import RetentionOperation
from tests.unit.fixtures.golden_labels import label_of
from tests.unit.statemachine.geo.merge_examples import EXAMPLES
from tests.unit.statemachine.namespace import test_returning_mounts
from tests.unit.statemachine.schema import test_version_2_formats, test_version_3_formats

GOLDEN: Final = Path(__file__).parents[3] / "golden"
FILE, PARENT, LARGE = InodeNumber(2), InodeNumber(1), InodeNumber(1 << 47)
SESSION = SessionId(bytes(range(16)))
SEGMENT = Segment(
    LogIndex(9),
    SegmentId((1 << 40) + 1),
    Protection(4, 2),
    300,
    200,
    (BrickId(1), BrickId(0), BrickId(3)),
    bytes(range(32)),
)
RS, COPIES = Protection(4, 2), Protection(1, 2)
LENT = SessionRecord(LogIndex(9), "/mnt", 5, RequestNumber(4), next_number=FILE, numbers_end=LARGE)
FALLBACK = replace(SEGMENT, protection=COPIES, wanted=RS)
HASH, KEY, GROUP = bytes(range(32)), bytes(range(32, 64)), bytes(range(16))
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
REALM = PutRealm(
    RealmId(17),
    FILE,
    RegionId(2),
    3,
    RealmMode.ACTIVE_ACTIVE,
    GeoLevel.QUORUM,
    forwards=True,
    is_frozen=True,
    above=RealmId(33),
    former=RegionId(1),
    forked=LogIndex(8),
    voters=(RegionId(1), RegionId(2), RegionId(3)),
)
SHIPPED = Shipped(LogIndex(9), 5, Unlink(PARENT, b"a"), ((RegionId(2), LogIndex(8)),), (FILE,))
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
INODE = Inode(LogIndex(9), FILE, 0o100644, 1, 1000, 1001, 5, 6, 7, 300, 200, 0, InodeNumber(0), b"", 12)
PROTECTED = replace(INODE, protection=RS)
OUTCOMES: list[Outcome] = [Done((PROTECTED,), (LARGE,), 3), Done(), Refused(2)]
BRICK = BrickRecord(
    LogIndex(9), BrickId(3), bytes(range(16)), NodeId(1), 1.5, BrickAdminState.DRAINING, "rack 1", "by hand", 5
)
NODE = NodeRecord(
    LogIndex(9),
    NodeId(2),
    "b",
    "10.0.0.2:7420",
    "eu",
    "z",
    "r1",
    NodeAdminState.ACTIVE,
    witness=False,
    joined=5,
    since=6,
)
CONVERSION = ConversionRecord(LogIndex(9), FILE, RS, None, ConversionState.PAUSED, 5)
RECORDS: dict[str, tuple[msgspec.Struct, records.Format[object]]] = {
    "V": (VolumeRecord(LogIndex(9), 7, 5, Epoch(2), 12, 11, 10, 9), records.VOLUME),  # type: ignore[dict-item]
    "I": (INODE, records.INODE),  # type: ignore[dict-item]
    "D": (EntryRecord(LogIndex(9), FILE, 0o100000), records.ENTRY),  # type: ignore[dict-item]
    "X": (XattrRecord(LogIndex(9), b"value"), records.XATTR),  # type: ignore[dict-item]
    "E": (Extent(LogIndex(9), 200, SegmentId((1 << 40) + 1), 100), records.EXTENT),  # type: ignore[dict-item]
    "E-inline": (Extent(LogIndex(9), 3, data=b"abc"), records.EXTENT),  # type: ignore[dict-item]
    "B": (InlineRecord(LogIndex(9), 3), records.INLINE),  # type: ignore[dict-item]
    "S": (SEGMENT, records.SEGMENT),  # type: ignore[dict-item]
    "T": (ContentsRecord(LogIndex(9), (PackedRange(FILE, 4096, 200, 100),)), records.CONTENTS),  # type: ignore[dict-item]
    "O": (OrphanRecord(LogIndex(9)), records.ORPHAN),  # type: ignore[dict-item]
    "I-protected": (PROTECTED, records.INODE),  # type: ignore[dict-item]
    "S-fallback": (FALLBACK, records.SEGMENT),  # type: ignore[dict-item]
    "P": (PolicyRecord(LogIndex(9), RS, COPIES), records.POLICY),  # type: ignore[dict-item]
    "P-former": (PolicyRecord(LogIndex(9), None, COPIES), records.POLICY),  # type: ignore[dict-item]
    "K": (BRICK, records.BRICK),  # type: ignore[dict-item]
    "J": (CONVERSION, records.CONVERSION),  # type: ignore[dict-item]
    "j": (PendingConversionRecord(LogIndex(9), FILE, PARENT, 5, (RS, None)), records.ARRIVAL),  # type: ignore[dict-item]
    "C": (ScrubRecord(LogIndex(9), 5, SEGMENT.id, 0, 7, 300, 1), records.SCRUB),  # type: ignore[dict-item]
    "M": (SessionRecord(LogIndex(9), "/mnt", 5, RequestNumber(4)), records.SESSION),  # type: ignore[dict-item]
    "M-daemon": (SessionRecord(LogIndex(9), "d", 5, RequestNumber(4), NodeId(2), daemon=True), records.SESSION),  # type: ignore[dict-item]
    "M-lent": (LENT, records.SESSION),  # type: ignore[dict-item]
    "I-level": (replace(INODE, read_level=ReadLevel.LOCAL), records.INODE),  # type: ignore[dict-item]
    "V-levels": (VolumeRecord(LogIndex(9), 7, 5, Epoch(2), *(12, 11, 10, 9), ReadLevel.QUORUM, True), records.VOLUME),  # type: ignore[dict-item]
    "N": (NODE, records.NODE),  # type: ignore[dict-item]
    "U": (TokenRecord(LogIndex(9), 7, NodeId(2), KEY), records.TOKEN),  # type: ignore[dict-item]
    "A": (CaRotationRecord(LogIndex(9), RotationStage.ISSUE, b"old", b"new", 5, 6), records.CA_ROTATION),  # type: ignore[dict-item]
    "Y": (EpochRecord(LogIndex(9), NodeId(2)), records.EPOCH),  # type: ignore[dict-item]
    "Z": (NewestEpochRecord(LogIndex(9), Epoch(3)), records.NEWEST_EPOCH),  # type: ignore[dict-item]
    "V-regions": (
        VolumeRecord(
            *(LogIndex(9), 7, 5, Epoch(2), 12, 11, 10, 9, ReadLevel.STRONG, False),
            *(RegionId(2), GROUP, 3, 99, LogIndex(4), 5),
        ),
        records.VOLUME,
    ),  # type: ignore[dict-item]
    "I-realm": (replace(INODE, realm=RealmId(17)), records.INODE),  # type: ignore[dict-item]
    "R": (
        RegionRecord(
            LogIndex(9),
            RegionId(2),
            "west",
            ("10.0.0.2:7420",),
            VolumeId(GROUP),
            b"pem",
            RegionAdminState.ACTIVE,
            False,
            5,
            LogIndex(7),
            LogIndex(6),
            True,
            ((RegionId(1), LogIndex(3)),),
            ((FILE, LogIndex(4)),),
            ((LogIndex(1), LogIndex(2)),),
        ),
        records.REGION,
    ),  # type: ignore[dict-item]
    "R-limited": (
        RegionRecord(
            *(LogIndex(9), RegionId(2), "west", (), VolumeId(GROUP), b"", RegionAdminState.ACTIVE),
            witness=False,
            joined=5,
            limits=((0, 0), (480, 1 << 20), (1080, 0)),
        ),
        records.REGION,
    ),  # type: ignore[dict-item]
    "R-passed": (
        RegionRecord(
            *(LogIndex(9), RegionId(2), "west", (), VolumeId(GROUP), b"", RegionAdminState.ACTIVE, False, 5),
            passed=(RealmId(17),),
        ),
        records.REGION,
    ),  # type: ignore[dict-item]
    "H": (
        RealmRecord(
            LogIndex(9),
            RealmId(17),
            FILE,
            RegionId(2),
            3,
            RealmMode.HOME,
            GeoLevel.LOCAL,
            forwards=True,
            is_frozen=False,
            above=RealmId(33),
            former=RegionId(1),
            forked=LogIndex(8),
            reached=LogIndex(7),
            made=LogIndex(5),
            diverged_after=LogIndex(6),
            diverged_as_primary=True,
            merges=True,
            voters=(RegionId(1), RegionId(2), RegionId(3)),
            former_voters=(RegionId(1), RegionId(2), RegionId(4)),
            ended=LogIndex(4),
            promised=4,
            promised_to=RegionId(3),
            renewed=LogIndex(8),
        ),
        records.REALM,
    ),  # type: ignore[dict-item]
    "w": (WitnessedRecord(LogIndex(9), SHIPPED), WITNESSED),  # type: ignore[dict-item]
    "F": (OutboxRecord(LogIndex(9), 5, RealmId(17), Unlink(PARENT, b"a"), SHIPPED.seen, (FILE,)), OUTBOX),  # type: ignore[dict-item]
    "y": (SyncRecord(LogIndex(9)), SYNC),  # type: ignore[dict-item]
    "p": (DeferredCopyRecord(LogIndex(9)), PUT_OFF),  # type: ignore[dict-item]
}
RECORDS |= EXAMPLES


def command(operation: Operation) -> Command:
    """Wrap an operation in a session's command."""
    return Command(1_700_000_000_000_000_000, operation, SESSION, RequestNumber(5), RequestNumber(4))


def pinned(name: str) -> dict[str, bytes]:
    """Read a golden file, in which each line has a name and hex-encoded bytes."""
    lines = (GOLDEN / name).read_text().splitlines()
    return {key: bytes.fromhex(value) for key, value in (line.split() for line in lines)}


def test_commands_have_not_changed() -> None:
    """Every log ever written can still be replayed, and commands are still encoded identically."""
    golden = pinned("commands_v1.24.txt")
    for before in map(pinned, ("commands_v1.21.txt", "commands_v1.22.txt", "commands_v1.23.txt")):
        assert all(decode_command(raw) == decode_command(golden[label]) for label, raw in before.items())
    later = test_version_2_formats  # and test_leases.py
    elsewhere = {
        *get_args(LeaseOperation),
        *map(type, test_returning_mounts.OPERATIONS),
        *(DissolveRegionGroup, PurgeRegionRows),  # tests/unit/statemachine/geo/test_dissolution.py
        *(MakeUnmetered, ReplaceOnCredit),  # tests/unit/statemachine/namespace/test_quotas.py
        RecountTrash,  # tests/unit/statemachine/namespace/test_trash.py
        *get_args(PartitionOperation),  # tests/partitions/test_formats.py
        *get_args(RetentionOperation),  # tests/unit/statemachine/namespace/test_retention.py
        *map(type, (*later.OPERATIONS, *later.PROTECTION, *test_version_3_formats.OPERATIONS)),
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
