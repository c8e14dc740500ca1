"""Get a range piece by piece when rot keeps it from being had whole.

Rot takes single blocks, so more than m shards may be damaged while k are sound at every place. Halving finds the
pieces in a few tries for each damaged block, and ends at the first block that cannot be had.
"""

from collections.abc import Awaitable, Callable
from typing import TypeAlias, TypeVar

from dwd.codec.blocks import block_bytes
from dwd.model.errors import CorruptShard, DwError
from dwd.model.segment import Segment

_T = TypeVar("_T")
Problems: TypeAlias = list[DwError]  # why shards could not be read


async def in_halves(
    segment: Segment, span: range, attempt: Callable[[range], Awaitable[_T | None]], problems: Problems
) -> list[_T] | None:
    """What `attempt` gives for the parts of a span of shard bytes, in order; None: it gives nothing for some block.

    The whole span has failed already, with these `problems`: unless rot is among them, no part would fare better.
    """
    block = block_bytes(segment.protection.shard_length(segment.length))
    first, last = span.start // block, (span.stop - 1) // block
    if first >= last or not any(isinstance(problem, CorruptShard) for problem in problems):
        return None
    middle = (first + last + 1) // 2 * block
    pieces: list[_T] = []
    for half in (range(span.start, middle), range(middle, span.stop)):
        whole = await attempt(half)
        found = await in_halves(segment, half, attempt, problems) if whole is None else [whole]
        if found is None:
            return None
        pieces += found
    return pieces
