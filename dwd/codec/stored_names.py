"""The names of the files that hold a segment's bytes, on a brick and in the bucket cache."""

import xxhash

from dwd.model.ids import SegmentId, ShardIndex
from dwd.model.segment import Segment


def shard_file_name(segment: SegmentId, index: ShardIndex) -> str:
    """Return the path of a shard, relative to its brick's directory of shards."""
    return f"{segment % 256:02x}/{segment:016x}.{index}"


def cache_file_name(segment: Segment) -> str:
    """Return the name of a segment in the bucket cache."""
    return f"{segment.id:016x}-{segment.digest.hex()}"


def cache_seed(name: str) -> int:
    """Return the seed of a cached segment's checksums. Each block combines it with its offset."""
    return xxhash.xxh3_64_intdigest(name.encode())
