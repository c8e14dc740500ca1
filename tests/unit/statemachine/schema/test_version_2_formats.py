"""The commands and rows of cluster version 2 keep their encoding."""

from pathlib import Path

from dwd.model.file_lock import FileLock, LockWait
from dwd.model.protection import Protection
from dwd.statemachine.schema import commands, file_commands, protection_commands, records
from dwd.statemachine.schema.commands import Command, FileData, decode_command, encode_command

GOLDEN = Path(__file__).parents[3] / "golden"
SESSION = b"s" * 16
LOCK = FileLock(-7, False, True, 10, 20, 4321)
OPERATIONS = (
    commands.RaiseVersion(2, (1, 2, 3)),
    commands.PutLocks(5, (LOCK,), (LockWait(LOCK, True),), LockWait(LOCK, False), True, False, True),
    commands.RenewLocks(True),
    commands.ExpireLocks(SESSION, 9),
    commands.AppendData(None, (FileData(5, (), ((3, b"line"),), 77),)),
    file_commands.Allocate(5, 4096, 8192, True, False, True),
    file_commands.CloneRange(5, 1, 2, 6, 3, True, Protection(4, 2)),
    file_commands.MakeUnnamed(1, 7, 0o100600, 1000, 1001, 0o66),
    file_commands.ReleaseUnnamed(7),
)
PROTECTION = (
    protection_commands.PutDocument("schedules", "nightly", b"{}", 9),
    protection_commands.CreateSnapshot("a-1", "a", 60),
    protection_commands.DeleteSnapshot(9),
    protection_commands.DropSavedRows((b"oI",), 9),
)
ROWS = {
    "version": (records.VERSION, records.VersionRecord(9, 2)),
    "document": (records.DOCUMENT, records.DocumentRecord(9, b"{}")),
    "snapshot": (records.SNAPSHOT, records.SnapshotRecord(9, "a-1", "a", 5, 6, 7, 8)),
    "count": (records.COUNT, records.CountRecord(9, 3)),
    "locks": (records.LOCK, records.LockRecord(9, 5, SESSION, (LOCK,), (LockWait(LOCK, True),), True, False)),
    "holder": (records.LOCK_HOLDER, records.LockHolderRecord(9, SESSION, records.LockHolderState.FENCED)),
}


def pinned(name):
    return {label: bytes.fromhex(raw) for label, raw in map(str.split, (GOLDEN / name).read_text().splitlines())}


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
