"""Random access to the files of a backup. Its rows are in key order, so a binary search finds the chunks to read."""

import sqlite3
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from functools import lru_cache
from itertools import takewhile
from operator import itemgetter
from typing import Final

from dwd.codec.buffer_pool import Buffer
from dwd.model.errors import CorruptStore
from dwd.model.ids import ROOT, InodeNumber, SegmentId
from dwd.model.inode import Inode
from dwd.model.partition_ids import ROOT_GROUP, partition_of, segment_partition
from dwd.model.segment import Segment
from dwd.operations.backup.core.manifest import Manifest
from dwd.operations.backup.core.objects import UNREADABLE, Entry, Kind, Row
from dwd.operations.backup.core.standalone import is_backed_up
from dwd.operations.backup.io.decryption import BackupDecoder
from dwd.operations.backup.io.repository import Repository
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.partition_table import PartitionTable

_CACHED_CHUNKS: Final = 256
_CACHED_SEGMENTS: Final = 32
_AFTER_ALL: Final = b"\xff"


class BackupContents:
    """A backup that is not a stream. Methods raise CorruptStore, UNDECODABLE and the errors of the target."""

    def __init__(
        self, repository: Repository, manifest: Manifest, decoder: BackupDecoder, scratch: sqlite3.Connection
    ) -> None:
        self._repository, self._manifest, self._decoder = repository, manifest, decoder
        self.read_bytes = 0
        self._chunks: dict[int, list[Entry]] = {}  # by group
        for position, entry in enumerate(
            takewhile(lambda entry: entry.kind is Kind.ROWS, repository.entries(manifest))
        ):
            self._chunks.setdefault(manifest.group_at(position), []).append(entry)
        self._first_keys: dict[Entry, bytes] = {}
        self._scratch, self._has_objects = scratch, False
        self._rows = lru_cache(_CACHED_CHUNKS)(lambda entry: decoder.rows(self._read(entry)))
        self.segment = lru_cache(_CACHED_SEGMENTS)(self._segment)
        self._partitions = PartitionTable(self.rows(*keys.table(b"e")) if manifest.groups else ()).by_id

    def _read(self, entry: Entry) -> bytes:
        self.read_bytes += entry.length
        return self._repository.read(entry)

    def _first_key(self, chunk: Entry) -> bytes:
        if chunk not in self._first_keys:  # the audit logs follow the rows of the root group
            key = next((key for key, _ in self._rows(chunk)), b"")
            self._first_keys[chunk] = key if key and is_backed_up(key) else _AFTER_ALL
        return self._first_keys[chunk]

    def rows(self, start: bytes, end: bytes, group: int = ROOT_GROUP) -> Iterator[Row]:
        """Yield a group's rows with start <= key < end."""
        chunks = self._chunks.get(group, [])
        for position in range(max(0, bisect_right(chunks, start, key=self._first_key) - 1), len(chunks)):
            if self._first_key(chunks[position]) >= end:
                return
            rows = self._rows(chunks[position])
            first, last = (bisect_left(rows, key, key=itemgetter(0)) for key in (start, end))
            yield from rows[first:last]
            if last < len(rows):
                return

    def _group(self, partition: int) -> int:
        return self._partitions[partition].group if partition in self._partitions else ROOT_GROUP

    def rows_of(self, table: bytes, number: InodeNumber) -> Iterator[Row]:
        """Yield an inode's rows in table D, E or X."""
        return self.rows(*keys.rows_of(table, number), self._group(partition_of(number)))

    def _get(self, key: bytes, partition: int) -> bytes | None:
        return dict(self.rows(key, key + b"\0", self._group(partition))).get(key)

    def _require(self, key: bytes, partition: int) -> bytes:
        if (raw := self._get(key, partition)) is None:
            raise CorruptStore(f"backup {self._manifest.id} lacks the row {key.hex()}")
        return raw

    def inode(self, number: InodeNumber) -> Inode:
        """Return an inode."""
        return records.INODE.decode(self._require(keys.inode(number), partition_of(number)))

    def find(self, names: list[bytes]) -> Inode | None:
        """Return the inode at a path, or None. Symbolic links are not followed."""
        number, seed = ROOT, records.VOLUME.decode(self._require(keys.VOLUME, 0)).seed
        for name in names:
            if (raw := self._get(keys.named(number, name, seed), partition_of(number))) is None:
                return None
            number = records.ENTRY.decode(raw).number
        return self.inode(number)

    def _segment(self, number: SegmentId) -> Buffer:
        segment = records.SEGMENT.decode(self._require(keys.segment(number), segment_partition(number)))
        if (entry := self._object(segment)) == UNREADABLE:
            raise CorruptStore("the volume could not read its data when this backup was taken")
        return self._decoder.data(segment, self._read(entry))

    def _object(self, segment: Segment) -> Entry:
        """Return a segment's object. Unless its digest names it, its position among the segments does."""
        if not (self._decoder.seals_segments or self._manifest.unreadable_segments):
            return Entry(Kind.SEGMENT, segment.digest, segment.stored_length)
        if not self._has_objects:
            rows = (row for group in self._chunks for row in self.rows(*keys.table(b"S"), group))
            entries = (entry for entry in self._repository.entries(self._manifest) if entry.kind is Kind.SEGMENT)
            objects = ((key, entry.digest, entry.length) for (key, _), entry in zip(rows, entries, strict=False))
            self._scratch.execute(
                "CREATE TABLE IF NOT EXISTS objects (segment PRIMARY KEY, digest, length) WITHOUT ROWID"
            )
            self._scratch.executemany("REPLACE INTO objects VALUES (?, ?, ?)", objects)
            self._has_objects = True
        query = "SELECT digest, length FROM objects WHERE segment = ?"
        row = self._scratch.execute(query, (keys.segment(segment.id),)).fetchone()
        return UNREADABLE if row is None else Entry(Kind.SEGMENT, *row)
