"""Both descriptors on which work arrives, the kernel's and the daemon's, looked at without trio.

Parking a task in trio and waking it costs more than most requests take. Whoever waits here instead
first spins for a moment, then sleeps in the kernel for a moment, and gives up: then it must park.
It looks at both descriptors, so that what one of them brings never waits for the other.
"""

import select
import time
from typing import Final

import attrs

from dwfs.cache.spinning import SpinPolicy

SPIN_S: Final = 60e-6  # busy: longer than a program takes between two calls, or the daemon for what needs no disk
SLEEP_MS: Final = 2  # asleep; what only trio knows of (timers, threads) waits so long at most


@attrs.define
class Requests(SpinPolicy):
    """Of the wait for the kernel, of which a process has one: it knows when the last request came.

    What is asked about every request lies here, too: the wait has just had this in hand, and any other object would
    have to be fetched from memory (ADR 19).
    """

    plain_s: float = 0.0  # one that takes less needs nothing at its end; set by dwfs.tracing


REQUESTS: Final = Requests()


@attrs.frozen
class Ready:
    """What can be read."""

    kernel: bool
    daemon: bool


NOTHING: Final = Ready(kernel=False, daemon=False)
KERNEL: Final = Ready(kernel=True, daemon=False)
_DAEMON: Final = Ready(kernel=False, daemon=True)
_BOTH: Final = Ready(kernel=True, daemon=True)


class Watch:
    """Looks at the kernel's and the daemon's descriptor."""

    def __init__(self) -> None:
        self._poll = select.poll()
        self._kernel: int | None = None
        self._daemon: int | None = None

    def set_kernel(self, descriptor: int) -> None:
        """The FUSE session's descriptor."""
        self._kernel = descriptor
        self._poll.register(descriptor, select.POLLIN)

    def set_daemon(self, descriptor: int | None) -> None:
        """The connection's descriptor, while there is one."""
        if self._daemon is not None:
            self._poll.unregister(self._daemon)
        self._daemon = descriptor
        if descriptor is not None:
            self._poll.register(descriptor, select.POLLIN)

    def look(self, timeout_ms: int = 0) -> Ready:
        """What can be read now, or within the time."""
        found = self._poll.poll(timeout_ms)
        if not found:
            return NOTHING
        if len(found) > 1:
            return _BOTH
        return KERNEL if found[0][0] == self._kernel else _DAEMON

    def wait(self, policy: SpinPolicy) -> Ready:
        """What comes next, if the policy thinks that it comes soon; nothing if it did not."""
        return self.wait_busily(policy) or self.wait_asleep(policy)

    def wait_busily(self, policy: SpinPolicy) -> Ready | None:
        """What comes at once; None: wait_asleep() is to follow."""
        if not policy.spins:
            return NOTHING
        if not policy.begin():
            return None
        ready = self._look_busily()
        if ready is NOTHING:
            return None
        policy.found_busily()
        policy.hit(time.perf_counter())
        return ready

    def wait_asleep(self, policy: SpinPolicy) -> Ready:
        """What comes soon."""
        ready = self.look(SLEEP_MS)
        if ready is NOTHING:
            policy.missed()
        else:
            policy.found_asleep()
            policy.hit(time.perf_counter())
        return ready

    def _look_busily(self) -> Ready:
        end = time.perf_counter() + SPIN_S
        ready = self.look()
        while ready is NOTHING and time.perf_counter() < end:
            ready = self.look()
        return ready
