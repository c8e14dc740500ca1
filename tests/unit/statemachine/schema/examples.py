"""Examples of stored values, and the golden files that pin them."""

from pathlib import Path
from typing import Final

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
    Command,
    Operation,
    Shipped,
    Unlink,
)
from dwd.statemachine.schema.merge_rows import PUT_OFF, DeferredCopyRecord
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
    PutRealm,
)
from tests.unit.statemachine.geo.merge_examples import EXAMPLES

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
INODE = Inode(LogIndex(9), FILE, 0o100644, 1, 1000, 1001, 5, 6, 7, 300, 200, 0, InodeNumber(0), b"", 12)
PROTECTED = replace(INODE, protection=RS)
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
