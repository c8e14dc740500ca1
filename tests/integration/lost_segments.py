"""A daemon's state in which very many segments cannot be read."""

from pathlib import Path
from typing import Final

from dwd.host.data_dir import DataDirectory, read_identity
from dwd.metastore.sqlite_file import SqliteFile
from dwd.model.ids import BrickId, LogIndex, SegmentId
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.statemachine.schema import keys, records

LOST: Final = 100_000


def lose_segments(data: Path, brick: BrickId, count: int = LOST) -> None:
    """Have the state store of a daemon that has ended name segments whose only brick never was."""
    folder = DataDirectory.open(data)
    identity = read_identity(data)
    assert identity is not None
    store = SqliteFile.open(folder.store, identity.volume)
    fields = (Protection(1, 0), 4096, 4096, (brick,), bytes(32))
    segments = (Segment(LogIndex(1), SegmentId(number), *fields) for number in range(1, count + 1))
    store.write(((keys.segment(one.id), records.SEGMENT.encode(one)) for one in segments), store.applied_index)
    store.close()
    folder.close()
