"""The segments that an unfinished restore has written, which the next attempt keeps. All functions block.

They are rows of a state store in NEW/incomplete-restore.progress, which is encrypted like the new volume. A segment is
listed only when all its shards are durable.
"""

import time
from pathlib import Path
from typing import Final

from dwd.model.ids import LogIndex, SegmentId, VolumeId
from dwd.model.segment import Segment
from dwd.statemachine.schema import keys, records
from dwd.storage.metastore.sqlite_file import SqliteFile
from dwd.system.host.durable_files import make_directories, read_small, replace_file, sync_directory

PROGRESS: Final = "incomplete-restore.progress"
_PLAN: Final = "plan"  # exists once there is something to keep
_SAVE_S: Final = 1.0
_SAVE_SEGMENTS: Final = 1024


def saved_plan(data: Path) -> bytes | None:
    """Return the digest of the backup and options of the attempt that has left segments, if any. Raises OSError."""
    path = data / PROGRESS / _PLAN
    return read_small(path) if path.exists() else None


def discard_plan(data: Path) -> None:
    """Keep later attempts from relying on the shards. Raises OSError."""
    if (path := data / PROGRESS / _PLAN).exists():
        path.unlink()
        sync_directory(path.parent)


class RestoreProgress:
    """The list of one attempt and its predecessors. Methods raise Fault and OSError."""

    def __init__(self, data: Path, volume: VolumeId, plan: bytes) -> None:
        self._plan, self._plan_path, path = plan, data / PROGRESS / _PLAN, data / PROGRESS / "segments.db"
        self.is_resumed = self._plan_path.exists()
        if not self.is_resumed:
            make_directories(path.parent)
            SqliteFile.create(path, volume)
        self._file = SqliteFile.open(path, volume)
        self._pending: list[tuple[bytes, bytes]] = []
        self._saved_at = time.monotonic()

    def find(self, number: SegmentId) -> Segment | None:
        """Return the record with which an earlier attempt wrote a segment."""
        raw = self._file.get(keys.segment(number)) if self.is_resumed else None
        return None if raw is None else records.SEGMENT.decode(raw)

    def forget(self, number: SegmentId) -> None:
        """Remove a segment before its shards are replaced, because the new ones have another salt."""
        self._file.write([(keys.segment(number), None)], LogIndex(0))

    def add(self, segment: Segment) -> None:
        """List a segment. The list is saved about once a second."""
        self._pending.append((keys.segment(segment.id), records.SEGMENT.encode(segment)))
        if len(self._pending) >= _SAVE_SEGMENTS or time.monotonic() - self._saved_at >= _SAVE_S:
            self.save()

    def save(self) -> None:
        """Make the list durable."""
        pending, self._pending, self._saved_at = self._pending, [], time.monotonic()
        if pending:
            self._file.write(pending, LogIndex(0))
            if not self._plan_path.exists():
                replace_file(self._plan_path, self._plan)

    def close(self) -> None:
        """Save and close the list."""
        try:
            self.save()
        finally:
            self._file.close()
