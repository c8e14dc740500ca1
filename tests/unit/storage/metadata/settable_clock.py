"""A clock that the test sets."""

import attrs

from dwd.model.units import NS_PER_S

NOW = 1_000_000 * NS_PER_S


@attrs.define
class Clock:
    """A clock that returns the time it is set to."""

    now: int = NOW

    def now_ns(self) -> int:
        """Return the configured time."""
        return self.now
