"""The online build of the brick index, and its totals for tasks of the event loop."""

from collections.abc import Callable
from typing import Final

import trio

from dwd.model.cluster_version import BRICK_INDEX
from dwd.statemachine.cluster.holdings import Holdings, count_into, is_indexed
from dwd.statemachine.schema.brick_index import COMPLETE
from dwd.statemachine.schema.repair_commands import IndexSegments
from dwd.statemachine.schema.state import State
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_periodic
from dwd.system.runtime.time_slicing import TimeSlicer

SMALL_SEGMENTS: Final = 8192  # up to this many, examining every segment takes about a second
_POLL_S: Final = 5.0  # for the cluster version


async def count_holdings(state: State) -> Holdings:
    """Return what the bricks hold. It takes a scan only of the segments that are not indexed."""
    holdings, slicer = Holdings(), TimeSlicer()
    for _ in count_into(holdings, state):
        await slicer.pause()
    return holdings


def is_small(holdings: Holdings) -> bool:
    """Return whether a task may examine all segments while others wait for it."""
    return holdings.total.segments <= SMALL_SEGMENTS


def is_being_indexed(state: State) -> bool:
    """Return whether the leader has segments to add to the index."""
    return state.version >= BRICK_INDEX and not is_indexed(state)


async def build_index(metadata: Metadata, on_built: Callable[[], None]) -> None:
    """Index the existing segments, with at most half of the log's time."""
    state = metadata.state
    while is_being_indexed(state) or 0 < state.brick_index.end < COMPLETE:
        began = trio.current_time()
        await metadata.perform(IndexSegments())
        await metadata.catch_up()
        await trio.sleep(trio.current_time() - began)
        if state.brick_index.end == COMPLETE:
            on_built()


async def run_indexing(metadata: Metadata, on_built: Callable[[], None]) -> None:
    """Build the index once the cluster version allows it. Runs on the leader."""
    await run_periodic("brick-index", _POLL_S, lambda: build_index(metadata, on_built), at_once=True)
