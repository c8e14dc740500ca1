"""The limits of a process's native reads, which scale with its cores, and their maintenance."""

from typing import Final

import trio

from dwd.system.native._native import PlaceReader
from dwd.system.runtime.cores import usable_cores

STALL_S: Final = 0.5  # a read that takes longer goes to the daemon, which can reconstruct the data
MAINTENANCE_S: Final = 5.0
_TIMEOUT_S: Final = 5.0
_IDLE_S: Final = 10.0  # then buffers are freed and connections closed
_READS_PER_CORE: Final = 8
_READS: Final = (32, 64)  # the least and the most at once; each has up to 2.5 MiB of buffers
_LANES: Final = 4  # that take up all reads, so three hung disks leave the others a full share


def reads_max() -> int:
    """Return how many reads may run at once."""
    return min(max(_READS_PER_CORE * usable_cores(), _READS[0]), _READS[1])


def new_reader() -> PlaceReader:
    """Return a reader. It has no threads, buffers or connections until it is used."""
    return PlaceReader(reads_max(), reads_max() // _LANES, STALL_S, _TIMEOUT_S)


async def maintain(reader: PlaceReader) -> None:
    """Free what is idle, and dial the nodes that were unreachable. Call this every MAINTENANCE_S."""
    await trio.to_thread.run_sync(reader.maintain, _IDLE_S, abandon_on_cancel=True)
