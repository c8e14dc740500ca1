"""Bandwidth limits between regions (`dwd region limit`). The lower of the two sides' limits applies.

A request states the rate at which its reply may be sent, and the sender enforces both that rate and its own. The limit
therefore applies to the compressed bytes on the link. File data is queued. Commands and replies, which a writer may be
waiting for, bypass the queue, and their size is charged to the data that follows.
"""

from collections import defaultdict
from typing import Final

import attrs
import trio

from dwd.geo.core.throttle import Throttle
from dwd.model.region import RegionId
from dwd.model.schedule import rate_at
from dwd.ports import WallClock
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.state import State

RATE_MIN: Final = 256 * 1024  # refuse: at a lower rate, concurrent fetches would time out


@attrs.define(eq=False)
class _OutboundLink:
    throttle: Throttle = attrs.field(factory=Throttle)
    turn: trio.Lock = attrs.field(factory=trio.Lock)


@attrs.define(eq=False)
class BandwidthLimiter:
    """The outbound rate limiter of one node."""

    state: State
    clock: WallClock
    _sending: defaultdict[RegionId, _OutboundLink] = attrs.field(factory=lambda: defaultdict(_OutboundLink), init=False)

    def rate(self, region: RegionId) -> int:
        """Return this region's current limit for the link to `region`, in bytes per second (0: unlimited)."""
        record = region_rows.find_region(self.state, region)
        return 0 if record is None or not record.limits else rate_at(record.limits, self.clock.now_ns())

    async def hold(self, region: RegionId, asked: int, count: int, *, of_files: bool) -> None:
        """Wait until `count` bytes may be sent to a region that requested the rate `asked` (0: unlimited)."""
        sending = self._sending[region]
        if not of_files:
            rate = self._lesser(region, asked)
            if rate:
                sending.throttle.take(count, rate, trio.current_time())
                await trio.sleep(count / rate)
            return
        async with sending.turn:
            await trio.sleep(sending.throttle.take(count, self._lesser(region, asked), trio.current_time()))

    def _lesser(self, region: RegionId, asked: int) -> int:
        return min(filter(None, (self.rate(region), asked)), default=0)
