"""Creation of a standalone volume from a backup.

The identity is written last. Until then the data directory holds a marker file, so no release opens it or creates a
volume in it. The marker lists the bricks, which lets the next restore remove what a killed one left.
"""

import os
import secrets
import shutil
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import chain, zip_longest
from pathlib import Path
from typing import Final

import attrs
from msgspec.structs import replace

from dwd.codec.encryption import SALT_BYTES
from dwd.codec.segment_frames import FrameCodec, stored_bytes_max
from dwd.codec.undecodable import UNDECODABLE
from dwd.codec.volume_identity import VolumeIdentity, decode_identity, encode_identity
from dwd.daemon.config import CONFIG_NAME, ServeOptions, keep_choices, with_config
from dwd.daemon.create_volume import plan_volume
from dwd.daemon.fips_check import check_fips
from dwd.daemon.recovery.audit_copies import AuditRestorer
from dwd.daemon.recovery.later_protections import carry_back, undone_after
from dwd.daemon.unlocking import with_encoding
from dwd.ec.segment_image import build_shards
from dwd.model.cluster_version import NEWEST, SECURITY
from dwd.model.errors import CorruptStore, FormatTooNew, ObjectArchived, VolumeMismatch, WrongKey
from dwd.model.escaping import shown_name, shown_text
from dwd.model.ids import ROOT, BrickId, LogIndex, NodeId, SessionId, ShardIndex, Term
from dwd.model.limits import SHARDS_MAX
from dwd.model.protection import Protection, parse_protection
from dwd.model.segment import Segment
from dwd.model.topology import Level, default_domain
from dwd.model.units import MIB
from dwd.operations.backup.core.document_rules import RULES, restored_key, suspended_kind
from dwd.operations.backup.core.manifest import Manifest
from dwd.operations.backup.core.objects import Entry, Kind, Row
from dwd.operations.backup.core.standalone import (
    is_backed_up,
    pin_above_realms,
    release_leftovers,
    reserve_region_ids,
    without_regions,
)
from dwd.operations.backup.io.bounded import in_parallel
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
from dwd.placement.rendezvous import Candidate, ShardPlacer
from dwd.raft.configuration import Configuration
from dwd.raft.record import encode_begin_behind
from dwd.raft.types import HardState
from dwd.security.audit.core.records import Event
from dwd.security.audit.io.directory import AuditDirectory
from dwd.security.compliance.restores import authorize_restore
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.io.directory import BrickDirectory, create_brick
from dwd.storage.metastore.keyring import key_of
from dwd.storage.metastore.mirror import brick_at
from dwd.storage.metastore.sqlite_file import SqliteFile
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.storage.metastore.wal_file import open_wal
from dwd.storage.segments.segments import PAYLOAD_SLACK
from dwd.system.host.data_dir import AUDIT, CVE, DRILLS, RUNBOOKS, DataDirectory
from dwd.system.host.durable_files import file_errors, read_small, replace_file
from dwd.system.host.key_source import KeySource, remember
from dwd.system.host.wall_clock import SystemClock
from dwd.wire.admin.backup import BackupRestoreReport
from dwd.wire.admin.protocol import Progress

_MARKER: Final = "incomplete-restore"
_HARMLESS: Final = frozenset({"lock", "lost+found", CONFIG_NAME, CVE, DRILLS, RUNBOOKS, f"{_MARKER}.new"})
_BATCH_BYTES: Final = 8 * MIB  # of rows per transaction


def restore(
    location: str,
    options: ServeOptions,
    *,
    backup: str = "",
    signers: Signers = None,
    show: ShowProgress = no_progress,
    emergency: str = "",
) -> BackupRestoreReport:
    """Restore a backup (by default the latest) into the empty directory `options.data`. Blocks.

    The options for bricks and protection apply as they do for any new volume. A root key opens an encrypted backup,
    and encrypts the new volume under a new volume key. A failure leaves no volume behind.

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
        if options.compresses is None:
            options = attrs.evolve(options, compresses=manifest.compresses)
        with closing(DataDirectory.open(options.data)) as data_dir:
            _check_empty(data_dir.path)
            _remove_incomplete(data_dir)
            default = parse_protection(manifest.protection) if options.tier is None else options.policy.protection
            identity = plan_volume(data_dir.path, options.bricks, options.brick_paths, options.protection, default)
            identity = with_encoding(identity, options)
            with _incomplete(data_dir, identity):
                audit = AuditRestorer(data_dir.path, identity.node, key_of(identity.volume))
                writer = _Restore(repository, manifest, decoder, data_dir, identity, show, audit, sources)
                version = writer.run(emergency)
                keep_choices(options)
                remember(data_dir.path, options.key)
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
        warnings=(*([UNPINNED] if signers is None else []), *audit.warnings),
    )


def _check_empty(data: Path) -> None:
    with file_errors(data):
        names = set(os.listdir(data)) if data.exists() else set()
    if "identity" in names or (_MARKER not in names and names - _HARMLESS):
        raise VolumeMismatch(f"{data} is not empty; a restore creates a new volume, so give a new directory as --data")


@contextmanager
def _incomplete(data_dir: DataDirectory, identity: VolumeIdentity) -> Iterator[None]:
    with file_errors(data_dir.path):
        replace_file(data_dir.path / _MARKER, encode_identity(identity))
        try:
            yield
        except BaseException:
            _remove_incomplete(data_dir)
            raise
        (data_dir.path / _MARKER).unlink()


def _remove_incomplete(data_dir: DataDirectory) -> None:
    """Remove what an unfinished restore has created. The marker stays, so that a mount creates no empty volume."""
    marker = data_dir.path / _MARKER
    with file_errors(data_dir.path):
        if not marker.exists():
            return
        identity = decode_identity(read_small(marker))
        (data_dir.path / "identity").unlink(missing_ok=True)
        for location in identity.bricks:
            brick = data_dir.brick(location.path)
            superblock = brick_at(brick)
            if superblock is not None and superblock.volume == identity.volume:
                for name in ("shards", "spare", "superblock.copy", "superblock"):
                    _remove(brick / name)
        own_bricks = [data_dir.brick(location.path) for location in identity.bricks if not os.path.isabs(location.path)]
        for path in (*own_bricks, data_dir.wal, data_dir.store.parent, data_dir.path / AUDIT):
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
    """The writing of a new volume's store, shards and log."""

    _repository: Repository
    _manifest: Manifest
    _decoder: BackupDecoder
    _data_dir: DataDirectory
    _identity: VolumeIdentity
    _show: ShowProgress
    _audit: AuditRestorer
    _sources: list[KeySource]
    review: list[str] = attrs.Factory(list)
    _done: int = 0

    def run(self, emergency: str) -> int:
        """Write everything but the identity, and return the cluster version."""
        data_dir, volume = self._data_dir, self._identity.volume
        applied = LogIndex(self._manifest.log_index + 1)  # above the `changed` of every restored row
        data_dir.store.parent.mkdir(mode=0o700)
        SqliteStore.create(data_dir.store, volume)
        entries = self._repository.entries(self._manifest)
        try:
            first_segment = self._load_rows(entries)
            with closing(SqliteStore.open(data_dir.store, volume)) as store:
                state = State(store)
                if not state.exists or state.find_inode(ROOT) is None:
                    raise CorruptStore(f"backup {self._manifest.id} has no root directory")
                self._authorize(state, emergency)  # before any file data is written
                self._load_segments(state, chain(first_segment, entries))
                self._repository.target.finish()
                state.begin(applied, 0, 0, SessionId(b""))
                pin_above_realms(state)
                reserve_region_ids(state, self._manifest.last_region)
                release_leftovers(state)
                self.review += self._review(state)
                self._record(self._authorize(state, emergency))  # a later backup may have revoked the grant
                if self._codec.is_active and state.version < SECURITY:
                    state.put_version(SECURITY)
                store.mark_applied(applied)
                store.begin_flush()
                store.write_flush()
                store.end_flush()
                version = state.version
        except UNDECODABLE as error:
            raise CorruptStore(f"backup {self._manifest.id} has a row that cannot be decoded: {error}") from error
        wal, _ = open_wal(data_dir.wal, volume)
        with closing(wal):
            members = Configuration((self._identity.node,))
            wal.append(encode_begin_behind(HardState(Term(1), NodeId(0), applied), applied, members))
            wal.sync()
        return version

    def _authorize(self, state: State, emergency: str) -> Event | None:
        detail = {"backup": self._manifest.id, "host": socket.gethostname()}
        return authorize_restore(state, os.geteuid(), SystemClock().now_ns() // 1_000_000, emergency, detail)

    def _record(self, event: Event | None) -> None:
        volume, node = self._identity.volume, self._identity.node
        if event is not None:
            directory = AuditDirectory(self._data_dir.path / AUDIT, f"dwfs/{volume.hex()}/{node}", key_of(volume))
            directory.create().append([event])

    def _review(self, state: State) -> Iterator[str]:
        """Apply the protections of the target's newest backup, and yield what an administrator must check."""
        repository = self._repository
        yield undone_after(self._manifest.created)
        if not repository.target.is_stream and (latest := repository.choose("")) != self._manifest.id:
            try:
                newest = repository.load(latest).manifest
                rows = unlock_backup(repository, newest, self._sources).all_rows(repository, newest)
                yield from carry_back(state, rows, has_credentials=newest.key is not None)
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

    def _load_rows(self, entries: Iterator[Entry]) -> list[Entry]:
        """Load the chunks of rows, and return the entry that follows them, if any."""
        following: list[Entry] = []

        def reads() -> Iterator[tuple[int, Callable[[], bytes]]]:
            for entry in entries:
                if entry.kind is not Kind.ROWS:
                    following.append(entry)
                    return
                yield entry.length, self._repository.reader(entry)

        domain = default_domain(self._identity.node)
        placer = ShardPlacer(
            Candidate(brick.id, 1.0, domain.at(Level.BRICK, brick.id)) for brick in self._identity.bricks
        )
        original = parse_protection(self._manifest.protection)
        with closing(SqliteFile.open(self._data_dir.store, self._identity.volume)) as file:
            batch: list[Row] = []
            size = 0
            for content in in_parallel(reads()):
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
            file.write([*batch, *self._audit.finish()], LogIndex(0))
        return following

    def _converted(self, key: bytes, value: bytes, placer: ShardPlacer, original: Protection) -> bytes:
        """Return a row's value for the new volume, in which each segment has new bricks."""
        if key[:1] != b"S":
            return without_regions(key, value)
        segment = records.SEGMENT.decode(value)
        wanted = self._identity.protection if segment.meant == original else segment.meant
        if wanted.k < 1 or wanted.m < 0 or wanted.width > SHARDS_MAX or segment.id <= 0:
            raise CorruptStore(f"backup {self._manifest.id} has an invalid segment record")
        mode = placer.fitting(wanted)
        bricks, fallback = tuple(placer.place(segment.id, mode)), None if mode == wanted else wanted
        return records.SEGMENT.encode(replace(segment, protection=mode, bricks=bricks, wanted=fallback))

    def _matches(self, segment: Segment, entry: Entry) -> bool:
        """Return whether an object can hold a segment. A sealed one is compared when it has been decrypted."""
        return self._decoder.seals_segments or entry == Entry(Kind.SEGMENT, segment.digest, segment.stored_length)

    def _load_segments(self, state: State, entries: Iterator[Entry]) -> None:
        def writes() -> Iterator[tuple[int, Callable[[], Segment | None]]]:
            for segment, entry in zip_longest(state.segments(b"S"), entries):
                if segment is None or entry is None or not self._matches(segment, entry):
                    raise CorruptStore(f"the objects of backup {self._manifest.id} do not match its segment table")
                yield entry.length, partial(self._write, bricks, segment, self._repository.reader(entry))

        with ExitStack() as stack:
            bricks = {}
            for location in self._identity.bricks:
                brick = create_brick(self._data_dir.brick(location.path), self._identity.volume, location.id)
                bricks[location.id] = (stack.enter_context(closing(brick)), threading.Lock())
            for changed in in_parallel(writes()):
                if changed is not None:
                    state.store.put(keys.segment(changed.id), records.SEGMENT.encode(changed))
                self._advance()

    def _write(
        self,
        bricks: Mapping[BrickId, tuple[BrickDirectory, threading.Lock]],
        segment: Segment,
        read: Callable[[], bytes],
    ) -> Segment | None:
        """Write a segment with the new volume's key and compression, and return its record if that has changed."""
        data, codec = self._decoder.data(segment, read()), self._codec
        buffer = bytearray(stored_bytes_max(segment.length) + PAYLOAD_SLACK)
        transform = codec.encode(data, secrets.token_bytes(SALT_BYTES), buffer) if codec.is_active else None
        if transform is None:
            buffer[: segment.length] = data
        length = segment.length if transform is None else transform.stored_length
        image = build_shards(self._identity.volume, segment.id, segment.protection, buffer, length)
        for index, (number, shard) in enumerate(zip(segment.bricks, image.shards, strict=True)):
            brick, writing = bricks[number]
            with writing:
                brick.write_shard(segment.id, ShardIndex(index), shard)
        written = replace(segment, descriptor=image.digest).transformed(transform, segment.length)
        return None if written == segment else written
