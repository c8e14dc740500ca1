"""Valid inputs for each fuzz target. The first comment of a file in targets/ describes their layout."""

import struct
from collections.abc import Iterator
from itertools import product
from typing import Final

import zstandard
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from xxhash import xxh3_64_intdigest

from dwd.codec.blocks import block_bytes, block_count
from dwd.codec.places import Frames, Source, SourceKind, encode_place, seal_ticket, shard_identity
from dwd.codec.shard_header import ShardHeader, encode_shard_header
from dwd.model.protection import Protection
from dwd.model.units import KIB, MIB

_KEY: Final = bytes(32)
_NONCE: Final = bytes(12)
_DIGEST: Final = bytes(32)
_FRAME_BYTES: Final = 64 * KIB
_WINDOW_BYTES: Final = 64 * MIB
_NEVER: Final = 1 << 40
_READ_OK: Final = bytes(4)
_FUSE_READ: Final = 15


def _range(offset: int, length: int) -> bytes:
    return struct.pack("<II", offset, length)


def _counted(value: bytes) -> bytes:
    return struct.pack("<H", len(value)) + value


def _place(kind: SourceKind, length: int, frames: Frames | None = None, **fields) -> bytes:
    return encode_place(frames.length if frames else length, [Source(kind, 1, 0, length, **fields)], frames)


def _header_of_zeros(length: int) -> bytes:
    checksums = (xxh3_64_intdigest(bytes(block_bytes(length))),) * block_count(length)
    return encode_shard_header(ShardHeader(bytes(16), 1, 0, Protection(1, 0), length, _DIGEST, checksums))


def _stored_frames() -> Iterator[tuple[Frames, bytes]]:
    for key, is_compressed in product((b"", _KEY), (False, True)):
        data = [b"data" * (_FRAME_BYTES // 4)] * 2 * is_compressed + [b"tail" * 10]
        stored = [zstandard.compress(frame) for frame in data] if is_compressed else data
        sizes = b"".join(struct.pack("<H", len(frame)) for frame in stored if is_compressed)
        if key:
            stored = [AESGCM(key).encrypt(i.to_bytes(12), frame, b"context") for i, frame in enumerate(stored)]
        yield Frames(sum(map(len, data)), 0, 11, _NONCE, key, b"context", sizes), b"".join(stored)


def _frames() -> Iterator[bytes]:
    for frames, stored in _stored_frames():
        yield _range(1, frames.length - 1) + _counted(_place(SourceKind.HOLE, len(stored), frames)) + stored


def _places() -> Iterator[bytes]:
    sums = (xxh3_64_intdigest(bytes(_FRAME_BYTES), at) for at in range(0, 2 * MIB, _FRAME_BYTES))
    shard = {"proof": shard_identity(_DIGEST, 1, 0)}
    cases = [
        (100, _place(SourceKind.HOLE, 2 * MIB), b""),
        (10, _place(SourceKind.NODE, 100, proof=b"ticket"), _READ_OK + bytes(10)),
        (100, _place(SourceKind.BUCKET_CACHE, 2 * MIB, proof=bytes(8), number=2 * MIB), struct.pack("<32Q", *sums)),
        (
            MIB,
            _place(SourceKind.SHARD, 2 * MIB, Frames(2 * MIB, 0, 0, _NONCE, b""), **shard),
            _header_of_zeros(2 * MIB),
        ),
    ]
    for frames, stored in _stored_frames():
        cases.append((frames.length - 1, _place(SourceKind.NODE, len(stored), frames), _READ_OK + stored))
        if frames.key and not frames.sizes:
            parts = [Source(SourceKind.DISK_CACHE, 1, 0, 9), Source(SourceKind.DISK_CACHE, 1, 9, len(stored) - 9)]
            cases.append((10, encode_place(frames.length, parts, frames), stored))
    return (_range(1, length) + _counted(place) + contents for length, place, contents in cases)


def _shard_headers() -> Iterator[bytes]:
    for length in (64 * KIB, 2 * MIB, 8 * MIB):
        yield _range(length - 5000, 5000) + _header_of_zeros(length)[:100]


def _tickets() -> Iterator[bytes]:
    for frames in (None, Frames(1000, 0, 0, _NONCE, b"")):
        yield _range(1, 999) + struct.pack("<Q", _NEVER) + _place(SourceKind.HOLE, 1000, frames)


def _read_requests() -> Iterator[bytes]:
    ticket = seal_ticket(AESGCM(_KEY), _NONCE, b"holder", _NEVER, _place(SourceKind.HOLE, 2 * MIB))
    request = b"dwr1" + _range(1, 100) + struct.pack("<I8x", len(ticket)) + ticket
    yield request
    yield request * 2 + bytes(24)


def _fuse_reads() -> Iterator[bytes]:
    hole = _counted(_place(SourceKind.HOLE, 2 * MIB))
    extents = b"".join(struct.pack("<Q", at) + hole for at in (0, 2 * MIB, _WINDOW_BYTES - MIB))
    for offset in (0, 2 * MIB - 10, _WINDOW_BYTES - 10):
        request = struct.pack("<IIQ24xQQI20x", 80, _FUSE_READ, 2, 1, offset, 4 * KIB)
        yield _counted(request) + struct.pack("<Q", _WINDOW_BYTES + 100) + extents


SEEDS: Final = {
    "frames": _frames,
    "fuse_read": _fuse_reads,
    "place": _places,
    "read_request": _read_requests,
    "shard_header": _shard_headers,
    "ticket": _tickets,
}
