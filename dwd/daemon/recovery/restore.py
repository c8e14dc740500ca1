"""Creation of a standalone volume from a backup.

The identity is written last. Until then the data directory holds a marker file, so no release opens it or creates a
volume in it. The marker lists the bricks, which lets the next restore remove what a killed one left.

A restore of the same backup with the same options instead keeps the identity and the shards, and rebuilds the rest.
"""

import os
import secrets
import shutil
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from hashlib import sha256
from itertools import chain, groupby
from pathlib import Path
from typing import Final

import attrs
import msgspec
from msgspec.structs import replace

from dwd.codec.encryption import SALT_BYTES
from dwd.codec.segment_frames import FrameCodec, stored_bytes_max
from dwd.codec.undecodable import UNDECODABLE
from dwd.codec.volume_identity import VolumeIdentity, decode_identity, encode_identity
from dwd.daemon.config import CONFIG_NAME, ServeOptions, keep_choices, with_config
from dwd.daemon.create_volume import plan_volume
from dwd.daemon.fips_check import check_fips
from dwd.daemon.recovery.audit_copies import AuditRestorer
from dwd.daemon.recovery.installation import group_identity
from dwd.daemon.recovery.later_protections import LaterSeals, carry_back, undone_after
from dwd.daemon.recovery.restore_progress import PROGRESS, RestoreProgress, discard_plan, saved_plan
from dwd.daemon.unlocking import check_location, unlock, use_key, with_encoding, wrap_now
from dwd.ec.segment_image import build_shards
from dwd.model.cluster_version import EXTERNAL_STORAGE, NEWEST, SECURITY
from dwd.model.errors import (
    BadConfig,
    CorruptStore,
    FormatTooNew,
    NotPermitted,
    ObjectArchived,
    VolumeMismatch,
    WrongKey,
)
from dwd.model.escaping import shown_name, shown_text
from dwd.model.ids import NO_BRICK, ROOT, BrickId, LogIndex, NodeId, SessionId, ShardIndex, Term
from dwd.model.limits import SHARDS_MAX
from dwd.model.partition_ids import GROUPS, ROOT_GROUP, group_of_index
from dwd.model.protection import Protection, parse_protection
from dwd.model.segment import Segment
from dwd.model.topology import BrickAdminState, Level, default_domain
from dwd.model.units import MIB
from dwd.operations.backup.core.document_rules import RULES, restored_key, suspended_kind
from dwd.operations.backup.core.manifest import Manifest
from dwd.operations.backup.core.objects import UNREADABLE, Entry, Kind, Row
from dwd.operations.backup.core.standalone import (
    is_backed_up,
    pin_above_realms,
    release_leftovers,
    reserve_region_ids,
    without_regions,
)
from dwd.operations.backup.core.unfilled import CURRENT, RESTORES, UnfinishedRestore
from dwd.operations.backup.io.affected_files import damaged_files, incompleteness
from dwd.operations.backup.io.bounded import in_parallel, scratch_database
from dwd.operations.backup.io.decryption import BackupDecoder, unlock_backup
from dwd.operations.backup.io.repository import (
    UNPINNED,
    UNUSABLE,
    Repository,
    ShowProgress,
    Signers,
    no_progress,
    open_repository,
)
from dwd.partitions.core import settlement
from dwd.placement.rendezvous import Candidate, ShardPlacer
from dwd.raft.configuration import Configuration
from dwd.raft.record import encode_begin_behind
from dwd.raft.types import HardState
from dwd.security.audit.core.records import Event
from dwd.security.audit.io.directory import AuditDirectory
from dwd.security.compliance.restores import authorize_restore
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.partition_commands import SyncGroup
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.io.directory import BrickDirectory, create_brick, open_brick
from dwd.storage.bricks.io.shard_survey import ShardSurvey
from dwd.storage.metastore.keyring import key_of
from dwd.storage.metastore.mirror import brick_at
from dwd.storage.metastore.sqlite_file import SqliteFile
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.storage.metastore.wal_file import open_wal
from dwd.storage.segments.segments import PAYLOAD_SLACK
from dwd.system.host.data_dir import AUDIT, CVE, DRILLS, RUNBOOKS, DataDirectory, group_directory
from dwd.system.host.durable_files import file_errors, read_small, replace_file
from dwd.system.host.key_source import KeySource, remember
from dwd.system.host.wall_clock import SystemClock
from dwd.wire.admin.backup import BackupRestoreReport
from dwd.wire.admin.protocol import Progress

_MARKER: Final = "incomplete-restore"
_HARMLESS: Final = frozenset({"lock", "lost+found", CONFIG_NAME, CVE, DRILLS, RUNBOOKS, f"{_MARKER}.new"})
_BATCH_BYTES: Final = 8 * MIB  # of rows per transaction
_BATCH_SEGMENTS: Final = 4096
_STARTED_OVER: Final = "an interrupted restore was discarded, because it had another backup or other options"


def restore(  # noqa: PLR0913 - keyword-only options
    location: str,
    options: ServeOptions,
    *,
    backup: str = "",
    signers: Signers = None,
    show: ShowProgress = no_progress,
    emergency: str = "",
    metadata_only: bool = False,
) -> BackupRestoreReport:
    """Restore a backup (by default the latest) into the empty directory `options.data`. Blocks.

    The options for bricks and protection apply as they do for any new volume. A root key opens an encrypted backup,
    and encrypts the new volume under a new volume key. A failure leaves no volume behind, but keeps the shards for the
    next attempt. With `metadata_only`, the segments keep their encoding and get no shards (ADR 82).

    Raises:
        NotPermitted: the files are protected, and the caller has neither a grant nor an `emergency` reason.
        NotTrusted: the signer is not among `signers`.
        CorruptStore: the backup is damaged.
        Refusal, Fault: the target cannot be read, or the volume cannot be created.
    """
    options = with_config(options)
    check_fips(options)
    _check_empty(options.data)
    with open_repository(location, signers) as repository:
        manifest = repository.load(repository.choose(backup)).manifest
        if manifest.cluster_version > NEWEST:
            raise FormatTooNew(f"backup {manifest.id} has cluster version {manifest.cluster_version}; upgrade dwd")
        sources = [options.key] if options.key else []
        decoder = unlock_backup(repository, manifest, sources)
        damaged = damaged_files(repository, manifest, decoder)
        if options.compresses is None:
            options = attrs.evolve(options, compresses=manifest.compresses)
        if metadata_only:
            _check_fillable(repository, manifest, options)
        with closing(DataDirectory.open(options.data)) as data_dir:
            _check_empty(data_dir.path)
            if metadata_only:
                identity, notes = _begin_unfilled(data_dir, manifest, options, decoder)
            else:
                identity, notes = _begin(data_dir, manifest, options)
            with _incomplete(data_dir, identity, _plan_of(manifest, options)) as progress:
                audit = AuditRestorer(data_dir.path, identity.node, key_of(identity.volume))
                writer = _Restore(
                    repository, manifest, decoder, data_dir, identity, show, audit, sources, progress, metadata_only
                )
                version = writer.run(emergency)
                keep_choices(options)
                remember(data_dir.path, options.key if identity.key else None)
                data_dir.put_identity(replace(identity, made=True, version=version))
    return BackupRestoreReport(
        id=manifest.id,
        created=manifest.created,
        data=shown_name(os.fsencode(options.data)),
        volume=identity.volume.hex(),
        source_volume=manifest.volume,
        protection=identity.protection.name,
        inodes=manifest.inodes,
        data_bytes=manifest.data_bytes,
        signer=manifest.signer,
        pinned=signers is not None,
        audit_logs=tuple(audit.logs),
        omitted=tuple(map(shown_text, manifest.omitted)),
        review=tuple(map(shown_text, writer.review)),
        warnings=(*([UNPINNED] if signers is None else []), *notes, *audit.warnings, *incompleteness(manifest)),
        unreadable_segments=manifest.unreadable_segments,
        damaged_files=damaged,
        resumed_segments=writer.resumed,
    )


def _plan_of(manifest: Manifest, options: ServeOptions) -> bytes:
    """Return a digest of everything that decides the content and location of the shards."""
    layout = (options.bricks, [os.path.abspath(path) for path in options.brick_paths], options.protection)
    encoding = (_default_protection(manifest, options), options.compresses, options.key is None)
    return sha256(ascii((manifest.id, manifest.merkle_root, layout, encoding)).encode()).digest()


def _default_protection(manifest: Manifest, options: ServeOptions) -> Protection | None:
    return parse_protection(manifest.protection) if options.tier is None else options.policy.protection


def _begin(data_dir: DataDirectory, manifest: Manifest, options: ServeOptions) -> tuple[VolumeIdentity, list[str]]:
    """Return the unlocked identity of an interrupted attempt with these options, or else a new one, and warnings."""
    with file_errors(data_dir.path):
        if (earlier := saved_plan(data_dir.path)) == _plan_of(manifest, options):
            identity = decode_identity(read_small(data_dir.path / _MARKER))
            unlock(data_dir.path, options.key, identity)
            _remove_incomplete(data_dir, keeps_shards=True)
            return identity, []
    _remove_incomplete(data_dir, keeps_shards=False)
    default = _default_protection(manifest, options)
    identity = plan_volume(data_dir.path, options.bricks, options.brick_paths, options.protection, default)
    return with_encoding(identity, options), [] if earlier is None else [_STARTED_OVER]


def _check_fillable(repository: Repository, manifest: Manifest, options: ServeOptions) -> None:
    if repository.target.is_stream:
        raise BadConfig("--metadata-only needs a directory or an s3:// URL; unpack the export with tar")
    if options.compresses != manifest.compresses:
        raise BadConfig("--metadata-only keeps the compression of the original; omit --compression")
    if options.key is not None and manifest.key is None:
        raise BadConfig("--metadata-only cannot encrypt an unencrypted volume; omit --key-file and --key-command")


def _begin_unfilled(
    data_dir: DataDirectory, manifest: Manifest, options: ServeOptions, decoder: BackupDecoder
) -> tuple[VolumeIdentity, list[str]]:
    """Like _begin(), for a volume with the original's key, whose protection need not fit on this node."""
    protection = parse_protection(options.protection) if options.protection else _default_protection(manifest, options)
    _remove_incomplete(data_dir, keeps_shards=False)
    identity = plan_volume(data_dir.path, options.bricks, options.brick_paths, None, protection)
    identity = replace(identity, compresses=manifest.compresses)
    notes = ["the files have no data yet: start the daemon, add the other nodes, and run `dwd backup fill TARGET`"]
    if decoder.seals_segments:
        notes.append("the backup is encrypted, but this volume, like the original, is not")
    elif decoder.key is not None and options.key is not None:
        check_location(options.key, [options.data, *options.brick_paths])
        identity = replace(identity, key=wrap_now(decoder.key, options.key.read()))
        use_key(identity, decoder.key)
    return identity, notes


def _check_empty(data: Path) -> None:
    with file_errors(data):
        names = set(os.listdir(data)) if data.exists() else set()
    if "identity" in names or (_MARKER not in names and names - _HARMLESS):
        raise VolumeMismatch(f"{data} is not empty; a restore creates a new volume, so give a new directory as --data")


@contextmanager
def _incomplete(data_dir: DataDirectory, identity: VolumeIdentity, plan: bytes) -> Iterator[RestoreProgress]:
    with file_errors(data_dir.path):
        replace_file(data_dir.path / _MARKER, encode_identity(identity))
        try:
            with closing(RestoreProgress(data_dir.path, identity.volume, plan)) as progress:
                yield progress
        except BaseException:
            _remove_incomplete(data_dir, keeps_shards=saved_plan(data_dir.path) is not None)
            raise
        _remove(data_dir.path / PROGRESS)
        (data_dir.path / _MARKER).unlink()


def _remove_incomplete(data_dir: DataDirectory, *, keeps_shards: bool) -> None:
    """Remove what an unfinished restore has created. The marker stays, so that a mount creates no empty volume."""
    marker = data_dir.path / _MARKER
    with file_errors(data_dir.path):
        if not marker.exists():
            return
        identity = decode_identity(read_small(marker))
        (data_dir.path / "identity").unlink(missing_ok=True)
        for path in (data_dir.wal, data_dir.store.parent, data_dir.path / AUDIT, data_dir.path / GROUPS):
            _remove(path)
        if keeps_shards:
            return
        discard_plan(data_dir.path)
        _remove(data_dir.path / PROGRESS)
        for location in identity.bricks:
            brick = data_dir.brick(location.path)
            superblock = brick_at(brick)
            if superblock is not None and superblock.volume == identity.volume:
                for name in ("shards", "spare", "superblock.copy", "superblock"):
                    _remove(brick / name)
        own_bricks = [data_dir.brick(location.path) for location in identity.bricks if not os.path.isabs(location.path)]
        for path in own_bricks:
            _remove(path)
        if own_bricks and own_bricks[0].parent.is_dir() and not any(own_bricks[0].parent.iterdir()):
            own_bricks[0].parent.rmdir()


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


@attrs.define(eq=False)
class _Restore:
    """The writing of a new volume's stores, shards and logs."""

    _repository: Repository
    _manifest: Manifest
    _decoder: BackupDecoder
    _data_dir: DataDirectory
    _identity: VolumeIdentity
    _show: ShowProgress
    _audit: AuditRestorer
    _sources: list[KeySource]
    _progress: RestoreProgress
    _metadata_only: bool
    resumed: int = 0  # segments that an earlier attempt wrote
    review: list[str] = attrs.Factory(list)
    _done: int = 0
    _directories: dict[int, DataDirectory] = attrs.Factory(dict)  # by group
    _bricks: dict[BrickId, tuple[BrickDirectory, threading.Lock]] = attrs.Factory(dict)

    def run(self, emergency: str) -> int:
        """Write everything but the node's identity, one group at a time, and return the cluster version."""
        manifest = self._manifest
        try:
            with ExitStack() as stack:
                seals = LaterSeals(stack.enter_context(scratch_database(encrypted=self._decoder.key is not None)))
                self._create_stores(stack)
                entries = self._load_rows(self._repository.entries(manifest))
                with closing(SqliteStore.open(self._data_dir.store, self._identity.volume)) as store:
                    self._authorize(State(store), emergency)  # before any file data is written
                self._open_bricks(stack)
                for directory in self._directories.values():
                    self._load_segments(directory, entries)
                with self._opened(ROOT_GROUP, manifest.log_index) as state:
                    self._convert_root(state, seals)
                    self._authorize_again(state, emergency)
                    version = state.version
                for group in manifest.groups:
                    with self._opened(group.id, group.log_index) as state:
                        self._convert_group(state, version)
                        seals.compare(state)
                if next(entries, None) is not None:
                    raise self._mismatch()
                self._repository.target.finish()
                self.review += seals.notices()
        except UNDECODABLE as error:
            raise CorruptStore(f"backup {manifest.id} has a row that cannot be decoded: {error}") from error
        return version

    def _create_stores(self, stack: ExitStack) -> None:
        self._directories[ROOT_GROUP] = self._data_dir
        for group in self._manifest.groups:
            path = group_directory(self._data_dir.path, group.id)
            self._directories[group.id] = stack.enter_context(closing(DataDirectory.open(path)))
        for directory in self._directories.values():
            directory.store.parent.mkdir(mode=0o700)
            SqliteStore.create(directory.store, self._identity.volume)

    def _open_bricks(self, stack: ExitStack) -> None:
        obtain = open_brick if self._progress.is_resumed else create_brick
        for location in self._identity.bricks:
            brick = obtain(self._data_dir.brick(location.path), self._identity.volume, location.id)
            self._bricks[location.id] = (stack.enter_context(closing(brick)), threading.Lock())

    @contextmanager
    def _opened(self, group: int, log_index: int) -> Iterator[State]:
        """Open a group's loaded rows for changes, and afterward begin its log."""
        data_dir, volume = self._directories[group], self._identity.volume
        applied = LogIndex(log_index + 1)  # above the `changed` of every restored row
        with closing(SqliteStore.open(data_dir.store, volume)) as store:
            state = State(store)
            if not state.exists or state.find_inode(ROOT) is None:
                raise CorruptStore(f"backup {self._manifest.id} has no root directory")
            if not state.partitions.group.id == group_of_index(applied) == group:
                raise CorruptStore(f"backup {self._manifest.id} does not have the rows of group {group}")
            state.begin(applied, 0, 0, SessionId(b""))
            yield state
            settlement.end_moves(state)
            release_leftovers(state)
            store.mark_applied(applied)
            store.begin_flush()
            store.write_flush()
            store.end_flush()
        wal, _ = open_wal(data_dir.wal, volume)
        with closing(wal):
            members = Configuration((self._identity.node,))
            wal.append(encode_begin_behind(HardState(Term(1), NodeId(0), applied), applied, members))
            wal.sync()

    def _convert_root(self, state: State, seals: LaterSeals) -> None:
        pin_above_realms(state)
        reserve_region_ids(state, self._manifest.last_region)
        settlement.place_groups(state, self._identity.node, [group.id for group in self._manifest.groups])
        self.review += self._review(state, seals)
        seals.compare(state)
        if self._codec.is_active and state.version < SECURITY:
            state.put_version(SECURITY)
        if self._metadata_only:
            if state.version < EXTERNAL_STORAGE:
                state.put_version(EXTERNAL_STORAGE)  # for ReencodeSegment
            awaited = msgspec.json.encode(UnfinishedRestore(self._manifest.id, self._manifest.merkle_root))
            state.put(
                keys.document(RESTORES, CURRENT), records.DOCUMENT.encode(records.DocumentRecord(state.index, awaited))
            )

    def _convert_group(self, state: State, version: int) -> None:
        """Give a group its identity and the new bricks, so that it can read before the root group has reached it."""
        group, node = state.partitions.group.id, self._identity.node
        settlement.configure(state, SyncGroup(group, 0, (node,), version, state.volume.read_level, ()))
        for brick, _ in self._bricks.values():
            settings = (1.0, BrickAdminState.ACTIVE, default_domain(node).text, "", 0)
            state.put_brick(records.BrickRecord(LogIndex(0), brick.id, brick.uuid, node, *settings))
        identity = replace(self._identity, made=True, version=version)
        self._directories[group].put_identity(group_identity(self._data_dir.path, identity, group))

    def _authorize(self, state: State, emergency: str) -> Event | None:
        detail = {"backup": self._manifest.id, "host": socket.gethostname()}
        return authorize_restore(state, os.geteuid(), SystemClock().now_ns() // 1_000_000, emergency, detail)

    def _authorize_again(self, state: State, emergency: str) -> None:
        """Record the access, unless a later backup has revoked the grant. No file data may then be left."""
        try:
            event = self._authorize(state, emergency)
        except NotPermitted:
            discard_plan(self._data_dir.path)
            raise
        self._record(event)

    def _record(self, event: Event | None) -> None:
        volume, node = self._identity.volume, self._identity.node
        if event is not None:
            directory = AuditDirectory(self._data_dir.path / AUDIT, f"dwfs/{volume.hex()}/{node}", key_of(volume))
            directory.create().append([event])

    def _review(self, state: State, seals: LaterSeals) -> Iterator[str]:
        """Apply the protections of the target's newest backup, and yield what an administrator must check."""
        repository = self._repository
        yield undone_after(self._manifest.created)
        if not repository.target.is_stream and (latest := repository.choose("")) != self._manifest.id:
            try:
                newest = repository.load(latest).manifest
                rows = unlock_backup(repository, newest, self._sources).all_rows(repository, newest)
                yield from carry_back(state, rows, seals, has_credentials=newest.key is not None)
            except (*UNUSABLE, *UNDECODABLE, ObjectArchived, WrongKey) as error:
                yield f"the revocations, seals and profiles of the newest backup are unknown: {error}"
        if kinds := [kind for kind in RULES if any(state.store.range(*keys.documents(suspended_kind(kind)), 1))]:
            yield f"suspended until `dwd suspended resume`: {', '.join(kinds)}"

    @property
    def _codec(self) -> FrameCodec:
        return FrameCodec(key_of(self._identity.volume), self._identity.compresses)

    def _advance(self) -> None:
        self._done += 1
        self._show(Progress(self._done, self._manifest.objects, "objects", "restored"))

    def _load_rows(self, entries: Iterator[Entry]) -> Iterator[Entry]:
        """Load the chunks of rows, and return the entries that follow them."""
        following: list[Entry] = []

        def reads() -> Iterator[tuple[int, Callable[[], bytes]]]:
            for entry in entries:
                if entry.kind is not Kind.ROWS:
                    following.append(entry)
                    return
                yield entry.length, self._repository.reader(entry)

        for group, chunks in groupby(enumerate(in_parallel(reads())), lambda chunk: self._manifest.group_at(chunk[0])):
            self._load_group(group, (content for _, content in chunks))
        return chain(following, entries)

    def _load_group(self, group: int, chunks: Iterable[bytes]) -> None:
        domain = default_domain(self._identity.node)
        placer = ShardPlacer(
            Candidate(brick.id, 1.0, domain.at(Level.BRICK, brick.id)) for brick in self._identity.bricks
        )
        original = parse_protection(self._manifest.protection)
        with closing(SqliteFile.open(self._directories[group].store, self._identity.volume)) as file:
            batch: list[Row] = []
            size = 0
            for content in chunks:
                for key, value in self._decoder.rows(content):
                    if key and is_backed_up(key):
                        batch.append((restored_key(key), self._converted(key, value, placer, original)))
                    else:
                        self._audit.add(key, value)
                size += len(content)
                if size >= _BATCH_BYTES:
                    file.write(batch, LogIndex(0))
                    batch, size = [], 0
                self._advance()
            file.write([*batch, *(self._audit.finish() if group == ROOT_GROUP else ())], LogIndex(0))

    def _converted(self, key: bytes, value: bytes, placer: ShardPlacer, original: Protection) -> bytes:
        """Return a row's value for the new volume, in which each segment has new bricks."""
        if key[:1] != b"S":
            return without_regions(key, value)
        segment = records.SEGMENT.decode(value)
        wanted = self._identity.protection if segment.meant == original else segment.meant
        if wanted.k < 1 or wanted.m < 0 or wanted.width > SHARDS_MAX or segment.id <= 0:
            raise CorruptStore(f"backup {self._manifest.id} has an invalid segment record")
        if self._metadata_only:  # a mode that did not fit the original need not fit its replacement
            mode = segment.protection if segment.is_fallback and wanted == segment.meant else wanted
            bricks = (NO_BRICK,) * mode.width
        else:
            mode = placer.fitting(wanted)
            bricks = tuple(placer.place(segment.id, mode))
        fallback = None if mode == wanted else wanted
        return records.SEGMENT.encode(replace(segment, protection=mode, bricks=bricks, wanted=fallback))

    def _matches(self, segment: Segment, entry: Entry) -> bool:
        """Return whether an object can hold a segment. A sealed one is compared when it has been decrypted."""
        if entry == UNREADABLE:
            return self._manifest.unreadable_segments > 0
        return self._decoder.seals_segments or entry == Entry(Kind.SEGMENT, segment.digest, segment.stored_length)

    def _mismatch(self) -> CorruptStore:
        return CorruptStore(f"the objects of backup {self._manifest.id} do not match its segment table")

    def _load_segments(self, directory: DataDirectory, entries: Iterator[Entry]) -> None:
        """Write the shards of one group, and update the records of its segments."""
        survey = ShardSurvey({number: brick.path for number, (brick, _) in self._bricks.items()})

        def writes() -> Iterator[tuple[int, Callable[[], tuple[Segment, bool]]]]:
            for segment in _segments_in(file):
                if (entry := next(entries, None)) is None or not self._matches(segment, entry):
                    raise self._mismatch()
                if self._metadata_only:
                    self._advance()
                    continue
                read = self._repository.reader(entry)  # a stream must advance in any case
                if (kept := self._kept(segment, survey)) is not None:
                    yield 0, partial(_unwritten, kept)
                else:
                    yield entry.length, partial(self._write, segment, read)

        with (
            closing(SqliteFile.open(directory.store, self._identity.volume)) as file,
            closing(in_parallel(writes())) as results,
        ):
            batch: list[Row] = []
            for segment, is_written in results:
                if is_written:
                    self._progress.add(segment)
                batch.append((keys.segment(segment.id), records.SEGMENT.encode(segment)))
                if len(batch) == _BATCH_SEGMENTS:
                    file.write(batch, LogIndex(0))
                    batch = []
                self._advance()
            file.write(batch, LogIndex(0))
        self._progress.save()

    def _kept(self, segment: Segment, survey: ShardSurvey) -> Segment | None:
        """Return a segment's new record if an earlier attempt has written it, and its shards still exist."""
        if (kept := self._progress.find(segment.id)) is None:
            return None
        if not all(survey.holds(brick, kept.id, index) for index, brick in enumerate(kept.bricks)):
            self._progress.forget(kept.id)
            return None
        self.resumed += 1
        return kept

    def _write(self, segment: Segment, read: Callable[[], bytes]) -> tuple[Segment, bool]:
        """Write a segment with the new volume's key and compression. Return its record, and whether it has shards."""
        if not (content := read()):
            return _unwritten(segment)  # its record stays without shards, so its files give EIO and never zeros
        data, codec = self._decoder.data(segment, content), self._codec
        buffer = bytearray(stored_bytes_max(segment.length) + PAYLOAD_SLACK)
        transform = codec.encode(data, secrets.token_bytes(SALT_BYTES), buffer) if codec.is_active else None
        if transform is None:
            buffer[: segment.length] = data
        length = segment.length if transform is None else transform.stored_length
        image = build_shards(self._identity.volume, segment.id, segment.protection, buffer, length)
        for index, (number, shard) in enumerate(zip(segment.bricks, image.shards, strict=True)):
            brick, writing = self._bricks[number]
            with writing:
                if self._progress.is_resumed:
                    brick.remove_shard(segment.id, ShardIndex(index))
                brick.write_shard(segment.id, ShardIndex(index), shard)
        return replace(segment, descriptor=image.digest).transformed(transform, segment.length), True


def _unwritten(segment: Segment) -> tuple[Segment, bool]:
    return segment, False


def _segments_in(file: SqliteFile) -> Iterator[Segment]:
    start, end = keys.table(b"S")
    while rows := file.page(start, end, _BATCH_SEGMENTS, reverse=False):
        yield from (records.SEGMENT.decode(value) for _, value in rows)
        start = rows[-1][0] + b"\0"
