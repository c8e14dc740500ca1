"""Polling of the FUSE descriptor and the daemon socket outside trio.

Parking and waking a trio task takes longer than most requests. A caller that waits here spins briefly, then sleeps
briefly in poll(2), and must park if nothing has arrived. Both descriptors are polled, so input on one never waits for
the other.
"""

import select
import time
from typing import Final

import attrs

from dwfs.cache.spin_policy import SpinPolicy

SPIN_S: Final = 60e-6  # busy phase: longer than a program's gap between calls, or a daemon reply without disk I/O
SLEEP_MS: Final = 2  # sleep phase: trio's timers and threads are delayed meanwhile


@attrs.define
class RequestSpinPolicy(SpinPolicy):
    """The process-wide spin policy for kernel requests, which knows when the last request arrived.

    The threshold checked on every request is stored here too. The wait has just touched this object, and any other
    would cost a CPU cache miss (ADR 13).
    """

    plain_s: float = 0.0  # a faster request needs no work at its end; set by dwfs.client.tracing


REQUESTS: Final = RequestSpinPolicy()


@attrs.frozen
class Ready:
    """Which descriptors are readable."""

    kernel: bool
    daemon: bool


NOTHING: Final = Ready(kernel=False, daemon=False)
KERNEL: Final = Ready(kernel=True, daemon=False)
_DAEMON: Final = Ready(kernel=False, daemon=True)
_BOTH: Final = Ready(kernel=True, daemon=True)


class FdPoller:
    """Poller for the FUSE descriptor and the daemon socket."""

    def __init__(self) -> None:
        self._poll = select.poll()
        self._kernel: int | None = None
        self._daemons: dict[int, int] = {}  # by group

    def set_kernel(self, descriptor: int) -> None:
        """Register the FUSE session's descriptor."""
        self._kernel = descriptor
        self._poll.register(descriptor, select.POLLIN)

    def set_daemon(self, descriptor: int | None, group: int = 0) -> None:
        """Register the descriptor of the connection to a group, or remove it with None."""
        if group in self._daemons:
            self._poll.unregister(self._daemons.pop(group))
        if descriptor is not None:
            self._daemons[group] = descriptor
            self._poll.register(descriptor, select.POLLIN)

    @property
    def has_several_daemons(self) -> bool:
        """Whether `Ready.daemon` may refer to any of several connections."""
        return len(self._daemons) > 1

    @property
    def daemons(self) -> tuple[int, ...]:
        """The descriptors of the connections."""
        return tuple(self._daemons.values())

    def poll(self, timeout_ms: int = 0) -> Ready:
        """Return which descriptors are readable, waiting up to `timeout_ms`."""
        found = self._poll.poll(timeout_ms)
        if not found:
            return NOTHING
        if len(found) > 1:
            return (
                _BOTH
                if len(self._daemons) == 1 or any(descriptor == self._kernel for descriptor, _ in found)
                else _DAEMON
            )
        return KERNEL if found[0][0] == self._kernel else _DAEMON

    def wait(self, policy: SpinPolicy) -> Ready:
        """Wait briefly for input if the policy expects some; return NOTHING if none arrives."""
        return self.wait_busily(policy) or self.wait_asleep(policy)

    def wait_busily(self, policy: SpinPolicy) -> Ready | None:
        """Run the busy phase of a wait; return None if the caller should continue with `wait_asleep`."""
        if not policy.spins:
            return NOTHING
        if not policy.begin():
            return None
        ready = self._spin()
        if ready is NOTHING:
            return None
        policy.found_busily()
        policy.hit(time.perf_counter())
        return ready

    def wait_asleep(self, policy: SpinPolicy) -> Ready:
        """Run the sleep phase of a wait, for up to SLEEP_MS times the policy's sleep factor."""
        ready = self.poll(policy.sleep_factor * SLEEP_MS)
        if ready is NOTHING:
            policy.missed()
        else:
            policy.found_asleep()
            policy.hit(time.perf_counter())
        return ready

    def _spin(self) -> Ready:
        end = time.perf_counter() + SPIN_S
        ready = self.poll()
        while ready is NOTHING and time.perf_counter() < end:
            ready = self.poll()
        return ready
