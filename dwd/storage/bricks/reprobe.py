"""On-demand probing of offline bricks, before a decision is based on their absence.

Offline bricks are probed periodically anyway, but in a rolling restart the next node stops as soon as the previous one
is back.
"""

from collections.abc import Collection, Iterable
from typing import Final, TypeAlias

import trio

from dwd.model.ids import BrickId
from dwd.storage.bricks.bricks import Bricks
from dwd.system.runtime.concurrency import for_each
from dwd.system.runtime.pausable_timeout import allowing

# A dead machine does not even refuse connections. A write can use other bricks; a read cannot, and waits.
_WRITE_WAITS_S: Final = 1.0
_PROBES_AT_ONCE: Final = 16
_FIRST_PROBES_S_MAX: Final = 20.0  # less than the timeout of a mount
_UnavailableBrick: TypeAlias = tuple[BrickId, int, bool]  # brick, its last appearance, and whether it is offline


async def seek(bricks: Bricks, brick_ids: Iterable[BrickId]) -> None:
    """Probe the given bricks concurrently; those that respond come online. `Bricks` applies the timeout."""
    turns = trio.Semaphore(_PROBES_AT_ONCE)

    async def inspect(brick_id: BrickId) -> None:
        async with turns:
            await bricks.inspect(brick_id)

    async with trio.open_nursery() as nursery:
        for brick_id in brick_ids:
            nursery.start_soon(inspect, brick_id)


async def probe_unseen(bricks: Bricks) -> None:
    """Probe a large cluster's bricks for the first time, which takes longer than a write waits for them.

    Until then, a starting process would write with a weaker protection, and report data as unreadable.
    """

    async def probe(brick_id: BrickId) -> None:
        if brick_id in bricks.watched() and not bricks.condition(brick_id).is_seen:
            await bricks.inspect(brick_id)

    if len(bricks.watched()) > _PROBES_AT_ONCE:
        with trio.move_on_after(_FIRST_PROBES_S_MAX):
            await for_each(list(bricks.watched()), _PROBES_AT_ONCE, probe)


async def confirm(bricks: Bricks, *, but: Collection[BrickId] = ()) -> None:
    """Probe the online bricks before giving anything up in reliance on them; the last probe may be stale."""
    await seek(bricks, [brick_id for brick_id in bricks.online() if brick_id not in but])


class RemoteBrickProber:
    """Reprobing of remote bricks for writes, so that not every write waits for a node that stays offline."""

    def __init__(self, bricks: Bricks) -> None:
        self._bricks = bricks
        self._probed: set[_UnavailableBrick] = set()
        self._probe_lock = trio.Lock()

    async def seek(self, failed: set[BrickId]) -> None:
        """Probe the offline remote bricks if one has gone offline or is newly in `failed` since the last call."""
        if self._bricks.probe_promptly():  # one may have returned unnoticed
            self._probed = set()
        if self._unavailable(failed) <= self._probed:
            return
        async with self._probe_lock:
            unavailable = self._unavailable(failed)
            if not unavailable <= self._probed:
                async with allowing(_WRITE_WAITS_S):
                    await seek(self._bricks, [brick_id for brick_id, _, is_offline in unavailable if is_offline])
                self._probed = unavailable

    def _unavailable(self, failed: set[BrickId]) -> set[_UnavailableBrick]:
        """Return the offline or failed remote bricks. One that returned and failed again is a new entry."""
        bricks = self._bricks
        offline = bricks.records().keys() - bricks.online().keys()
        return {
            (brick, bricks.appearances(brick), brick in offline) for brick in offline | failed if bricks.distance(brick)
        }
