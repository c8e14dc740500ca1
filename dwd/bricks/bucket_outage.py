"""Waiting for a bucket that is offline. Unlike a disk, it usually returns by itself, and nothing can replace it."""

from typing import Final

import trio

from dwd.bricks.bricks import Bricks
from dwd.bricks.conditions import Condition
from dwd.model.buckets import OUTAGE_WAIT_S
from dwd.model.ids import BrickId
from dwd.ports import Brick

_PROBE_S: Final = 1.0  # how long an operation waits for a probe once the outage has lasted longer


async def wait_for_bucket(bricks: Bricks, number: BrickId) -> Brick | None:
    """Return a bucket brick as soon as it is online, or None once it has been offline for OUTAGE_WAIT_S."""
    with trio.move_on_at(max(bricks.condition(number).since + OUTAGE_WAIT_S, trio.current_time() + _PROBE_S)):
        while number in bricks.records() and bricks.condition(number).condition in {
            Condition.MISSING,
            Condition.FAULTED,
        }:
            await bricks.changed.wait()
    return bricks.find(number)


async def wait_for_writable_bucket(bricks: Bricks) -> None:
    """Wait like `wait_for_bucket` if new data belongs in a bucket."""
    number = bricks.bucket
    if number is not None and bricks.find(number) is None and bricks.records()[number].standing.takes_new:
        await wait_for_bucket(bricks, number)
