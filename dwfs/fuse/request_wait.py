"""Fast path that reads the kernel's next request without parking in trio if it arrives promptly.

pyfuse3's loop parks before every request. It looks up `_wait_fuse_readable` in its module each time, so that function
can be replaced. A mount refuses to start if that no longer holds.

pyfuse3 starts a new worker, up to 180, for each request that it reads while no worker is in its own wait. Here one
worker polls the kernel and the others stand by (Leader/Followers: Schmidt et al., 2000). The worker that takes a
request makes one follower runnable, which takes over if the handler blocks and costs nothing until then. Followers are
woken in LIFO order, because a worker keeps a 1 MiB buffer once it has read a request.

To avoid starving other tasks, the wait ends when the daemon's socket is readable, and a checkpoint is forced after
RUN_S_MAX. The descriptor is always polled immediately before it is reported readable, because the kernel withdraws the
request of a killed process, and the read would then block.

A worker whose last request went to the shim instead of pyfuse3 serves that request before it waits (dwfs.fuse.shim).
"""

import os
import time
from collections import deque
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, TypeAlias

import pyfuse3
import trio

from dwfs.cache.spin_policy import SpinPolicy
from dwfs.client.fd_poller import KERNEL, NOTHING, REQUESTS, FdPoller, Ready
from dwfs.fuse._shim import repeat, take

RUN_S_MAX: Final = 0.0025  # longest time without a checkpoint
FUNCTION: Final = "_wait_fuse_readable"
_HELD_POLL_S: Final = 0.002
_DEVICE: Final = "/dev/fuse"

ServeShimRequest: TypeAlias = Callable[[str, int, tuple[int, ...]], Awaitable[None]]


class RequestWait:
    """Replacement for pyfuse3's wait for a kernel request."""

    def __init__(
        self, park: Callable[[], Awaitable[bool]], watch: FdPoller, policy: SpinPolicy, serve: ServeShimRequest
    ) -> None:
        self._serve = serve
        self._park = park
        self._watch = watch
        self._policy = policy
        self._checkpoint_at = 0.0
        self._has_leader = False
        self._followers: list[trio.Event] = []
        self._busy_workers: set[trio.lowlevel.Task] = set()  # workers that are handling a request
        self._woken = 0  # followers woken but not yet run; at most one
        self.repeated: deque[bytes] = deque()  # from an earlier worker or native threads; they precede the kernel's
        self._parked: trio.CancelScope | None = None
        self.native_reads: Callable[[], int] = int  # returns the number in progress
        self.must_hold: Callable[[], bool] | None = None  # while it returns True, requests stay in the kernel

    @property
    def is_busy(self) -> bool:
        """Whether any request is being handled, other than a wait for a lock."""
        return bool(self._busy_workers or self.repeated or self.native_reads())

    def repeat(self, request: bytes) -> None:
        """Have a request handled that native threads have given back."""
        self.repeated.append(request)
        if self._parked is not None:
            self._parked.cancel()

    def native_wait_rule(self) -> tuple[int, ...] | None:
        """Implement the rule of `divert_reads` in _shim.pyi. The calling worker counts as busy."""
        return None if len(self._busy_workers) > 1 or self.repeated or self.must_hold else self._watch.daemons

    def uninstall(self) -> None:
        """Give pyfuse3 its own wait again."""
        setattr(pyfuse3, FUNCTION, self._park)

    async def wait(self) -> bool:
        """Return True when a request can be read, or False when the loop should end."""
        if (request := take()) is not None:
            await self._serve(*request)
        is_diverted = self.repeated or self.must_hold
        if self._woken and not (self._has_leader or is_diverted) and self._is_request_queued():
            return True
        worker = trio.lowlevel.current_task()
        self._busy_workers.discard(worker)
        while self._has_leader:
            await self._wait_as_follower()
        self._has_leader = True
        try:
            if time.perf_counter() > self._checkpoint_at:
                await self._checkpoint()
            while not self.repeated:
                ready = self._watch.wait_busily(self._policy) or await self._wait_asleep()
                is_readable = ready is KERNEL or await self._wait_parked()
                if is_readable is None:
                    break
                if self.must_hold is None or not (is_readable and self.must_hold()):
                    return is_readable
                await trio.sleep(_HELD_POLL_S)
            repeat(self.repeated.popleft())
            return True
        finally:
            self._has_leader = False
            self._busy_workers.add(worker)
            if not self._woken and self._followers:
                self._woken += 1
                self._followers.pop().set()

    def _is_request_queued(self) -> bool:
        """Return whether the next request is already queued, as happens when its sender shares this core."""
        if self._watch.poll() is not KERNEL:
            return False
        now = time.perf_counter()
        self._policy.hit(now)
        return now < self._checkpoint_at

    async def _wait_as_follower(self) -> None:
        wakeup = trio.Event()
        self._followers.append(wakeup)
        await wakeup.wait()
        self._woken -= 1

    async def _checkpoint(self) -> None:
        await trio.lowlevel.checkpoint()
        self._checkpoint_at = time.perf_counter() + RUN_S_MAX

    async def _wait_asleep(self) -> Ready:
        if self._busy_workers:
            return NOTHING  # a handler is waiting on tasks that wake each other, and sleeping would delay each step
        # Let runnable tasks go first: the kernel may be waiting for their work, such as flushing a full buffer. This
        # task may precede them in the first round, but all have run by the second.
        await self._checkpoint()
        await self._checkpoint()
        return self._watch.wait_asleep(self._policy)

    async def _wait_parked(self) -> bool | None:
        """Return the result of `wait`, or None if there is a request to repeat."""
        if not self.repeated:
            with trio.CancelScope() as self._parked:
                return await self._park_until_readable()
        return None

    async def _park_until_readable(self) -> bool:
        while await self._park():
            now = time.perf_counter()
            self._checkpoint_at = now + RUN_S_MAX
            self._policy.parked(now)
            if self._watch.poll().kernel:
                return True
        return False


def install(watch: FdPoller, serve: ServeShimRequest) -> tuple[RequestWait, int] | None:
    """Replace pyfuse3's wait; return the new one and the FUSE descriptor, or None if pyfuse3 cannot be patched.

    Call this after `pyfuse3.init`.
    """
    park = getattr(pyfuse3, FUNCTION, None)
    descriptor = _fuse_descriptor()
    if park is None or descriptor is None:
        return None
    watch.set_kernel(descriptor)
    requests = RequestWait(park, watch, REQUESTS, serve)
    setattr(pyfuse3, FUNCTION, requests.wait)
    return requests, descriptor


def _fuse_descriptor() -> int | None:
    """Return the process's FUSE session descriptor, or None unless there is exactly one."""
    found = [int(entry.name) for entry in Path("/proc/self/fd").iterdir() if _link(entry) == _DEVICE]
    return found[0] if len(found) == 1 else None


def _link(entry: Path) -> str:
    try:
        return os.readlink(entry)
    except FileNotFoundError:
        return ""
