"""On-demand probing of offline bricks, before a decision is based on their absence.

Offline bricks are probed every second anyway, but in a rolling restart the next node stops as soon as the previous one
is back.
"""

from collections.abc import Collection, Iterable
from typing import Final, TypeAlias

import trio

from dwd.bricks.bricks import Bricks
from dwd.model.ids import BrickId
from dwd.runtime.pausable_timeout import allowing

# A dead machine does not even refuse connections. A write can use other bricks; a read cannot, and waits.
_WRITE_WAITS_S: Final = 1.0
_UnavailableBrick: TypeAlias = tuple[BrickId, int, bool]  # brick, its last appearance, and whether it is offline


async def seek(bricks: Bricks, numbers: Iterable[BrickId]) -> None:
    """Probe the given bricks concurrently; those that respond come online. `Bricks` applies the timeout."""
    async with trio.open_nursery() as nursery:
        for number in numbers:
            nursery.start_soon(bricks.inspect, number)


async def confirm(bricks: Bricks, *, but: Collection[BrickId] = ()) -> None:
    """Probe the online bricks before giving anything up in reliance on them; the last probe may be stale."""
    await seek(bricks, [number for number in bricks.online() if number not in but])


class RemoteBrickProber:
    """Reprobing of remote bricks for writes, so that not every write waits for a node that stays offline."""

    def __init__(self, bricks: Bricks) -> None:
        self._bricks = bricks
        self._sought: set[_UnavailableBrick] = set()
        self._seeking = trio.Lock()

    async def seek(self, failed: set[BrickId]) -> None:
        """Probe the offline remote bricks if one has gone offline or is newly in `failed` since the last call."""
        if self._lacking(failed) <= self._sought:
            return
        async with self._seeking:
            lacking = self._lacking(failed)
            if not lacking <= self._sought:
                async with allowing(_WRITE_WAITS_S):
                    await seek(self._bricks, [number for number, _, is_away in lacking if is_away])
                self._sought = lacking

    def _lacking(self, failed: set[BrickId]) -> set[_UnavailableBrick]:
        """Return the offline or failed remote bricks. One that returned and failed again is a new entry."""
        bricks = self._bricks
        away = bricks.records().keys() - bricks.online().keys()
        return {(one, bricks.appearances(one), one in away) for one in away | failed if bricks.distance(one)}
