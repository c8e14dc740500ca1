"""The commands and rows of cluster version 2 keep their encoding."""

from dwd.model.file_lock import LockWait
from dwd.statemachine.schema import records
from dwd.statemachine.schema.commands import Command, decode_command, encode_command
from tests.unit.statemachine.schema.version_2_examples import LOCK, OPERATIONS, PROTECTION, SESSION, pinned

ROWS = {
    "version": (records.VERSION, records.VersionRecord(9, 2)),
    "document": (records.DOCUMENT, records.DocumentRecord(9, b"{}")),
    "snapshot": (records.SNAPSHOT, records.SnapshotRecord(9, "a-1", "a", 5, 6, 7, 8)),
    "count": (records.COUNT, records.CountRecord(9, 3)),
    "locks": (records.LOCK, records.LockRecord(9, 5, SESSION, (LOCK,), (LockWait(LOCK, True),), True, False)),
    "holder": (records.LOCK_HOLDER, records.LockHolderRecord(9, SESSION, records.LockHolderState.FENCED)),
}


def test_commands_have_not_changed():
    golden = pinned("commands_v2.txt")
    for operation in OPERATIONS:
        command, raw = Command(1, operation, SESSION, 2, 1), golden[type(operation).__name__]
        assert (encode_command(command), decode_command(raw)) == (raw, command)


def test_protection_commands_have_not_changed():
    golden = pinned("commands_v2.1.txt")
    for operation in PROTECTION:
        command, raw = Command(1, operation), golden[type(operation).__name__]
        assert (encode_command(command), decode_command(raw)) == (raw, command)


def test_rows_have_not_changed():
    golden = pinned("records_v2.txt") | pinned("records_v2.1.txt")
    for label, (table, row) in ROWS.items():
        assert (table.encode(row), table.decode(golden[label])) == (golden[label], row)
