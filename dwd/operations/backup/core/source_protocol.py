"""The exchange by which `dwd backup create` obtains a volume's contents from the local daemon.

The command writes to the target itself, so that it uses its caller's credentials. During the admin call, the daemon
writes a checkpoint, listens on a socket and reports READY as progress. The command opens the checkpoint and connects,
whereupon the daemon unlinks both. Each message is a u32 length and a body. The daemon answers ReadSegments with one
message of raw data per segment. If it fails, it disconnects and the admin call returns the error.

That checkpoint is the root group's. For ReadCut, the daemon copies that of another group to a file next to the state
store. It sends empty messages meanwhile, and then the name of the file, which lasts until the next request.
"""

import struct
from typing import Final, TypeAlias

import msgspec

from dwd.model.ids import SegmentId
from dwd.wire.admin.backup import BackupCreateReport

READY: Final = "checkpoint ready"
CHECKPOINT_NAME: Final = "backup.db"  # both are next to the state store
SOCKET_NAME: Final = "backup.sock"
LENGTH: Final = struct.Struct("<I")
REQUEST_BYTES_MAX: Final = 1 << 16
SEGMENTS_PER_REQUEST: Final = 256


class ReadSegments(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A request for the data of segments that the checkpoint names."""

    segments: tuple[SegmentId, ...]
    skips_lost: bool = False  # a segment that cannot be read is answered with an empty message


class Finish(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The last message, which says that the backup is complete."""

    public_key: bytes
    report: BackupCreateReport
    temporary: bool = False  # a drill's copy, which the volume must not record as a backup


class ReadCut(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A request for the checkpoint of a group. All of these precede the first ReadSegments."""

    group: int


SourceRequest: TypeAlias = ReadSegments | Finish | ReadCut
