"""The choice of a gateway for each request, for the threads of one process."""

import random
import threading
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager

from dwfs.sdk.selection import Policy, Selector


class Balancer:
    """A Selector with a lock, a clock and random numbers."""

    def __init__(self, policy: Policy, weights: Mapping[str, float]) -> None:
        self._selector = Selector(policy, weights)
        self._random = random.Random()  # noqa: S311  # leaves the application's sequence alone
        self._lock = threading.RLock()  # the garbage collector may close a download while its thread holds the lock
        self._selector.skip(self._random.randrange(len(weights)))  # short-lived clients must not all use the first

    @contextmanager
    def use(self, among: Collection[str]) -> Iterator[str]:
        """Choose one of these gateways, and count a connection to it until the block ends."""
        with self._lock:
            url = self._selector.choose(among, time.monotonic(), self._random.random())
            self._selector.count(url, 1)
        try:
            yield url
        finally:
            with self._lock:
                self._selector.count(url, -1)

    def answered(self, url: str, latency_s: float | None) -> None:
        """Record a response."""
        with self._lock:
            self._selector.answered(url, latency_s)

    def failed(self, url: str, lost_s: float = 0.0) -> None:
        """Record a failure that took `lost_s` to notice."""
        with self._lock:
            self._selector.failed(url, time.monotonic(), lost_s)
