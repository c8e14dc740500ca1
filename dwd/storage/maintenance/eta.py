"""Duration estimates for background work, from a budgeted, measured or assumed rate."""

from typing import Final, Literal

import attrs

from dwd.model.units import MIB
from dwd.storage.maintenance.healing import Healer
from dwd.storage.maintenance.throttle import BackgroundThrottle

_READ_FOR_WRITTEN: Final = 2  # lower bound: a copy reads what it writes, a reconstruction k times as much
_ASSUMED: Final = 100 * MIB  # bytes read and written per second when there is no limit and no measurement


@attrs.frozen
class Rate:
    """A rate in bytes read and written per second, and its source."""

    bytes_per_s: float
    source: Literal["budget", "measured", "assumed"]

    def seconds(self, touched: int) -> float:
        """Return the time needed to read and write `touched` bytes in total."""
        return touched / self.bytes_per_s


def rate(throttle: BackgroundThrottle, healer: Healer) -> Rate:
    """Return the rate to use for estimates."""
    budget = throttle.budget.bytes_per_s and throttle.budget.bytes_per_s / throttle.sharers()
    if budget:
        return Rate(budget, "budget")
    healing = healer.status()
    if healing.bytes_left and healing.bytes_per_s:
        return Rate(_READ_FOR_WRITTEN * healing.bytes_per_s, "measured")
    return Rate(float(_ASSUMED), "assumed")
