"""Examples of the operations of format version 3."""

from dwd.model.protection import Protection
from dwd.statemachine.schema import file_commands, quota_commands
from dwd.statemachine.schema.commands import ReencodeSegment

OPERATIONS = (
    file_commands.ReplaceEntry(1, b"name", 7, False, (6, 5, 4), ((b"user.a", b"b"),)),
    quota_commands.PutQuota(5, 1 << 30, None),
    quota_commands.DropQuota(9),
    quota_commands.ScanQuota(9),
    ReencodeSegment(7, (1, 2), Protection(1, 0), (1001,)),
)
