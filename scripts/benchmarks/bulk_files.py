"""Filling the state store of a stopped daemon with empty files, much faster than the mount protocol does."""

from contextlib import closing
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dwd.model.ids import InodeNumber, VolumeId
from dwd.model.partition_ids import inode_in, partition_of
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State
from dwd.storage.metastore.sqlite_file import SqliteFile
from dwd.storage.metastore.sqlite_store import SqliteStore

_BATCH: Final = 62_500  # each lands among the earlier entries, so that pages split as they do in use


def multiply(path: Path, volume: VolumeId, directory: InodeNumber, files: int) -> None:
    """Add copies of a directory's only file, which must be empty, until it has file-000000001 to `files`."""
    file = SqliteFile.open(path, volume)
    with closing(SqliteStore(file, volume)) as store:
        state = State(store)
        entry, partition, counters = state.entry(directory, b"file-000000001"), partition_of(directory), state.volume
        inode, first = state.inode(entry.number), counters.next_number
        counters = replace(counters, next_number=first + files + 1, inodes=counters.inodes + files - 1)
        rows = [
            (keys.inode(directory), records.INODE.encode(replace(state.inode(directory), size=files))),
            (keys.VOLUME, records.VOLUME.encode(counters)),
        ]
        for count in range(2, files + 1):
            number, key = inode_in(partition, first + count), keys.named(directory, b"file-%09d" % count, counters.seed)
            rows.append((keys.inode(number), records.INODE.encode(replace(inode, number=number))))
            rows.append((key, records.ENTRY.encode(replace(entry, number=number))))
            if not count % _BATCH or count == files:
                file.write(sorted(rows), file.applied_index)
                rows.clear()
