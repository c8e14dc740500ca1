"""Throttling of repair, shard moves and the scrub by the load of each disk that they use.

The operator's limits apply to the sum. A bucket, or a brick of an older release, reports no load; work on it yields to
this node's file I/O instead (`dwd.storage.maintenance.throttle`).
"""

import math
from collections.abc import Collection
from contextlib import suppress
from typing import Final

import trio

from dwd.model.errors import BrickFault
from dwd.model.ids import BrickId
from dwd.model.units import KIB
from dwd.storage.maintenance.core.disk_budget import DiskBudget
from dwd.storage.maintenance.throttle import BackgroundThrottle
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.concurrency import for_each

_SAMPLE_S: Final = 1.0
_SAMPLES_PER_S: Final = 50  # with more bricks, each is sampled less often
_SAMPLE_S_MAX: Final = 0.5  # then the disk keeps its previous rate
_STALE_SAMPLES: Final = 10  # after a pause of this many intervals, a disk is measured afresh
_OPERATION_BYTES: Final = 32 * KIB  # what a file system transfers for the smallest shard
_WAIT_S_MIN: Final = 0.001


class BrickThrottle:
    """The budgets of the disks. Bricks on one device share a budget."""

    def __init__(self, segments: Segments, total: BackgroundThrottle) -> None:
        self._segments = segments
        self.total: Final = total
        self._budgets: dict[int, DiskBudget] = {}  # by device
        self._devices: dict[BrickId, int] = {}
        self._asked_at: dict[BrickId, float] = {}
        self._due_at = -math.inf  # when the next repair must begin to meet the deadline

    @property
    def _interval_s(self) -> float:
        return max(_SAMPLE_S, len(self._devices) / _SAMPLES_PER_S)

    async def spend(
        self, bricks: Collection[BrickId], length: int, *, margin: int | None = None, parts: float = 1.0
    ) -> None:
        """Wait until `length` bytes may be transferred on each brick.

        `margin` is the redundancy of the segment that is being repaired, if any. The caller gets one of `parts` equal
        parts of the operator's limits.
        """
        is_urgent, least = margin is not None and margin <= 0, self.total.least_bytes_per_s
        has_deadline = margin is not None and least > 0
        while True:
            await self._sample(bricks)
            now, budgets = trio.current_time(), self._budgets_of(bricks)
            wait_s = max((budget.wait_s(now) for budget in budgets), default=0.0)
            wait_s = min(wait_s, self._due_at - now) if has_deadline else wait_s
            if is_urgent or wait_s < _WAIT_S_MIN:
                break
            await trio.sleep(min(wait_s, _SAMPLE_S))
        for budget in budgets:
            budget.charge(now, max(length, _OPERATION_BYTES))
        if has_deadline:
            self._due_at = now + len(bricks) * length / least
        yields = len(budgets) < len(bricks) and not is_urgent
        await self.total.spend(len(bricks) * length, len(bricks), yields=yields, parts=parts)

    def note_transferred(self, bricks: Collection[BrickId], length: int) -> None:
        """Record the end of the work for which `spend` was called."""
        for budget in self._budgets_of(bricks):
            budget.note_transferred(max(length, _OPERATION_BYTES))

    def wait_s(self, brick: BrickId) -> float:
        """Return the time until a brick's budget allows more work."""
        return max((budget.wait_s(trio.current_time()) for budget in self._budgets_of([brick])), default=0.0)

    def limited_disks(self) -> int:
        """Return the number of disks on which background work is yielding to clients."""
        recent = trio.current_time() - _STALE_SAMPLES * self._interval_s
        return sum(budget.bytes_per_s < math.inf and budget.sampled_at > recent for budget in self._budgets.values())

    def _budgets_of(self, bricks: Collection[BrickId]) -> list[DiskBudget]:
        return [self._budgets[self._devices[brick]] for brick in bricks if brick in self._devices]

    async def _sample(self, bricks: Collection[BrickId]) -> None:
        now = trio.current_time()
        if due := [brick for brick in bricks if now - self._asked_at.get(brick, -math.inf) >= self._interval_s]:
            self._asked_at |= dict.fromkeys(due, now)
            with trio.move_on_after(_SAMPLE_S_MAX):
                await for_each(due, len(due), self._sample_one)

    async def _sample_one(self, brick: BrickId) -> None:
        with suppress(BrickFault):  # the work itself reports it
            traffic, now = await self._segments.traffic(brick), trio.current_time()
            if traffic is None:
                self._devices.pop(brick, None)
                return
            self._devices[brick] = device = traffic.device or -brick
            budget = self._budgets.get(device)
            if budget is None or now - budget.sampled_at > _STALE_SAMPLES * self._interval_s:
                self._budgets[device] = DiskBudget(now, traffic.bytes)
            elif now - budget.sampled_at >= self._interval_s / 2:
                budget.sample(now, traffic.bytes)
