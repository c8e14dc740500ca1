"""The rate at which each user may run queries."""

import math
from typing import Final

from dwd.catalog.core.limits import QUERIES_PER_MINUTE
from dwd.model.errors import RateLimited

_MINUTE_S: Final = 60.0
_INTERVAL_S: Final = _MINUTE_S / QUERIES_PER_MINUTE


class RateLimit:
    """A token bucket for each user who has run a query within the last minute."""

    def __init__(self) -> None:
        self._full_at: dict[str, float] = {}

    def take(self, user: str, now: float) -> None:
        """Count a query. Raises RateLimited."""
        self._full_at = {name: time for name, time in self._full_at.items() if time > now}
        full_at = self._full_at.get(user, now) + _INTERVAL_S
        if (wait_s := full_at - now - _MINUTE_S) > 0:
            raise RateLimited(
                f"{user} has exceeded {QUERIES_PER_MINUTE} queries per minute; try again in {math.ceil(wait_s)} s"
            )
        self._full_at[user] = full_at
