"""The shard header page: the shard's identity, coding parameters and block checksums.

Version 1 is a sealed page (dwd.codec.page) that holds the fields, the transform, padding, and finally a table of 256
block checksums. The transform is reserved and must be zero. The header describes the stored bytes; only the segment's
record says how they were compressed and encrypted.
"""

import struct
from typing import Final

import attrs

from dwd.codec.blocks import block_bytes, block_count
from dwd.codec.page import BODY_BYTES, PAGE_BYTES, seal, unseal
from dwd.model.errors import CorruptShard, FormatTooNew
from dwd.model.ids import SegmentId, ShardIndex, VolumeId
from dwd.model.invariants import invariant
from dwd.model.limits import BLOCKS_MAX, SHARDS_MAX, STORED_BYTES_MAX
from dwd.model.protection import Protection

HEADER_BYTES: Final = PAGE_BYTES

_MAGIC: Final = b"DWSHARD\0"
_VERSION: Final = 1
# volume, segment, shard index, k, m, stored length of the segment (what is cut into shards), its length before
# compression, shard length, block bytes, blake3 of the stored segment
_FIELDS: Final = struct.Struct("<16sQBBBxIIII32s")
# compression, encryption, key id, nonce, authentication tag, digest of the associated data bound to it
_TRANSFORM: Final = struct.Struct("<BB2x16s12s16s32s")
_NO_TRANSFORM: Final = bytes(_TRANSFORM.size)
_TABLE_OFFSET: Final = BODY_BYTES - 8 * BLOCKS_MAX

invariant(_FIELDS.size + _TRANSFORM.size <= _TABLE_OFFSET, "F2", "fields and table must fit in a page")


@attrs.frozen
class ShardHeader:
    """The decoded header of a shard."""

    volume: VolumeId
    segment: SegmentId
    index: ShardIndex
    protection: Protection
    segment_length: int
    digest: bytes  # blake3 of the segment: the same in all of its shards
    checksums: tuple[int, ...]  # one per block of the body

    @property
    def shard_length(self) -> int:
        """The length of the body in bytes."""
        return self.protection.shard_length(self.segment_length)


def encode_shard_header(header: ShardHeader) -> bytes:
    """Encode a shard header page."""
    invariant(len(header.checksums) == block_count(header.shard_length), "F4", len(header.checksums))
    fields = _FIELDS.pack(
        header.volume,
        header.segment,
        header.index,
        header.protection.k,
        header.protection.m,
        header.segment_length,
        header.segment_length,
        header.shard_length,
        block_bytes(header.shard_length),
        header.digest,
    )
    table = struct.pack(f"<{len(header.checksums)}Q", *header.checksums)
    return seal(_MAGIC, _VERSION, (fields + _NO_TRANSFORM).ljust(_TABLE_OFFSET, b"\0") + table)


def decode_shard_header(page: bytes) -> ShardHeader:
    """Decode and verify a shard header page.

    Raises:
        CorruptShard: the page is damaged, or its fields are inconsistent.
        FormatTooNew: it uses features that this version does not support.
    """
    body = unseal(page, _MAGIC, _VERSION, CorruptShard)
    volume, segment, index, k, m, length, _, shard_length, block, digest = _FIELDS.unpack_from(body)
    protection = Protection(k, m)
    if not (k >= 1 and index < protection.width <= SHARDS_MAX):
        raise CorruptShard(f"invalid header: shard {index} of {k}+{m}")
    if not (length <= STORED_BYTES_MAX and shard_length == protection.shard_length(length)):
        raise CorruptShard(f"invalid header: shards of {shard_length} bytes for a segment of {length} bytes in {k}+{m}")
    if block != block_bytes(shard_length):
        raise FormatTooNew(f"the shard has blocks of {block} bytes; this program expects {block_bytes(shard_length)}")
    header = ShardHeader(
        volume=VolumeId(volume),
        segment=SegmentId(segment),
        index=ShardIndex(index),
        protection=protection,
        segment_length=length,
        digest=digest,
        checksums=struct.unpack_from(f"<{block_count(shard_length)}Q", body, _TABLE_OFFSET),
    )
    if encode_shard_header(header) != page:
        raise FormatTooNew("the shard is compressed, encrypted, or has fields that this program does not support")
    return header
