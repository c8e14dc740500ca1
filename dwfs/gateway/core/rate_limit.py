"""Token buckets that limit the request rate of each client."""

from typing import Final

_CLIENTS_MAX: Final = 10_000  # the least recently active client is forgotten
_BURST_S: Final = 2.0


class RateLimit:
    """A limit of `per_s` requests per second for each key, with bursts of two seconds' worth."""

    def __init__(self, per_s: float) -> None:
        self.per_s = per_s
        self._burst = per_s * _BURST_S
        self._buckets: dict[str, tuple[float, float]] = {}  # tokens, and when they were counted

    def allows(self, key: str, now: float) -> bool:
        """Return whether a client may make a request."""
        return self._tokens(key, now) >= 1

    def count(self, key: str, now: float) -> None:
        """Count a request."""
        tokens = max(0.0, self._tokens(key, now) - 1)
        self._buckets.pop(key, None)
        self._buckets[key] = (tokens, now)
        if len(self._buckets) > _CLIENTS_MAX:
            del self._buckets[next(iter(self._buckets))]

    def _tokens(self, key: str, now: float) -> float:
        tokens, then = self._buckets.get(key, (self._burst, now))
        return min(self._burst, tokens + (now - then) * self.per_s)
