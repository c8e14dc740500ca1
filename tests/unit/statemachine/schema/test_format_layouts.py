"""Selected commands, outcomes and records, byte for byte as docs/reference/formats.md specifies them."""

import pytest

from dwd.model.ca import RotationStage
from dwd.model.cluster import ReadLevel
from dwd.model.ids import LogIndex, NodeId
from dwd.model.protection import Protection
from dwd.model.segment import Extent
from dwd.statemachine.schema import records
from dwd.statemachine.schema.commands import (
    AdvanceRotation,
    BeginRotation,
    Command,
    DropConversion,
    FileData,
    Link,
    MakeNode,
    OpenEpoch,
    Operation,
    PutToken,
    Reap,
    Rename,
    SetAttributes,
    SetPolicy,
    SetProtection,
    SetReadLevel,
    StoreData,
    TakeNumbers,
    Unlink,
    encode_command,
)
from dwd.statemachine.schema.outcomes import Done, Refused, pack_outcome
from dwd.statemachine.schema.records import EntryRecord
from tests.unit.statemachine.schema.examples import FILE, PARENT


@pytest.mark.parametrize(
    ("operation", "raw"),
    [
        (MakeNode(PARENT, b"a", FILE, 1, 2, 3), b"\x9a\x01\x01\xc4\x01a\x02\x01\x02\x03\x00\xc4\x00\x00"),
        (Unlink(PARENT, b"a"), b"\x93\x03\x01\xc4\x01a"),
        (Link(FILE, PARENT, b"b"), b"\x94\x02\x02\x01\xc4\x01b"),
        (Rename(PARENT, b"a", FILE, b"b"), b"\x97\x05\x01\xc4\x01a\x02\xc4\x01b\xc3\xc2"),
        (SetAttributes(FILE, size=0), b"\x99\x06\x02\xc0\xc0\xc0\x00\xc0\xc0\xc2"),
        (Reap((FILE,)), b"\x92\x0b\x91\x02"),
        (OpenEpoch(NodeId(2)), b"\x92\x0f\x02"),
        (PutToken(b"h", 9), b"\x93\x19\xc4\x01h\x09"),
        (SetReadLevel((FILE,), ReadLevel.LOCAL), b"\x93\x1b\x91\x02\x03"),
        (SetProtection(FILE, Protection(4, 2)), b"\x94\x11\x02\x92\x04\x02\x00"),
        (SetPolicy(FILE, None), b"\x94\x12\x02\xc0\xc2"),
        (AdvanceRotation(RotationStage.SETTLED, LogIndex(8)), b"\x93\x1e\x03\x08"),
        (
            BeginRotation(b"o", b"n", (NodeId(1), NodeId(2)), LogIndex(0)),
            b"\x95\x1d\xc4\x01o\xc4\x01n\x92\x01\x02\x00",
        ),
        (TakeNumbers(FILE, 1), b"\x93\x2a\x02\x01"),
        (DropConversion(FILE), b"\x93\x16\x02\xc0"),
        (DropConversion(FILE, LogIndex(8)), b"\x93\x16\x02\x08"),
        (
            StoreData(None, (FileData(FILE, (), ((9, b"x"),)),)),
            b"\x93\x09\xc0\x91\x95\x02\x90\x91\x92\x09\xc4\x01x\xc0\xc0",
        ),
    ],
)
def test_commands_match_the_documented_layout(operation: Operation, raw: bytes) -> None:
    """A command is [time, [tag, fields...], session, request, answered, stamp] in msgpack."""
    assert encode_command(Command(5, operation)) == b"\x96\x05" + raw + b"\xc4\x00\x00\x00\x00"
    assert encode_command(Command(5, operation, stamp=4)) == b"\x96\x05" + raw + b"\xc4\x00\x00\x00\x04"


def test_outcomes_match_the_documented_layout() -> None:
    """An outcome is boxed: [[tag, fields...]]."""
    assert pack_outcome(Refused(2)) == b"\x91\x92\x02\x02"
    assert pack_outcome(Done()) == b"\x91\x94\x01\x90\x90\x00"


def test_records_with_extra_or_missing_trailing_fields_are_decoded() -> None:
    """They come from a newer version, or from before a field was added."""
    assert records.ENTRY.decode(b"\x94\x09\x02\xcd\x80\x00\xa3new") == EntryRecord(LogIndex(9), FILE, 0o100000)
    assert records.EXTENT.decode(b"\x92\x09\x03") == Extent(LogIndex(9), 3)
