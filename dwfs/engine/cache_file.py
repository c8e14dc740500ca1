"""The file of a disk cache: a header page, a table of pieces, and the ring that holds their data. All calls block.

Nothing is synced or ordered. Each frame is encrypted with AES-256-GCM under its chunk's fingerprint, so whatever a
crash, a bad disk or a late write leaves behind fails to decrypt and is a miss. The table has a slot for each
ALLOCATION_BYTES of the ring, and a piece is recorded in the slot at which it starts.

A mount locks its file. Mounts that share a directory have one each, and prefer the one last used at their mount point.
"""

import errno
import fcntl
import hashlib
import os
import stat
import struct
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from typing import Final

import xxhash
from msgspec.structs import astuple

from dwd.codec.buffer_pool import BufferPool, uncleared
from dwd.codec.places import DISK_CACHE_LANE, Frames, Source, SourceKind, encode_place
from dwd.model.limits import CHUNK_BYTES
from dwd.model.units import round_up
from dwfs.cache.disk_index import (
    ALIGNMENT_BYTES,
    ALLOCATION_BYTES,
    FRAME_BYTES,
    TAG_BYTES,
    DiskIndex,
    Piece,
    occupied_bytes,
    sealed_bytes,
)

NONCE_BYTES: Final = 11  # random; the number of the frame completes it
_FORMAT: Final = struct.Struct("<8sQ")  # magic and size limit; the hash of the mount point follows
_MAGIC: Final = b"DWFSDC\x00\x01"
_RECORD: Final = struct.Struct("<c16sIIQ11s")  # marker, then a Piece; its checksum follows
_MARKER: Final = b"P"
_SLOT_BYTES: Final = _RECORD.size + 8
_SCAN_BYTES: Final = 16384 * _SLOT_BYTES
_HANDOVER_S: Final = 2.0  # how long to wait for the previous process of a mount point to exit
_POLL_S: Final = 0.02
_SCRATCH: Final = BufferPool(8)
_DECRYPTED: Final = BufferPool(8)


class CacheFile:
    """A locked cache file. Its descriptors are never closed, because a hung thread may still be using them."""

    def __init__(self, directory: Path, volume: bytes, label: str, size: int) -> None:
        """Open or create a file of at most `size` bytes. One of another size or format is emptied. Raises OSError."""
        from cryptography.exceptions import InvalidTag  # noqa: PLC0415  # slow to load
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415

        self._cipher, self._invalid = AESGCM, InvalidTag
        self._ring_at = ALIGNMENT_BYTES + round_up(size // ALLOCATION_BYTES * _SLOT_BYTES, ALIGNMENT_BYTES)
        self._capacity = (size - self._ring_at) // ALLOCATION_BYTES * ALLOCATION_BYTES
        directory.mkdir(0o700, exist_ok=True)  # its parents may belong to an unmounted disk
        user = hashlib.sha256(label.encode()).digest()
        self._descriptor = _claim(directory, f"{hashlib.sha256(volume).hexdigest()[:16]}-{os.geteuid()}", user)
        header = _FORMAT.pack(_MAGIC, size)
        if os.pread(self._descriptor, len(header), 0) != header:
            os.ftruncate(self._descriptor, 0)
        self._header, self._has_header = header + user, False
        if os.fstat(self._descriptor).st_size:  # otherwise the first write does it, since the disk may be full
            self._write_header()
        self._direct = _for_direct_reads(self._descriptor)

    def unlock(self) -> None:
        """Let another mount take the file."""
        fcntl.flock(self._descriptor, fcntl.LOCK_UN)

    def index(self) -> DiskIndex:
        """Return the index of the stored pieces. Raises OSError."""
        return DiskIndex(self._capacity, self._stored())

    def _stored(self) -> Iterator[Piece]:
        for offset in range(ALIGNMENT_BYTES, self._ring_at, _SCAN_BYTES):
            table, at = os.pread(self._descriptor, min(_SCAN_BYTES, self._ring_at - offset), offset), 0
            while (at := table.find(_MARKER, at)) >= 0:
                at -= at % _SLOT_BYTES
                record = table[at : at + _RECORD.size]
                if xxhash.xxh3_64_digest(record) == table[at + _RECORD.size : at + _SLOT_BYTES]:
                    piece = Piece(*_RECORD.unpack(record)[1:])
                    if piece.start < piece.end <= CHUNK_BYTES:
                        yield piece
                at += _SLOT_BYTES

    def write(self, batch: Sequence[tuple[Piece, bytes, memoryview]]) -> None:
        """Store pieces, each given with its key and data. Raises OSError."""
        if not self._has_header:
            self._write_header()
        for piece, key, data in batch:
            cipher, sealed = self._cipher(key), memoryview(uncleared(sealed_bytes(piece.length)))
            for frame, start in enumerate(range(0, piece.length, FRAME_BYTES)):
                target = sealed[start + frame * TAG_BYTES :][: FRAME_BYTES + TAG_BYTES]
                nonce = piece.nonce + frame.to_bytes()
                cipher.encrypt_into(nonce, data[start : start + FRAME_BYTES], piece.start.to_bytes(4), target)
            at = piece.position % self._capacity
            self._write_all(sealed, self._ring_at + at)
            first, end = at // ALLOCATION_BYTES, (at + occupied_bytes(piece.length)) // ALLOCATION_BYTES
            record = _RECORD.pack(_MARKER, *astuple(piece))
            slots = (record + xxhash.xxh3_64_digest(record)).ljust((end - first) * _SLOT_BYTES, b"\0")
            self._write_all(memoryview(slots), ALIGNMENT_BYTES + first * _SLOT_BYTES)

    def _write_header(self) -> None:
        self._write_all(memoryview(self._header), 0)
        self._has_header = True

    def _write_all(self, data: memoryview, offset: int) -> None:
        while data:
            written = os.pwrite(self._descriptor, data, offset)
            data, offset = data[written:], offset + written

    def place(self, key: bytes, piece: Piece, skipped: int) -> bytes:
        """Return the place from which native threads read a piece, except its first bytes. This does not block."""
        offset, path = self._ring_at + piece.position % self._capacity, b"/proc/self/fd/%d" % self._descriptor
        source = Source(SourceKind.DISK_CACHE, DISK_CACHE_LANE, offset, sealed_bytes(piece.length), path)
        frames = Frames(piece.length, skipped, NONCE_BYTES, piece.nonce + b"\0", key, piece.start.to_bytes(4))
        return encode_place(piece.length - skipped, [source], frames)

    def read(self, key: bytes, pieces: Sequence[Piece], start: int, end: int, flags: int = 0) -> memoryview | None:
        """Return a range of a chunk from the pieces that cover it, or None if one is damaged. Raises OSError.

        A whole chunk bypasses the page cache, which saves a copy; the kernel caches the decrypted data anyway.
        With RWF_NOWAIT in `flags`, BlockingIOError means that the disk is still reading.
        """
        descriptor = self._direct if end - start == CHUNK_BYTES else self._descriptor
        result = memoryview(_DECRYPTED.allocate(end - start + 2 * FRAME_BYTES))  # frames may extend beyond both ends
        cipher, origin, covered = self._cipher(key), start - FRAME_BYTES, start
        scratch = _SCRATCH.take(occupied_bytes(CHUNK_BYTES))
        try:
            for piece in pieces:
                first = (covered - piece.start) // FRAME_BYTES
                stop = min(piece.length, round_up(end - piece.start, FRAME_BYTES))
                offset = self._ring_at + piece.position % self._capacity + sealed_bytes(first * FRAME_BYTES)
                sealed = _read_aligned(descriptor, offset, sealed_bytes(stop - first * FRAME_BYTES), scratch, flags)
                if sealed is None:
                    return None
                target = result[piece.start + first * FRAME_BYTES - origin : piece.start + stop - origin]
                context = piece.start.to_bytes(4)
                for frame, at in enumerate(range(0, len(target), FRAME_BYTES)):
                    source = sealed[at + frame * TAG_BYTES :][: FRAME_BYTES + TAG_BYTES]
                    nonce = piece.nonce + (first + frame).to_bytes()
                    cipher.decrypt_into(nonce, source, context, target[at : at + FRAME_BYTES])
                covered = piece.end
        except self._invalid:
            return None
        finally:
            _SCRATCH.give_back(scratch)
        return result[FRAME_BYTES:-FRAME_BYTES]


def _read_aligned(descriptor: int, offset: int, length: int, into: memoryview, flags: int) -> memoryview | None:
    """Read the pages of a range and return the range, or None if the read is short."""
    skipped = offset % ALIGNMENT_BYTES
    end = skipped + length
    received = os.preadv(descriptor, [into[: round_up(end, ALIGNMENT_BYTES)]], offset - skipped, flags)
    if received < end and flags:
        raise BlockingIOError
    return into[skipped:end] if received >= end else None


def _claim(directory: Path, prefix: str, user: bytes) -> int:
    """Lock the file that `user` had last, or else any unused one, or else a new one. Return its descriptor."""
    with ExitStack() as stack:
        existing = [_open(path, stack) for path in sorted(directory.glob(f"{prefix}-*.cache"))]
        own = [descriptor for descriptor in existing if os.pread(descriptor, len(user), _FORMAT.size) == user]
        deadline = time.monotonic() + _HANDOVER_S
        while own and time.monotonic() < deadline:
            for descriptor in filter(_try_lock, own):
                return os.dup(descriptor)
            time.sleep(_POLL_S)
        for descriptor in filter(_try_lock, existing):
            return os.dup(descriptor)
        numbered = (_open(directory / f"{prefix}-{number}.cache", stack) for number in count())
        return os.dup(next(filter(_try_lock, numbered)))


def _open(path: Path, stack: ExitStack) -> int:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    stack.callback(os.close, descriptor)
    status = os.fstat(descriptor)
    if not stat.S_ISREG(status.st_mode) or status.st_uid != os.geteuid() or status.st_nlink > 1:
        raise OSError(errno.EPERM, f"{path.name} must be a regular file of this user, with one link")
    return descriptor


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _for_direct_reads(descriptor: int) -> int:
    """Open a file again for direct I/O, or return its descriptor if the file system has none."""
    try:
        return os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY | os.O_DIRECT)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return descriptor
