"""Access to the plaintext of a backup. Listing, verification, export and pruning do not need it."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Final

import attrs

from dwd.codec.buffer_pool import Buffer
from dwd.codec.encryption import SecretKey
from dwd.codec.segment_frames import FrameCodec, FrameRange
from dwd.model.errors import CorruptStore, DecryptionFailed
from dwd.model.ids import ROOT
from dwd.model.segment import Segment
from dwd.operations.backup.core.manifest import Manifest
from dwd.operations.backup.core.objects import Entry, Kind, Row, decode_rows, open_rows, open_segment
from dwd.operations.backup.io.repository import UNUSABLE, Repository
from dwd.statemachine.schema import keys, records
from dwd.system.host.key_source import KeySource, find_key

_BACKUPS_MAX: Final = 1000  # that are searched for a root key
_ROOT_DIRECTORY: Final = (keys.inode(ROOT), keys.rows_of(b"D", ROOT)[0])


@attrs.frozen
class BackupDecoder:
    """Decodes the objects of one backup. The methods raise CorruptStore."""

    key: SecretKey | None = None
    seals_segments: bool = False

    def rows(self, content: bytes) -> list[Row]:
        """Return the rows of a chunk."""
        return decode_rows(content if self.key is None else open_rows(self.key, content))

    def volume_rows(self, group: int, content: bytes) -> list[Row]:
        """Return the rows of a group's chunk, without the private root directory of a group other than the root."""
        return [row for row in self.rows(content) if not (group and row[0].startswith(_ROOT_DIRECTORY))]

    def all_rows(self, repository: Repository, manifest: Manifest) -> Iterator[Row]:
        """Yield the volume_rows() of a backup that is not a stream, group by group."""
        chunks = takewhile(lambda entry: entry.kind is Kind.ROWS, repository.entries(manifest))
        for position, entry in enumerate(chunks):
            yield from self.volume_rows(manifest.group_at(position), repository.read(entry))

    def segments(self, repository: Repository, manifest: Manifest) -> Iterator[tuple[Segment, Entry]]:
        """Yield each segment of such a backup with its object."""
        rows = takewhile(lambda row: manifest.groups or row[0] < b"T", self.all_rows(repository, manifest))
        segments = (records.SEGMENT.decode(value) for key, value in rows if key[:1] == b"S")
        entries = (entry for entry in repository.entries(manifest) if entry.kind is Kind.SEGMENT)
        return zip(segments, entries, strict=False)

    def data(self, segment: Segment, content: bytes) -> Buffer:
        """Return the data of a segment, given its stored bytes."""
        key = self.key
        try:
            if key is not None and self.seals_segments:
                content, key = (
                    open_segment(key, Entry(Kind.SEGMENT, segment.digest, segment.stored_length), content),
                    None,
                )
            if (transform := segment.transform) is None:
                return content
            return FrameCodec(key).decode(FrameRange(transform, segment.length, 0, segment.length), [content])
        except DecryptionFailed as error:
            raise CorruptStore(f"segment {segment.id:016x} of the backup: {error}") from error


def unlock_backup(repository: Repository, manifest: Manifest, sources: Sequence[KeySource]) -> BackupDecoder:
    """Return a backup's decoder. Any root key of an encrypted volume opens all its backups. Raises WrongKey."""
    if manifest.key is None:
        return BackupDecoder()
    if manifest.seals_segments:
        return BackupDecoder(find_key(f"backup {manifest.id}", sources, [manifest.key])[0], seals_segments=True)
    wrapped = {manifest.key: None}
    for backup in () if repository.target.is_stream or not sources else repository.ids()[-_BACKUPS_MAX:]:
        with suppress(*UNUSABLE):  # verification reports it
            other = repository.load(backup).manifest
            if other.key is not None and other.volume == manifest.volume:
                wrapped[other.key] = None
    return BackupDecoder(find_key(f"backup {manifest.id}", sources, list(wrapped))[0])
