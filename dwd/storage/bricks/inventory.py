"""Listing of the shards on a brick, in batches."""

from collections.abc import AsyncGenerator, Iterator
from itertools import islice
from typing import Final

import trio

from dwd.model.errors import BrickFault, DwError
from dwd.model.ids import SegmentId, ShardIndex
from dwd.ports import Brick, OnDisk
from dwd.system.runtime.pausable_timeout import allowing

_BATCH_SHARDS: Final = 512  # shards listed per worker thread call
_BATCH_TIMEOUT_S: Final = 30.0  # timeout per batch; a working disk needs less


async def shards_on(brick: Brick, directory: int = 0) -> AsyncGenerator[list[tuple[SegmentId, ShardIndex]], None]:
    """Yield the shard files of a brick in batches. Those of a disk come by directory, from the given one on.

    A caller that awaits between batches must close the generator. Raises BrickFault on failure or if the disk hangs.
    """
    listing = brick.list_shards_from(directory) if directory and isinstance(brick, OnDisk) else brick.list_shards()
    while batch := await _next_batch(brick, listing):
        yield batch


async def _next_batch(
    brick: Brick, listing: Iterator[tuple[SegmentId, ShardIndex]]
) -> list[tuple[SegmentId, ShardIndex]]:
    fault: DwError = BrickFault(f"brick {brick.id} timed out listing its shards after {_BATCH_TIMEOUT_S:.0f} s")
    async with allowing(_BATCH_TIMEOUT_S):
        try:
            return await trio.to_thread.run_sync(lambda: list(islice(listing, _BATCH_SHARDS)), abandon_on_cancel=True)
        except DwError as error:  # raising here would wrap it in an exception group
            fault = error
    raise fault
