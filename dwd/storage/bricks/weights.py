"""The default weights of new bricks, which follow their capacity."""

import logging
from collections.abc import Sequence
from typing import Final

import trio

from dwd.model.buckets import is_bucket
from dwd.model.errors import BrickFault
from dwd.model.ids import NodeId
from dwd.placement.capacity import capacity_weights
from dwd.ports import BrickSpace
from dwd.statemachine.schema.records import BrickRecord
from dwd.storage.bricks.bricks import Bricks
from dwd.system.runtime.concurrency import for_each

_NODES_MAX: Final = 3  # whose disks set the scale
_AT_ONCE: Final = 16
_MEASURE_S_MAX: Final = 5.0

log = logging.getLogger("dwd.maintenance")


async def default_weights(bricks: Bricks, node: NodeId, new: Sequence[BrickSpace]) -> list[float]:
    """Return the weights for new bricks of `node`, on the scale of the disks that the volume has."""
    disks = [record for record in bricks.records().values() if not is_bucket(record.id)]
    disks.sort(key=lambda record: (record.node != node, bricks.find(record.id) is None, record.id))
    nodes = list(dict.fromkeys(record.node for record in disks))[:_NODES_MAX]
    known: list[tuple[BrickSpace, float]] = []

    async def measure(record: BrickRecord) -> None:  # a node that is starting or dormant has no measurements
        if bricks.find(record.id) is None:
            await bricks.inspect(record.id)
        if (brick := bricks.find(record.id)) is not None:
            try:
                known.append((await trio.to_thread.run_sync(brick.space, abandon_on_cancel=True), record.weight))
            except BrickFault as fault:
                log.info("new bricks are weighed without brick %d: %s", record.id, fault)

    with trio.move_on_after(_MEASURE_S_MAX):
        await for_each([record for record in disks if record.node in nodes], _AT_ONCE, measure)
    if disks and not known:
        log.warning("no other brick responds, so the largest new brick gets weight 1; see `dwd brick weigh`")
    return capacity_weights(new, known)
