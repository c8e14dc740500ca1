"""Writing a backup: first the objects that the target lacks, then the signature, and last the manifest.

An interrupted run leaves only complete objects, which the next run reuses.
"""

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

import attrs
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from dwd.codec.encryption import SecretKey
from dwd.codec.merkle_tree import MerkleTree
from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.errors import BadConfig, DwError, Fault, ObjectArchived, VolumeMismatch
from dwd.model.ids import LogIndex, SegmentId
from dwd.model.units import NS_PER_S
from dwd.operations.backup.core.manifest import (
    ENCODED_FORMAT,
    FORMAT,
    GROUPS_FORMAT,
    INCOMPLETE_FORMAT,
    MANIFEST_BYTES_MAX,
    PLAIN_FORMAT,
    SEALED_FORMAT,
    GroupRows,
    Manifest,
    backup_id,
    encode_manifest,
    manifest_name,
    signature_name,
)
from dwd.operations.backup.core.objects import (
    UNREADABLE,
    Entry,
    Kind,
    Row,
    chunk_rows,
    encode_object,
    ends_index,
    seal_rows,
    seal_segment,
)
from dwd.operations.backup.core.selection import selected_rows
from dwd.operations.backup.core.source_protocol import SEGMENTS_PER_REQUEST
from dwd.operations.backup.core.standalone import check_complete
from dwd.operations.backup.io.affected_files import damaged_files, incompleteness
from dwd.operations.backup.io.audit_rows import CallDaemon, audit_rows
from dwd.operations.backup.io.bounded import DigestSet, in_parallel, scratch_database
from dwd.operations.backup.io.decryption import BackupDecoder
from dwd.operations.backup.io.encryption import BackupKey, SealedSegments
from dwd.operations.backup.io.repository import UNUSABLE, Repository, ShowProgress, digest_of, mark_name
from dwd.operations.backup.io.sealing_journal import SealingJournal
from dwd.statemachine.namespace.partitions import own_inodes
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.state import State
from dwd.wire.admin.backup import BackupCreateReport
from dwd.wire.admin.protocol import Progress

_OMITTED_MAX: Final = 50  # descriptions in a report; the rest are counted
_OMITTED_CHARACTERS_MAX: Final = 300
_INDEXES_MAX: Final = 4096  # in a manifest; more are listed in indexes of indexes
_LEVELS_VERSION: Final = 8  # a volume below it may return to a release that cannot read those
_FLAT_INDEXES_MAX: Final = 350_000  # so its backups have them only if the manifest would otherwise be too large
_Upload: TypeAlias = tuple[int, Callable[[], int]]  # the content's length, and a job that returns the bytes sent


@attrs.frozen
class Checkpoint:
    """A consistent state of a volume, with access to its segments."""

    identity: VolumeIdentity
    state: State
    index: LogIndex
    created_ns: int
    read: Callable[[Sequence[SegmentId]], Iterator[bytes]]
    key: SecretKey | None = None
    backup_key: BackupKey | None = None  # only for a volume without a key
    call: CallDaemon | None = None  # reads the audit logs; a drill's copy has none
    groups: Iterable[tuple[State, LogIndex]] = ()  # the other groups; each is closed when the next is requested
    journal: Path | None = None  # with `backup_key`: lets the next run skip what this one has sent


class _Segment(NamedTuple):
    """What is kept of a segment's record until its data is read."""

    id: SegmentId
    digest: bytes
    stored_length: int

    @property
    def entry(self) -> Entry:
        """Its object, unless the backup encrypts it."""
        return Entry(Kind.SEGMENT, self.digest, self.stored_length)


def check_volume(repository: Repository, identity: VolumeIdentity) -> list[str]:
    """Raise VolumeMismatch if the target holds the backups of another volume. Return warnings."""
    warnings = []
    for backup in reversed(repository.ids()):
        try:
            volume = repository.load(backup).manifest.volume
        except UNUSABLE:
            continue  # verification reports it, and it must not prevent new backups
        except ObjectArchived:
            warnings = ["the earlier backups are archived, so it is unknown whether they are of this volume"]
            continue
        if volume != identity.volume.hex():
            raise VolumeMismatch(
                f"{repository.target.location} holds the backups of volume {volume}, not {identity.volume.hex()}; "
                "use a separate directory or prefix for each volume"
            )
        return []
    return warnings


@attrs.define(eq=False)
class _Uploader:
    """The objects of one backup."""

    repository: Repository
    checkpoint: Checkpoint
    present: DigestSet
    archived: DigestSet  # those in the target that this backup has not referred to yet
    marked: DigestSet
    sealed: SealedSegments
    journal: SealingJournal
    database: sqlite3.Connection
    groups: list[GroupRows] = attrs.field(factory=list)
    inodes: int = 0
    data_bytes: int = 0
    omitted: list[str] = attrs.field(factory=list)
    tree: MerkleTree = attrs.field(factory=MerkleTree)
    index_levels: int = 0
    objects: int = 0
    archived_objects: int = 0
    unreadable_segments: int = 0
    _index_count: int = 0  # of the highest level
    _index: list[bytes] = attrs.field(factory=list)

    def uploads(self) -> Iterator[_Upload]:
        """List every object in the indexes, and yield the uploads of those that the target lacks."""
        backup_key, call = self.checkpoint.backup_key, self.checkpoint.call
        self.database.execute("CREATE TABLE segments (id INTEGER, digest BLOB, stored_length INTEGER)")
        self.database.execute("CREATE TABLE indexes (level INTEGER, digest BLOB, length INTEGER)")
        yield from self._row_uploads(
            self.checkpoint.state, () if call is None else audit_rows(call, self.omitted.append)
        )
        for state, index in self.checkpoint.groups:  # before any file data, so that they are soon released
            self.groups.append(GroupRows(id=state.partitions.group.id, log_index=index, first_object=self.objects))
            yield from self._row_uploads(state)
        segments = map(_Segment._make, self.database.execute("SELECT * FROM segments ORDER BY rowid"))
        while batch := list(islice(segments, SEGMENTS_PER_REQUEST)):
            yield from self._segment_uploads(batch, None if backup_key is None else backup_key.key)
        yield from self._end_index()
        while self._index_count > (
            _INDEXES_MAX if self.checkpoint.state.version >= _LEVELS_VERSION else _FLAT_INDEXES_MAX
        ):
            below = self.indexes()
            self.index_levels, self._index_count = self.index_levels + 1, 0
            for entry in below:
                yield from self._add_to_index(entry)
            yield from self._end_index()

    def indexes(self) -> Iterator[Entry]:
        """Return the indexes of the highest level."""
        query = "SELECT digest, length FROM indexes WHERE level = ? ORDER BY rowid"
        return (Entry(Kind.INDEX, *row) for row in self.database.execute(query, (self.index_levels,)))

    def _row_uploads(self, state: State, following: Iterable[Row] = ()) -> Iterator[_Upload]:
        """List one group's rows, and note its segments."""
        backup_key = self.checkpoint.backup_key
        key = self.checkpoint.key if backup_key is None else backup_key.key
        metadata = chunk_rows(selected_rows(state, self.omitted.append, is_encrypted=key is not None))
        for rows in chain(metadata, chunk_rows(following)):
            chunk = rows if key is None else seal_rows(key, rows)
            entry = Entry.of(Kind.ROWS, chunk)
            yield from self._if_absent(entry, chunk)
            yield from self._list(entry)
        segments = ((segment.id, segment.digest, segment.stored_length) for segment in state.segments(b"S"))
        self.database.executemany("INSERT INTO segments VALUES (?, ?, ?)", segments)
        self.inodes += own_inodes(state)
        self.data_bytes += state.volume.used

    def _segment_uploads(self, batch: Sequence[_Segment], key: SecretKey | None) -> Iterator[_Upload]:
        known = ((segment.id, segment.entry if key is None else self.sealed.find(segment.digest)) for segment in batch)
        entries = {number: entry for number, entry in known if entry is not None and entry.digest in self.present}
        self.archived_objects += sum(self.archived.discard(entry.digest) for entry in entries.values())
        absent = [segment for segment in batch if segment.id not in entries]
        contents = zip(absent, self.checkpoint.read([segment.id for segment in absent]), strict=True)
        jobs = ((len(content), partial(_object_of, key, segment, content)) for segment, content in contents)
        for segment, (entry, sealed) in zip(absent, in_parallel(jobs), strict=True):
            entries[segment.id] = entry
            self.unreadable_segments += entry == UNREADABLE
            self.journal.add(segment.digest, entry)
            yield from self._if_absent(entry, sealed)
        for segment in batch:
            yield from self._list(entries[segment.id])

    def _list(self, entry: Entry) -> Iterator[_Upload]:
        self.objects += 1
        self.tree.add(entry.encode())
        return self._add_to_index(entry)

    def _add_to_index(self, entry: Entry) -> Iterator[_Upload]:
        self._index.append(entry.encode())
        if ends_index(entry, len(self._index)):
            yield from self._end_index()

    def _end_index(self) -> Iterator[_Upload]:
        if content := b"".join(self._index):
            self._index, index = [], Entry.of(Kind.INDEX, content)
            self._index_count += 1
            self.database.execute(
                "INSERT INTO indexes VALUES (?, ?, ?)", (self.index_levels, index.digest, index.length)
            )
            yield from self._if_absent(index, content)

    def _is_absent(self, entry: Entry) -> bool:
        """Note that the backup refers to an object, and return whether it must be sent."""
        self.archived_objects += self.archived.discard(entry.digest)
        return self.present.add(entry.digest)

    def _if_absent(self, entry: Entry, content: bytes) -> Iterator[_Upload]:
        if self._is_absent(entry):
            yield len(content), partial(self._put, entry, content, is_marked=entry.digest in self.marked)

    def _put(self, entry: Entry, content: bytes, *, is_marked: bool) -> int:
        stored = encode_object(content)
        self.repository.target.put(entry.name, stored)
        if is_marked:
            self.repository.target.sync()  # the mark must outlast the damaged object
            with suppress(DwError):  # without permission to delete, the object is sent again each time
                self.repository.target.delete([mark_name(entry.digest)])
        return len(stored)


def _object_of(key: SecretKey | None, segment: _Segment, content: bytes) -> tuple[Entry, bytes]:
    """Return the object for what the volume has supplied as a segment."""
    if Entry.of(Kind.SEGMENT, content) != segment.entry:
        return UNREADABLE, b""
    if key is None:
        return segment.entry, content
    sealed = seal_segment(key, content)
    return Entry.of(Kind.SEGMENT, sealed), sealed


def _continue_encryption(
    repository: Repository, key: BackupKey | None, signer: str, sealed: SealedSegments
) -> list[str]:
    """Compare the key with that of the previous backup, whose objects are loaded into `sealed`. Return warnings."""
    if not (ids := repository.ids()):
        return []
    try:
        previous = repository.load(ids[-1]).manifest
        if key is None:
            if previous.seals_segments:
                raise BadConfig(
                    f"the backups in {repository.target.location} are encrypted; give --key-file or --key-command, or "
                    "use another target"
                )
        elif previous.key is None:
            return ["the earlier backups in this target are not encrypted; remove them with `dwd backup prune`"]
        elif previous.key.key_id != key.wrapped.key_id:
            return [f"the key has changed; the earlier backups still need key {previous.key.key_id}"]
        elif previous.public_key == signer:  # another signer could have assigned the wrong objects
            sealed.load(repository, previous, key.key)
    except (*UNUSABLE, ObjectArchived) as error:
        return [] if key is None else [f"all data was read, because the previous backup is unusable: {error}"]
    return []


def _summarized(omitted: Sequence[str]) -> tuple[str, ...]:
    distinct = tuple(dict.fromkeys(text[:_OMITTED_CHARACTERS_MAX] for text in omitted))
    more = len(distinct) - _OMITTED_MAX
    return distinct if more <= 0 else (*distinct[:_OMITTED_MAX], f"{more} more")


def _oldest_format(uploader: _Uploader) -> int:
    if uploader.index_levels:
        return FORMAT
    if uploader.unreadable_segments or uploader.groups:
        return INCOMPLETE_FORMAT if uploader.unreadable_segments else GROUPS_FORMAT
    checkpoint = uploader.checkpoint
    is_encoded = checkpoint.identity.key or checkpoint.identity.compresses
    return SEALED_FORMAT if checkpoint.backup_key else ENCODED_FORMAT if is_encoded else PLAIN_FORMAT


def _manifest(uploader: _Uploader, signer: str) -> Manifest:
    checkpoint = uploader.checkpoint
    state, backup_key = checkpoint.state, checkpoint.backup_key
    return Manifest(
        format=_oldest_format(uploader),
        unreadable_segments=uploader.unreadable_segments,
        groups=tuple(uploader.groups),
        id=backup_id(checkpoint.created_ns),
        volume=checkpoint.identity.volume.hex(),
        node=checkpoint.identity.node,
        created=checkpoint.created_ns // NS_PER_S,
        log_index=checkpoint.index,
        cluster_version=state.version,
        protection=checkpoint.identity.protection.name,
        inodes=uploader.inodes,
        data_bytes=uploader.data_bytes,
        objects=uploader.objects,
        merkle_root=uploader.tree.root().hex(),
        public_key=signer,
        indexes=tuple((index.digest.hex(), index.length) for index in uploader.indexes()),
        index_levels=uploader.index_levels,
        key=backup_key.wrapped if backup_key else checkpoint.identity.key,
        last_region=max((region.id for region in region_rows.regions(state)), default=0),
        seals_segments=backup_key is not None,
        omitted=_summarized(uploader.omitted),
        compresses=checkpoint.identity.compresses,
    )


def write_backup(
    repository: Repository, checkpoint: Checkpoint, key: Ed25519PrivateKey, show: ShowProgress, *, full: bool = False
) -> BackupCreateReport:
    """Write a backup to a target that the caller has locked. Raises Refusal, Fault."""
    target, state = repository.target, checkpoint.state
    check_complete(state)
    backup_key, signer = checkpoint.backup_key, key.public_key().public_bytes_raw().hex()
    journal = SealingJournal(checkpoint.journal, backup_key.key if backup_key else None)
    with scratch_database() as database, closing(journal):
        present, archived, marked = (DigestSet(database, name) for name in ("present", "archived", "marked"))
        uploader = _Uploader(
            repository, checkpoint, present, archived, marked, SealedSegments(database), journal, database
        )
        for damaged in repository.marked():
            marked.add(damaged)
        journal.open(uploader.sealed.add)
        warnings = _continue_encryption(repository, backup_key, signer, uploader.sealed)
        for name, is_archived in () if full else target.inventory("objects"):
            if (digest := digest_of(name)) and digest not in uploader.marked:
                present.add(digest)
                if is_archived:
                    archived.add(digest)
        sent_objects = sent_bytes = 0
        for size in in_parallel(uploader.uploads()):
            sent_objects, sent_bytes = sent_objects + 1, sent_bytes + size
            show(Progress(sent_bytes, 0, "bytes", "sent"))
        manifest = _manifest(uploader, signer)
    if len(stored := encode_manifest(manifest)) > MANIFEST_BYTES_MAX:
        raise Fault(f"the manifest has {len(stored)} bytes, but only {MANIFEST_BYTES_MAX} could be read again")
    target.put(signature_name(manifest.id), key.sign(stored))
    target.sync()
    warnings += check_volume(repository, checkpoint.identity)
    if uploader.archived_objects:
        warnings.append(
            f"this backup depends on at least {uploader.archived_objects} archived objects, and cannot be verified or "
            "restored until the object store has restored them; `dwd backup create --full` sends them again"
        )
    target.check_lock()
    target.put(manifest_name(manifest.id), stored)
    target.sync()
    journal.remove()
    decoder = BackupDecoder(backup_key.key if backup_key else checkpoint.key)
    return BackupCreateReport(
        id=manifest.id,
        created=manifest.created,
        inodes=manifest.inodes,
        data_bytes=manifest.data_bytes,
        objects=manifest.objects,
        sent_objects=sent_objects,
        sent_bytes=sent_bytes + len(stored),
        merkle_root=manifest.merkle_root,
        signer=manifest.signer,
        archived_objects=uploader.archived_objects,
        omitted=manifest.omitted,
        unreadable_segments=manifest.unreadable_segments,
        damaged_files=damaged_files(repository, manifest, decoder),
        warnings=(*warnings, *journal.warnings, *incompleteness(manifest)),
    )
