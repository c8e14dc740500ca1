"""Look for bricks that count as away, before anything is decided for want of them.

They are looked for each second anyway. But in a rolling restart the next node goes as soon as the last one is back.
"""

from collections.abc import Collection, Iterable
from typing import Final, TypeAlias

import trio

from dwd.model.ids import BrickId
from dwd.services.bricks.bricks import Bricks
from dwd.services.timing.allowance import allowing

# A machine that is gone does not even refuse. A write has other bricks to go to; a read has none, and waits.
_WRITE_WAITS_S: Final = 1.0
_Lack: TypeAlias = tuple[BrickId, int, bool]  # its last appearance, and whether it counts as away


async def seek(bricks: Bricks, numbers: Iterable[BrickId]) -> None:
    """Look at these side by side; those that answer are online afterwards. Bricks bounds each look."""
    async with trio.open_nursery() as nursery:
        for number in numbers:
            nursery.start_soon(bricks.inspect, number)


async def confirm(bricks: Bricks, *, but: Collection[BrickId] = ()) -> None:
    """Look at those that count as here, before something is let go for their sake: the last look may be seconds old."""
    await seek(bricks, [number for number in bricks.online() if number not in but])


class FarSeeker:
    """For writes, which must not each wait for a node that stays away."""

    def __init__(self, bricks: Bricks) -> None:
        self._bricks = bricks
        self._sought: set[_Lack] = set()
        self._seeking = trio.Lock()

    async def seek(self, failed: set[BrickId]) -> None:
        """Look for those of other nodes that are away, if one has gone, or `failed`, since this was last done."""
        if self._lacking(failed) <= self._sought:
            return
        async with self._seeking:
            lacking = self._lacking(failed)
            if not lacking <= self._sought:
                async with allowing(_WRITE_WAITS_S):
                    await seek(self._bricks, [number for number, _, is_away in lacking if is_away])
                self._sought = lacking

    def _lacking(self, failed: set[BrickId]) -> set[_Lack]:
        """One that came and went between two writes has gone anew."""
        bricks = self._bricks
        away = bricks.records().keys() - bricks.online().keys()
        return {(one, bricks.appearances(one), one in away) for one in away | failed if bricks.distance(one)}
