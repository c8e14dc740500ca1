"""Brick space usage computed from segment records."""

from collections import Counter
from collections.abc import Iterable, Mapping

import attrs

from dwd.codec.shard_header import HEADER_BYTES
from dwd.model.ids import NO_BRICK, BrickId
from dwd.model.segment import Segment


@attrs.frozen
class BrickUsage:
    """Bytes of shard files on each brick."""

    by_brick: Mapping[BrickId, int]
    of_one: int  # usage of a brick that holds one shard of every segment


def shard_bytes(segment: Segment) -> int:
    """Return the size in bytes of each of the segment's shard files."""
    return HEADER_BYTES + segment.protection.shard_length(segment.stored_length)


def holdings(segments: Iterable[Segment]) -> BrickUsage:
    """Sum the shard bytes that the segments occupy on each brick."""
    held: Counter[BrickId] = Counter()
    of_one = 0
    for segment in segments:
        size = shard_bytes(segment)
        of_one += size
        for brick in segment.bricks:
            held[brick] += size
    held.pop(NO_BRICK, None)
    return BrickUsage(held, of_one)
