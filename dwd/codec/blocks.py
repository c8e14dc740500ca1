"""Checksums of a shard's blocks: the unit in which a body is read and verified.

A block has BLOCK_BYTES, doubled as often as it takes for a body to have no more than BLOCKS_MAX of them.
"""

import functools
from collections.abc import Sequence

import xxhash

from dwd.codec.memory import Buffer
from dwd.model.checks import invariant
from dwd.model.errors import CorruptShard
from dwd.model.limits import BLOCK_BYTES, BLOCKS_MAX
from dwd.model.units import div_ceil, round_up


def block_bytes(body_length: int) -> int:
    """The length of a body's blocks; the last may be shorter."""
    length = BLOCK_BYTES
    while length * BLOCKS_MAX < body_length:
        length *= 2
    return length


def block_count(body_length: int) -> int:
    """How many a body has."""
    return div_ceil(body_length, block_bytes(body_length))


def block_checksums(body: Buffer) -> tuple[int, ...]:
    """One xxh3_64 for each block of a whole body."""
    return _checksums(body, block_bytes(len(body)))


def covering_blocks(offset: int, length: int, body_length: int) -> tuple[int, int]:
    """Start and end, in bytes, of the whole blocks that hold [offset, offset+length) of a body."""
    block = block_bytes(body_length)
    start = offset - offset % block
    return start, min(round_up(offset + length, block), body_length)


def verify_blocks(checksums: Sequence[int], start: int, data: Buffer, body_length: int) -> None:
    """Check whole blocks that begin at byte `start` of the body.

    Raises:
        CorruptShard: naming the first block that is damaged.
    """
    invariant(start + len(data) <= body_length, "E8", (start, len(data), body_length))
    block = block_bytes(body_length)
    first, found = start // block, _checksums(data, block)
    if found == checksums[first : first + len(found)]:  # in one step, for every read comes by here
        return
    for number, checksum in enumerate(found, first):
        if checksum != checksums[number]:
            raise CorruptShard(f"block {number} of the body does not match its checksum")


def _checksums(data: Buffer, block: int) -> tuple[int, ...]:
    view = memoryview(data)
    return tuple(map(xxhash.xxh3_64_intdigest, map(view.__getitem__, _slices(block)[: div_ceil(len(view), block)])))


@functools.cache  # bounded: a block's length is a power of two
def _slices(block: int) -> "tuple[slice[int, int, None], ...]":
    """Made once: making them took a third as long as the checksums."""
    return tuple(slice(start, start + block) for start in range(0, BLOCKS_MAX * block, block))
