"""Examples of the operations of format version 2."""

from pathlib import Path

from dwd.model.file_lock import FileLock, LockWait
from dwd.model.protection import Protection
from dwd.statemachine.schema import commands, file_commands, protection_commands
from dwd.statemachine.schema.commands import FileData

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


def pinned(name):
    return {label: bytes.fromhex(raw) for label, raw in map(str.split, (GOLDEN / name).read_text().splitlines())}
