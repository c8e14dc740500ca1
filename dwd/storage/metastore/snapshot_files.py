"""DATA/snapshots: state store snapshots and their Raft manifests (the `SnapshotRepository` port).

A snapshot consists of two files: the content, INDEX-TERM.db, and INDEX-TERM.manifest, which is created last. Content
without a manifest is ignored. The manifest's ID is the content's BLAKE3 hash and length, so a receiver does not need to
trust the sender. A partial download is stored under its ID (HEX.part) and is resumed after a crash.

A row that is corrupt in the store is copied into the snapshot, whose ID still matches. Row checksums are verified by
the node that installs a snapshot, which is otherwise idle, and not by the replicas, which create snapshots while they
commit.

The two newest snapshots are kept, as well as any that was read recently, because a follower may still be fetching it.

The snapshot of a large store is an increment (dwd.storage.metastore.increments) in INDEX-TERM.increment, and the
content on which it builds outlives its manifest. It is sent as all its parts and then their list, and its ID is the
hash, offset and length of that list. The receiver assembles a full snapshot with its own ID, and keeps the sender's as
an alias.
"""

import errno
import logging
import os
import shutil
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import accumulate
from pathlib import Path
from typing import Final

import attrs
import msgspec
from blake3 import blake3

from dwd.codec.checkpoint import Part
from dwd.codec.sealed_value import seal_value, unseal_value
from dwd.model.errors import CorruptIdentity, CorruptStore, NothingToDo, StoreFailed
from dwd.model.ids import VolumeId
from dwd.model.limits import SNAPSHOT_PIECE_BYTES_MAX, WAL_FILE_BYTES
from dwd.model.units import MIB
from dwd.ports import SnapshotDraft
from dwd.raft.types import Manifest
from dwd.storage.metastore.copy_throttle import SYNC_BYTES, CopyThrottle
from dwd.storage.metastore.increments import (
    Chain,
    PartVerifier,
    are_independent,
    assemble,
    draft_part,
    read_from_disk,
    read_range,
)
from dwd.storage.metastore.sqlite_snapshot import copy_bytes, has_intact_rows
from dwd.system.host.durable_files import make_directories, read_small, replace_file, sync_directory, sync_file

_KEPT: Final = 2
_IN_USE_S: Final = 60.0  # keep a snapshot that was read within this many seconds
# refuse a snapshot that would leave less space for the log and the state store
_RESERVED_BYTES: Final = 4 * WAL_FILE_BYTES
_MAGIC: Final = b"dwfs-snp"
_LIST_MAGIC: Final = b"dwfs-prt"
_VERSION: Final = 2
_PLAIN_VERSION: Final = 1
_ID: Final = struct.Struct("<32sQ")  # BLAKE3, length
_CHAIN_ID: Final = struct.Struct("<32sQH")  # BLAKE3, offset and length of the list of parts
_INCREMENT: Final = ".increment"
_ASSEMBLED: Final = "assembled"
_CONTENT: Final = ".db"
_MANIFEST: Final = ".manifest"
_PART: Final = ".part"
_DRAFT: Final = "draft.db"

_log = logging.getLogger("dwd.metastore")


class SealedManifest(msgspec.Struct, frozen=True, array_like=True):
    """The content of a manifest file."""

    volume: bytes
    manifest: Manifest
    chain: tuple[Part, ...] = ()  # this and the next field are in format 2
    alias: bytes = b""  # the ID under which it was received, if that differs


_list_decoder: Final = msgspec.msgpack.Decoder(tuple[Part, ...])
_decoder: Final = msgspec.msgpack.Decoder(SealedManifest)


def encode_manifest(volume: VolumeId, manifest: Manifest, chain: Chain = (), alias: bytes = b"") -> bytes:
    """Encode a manifest file."""
    if not (chain or alias):
        return seal_value(_MAGIC, _PLAIN_VERSION, (volume, manifest))
    return seal_value(_MAGIC, _VERSION, SealedManifest(volume, manifest, chain, alias))


def decode_manifest(raw: bytes) -> SealedManifest:
    """Decode a manifest file. Raises CorruptIdentity, FormatTooNew."""
    return unseal_value(raw, _MAGIC, _VERSION, _decoder)


@attrs.frozen
class _StoredSnapshot:
    """A locally stored snapshot."""

    manifest: Manifest
    files: tuple[Path, ...]  # the full copy, and any increments
    chain: Chain  # empty if no increment can follow it
    alias: bytes

    def has_id(self, snapshot: bytes) -> bool:
        return snapshot in {self.manifest.id, self.alias or None}

    def read_part(self, part: Part) -> Iterator[bytes]:
        return read_from_disk(self.files[self.chain.index(part)], part)

    def extract(self, volume: VolumeId, target: Path) -> None:
        if len(self.files) == 1:
            shutil.copyfile(self.files[0], target)
        else:
            assemble(self.chain, self.read_part, target, volume)


class SnapshotFiles:
    """The snapshots of one node. Only stop() and the read-only methods are thread-safe."""

    def __init__(self, directory: Path, store: Path, volume: VolumeId) -> None:
        """Manage snapshots of the database file `store`. `directory` is created on first use."""
        self._directory = directory
        self._store = store
        self._volume = volume
        self._read_at: dict[bytes, float] = {}  # when each local snapshot was last read
        self._stopped = threading.Event()
        self._verifier = PartVerifier()
        self._drafted: Chain = ()

    def draft(self) -> SnapshotDraft:
        """Copy the state store's flushed state to a draft, at a throttled rate. Blocks.

        Raises:
            StoreFailed: the disk failed or has too little free space; the partial copy is removed.
            CorruptStore: the store cannot be read, or stop() was called.
        """
        path = self._directory / _DRAFT
        with _store_errors(self._directory), ExitStack() as failed:
            make_directories(self._directory)
            path.unlink(missing_ok=True)
            self._check_free_space()
            failed.callback(path.unlink, missing_ok=True)
            throttle = CopyThrottle(path, self._stopped.is_set)
            chain = draft_part(self._store, self._volume, path, self._continuable(), 0, throttle)
            sync_file(path)
            failed.pop_all()
        self._drafted = chain if chain[-1].mark else ()
        return SnapshotDraft(chain[-1].applied, _chain_id(chain), str(path))

    def _continuable(self) -> Chain:
        """Return the parts of the second-newest snapshot, if they are intact."""
        kept = self._kept()
        older = next((other for other in kept if are_independent(other.chain, kept[0].chain)), None)
        if older is None or not older.chain:
            return ()
        if not self._verifier.is_intact(self._directory, older.chain, older.read_part):
            return ()
        # A corrupt row would stay in a chain even after the store had replaced it.
        return older.chain if len(older.chain) > 1 or has_intact_rows(older.files[0]) else ()

    def _check_free_space(self) -> None:
        """Check for free space: a full log disk stops a node, and all replicas snapshot at about one time."""
        free = shutil.disk_usage(self._directory).free
        needed = copy_bytes(self._store) + _RESERVED_BYTES
        if free < needed:
            raise StoreFailed(
                f"{self._directory}: not enough free space for a snapshot and the log: {free // MIB} MiB free, "
                f"{needed // MIB} MiB needed; free up space on the disk"
            )

    def stop(self) -> None:
        """Abort the current and any future draft, at shutdown. Never blocks."""
        self._stopped.set()

    def keep(self, manifest: Manifest, draft: SnapshotDraft) -> None:
        """Turn a draft into a snapshot. Blocks. Raises StoreFailed."""
        with _store_errors(self._directory):
            self._install(manifest, Path(draft.path), self._drafted)

    def discard(self, draft: SnapshotDraft) -> None:
        """Delete a draft. Blocks."""
        Path(draft.path).unlink(missing_ok=True)

    def newest(self) -> Manifest | None:
        """Return the manifest of the newest intact snapshot, deleting damaged ones along the way. Blocks."""
        return next((manifest for manifest, _ in self.intact_snapshots()), None)

    def intact_snapshots(self) -> Iterator[tuple[Manifest, Path]]:
        """Yield the manifest and the full copy of each intact snapshot, newest first. Blocks."""
        with _store_errors(self._directory):
            for kept in self._kept():
                if self._verify(kept):
                    yield kept.manifest, kept.files[0]

    def extract(self, manifest: Manifest, target: Path) -> None:
        """Write a snapshot's state to a new, unsynced file. Blocks. Raises as assemble()."""
        if (kept := self._find(manifest.id)) is None:
            raise CorruptStore(f"the snapshot at entry {manifest.index} is missing")
        kept.extract(self._volume, target)

    def increments(self) -> list[tuple[Manifest, Path]]:
        """Return the snapshots that are increments, with their own files, unverified. Blocks. Raises OSError."""
        return [(kept.manifest, kept.files[-1]) for kept in self._kept() if len(kept.files) > 1]

    def as_stored(self, manifest: Manifest) -> Manifest:
        """Return the manifest under which this node can serve a snapshot that it has received. Blocks."""
        kept = self._find(manifest.id)
        return manifest if kept is None else kept.manifest

    def _find(self, snapshot: bytes) -> _StoredSnapshot | None:
        with _store_errors(self._directory):
            return next((kept for kept in self._kept() if kept.has_id(snapshot)), None)

    def find_verified(self, snapshot: bytes) -> str | None:
        """Like find(), but verify the content, and delete it if it is damaged. Blocks."""
        with _store_errors(self._directory):
            named = (kept for kept in self._kept() if kept.has_id(snapshot))
            return next((str(kept.files[0]) for kept in named if self._verify(kept)), None)

    def find(self, snapshot: bytes) -> str | None:
        """Return the path of a snapshot's full copy, which is all of a received one, or None. Blocks."""
        kept = self._find(snapshot)
        return None if kept is None else str(kept.files[0])

    def has_intact_rows(self, content: str) -> bool:
        """Return whether every row of a snapshot matches its checksum. Blocks."""
        return has_intact_rows(Path(content))

    def read(self, snapshot: bytes, offset: int) -> bytes:
        """Read up to SNAPSHOT_PIECE_BYTES_MAX bytes of a snapshot from `offset`; empty at the end. Blocks.

        Raises:
            NothingToDo: the snapshot no longer exists.
            StoreFailed: the disk failed.
        """
        kept = self._find(snapshot)
        if kept is None or kept.manifest.id != snapshot:
            raise NothingToDo("that snapshot has been replaced by a newer one")
        self._read_at[snapshot] = time.monotonic()
        with _store_errors(self._directory):
            for path in kept.files:
                if offset < (length := path.stat().st_size):
                    return b"".join(read_range(path, offset, SNAPSHOT_PIECE_BYTES_MAX))
                offset -= length
        return _listing(kept.chain)[offset:] if len(kept.files) > 1 else b""

    def received(self, snapshot: bytes) -> int:
        """Return how many bytes of a snapshot have been received, and delete other partial downloads. Blocks."""
        part = self._part(snapshot)
        with _store_errors(self._directory):
            make_directories(self._directory)
            for path in self._directory.glob(f"*{_PART}"):
                if path != part:
                    path.unlink()
            return part.stat().st_size if part.exists() else 0

    def receive(self, snapshot: bytes, offset: int, data: bytes) -> None:
        """Append the next chunk to a partial download. Blocks. Raises StoreFailed."""
        with _store_errors(self._directory), self._part(snapshot).open("ab") as content:
            if content.tell() != offset:
                raise OSError(
                    errno.EIO, f"a chunk at offset {offset} does not follow the {content.tell()} bytes received"
                )
            content.write(data)
            if offset // SYNC_BYTES != (offset + len(data)) // SYNC_BYTES:
                content.flush()
                os.fdatasync(content.fileno())  # otherwise WAL syncs would wait for the whole file at once

    def complete(self, manifest: Manifest) -> None:
        """Verify a finished download and store it as a local snapshot. Blocks.

        Raises:
            CorruptStore: the content does not match its ID or has a corrupt row; the download is deleted.
            StoreFailed: the disk failed.
        """
        download = self._part(manifest.id)
        with _store_errors(self._directory):
            alias = manifest.id if len(manifest.id) == _CHAIN_ID.size else b""
            content = self._assembled(download, alias) if alias else download
            own = b"" if content is None else _id_of(content)
            if content is None or not (alias or own == manifest.id) or not has_intact_rows(content):
                download.unlink()
                raise CorruptStore(
                    f"the received snapshot at entry {manifest.index} is damaged and will be fetched again"
                )
            sync_file(content)
            self._install(msgspec.structs.replace(manifest, id=own), content, (), alias)
            download.unlink(missing_ok=True)

    def _assembled(self, download: Path, snapshot: bytes) -> Path | None:
        """Turn the download of a chain into a state store. Return None if it is damaged."""
        digest, offset, length = _CHAIN_ID.unpack(snapshot)
        if offset + length != download.stat().st_size:
            return None
        listing, target = b"".join(read_range(download, offset, length)), self._directory / _ASSEMBLED
        self._remove_assembled()
        with ExitStack() as failed:
            failed.callback(self._remove_assembled)
            try:
                chain = unseal_value(listing, _LIST_MAGIC, _PLAIN_VERSION, _list_decoder)
                if not chain or blake3(listing).digest() != digest:
                    return None
                starts = dict(zip(chain, accumulate((part.length for part in chain), initial=0), strict=False))
                assemble(chain, lambda part: read_range(download, starts[part], part.length), target, self._volume)
            except (CorruptIdentity, CorruptStore):
                return None
            failed.pop_all()
        return target

    def _remove_assembled(self) -> None:
        for path in self._directory.glob(f"{_ASSEMBLED}*"):
            path.unlink()

    def _install(self, manifest: Manifest, content: Path, chain: Chain, alias: bytes = b"") -> None:
        """Rename the content into place, then write the manifest, which marks the snapshot as complete."""
        name = f"{manifest.index:016d}-{manifest.term:08d}"
        content.rename(self._directory / (name + (_INCREMENT if len(chain) > 1 else _CONTENT)))
        sync_directory(self._directory)
        replace_file(self._directory / (name + _MANIFEST), encode_manifest(self._volume, manifest, chain, alias))
        self._prune()

    def _prune(self) -> None:
        now = time.monotonic()
        kept = self._kept()
        for old in kept[_KEPT:]:
            if now - self._read_at.get(old.manifest.id, -_IN_USE_S) >= _IN_USE_S:
                self._read_at.pop(old.manifest.id, None)
                self._delete(old)
        self._remove_assembled()
        used = {path for kept in self._kept() for path in kept.files}
        for path in self._directory.iterdir():
            if path.suffix in {_CONTENT, _INCREMENT} and path not in used and path.name != _DRAFT:
                path.unlink()  # left by a crash before its manifest was written

    def _verify(self, kept: _StoredSnapshot) -> bool:
        """Return whether a snapshot is intact, and delete it if not."""
        try:
            ids = [_ID.pack(part.digest, part.length) for part in kept.chain] or [kept.manifest.id]
            is_intact = list(map(_id_of, kept.files)) == ids
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            is_intact = False
        if not is_intact:
            _log.warning("%s is damaged and is being deleted; check the disk", kept.files[-1])
            self._delete(kept)
        return is_intact

    def _delete(self, kept: _StoredSnapshot) -> None:
        kept.files[-1].with_suffix(_MANIFEST).unlink(missing_ok=True)
        used = {path for other in self._kept() for path in other.files}
        for path in (path for path in kept.files if path not in used):
            path.unlink(missing_ok=True)
        sync_directory(self._directory)

    def _kept(self) -> list[_StoredSnapshot]:
        """Return the snapshots that have a valid manifest for this volume, newest first."""
        return [
            found for path in sorted(self._directory.glob(f"*{_MANIFEST}"), reverse=True) for found in self._open(path)
        ]

    def _open(self, path: Path) -> Iterator[_StoredSnapshot]:
        try:
            sealed = decode_manifest(read_small(path))
        except (CorruptIdentity, FileNotFoundError):  # damaged; or another thread has just deleted it
            return
        earlier = [
            file
            for position, part in enumerate(sealed.chain[:-1])
            for file in self._directory.glob(f"{part.applied:016d}-*{_INCREMENT if position else _CONTENT}")
        ]
        content = path.with_suffix(_INCREMENT if earlier else _CONTENT)
        if sealed.volume == self._volume and len(earlier) == len(sealed.chain[:-1]) and content.exists():
            yield _StoredSnapshot(sealed.manifest, (*earlier, content), sealed.chain, sealed.alias)

    def _part(self, snapshot: bytes) -> Path:
        return self._directory / (snapshot.hex() + _PART)


def _listing(chain: Chain) -> bytes:
    return seal_value(_LIST_MAGIC, _PLAIN_VERSION, chain)


def _chain_id(chain: Chain) -> bytes:
    length, listing = sum(part.length for part in chain), _listing(chain)
    if len(chain) == 1:
        return _ID.pack(chain[0].digest, length)
    return _CHAIN_ID.pack(blake3(listing).digest(), length, len(listing))


def _id_of(path: Path) -> bytes:
    """Compute a snapshot's ID from its content."""
    digest, length = blake3(), 0
    with path.open("rb") as content:
        while data := content.read(SNAPSHOT_PIECE_BYTES_MAX):
            digest.update(data)
            length += len(data)
    return _ID.pack(digest.digest(), length)


@contextmanager
def _store_errors(directory: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StoreFailed(f"{directory}: {error.strerror}; check the disk, or free up space on it") from error
