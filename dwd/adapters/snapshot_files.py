"""DATA/snapshots: copies of the state store, each under the manifest that consensus knows it by (ports.SnapshotShelf).

Theory of operation. A snapshot is two files of one name: INDEX-TERM.db, the content, and INDEX-TERM.manifest, which
gets its name last: a content without one is nothing. The manifest's id names the content: its BLAKE3 and its length.
So whoever fetches one needs no trust in whoever gives it. What was fetched in part lies under its id (HEX.part), and is
gone on with after a crash.

A row that had rotted in the store is in the copy, under an id that fits. Seals are checked by whoever is to take a
content for its state: it has nothing else to do, whereas each replica makes copies while it commits.

The two newest are kept, and those that somebody has read from lately: a follower may be in the midst of fetching one.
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
from pathlib import Path
from typing import Final

import attrs
import msgspec
from blake3 import blake3

from dwd.adapters.copy_pace import SYNC_BYTES, CopyPace
from dwd.adapters.durable_files import make_directories, read_small, replace_file, sync_directory, sync_file
from dwd.adapters.sqlite_snapshot import copy_bytes, copy_state, has_sound_rows
from dwd.codec.sealed_value import seal_value, unseal_value
from dwd.model.errors import CorruptIdentity, CorruptStore, NothingToDo, StoreFailed
from dwd.model.ids import VolumeId
from dwd.model.limits import SNAPSHOT_PIECE_BYTES_MAX, WAL_FILE_BYTES
from dwd.model.units import MIB
from dwd.ports import SnapshotDraft
from dwd.raft.types import Manifest

_KEPT: Final = 2
_IN_USE_S: Final = 60.0  # keep: somebody has read from it so lately
_SPARED_BYTES: Final = 4 * WAL_FILE_BYTES  # refuse: a copy that would leave less to the log and the state store
_MAGIC: Final = b"dwfs-snp"
_VERSION: Final = 1
_ID: Final = struct.Struct("<32sQ")  # BLAKE3, length
_CONTENT: Final = ".db"
_MANIFEST: Final = ".manifest"
_PART: Final = ".part"
_DRAFT: Final = "draft.db"

_log = logging.getLogger(__name__)


class SealedManifest(msgspec.Struct, frozen=True, array_like=True):
    """What a manifest's file holds."""

    volume: bytes
    manifest: Manifest


_decoder: Final = msgspec.msgpack.Decoder(SealedManifest)


def encode_manifest(volume: VolumeId, manifest: Manifest) -> bytes:
    """The content of a manifest's file."""
    return seal_value(_MAGIC, _VERSION, SealedManifest(volume, manifest))


def decode_manifest(raw: bytes) -> SealedManifest:
    """Read it back. Raises CorruptIdentity, FormatTooNew."""
    return unseal_value(raw, _MAGIC, _VERSION, _decoder)


@attrs.frozen
class _Kept:
    """A snapshot that is here."""

    manifest: Manifest
    content: Path


class SnapshotFiles:
    """The snapshots of one node. Not for use by several threads at once, but for stop() and what only reads."""

    def __init__(self, directory: Path, store: Path, volume: VolumeId) -> None:
        """`store` is the file that drafts are copied from. The directory is made when there is something to put in."""
        self._directory = directory
        self._store = store
        self._volume = volume
        self._read_at: dict[bytes, float] = {}  # of those that are here
        self._stopped = threading.Event()

    def draft(self) -> SnapshotDraft:
        """Copy what the state store has flushed, at a rate that leaves the disk to others. Blocks.

        Raises:
            StoreFailed: the disk failed, or has too little room; nothing is left of the copy.
            CorruptStore: the store cannot be read, or stop() was called.
        """
        path = self._directory / _DRAFT
        with _store_errors(self._directory), ExitStack() as failed:
            make_directories(self._directory)
            path.unlink(missing_ok=True)
            self._check_room()
            failed.callback(path.unlink, missing_ok=True)
            applied = copy_state(self._store, path, CopyPace(path, self._stopped.is_set))
            sync_file(path)
            draft = SnapshotDraft(applied, _id_of(path), str(path))
            failed.pop_all()
        return draft

    def _check_room(self) -> None:
        """A log without room ends its node, and all replicas make their copies at about the same time."""
        free = shutil.disk_usage(self._directory).free
        needed = copy_bytes(self._store) + _SPARED_BYTES
        if free < needed:
            raise StoreFailed(
                f"{self._directory}: there is no room for a copy and the log beside it: {free // MIB} MiB are free, "
                f"and {needed // MIB} needed; make room on the disk"
            )

    def stop(self) -> None:
        """The process ends: no draft is wanted any more. Never blocks."""
        self._stopped.set()

    def keep(self, manifest: Manifest, draft: SnapshotDraft) -> None:
        """Make a draft a snapshot. Blocks. Raises StoreFailed."""
        with _store_errors(self._directory):
            self._name(manifest, Path(draft.path))

    def discard(self, draft: SnapshotDraft) -> None:
        """Delete a draft. Blocks."""
        Path(draft.path).unlink(missing_ok=True)

    def newest(self) -> Manifest | None:
        """The newest whose every byte is as it was written; damaged ones are deleted. Blocks."""
        return next((manifest for manifest, _ in self.whole()), None)

    def whole(self) -> Iterator[tuple[Manifest, Path]]:
        """All such, the newest first, and where their contents lie. Blocks."""
        with _store_errors(self._directory):
            for kept in self._kept():
                if self._verify(kept):
                    yield kept.manifest, kept.content

    def find_whole(self, snapshot: bytes) -> str | None:
        """As find(), if its every byte is as it was written; a damaged one is deleted. Blocks."""
        with _store_errors(self._directory):
            named = (kept for kept in self._kept() if kept.manifest.id == snapshot)
            return next((str(kept.content) for kept in named if self._verify(kept)), None)

    def find(self, snapshot: bytes) -> str | None:
        """Where the content lies that has this id, or None. Blocks."""
        with _store_errors(self._directory):
            return next((str(kept.content) for kept in self._kept() if kept.manifest.id == snapshot), None)

    def has_sound_rows(self, content: str) -> bool:
        """Whether no row of a content had rotted before it was copied. Blocks."""
        return has_sound_rows(Path(content))

    def read(self, snapshot: bytes, offset: int) -> bytes:
        """Up to SNAPSHOT_PIECE_BYTES_MAX of a content from an offset on; none at its end. Blocks.

        Raises:
            NothingToDo: it is not here any more.
            StoreFailed: the disk failed.
        """
        path = self.find(snapshot)
        if path is None:
            raise NothingToDo("that snapshot is not here any more: a newer one is")
        self._read_at[snapshot] = time.monotonic()
        with _store_errors(self._directory), Path(path).open("rb") as content:
            content.seek(offset)
            return content.read(SNAPSHOT_PIECE_BYTES_MAX)

    def received(self, snapshot: bytes) -> int:
        """How many bytes of another's snapshot are here; what is here of others is deleted. Blocks."""
        part = self._part(snapshot)
        with _store_errors(self._directory):
            make_directories(self._directory)
            for path in self._directory.glob(f"*{_PART}"):
                if path != part:
                    path.unlink()
            return part.stat().st_size if part.exists() else 0

    def receive(self, snapshot: bytes, offset: int, data: bytes) -> None:
        """Add the bytes that follow. Blocks. Raises StoreFailed."""
        with _store_errors(self._directory), self._part(snapshot).open("ab") as content:
            if content.tell() != offset:
                raise OSError(errno.EIO, f"bytes at {offset} do not follow {content.tell()}")
            content.write(data)
            if offset // SYNC_BYTES != (offset + len(data)) // SYNC_BYTES:
                content.flush()
                os.fdatasync(content.fileno())  # else the log's syncs wait for all of it at once

    def complete(self, manifest: Manifest) -> None:
        """All was received: verify it, and make it a snapshot like our own. Blocks.

        Raises:
            CorruptStore: it is not what its id says, or a row of it has rotted; what was received is deleted.
            StoreFailed: the disk failed.
        """
        part = self._part(manifest.id)
        with _store_errors(self._directory):
            if _id_of(part) != manifest.id or not has_sound_rows(part):
                part.unlink()
                raise CorruptStore(
                    f"the snapshot of entry {manifest.index} that was received is damaged; it is fetched anew"
                )
            sync_file(part)
            self._name(manifest, part)

    def _name(self, manifest: Manifest, content: Path) -> None:
        """Content first: with its manifest it is all there."""
        name = f"{manifest.index:016d}-{manifest.term:08d}"
        content.rename(self._directory / (name + _CONTENT))
        sync_directory(self._directory)
        replace_file(self._directory / (name + _MANIFEST), encode_manifest(self._volume, manifest))
        self._prune()

    def _prune(self) -> None:
        now = time.monotonic()
        kept = self._kept()
        for old in kept[_KEPT:]:
            if now - self._read_at.get(old.manifest.id, -_IN_USE_S) >= _IN_USE_S:
                self._read_at.pop(old.manifest.id, None)
                self._delete(old)
        named = {found.content.stem for found in kept}
        for path in self._directory.glob(f"*{_CONTENT}"):
            if path.stem not in named and path.name != _DRAFT:
                path.unlink()  # a crash came between its name and its manifest's

    def _verify(self, kept: _Kept) -> bool:
        """Whether it is whole; if not, it is deleted."""
        try:
            is_whole = _id_of(kept.content) == kept.manifest.id
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            is_whole = False
        if not is_whole:
            _log.warning("%s is damaged, and is deleted; see to the disk", kept.content)
            self._delete(kept)
        return is_whole

    def _delete(self, kept: _Kept) -> None:
        kept.content.with_suffix(_MANIFEST).unlink(missing_ok=True)
        kept.content.unlink(missing_ok=True)
        sync_directory(self._directory)

    def _kept(self) -> list[_Kept]:
        """Those with a manifest of ours, the newest first."""
        return [
            found for path in sorted(self._directory.glob(f"*{_MANIFEST}"), reverse=True) for found in self._open(path)
        ]

    def _open(self, path: Path) -> Iterator[_Kept]:
        content = path.with_suffix(_CONTENT)
        try:
            sealed = decode_manifest(read_small(path))
        except (CorruptIdentity, FileNotFoundError):  # damaged; or another thread has just deleted it
            return
        if sealed.volume == self._volume and content.exists():
            yield _Kept(sealed.manifest, content)

    def _part(self, snapshot: bytes) -> Path:
        return self._directory / (snapshot.hex() + _PART)


def _id_of(path: Path) -> bytes:
    """What names a content."""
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
        raise StoreFailed(f"{directory}: {error.strerror}; see to the disk, or make room on it") from error
