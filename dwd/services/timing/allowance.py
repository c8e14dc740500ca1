"""A time limit for others, which does not run while this process stands still.

A process that was stopped, frozen with its container, or moved with its machine wakes with all its deadlines past, and
its threads stood still with it. To blame the bricks then would weaken what is being written, and fail reads.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import attrs
import trio

_STEP_S: Final = 0.25  # a standstill of any length counts for so much


@attrs.define(eq=False)
class Allowance:
    """`seconds` may be changed; that takes effect within a step."""

    seconds: float
    scope: trio.CancelScope
    spent: float = 0.0


@asynccontextmanager
async def allowing(seconds: float, *, shield: bool = False) -> AsyncIterator[Allowance]:
    """As trio.move_on_after, in seconds in which the loop ran. It is a nursery: what the body raises is in a group."""
    with trio.CancelScope(shield=shield):
        allowance = Allowance(seconds, trio.CancelScope())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_count, allowance)
            with allowance.scope:
                yield allowance
            nursery.cancel_scope.cancel()


async def _count(allowance: Allowance) -> None:
    while (left := allowance.seconds - allowance.spent) > 0:
        await trio.sleep(min(_STEP_S, left))
        allowance.spent += _STEP_S
    allowance.scope.cancel()
