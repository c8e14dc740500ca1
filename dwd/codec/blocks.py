"""Block checksums. A block is the unit in which a shard's body is read and verified.

The block size is BLOCK_BYTES, doubled until the body has at most BLOCKS_MAX blocks.
"""

from collections.abc import Sequence

import xxhash

from dwd.codec.buffer_pool import Buffer
from dwd.model.errors import CorruptShard
from dwd.model.invariants import invariant
from dwd.model.limits import BLOCK_BYTES, BLOCKS_MAX
from dwd.model.units import div_ceil, round_up
from dwd.system.native._native import checksums as packed_checksums


def block_bytes(body_length: int) -> int:
    """Return the block size for a body of this length. The last block may be shorter."""
    length = BLOCK_BYTES
    while length * BLOCKS_MAX < body_length:
        length *= 2
    return length


def block_count(body_length: int) -> int:
    """Return the number of blocks in a body of this length."""
    return div_ceil(body_length, block_bytes(body_length))


def block_checksums(body: Buffer) -> tuple[int, ...]:
    """Return the xxh3_64 checksum of each block of a complete body."""
    return _checksums(body, block_bytes(len(body)))


def covering_blocks(offset: int, length: int, body_length: int) -> tuple[int, int]:
    """Return the start and end offsets of the whole blocks that cover [offset, offset+length)."""
    block = block_bytes(body_length)
    start = offset - offset % block
    return start, min(round_up(offset + length, block), body_length)


def verify_blocks(checksums: Sequence[int], start: int, data: Buffer, body_length: int) -> None:
    """Verify whole blocks, starting at byte `start` of the body.

    Raises:
        CorruptShard: a block is damaged; the message names the first such block.
    """
    invariant(start + len(data) <= body_length, "E8", (start, len(data), body_length))
    block = block_bytes(body_length)
    first, found = start // block, _checksums(data, block)
    if found == tuple(checksums[first : first + len(found)]):  # a single comparison: this runs on every read
        return
    for number, checksum in enumerate(found, first):
        if checksum != checksums[number]:
            raise CorruptShard(f"block {number} of the body does not match its checksum")


def checksum_of(data: Buffer) -> int:
    """Return the xxh3_64 checksum of file data. Other threads run meanwhile."""
    return _checksums(data, len(data))[0] if data else xxhash.xxh3_64_intdigest(data)


def _checksums(data: Buffer, block: int) -> tuple[int, ...]:
    return tuple(memoryview(packed_checksums(data, block)).cast("Q"))
