"""Compression and encryption of a segment, in frames that can be read separately.

The data is cut into frames of FRAME_BYTES. Each is compressed if that saves enough space, and then sealed with
AES-256-GCM under a key derived from the segment's random salt. The nonce is the frame's number. The stored segment is
the frames, each followed by its tag, and padding. Erasure coding, repair, scrub and backup see only that.
"""

import struct
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, Final

import attrs

from dwd.codec.buffer_pool import REBUILT, Buffer, Writable
from dwd.codec.encryption import TAG_BYTES, SecretKey, nonce_of
from dwd.model.errors import DecryptionFailed
from dwd.model.limits import SEGMENT_BYTES_MAX, SEGMENT_PADDING_BYTES
from dwd.model.segment import Transform
from dwd.model.units import KIB, div_ceil, round_up

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

FRAME_BYTES: Final = 64 * KIB
_PURPOSE: Final = "segment"
_PADDED_BYTES_MIN: Final = SEGMENT_BYTES_MAX // 2
_LEVEL: Final = 1
_RATIO_MAX: Final = 0.9  # the largest ratio of compressed to original size that is worth using
_NONCES: Final = tuple(map(nonce_of, range(SEGMENT_BYTES_MAX // FRAME_BYTES)))


def stored_bytes_max(length: int) -> int:
    """Return the most space that a segment of this length needs once it is transformed."""
    return _padded(length + div_ceil(length, FRAME_BYTES) * TAG_BYTES)


def _padded(length: int) -> int:
    """Round a large segment up so that its shards are whole disk blocks, which direct I/O writes without a copy."""
    return length if length < _PADDED_BYTES_MIN else round_up(length, SEGMENT_PADDING_BYTES)


@attrs.frozen
class FrameCodec:
    """A volume's encoding of stored segments."""

    key: SecretKey | None = None
    compresses: bool = False

    @property
    def is_active(self) -> bool:
        """Whether new segments may be transformed."""
        return self.key is not None or self.compresses

    def encode(self, data: Buffer, salt: bytes, target: Writable) -> Transform | None:
        """Write the stored form to `target`, which has stored_bytes_max(). Return None if it is `data` itself."""
        view, out = memoryview(data), memoryview(target)
        frames: list[Buffer] = [view[at : at + FRAME_BYTES] for at in range(0, len(view), FRAME_BYTES)]
        sizes = _compress(view, frames) if self.compresses else b""
        if self.key is None and not sizes:
            return None
        cipher, at = None if self.key is None else self.key.cipher(_PURPOSE, salt), 0
        for nonce, frame in zip(_NONCES, frames, strict=False):
            if cipher is None:
                out[at : (at := at + len(frame))] = frame
            else:
                cipher.encrypt_into(nonce, frame, None, out[at : (at := at + len(frame) + TAG_BYTES)])
        end = _padded(at)
        out[at:end] = bytes(end - at)
        return Transform(end, b"" if cipher is None else salt, sizes)

    def decode(self, frames: "FrameRange", stored: Sequence[Buffer]) -> memoryview:
        """Return the data of a range, given the stored bytes from `frames.start` to `frames.end` in any pieces.

        Raises:
            DecryptionFailed: the stored bytes are not those that were written.
        """
        first, sizes = frames.first, frames.sizes
        out = memoryview(REBUILT.allocate(frames.length))
        cipher = self._cipher(frames.salt)
        for index, frame in enumerate(_cut(stored, frames.offsets)):
            target = out[index * FRAME_BYTES : (index + 1) * FRAME_BYTES]
            if sizes and sizes[index]:
                compressed = memoryview(bytearray(sizes[index]))
                _open(cipher, first + index, frame, compressed)
                target[:] = _decompress(compressed, len(target))
            else:
                _open(cipher, first + index, frame, target)
        return out[frames.wanted]

    def segment_key(self, transform: Transform | None) -> bytes:
        """Return the key of a segment, which is empty unless it is encrypted. Raises DecryptionFailed."""
        return self._volume_key().derive(_PURPOSE, transform.salt) if transform and transform.salt else b""

    def _cipher(self, salt: bytes) -> "AESGCM | None":
        return self._volume_key().cipher(_PURPOSE, salt) if salt else None

    def _volume_key(self) -> SecretKey:
        if self.key is None:
            raise DecryptionFailed("the segment is encrypted, but the volume has no key")
        return self.key


class FrameRange:
    """The frames that hold a nonempty range of a transformed segment."""

    __slots__ = ("end", "first", "length", "offsets", "salt", "sizes", "start", "wanted")

    def __init__(self, transform: Transform, segment_length: int, at: int, length: int) -> None:
        first, stop = at // FRAME_BYTES, div_ceil(at + length, FRAME_BYTES)
        tag = TAG_BYTES if transform.salt else 0
        self.first = first
        self.salt = transform.salt
        self.length = min(stop * FRAME_BYTES, segment_length) - first * FRAME_BYTES  # of their data
        self.wanted = slice(at - first * FRAME_BYTES, at + length - first * FRAME_BYTES)
        self.sizes: Sequence[int] = ()
        lengths = [min(FRAME_BYTES, self.length - offset) + tag for offset in range(0, self.length, FRAME_BYTES)]
        self.start = first * (FRAME_BYTES + tag)
        if transform.sizes:
            sizes = struct.unpack_from(f"<{stop}H", transform.sizes)
            self.sizes = sizes[first:]
            self.start = sum(sizes[:first]) + sizes[:first].count(0) * FRAME_BYTES + first * tag
            lengths = [size + tag if size else raw_length for size, raw_length in zip(self.sizes, lengths, strict=True)]
        self.offsets = list(accumulate(lengths))  # the end of each frame, relative to `start`
        self.end = self.start + self.offsets[-1]


def _compress(data: memoryview, frames: list[Buffer]) -> bytes:
    """Replace the frames that are worth compressing. Return the table of sizes, or b"" if there are none."""
    import zstandard  # noqa: PLC0415  # most volumes do not compress

    from dwd.codec.compression import is_promising  # noqa: PLC0415

    if not is_promising(data):
        return b""
    compressor, sizes = zstandard.ZstdCompressor(level=_LEVEL), [0] * len(frames)
    for index, frame in enumerate(frames):
        compressed = compressor.compress(frame)
        if len(compressed) <= _RATIO_MAX * len(frame):
            frames[index], sizes[index] = compressed, len(compressed)
    return struct.pack(f"<{len(sizes)}H", *sizes) if any(sizes) else b""


def _decompress(compressed: Buffer, length: int) -> bytes:
    import zstandard  # noqa: PLC0415

    try:
        if zstandard.frame_content_size(compressed) == length:
            return zstandard.ZstdDecompressor().decompress(compressed)
    except zstandard.ZstdError as error:
        raise DecryptionFailed(f"a compressed frame was altered: {error}") from error
    raise DecryptionFailed("a compressed frame has the wrong length")


def _open(cipher: "AESGCM | None", number: int, frame: Buffer, target: memoryview) -> None:
    if cipher is None:
        target[:] = frame
        return
    try:
        cipher.decrypt_into(_NONCES[number], frame, None, target)
    except _invalid_tag():
        raise DecryptionFailed(f"frame {number} was altered: it does not authenticate") from None


def _invalid_tag() -> type[Exception]:
    from cryptography.exceptions import InvalidTag  # noqa: PLC0415

    return InvalidTag


def _cut(pieces: Sequence[Buffer], ends: Sequence[int]) -> Iterator[Buffer]:
    """Yield the frames that end at these offsets. Only a frame that spans pieces is copied."""
    following, piece, at = iter(pieces), memoryview(b""), 0
    for end in ends:
        wanted, at, parts = end - at, end, []
        while len(piece) < wanted:
            if piece:
                parts.append(piece)
            wanted, piece = wanted - len(piece), memoryview(next(following))
        yield b"".join((*parts, piece[:wanted])) if parts else piece[:wanted]
        piece = piece[wanted:]
