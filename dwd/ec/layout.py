"""Mapping of segment byte ranges to shards, for a systematic code with contiguous shards.

Shard i holds bytes [i*L, (i+1)*L) of the segment, so a small read touches one shard.
"""

import attrs

from dwd.model.ids import ShardIndex
from dwd.model.invariants import invariant


@attrs.frozen
class ShardRange:
    """Bytes [offset, offset+length) of one shard's body."""

    index: ShardIndex
    offset: int
    length: int


def shard_ranges(offset: int, length: int, shard_length: int) -> list[ShardRange]:
    """Return the shard ranges that hold bytes [offset, offset+length) of a segment, in segment order."""
    invariant(offset >= 0 and length >= 0, "E6", (offset, length))
    ranges = []
    end = offset + length
    while offset < end:
        index, start = divmod(offset, shard_length)
        piece = min(shard_length - start, end - offset)
        ranges.append(ShardRange(ShardIndex(index), start, piece))
        offset += piece
    return ranges
