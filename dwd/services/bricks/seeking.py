"""Look for bricks that count as away, before anything is decided for want of them.

They are looked for each second anyway. But in a rolling restart the next node goes as soon as the last one is back.
"""

from collections.abc import Iterable
from typing import Final

import trio

from dwd.model.ids import BrickId
from dwd.services.bricks.bricks import Bricks
from dwd.services.timing.allowance import allowing

_SEEK_S_MAX: Final = 1.0  # a machine that is gone does not even refuse


async def seek(bricks: Bricks, numbers: Iterable[BrickId]) -> None:
    """Look at these side by side; those that answer soon are online afterwards."""
    async with allowing(_SEEK_S_MAX), trio.open_nursery() as nursery:
        for number in numbers:
            nursery.start_soon(bricks.inspect, number)


class FarSeeker:
    """For writes, which must not each wait for a node that stays away."""

    def __init__(self, bricks: Bricks) -> None:
        self._bricks = bricks
        self._sought: set[tuple[BrickId, int]] = set()
        self._seeking = trio.Lock()

    async def seek(self, failed: set[BrickId]) -> None:
        """Look for those of other nodes that are away, if one has gone, or `failed`, since this was last done."""
        if self._lacking(failed) <= self._sought:
            return
        async with self._seeking:
            lacking = self._lacking(failed)
            if not lacking <= self._sought:
                await seek(self._bricks, [number for number, _ in lacking])
                self._sought = lacking

    def _lacking(self, failed: set[BrickId]) -> set[tuple[BrickId, int]]:
        """Each with its last appearance: one that came and went between two writes has gone anew."""
        bricks = self._bricks
        away = bricks.records().keys() - bricks.online().keys()
        return {(number, bricks.appearances(number)) for number in away | failed if bricks.distance(number)}
