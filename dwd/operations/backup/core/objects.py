"""The content-addressed objects of a backup: segments, chunks of metadata rows, and indexes that list both.

Everything decoded here comes from a target, and is checked against a digest and a length before it is used.
"""

import enum
import hmac
import struct
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple, TypeAlias

import msgspec
import xxhash
import zstandard
from blake3 import blake3

from dwd.codec.encryption import SALT_BYTES, SEAL_OVERHEAD, Sealer, SecretKey
from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import CorruptStore, DecryptionFailed
from dwd.model.limits import STORED_BYTES_MAX
from dwd.model.units import KIB, MIB

Row: TypeAlias = tuple[bytes, bytes]

_CHECKSUM_BYTES: Final = 8
OVERHEAD_BYTES: Final = 1 + _CHECKSUM_BYTES  # the most by which an object exceeds its content
CONTENT_BYTES_MAX: Final = STORED_BYTES_MAX + OVERHEAD_BYTES + SEAL_OVERHEAD
_PLAIN: Final = b"\0"
_COMPRESSED: Final = b"\1"
_CHUNK_BYTES: Final = 64 * KIB  # the mean size of a chunk of rows
_CHUNK_BYTES_MAX: Final = MIB
_INDEX_ENTRIES: Final = 256  # the mean length of an index
_INDEX_ENTRIES_MAX: Final = 4096
_ENTRY: Final = struct.Struct(">B32sI")
INDEX_BYTES_MAX: Final = _INDEX_ENTRIES_MAX * _ENTRY.size
_ROWS_PURPOSE: Final = "backup rows"
_SEGMENT_PURPOSE: Final = "backup segment"
_rows_decoder: Final = msgspec.msgpack.Decoder(list[Row])


class Kind(enum.IntEnum):
    """The type of an object's content."""

    ROWS = 1
    SEGMENT = 2
    INDEX = 3


class Entry(NamedTuple):
    """A reference to an object."""

    kind: Kind
    digest: bytes  # BLAKE3 of the content
    length: int  # of the content

    @classmethod
    def of(cls, kind: Kind, content: bytes) -> "Entry":
        """Return the reference to this content."""
        return cls(kind, blake3(content).digest(), len(content))

    @property
    def name(self) -> str:
        """The object's name within a target."""
        return object_name(self.digest)

    def encode(self) -> bytes:
        """Return the entry as it appears in an index, which is also its Merkle leaf."""
        return _ENTRY.pack(*self)


UNREADABLE: Final = Entry.of(Kind.SEGMENT, b"")  # stands for a segment that the volume could not supply


def object_name(digest: bytes) -> str:
    """Return the name of the object with this digest."""
    return f"objects/{digest[:1].hex()}/{digest.hex()}"


def encode_object(content: bytes) -> bytes:
    """Return the stored form of some content, compressed if that makes it smaller."""
    compressed = zstandard.ZstdCompressor(level=1).compress(content)
    method, body = (_COMPRESSED, compressed) if len(compressed) < len(content) else (_PLAIN, content)
    checksum = xxhash.xxh3_64(method)
    checksum.update(body)
    return b"".join((method, body, checksum.digest()))


def decode_object(entry: Entry, stored: bytes) -> bytes:
    """Return the verified content of an object. Raises CorruptStore."""
    view = memoryview(stored)
    if xxhash.xxh3_64_digest(view[:-_CHECKSUM_BYTES]) != stored[-_CHECKSUM_BYTES:]:
        raise CorruptStore(f"{entry.name} is damaged: it does not match its checksum")
    body = view[1:-_CHECKSUM_BYTES]
    try:
        if stored[:1] == _PLAIN:
            content = bytes(body)
        elif stored[:1] == _COMPRESSED and zstandard.frame_content_size(body) == entry.length:
            content = zstandard.ZstdDecompressor().decompress(body)
        else:
            raise CorruptStore(f"{entry.name} is damaged: it has the wrong encoding or length")
    except zstandard.ZstdError as error:
        raise CorruptStore(f"{entry.name} is damaged: {error}") from error
    if Entry.of(entry.kind, content) != entry:
        raise CorruptStore(f"{entry.name} is damaged: it does not match its digest")
    return content


def chunk_rows(rows: Iterable[Row]) -> Iterator[bytes]:
    """Encode ordered rows in chunks. A row's key and size decide whether a chunk ends, so changes stay local."""
    chunk: list[Row] = []
    size = 0
    for row in rows:
        if chunk and row[0][0] != chunk[0][0][0]:  # another table
            yield msgspec.msgpack.encode(chunk)
            chunk, size = [], 0
        chunk.append(row)
        length = len(row[0]) + len(row[1])
        size += length
        if xxhash.xxh3_64_intdigest(row[0]) % _CHUNK_BYTES < length or size >= _CHUNK_BYTES_MAX:
            yield msgspec.msgpack.encode(chunk)
            chunk, size = [], 0
    if chunk:
        yield msgspec.msgpack.encode(chunk)


def decode_rows(content: bytes) -> list[Row]:
    """Decode a chunk of rows. Raises CorruptStore."""
    try:
        return _rows_decoder.decode(content)
    except UNDECODABLE as error:
        raise CorruptStore(f"a metadata chunk of the backup cannot be decoded: {error}") from error


def seal_rows(key: SecretKey, chunk: bytes) -> bytes:
    """Compress and encrypt a chunk. The salt is a keyed hash, so an unchanged chunk is the same object again."""
    return _seal(key, _ROWS_PURPOSE, zstandard.ZstdCompressor(level=1).compress(chunk))


def _seal(key: SecretKey, purpose: str, message: bytes) -> bytes:
    salt = hmac.digest(key.derive("backup salt"), message, "sha256")[:SALT_BYTES]
    return Sealer(key, purpose, salt).seal(message)


def seal_segment(key: SecretKey, content: bytes) -> bytes:
    """Compress and encrypt a segment of an unencrypted volume, as seal_rows() does with a chunk."""
    return _seal(key, _SEGMENT_PURPOSE, encode_object(content))


def open_segment(key: SecretKey, plain: Entry, content: bytes) -> bytes:
    """Return what seal_segment() was given, which must match `plain`. Raises CorruptStore, DecryptionFailed."""
    return decode_object(plain, Sealer(key, _SEGMENT_PURPOSE, b"").open(content))


def open_rows(key: SecretKey, content: bytes) -> bytes:
    """Return the chunk that seal_rows() was given. Raises CorruptStore."""
    try:
        return zstandard.ZstdDecompressor().decompress(Sealer(key, _ROWS_PURPOSE, b"").open(content))
    except (DecryptionFailed, zstandard.ZstdError) as error:
        raise CorruptStore(f"a metadata chunk of the backup cannot be decrypted: {error}") from error


def ends_index(entry: Entry, count: int) -> bool:
    """Return whether an index ends with this entry, which is its `count`th."""
    return int.from_bytes(entry.digest[-2:]) % _INDEX_ENTRIES == 0 or count >= _INDEX_ENTRIES_MAX


def decode_index(content: bytes, *, of_indexes: bool = False) -> list[Entry]:
    """Decode an index. Raises CorruptStore."""
    if len(content) % _ENTRY.size:
        raise CorruptStore("an index of the backup ends within an entry")
    fields = list(_ENTRY.iter_unpack(content))
    kinds, limit = ({Kind.INDEX}, INDEX_BYTES_MAX) if of_indexes else ({Kind.ROWS, Kind.SEGMENT}, CONTENT_BYTES_MAX)
    if any(kind not in kinds or length > limit for kind, _, length in fields):
        raise CorruptStore("an index of the backup has an entry of unknown type or excessive length")
    return [Entry(Kind(kind), digest, length) for kind, digest, length in fields]
