"""The files that a backup holds, as digests, and their comparison with a running volume.

The digests come from the backup's rows and segments, and the comparison reads through the mount protocol, so neither
side depends on the restore or on the recovery between them. A restore keeps inode numbers.
"""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import attrs
import msgspec
from blake3 import blake3

from dwd.codec.buffer_pool import Buffer
from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import CorruptStore, Fault, Unreachable
from dwd.model.escaping import shown_name
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.operations.backup.core.manifest import Manifest
from dwd.operations.backup.core.objects import Entry, Kind
from dwd.operations.backup.io.bounded import in_parallel
from dwd.operations.backup.io.decryption import BackupDecoder, unlock_backup
from dwd.operations.backup.io.repository import Repository, ShowProgress
from dwd.operations.backup.io.volume_client import VolumeClient
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.tombstone_rows import TombstoneDecoder
from dwd.system.host.key_source import KeySource
from dwd.wire.admin.protocol import Progress

_EXAMPLES_MAX: Final = 20
_DEPTH_MAX: Final = 2048
_SCHEMA: Final = """
CREATE TABLE inodes (number BLOB PRIMARY KEY, digest BLOB, directory INTEGER) WITHOUT ROWID;
CREATE TABLE entries (parent BLOB, name BLOB, number BLOB, seen INTEGER, PRIMARY KEY (parent, name)) WITHOUT ROWID;
CREATE INDEX by_number ON entries (number);
CREATE TABLE xattrs (number BLOB, name BLOB, digest BLOB);
CREATE TABLE extents (number BLOB, offset INTEGER, length INTEGER, segment BLOB, at INTEGER, digest BLOB);
CREATE INDEX by_segment ON extents (segment);
CREATE TABLE tombstones (number BLOB, stop INTEGER, start INTEGER, PRIMARY KEY (number, stop)) WITHOUT ROWID;
CREATE TABLE segments (id BLOB, record BLOB);
"""


def _key(number: int) -> bytes:
    return number.to_bytes(8)  # SQLite's integers are signed


def _number(key: bytes) -> InodeNumber:
    return InodeNumber(int.from_bytes(key))


def _digest(content: Buffer) -> bytes:
    return blake3(content).digest(16)


def _attributes(inode: Inode) -> bytes:
    fields: tuple[object, ...] = (inode.number, inode.mode, inode.links, inode.uid, inode.gid, inode.xattr_bytes)
    if inode.number != ROOT:  # the canary changes the root's size and times
        fields += (inode.atime, inode.mtime, inode.ctime, inode.size, inode.allocated, inode.device, inode.target)
    return _digest(msgspec.msgpack.encode(fields))


@attrs.define
class Comparison:
    """The result of a comparison."""

    entries: int = 0
    data_bytes: int = 0
    differences: int = 0
    examples: list[str] = attrs.field(factory=list)


class ExpectedContent:
    """The content of one backup, without its snapshots, in an empty scratch database."""

    def __init__(self, database: sqlite3.Connection, sources: Sequence[KeySource] = ()) -> None:
        self._sources = sources
        database.executescript(_SCHEMA)
        self._run = database.execute
        self._tombstones = TombstoneDecoder()
        self.segment_bytes = 0

    def load(self, repository: Repository, manifest: Manifest, show: ShowProgress) -> None:
        """Read and verify the whole backup. Raises CorruptStore, and the errors of the target."""
        self.segment_bytes, self._tombstones = 0, TombstoneDecoder()
        for table in ("inodes", "entries", "xattrs", "extents", "tombstones", "segments"):
            self._run(f"DELETE FROM {table}")  # noqa: S608 - constant names
        segments, decoder = 0, unlock_backup(repository, manifest, self._sources)
        for done, (entry, content) in enumerate(in_parallel(_reads(repository, manifest))):
            show(Progress(done, manifest.objects, "objects", "reading the copy"))
            if entry.kind is not Kind.ROWS:
                segments += 1
                self._add_segment(segments, content, decoder)
                continue
            try:
                for key, value in decoder.volume_rows(manifest.group_at(done), content):
                    self._add_row(key, value)
            except UNDECODABLE as error:
                raise CorruptStore(f"backup {manifest.id} has a row that cannot be decoded: {error}") from error
        repository.target.finish()

    def _attributes(self, inode: Inode) -> bytes:
        """Return the digest of an inode, without an allocation that the restored volume may yet correct."""
        is_estimate = self._run("SELECT 1 FROM tombstones WHERE number = ?", (_key(inode.number),)).fetchone()
        return _attributes(msgspec.structs.replace(inode, allocated=0) if is_estimate else inode)

    def _is_dead(self, number: bytes, offset: int) -> bool:
        query = "SELECT start FROM tombstones WHERE number = ? AND stop > ? ORDER BY stop LIMIT 1"
        return any(start <= offset for (start,) in self._run(query, (number, offset)))

    def _add_row(self, key: bytes, value: bytes) -> None:
        table, number = key[:1], key[1:9]
        if table == b"I" and (inode := records.INODE.decode(value)).links:  # without links, it is awaiting deletion
            row = (number, self._attributes(inode), inode.is_directory)
            self._run("INSERT OR REPLACE INTO inodes VALUES (?, ?, ?)", row)  # a partition follows its stub
        elif table == b"D":
            entry = (number, keys.entry_name(key), _key(records.ENTRY.decode(value).number))
            self._run("INSERT INTO entries VALUES (?, ?, ?, 0)", entry)
        elif table == b"X":
            xattr = (number, keys.xattr_name(key), _digest(records.XATTR.decode(value).value))
            self._run("INSERT INTO xattrs VALUES (?, ?, ?)", xattr)
        elif table == b"5":  # it precedes tables E and I
            tombstone = self._tombstones.decode(key, value)
            bounds = (0, 0) if tombstone is None else (tombstone.end, tombstone.start)  # any row marks an estimate
            self._run("INSERT OR IGNORE INTO tombstones VALUES (?, ?, ?)", (number, *bounds))
        elif table == b"E" and not self._is_dead(number, keys.extent_offset(key)):
            record = records.EXTENT.decode(value)
            extent = (
                number,
                keys.extent_offset(key),
                record.length,
                _key(record.segment),
                record.at,
                _digest(record.data),
            )
            self._run("INSERT INTO extents VALUES (?, ?, ?, ?, ?, ?)", extent)
        elif table == b"S":
            self._run("INSERT INTO segments VALUES (?, ?)", (number, value))

    def _add_segment(self, position: int, stored: bytes, decoder: BackupDecoder) -> None:
        """Record the digests of the extents in a segment. A backup lists segments in the order of their table."""
        self.segment_bytes += len(stored)
        record = self._run("SELECT record FROM segments WHERE rowid = ?", (position,)).fetchone()
        if record is None:
            raise CorruptStore("the backup has more segments than segment records")
        content = decoder.data(records.SEGMENT.decode(record[0]), stored)
        query = "SELECT rowid, at, length FROM extents WHERE segment = (SELECT id FROM segments WHERE rowid = ?)"
        for row, at, length in self._run(query, (position,)).fetchall():
            self._run("UPDATE extents SET digest = ? WHERE rowid = ?", (_digest(content[at : at + length]), row))

    def compare(self, client: VolumeClient, ignored: bytes, show: ShowProgress) -> Comparison:
        """Read everything from a volume, except the name `ignored` in its root. Raises Unreachable."""
        result = Comparison()
        with self._noting(result, _key(ROOT)):
            self._compare_attributes(result, ROOT, client.inode(ROOT))
        for (directory,) in self._run("SELECT number FROM inodes WHERE directory"):
            show(Progress(result.entries, 0, "entries", "validating"))
            with self._noting(result, directory):
                self._compare_directory(result, client, directory, ignored)
        for parent, name in self._run("SELECT parent, name FROM entries WHERE NOT seen"):
            self._note(result, parent, "is missing", name)
        for number, name, digest in self._run("SELECT * FROM xattrs WHERE number IN (SELECT number FROM inodes)"):
            with self._noting(result, number):
                if _digest(client.xattr(_number(number), name)) != digest:
                    self._note(result, number, f"has a different attribute {shown_name(name)}")
        query = "SELECT number, offset, length, digest FROM extents WHERE number IN (SELECT number FROM inodes)"
        for number, offset, length, digest in self._run(query):
            show(Progress(result.data_bytes, 0, "bytes", "validating"))
            result.data_bytes += length
            with self._noting(result, number):
                if _digest(client.read(_number(number), offset, length)) != digest:
                    self._note(result, number, f"has different data at offset {offset}")
        return result

    def _compare_directory(self, result: Comparison, client: VolumeClient, directory: bytes, ignored: bytes) -> None:
        mark = "UPDATE entries SET seen = 1 WHERE parent = ? AND name = ? AND number = ?"
        for entry in client.entries(_number(directory)):
            if (_number(directory), entry.name) == (ROOT, ignored):
                continue
            result.entries += 1
            if self._run(mark, (directory, entry.name, _key(entry.inode.number))).rowcount:
                inode = client.inode(entry.inode.number) if entry.inode.is_stub else entry.inode
                self._compare_attributes(result, entry.inode.number, inode)
            else:
                self._note(result, directory, "is unexpected", entry.name)

    def _compare_attributes(self, result: Comparison, number: InodeNumber, inode: Inode | None) -> None:
        expected = self._run("SELECT digest FROM inodes WHERE number = ?", (_key(number),)).fetchone()
        if inode is None or expected != (self._attributes(inode),):
            self._note(result, _key(number), "has different attributes")

    @contextmanager
    def _noting(self, result: Comparison, number: bytes) -> Iterator[None]:
        try:
            yield
        except Unreachable:
            raise
        except Fault as error:
            self._note(result, number, f"cannot be read: {error}")

    def _note(self, result: Comparison, number: bytes, difference: str, name: bytes = b"") -> None:
        result.differences += 1
        if len(result.examples) < _EXAMPLES_MAX:
            parts = [*reversed(list(self._names(number))), *filter(None, [name])]
            result.examples.append(f"/{shown_name(b'/'.join(parts))} {difference}")

    def _names(self, number: bytes) -> Iterator[bytes]:
        """Yield the names from an inode up to the root."""
        for _ in range(_DEPTH_MAX):
            row = self._run("SELECT parent, name FROM entries WHERE number = ?", (number,)).fetchone()
            if row is None:
                return
            number, name = row
            yield name


def _reads(repository: Repository, manifest: Manifest) -> Iterator[tuple[int, Callable[[], tuple[Entry, bytes]]]]:
    def job(entry: Entry, read: Callable[[], bytes]) -> Callable[[], tuple[Entry, bytes]]:
        return lambda: (entry, read())

    return ((entry.length, job(entry, repository.reader(entry))) for entry in repository.entries(manifest))
