"""Fast path that reads the kernel's next request without parking in trio if it arrives promptly.

pyfuse3's loop parks before every request. It looks up `_wait_fuse_readable` in its module each time, so that function
can be replaced. A mount refuses to start if that no longer holds.

pyfuse3 starts a new worker, up to 99, for each request that it reads while no worker is in its own wait. Here one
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
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, TypeAlias

import pyfuse3
import trio

from dwfs.cache.spin_policy import SpinPolicy
from dwfs.client.fd_poller import KERNEL, NOTHING, REQUESTS, FdPoller, Ready
from dwfs.fuse._shim import take

RUN_S_MAX: Final = 0.0025  # longest time without a checkpoint
FUNCTION: Final = "_wait_fuse_readable"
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
        self._is_attended = False
        self._standing_by: list[trio.Event] = []
        self._answering: set[trio.lowlevel.Task] = set()  # workers that are handling a request
        self._called = 0  # followers woken but not yet run; at most one

    async def wait(self) -> bool:
        """Return True when a request can be read, or False when the loop should end."""
        if (request := take()) is not None:
            await self._serve(*request)
        if self._called and not self._is_attended and self._is_there():
            return True
        worker = trio.lowlevel.current_task()
        self._answering.discard(worker)
        while self._is_attended:
            await self._stand_by()
        self._is_attended = True
        try:
            if time.perf_counter() > self._checkpoint_at:
                await self._give_way()
            ready = self._watch.wait_busily(self._policy) or await self._wait_asleep()
            return ready is KERNEL or await self._wait_parked()
        finally:
            self._is_attended = False
            self._answering.add(worker)
            if not self._called and self._standing_by:
                self._called += 1
                self._standing_by.pop().set()

    def _is_there(self) -> bool:
        """Return whether the next request is already queued, as happens when its sender shares this core."""
        if self._watch.look() is not KERNEL:
            return False
        now = time.perf_counter()
        self._policy.hit(now)
        return now < self._checkpoint_at

    async def _stand_by(self) -> None:
        call = trio.Event()
        self._standing_by.append(call)
        await call.wait()
        self._called -= 1

    async def _give_way(self) -> None:
        await trio.lowlevel.checkpoint()
        self._checkpoint_at = time.perf_counter() + RUN_S_MAX

    async def _wait_asleep(self) -> Ready:
        if self._answering:
            return NOTHING  # a handler is waiting on tasks that wake each other, and sleeping would delay each step
        # Let runnable tasks go first: the kernel may be waiting for their work, such as flushing a full buffer. This
        # task may precede them in the first round, but all have run by the second.
        await self._give_way()
        await self._give_way()
        return self._watch.wait_asleep(self._policy)

    async def _wait_parked(self) -> bool:
        while await self._park():
            now = time.perf_counter()
            self._checkpoint_at = now + RUN_S_MAX
            self._policy.parked(now)
            if self._watch.look().kernel:
                return True
        return False


def install(watch: FdPoller, serve: ServeShimRequest) -> int | None:
    """Replace pyfuse3's wait and return the FUSE descriptor, or None if pyfuse3 cannot be patched.

    Call this after `pyfuse3.init`.
    """
    park = getattr(pyfuse3, FUNCTION, None)
    descriptor = _fuse_descriptor()
    if park is None or descriptor is None:
        return None
    watch.set_kernel(descriptor)
    setattr(pyfuse3, FUNCTION, RequestWait(park, watch, REQUESTS, serve).wait)
    return descriptor


def _fuse_descriptor() -> int | None:
    """Return the process's FUSE session descriptor, or None unless there is exactly one."""
    found = [int(entry.name) for entry in Path("/proc/self/fd").iterdir() if _link(entry) == _DEVICE]
    return found[0] if len(found) == 1 else None


def _link(entry: Path) -> str:
    try:
        return os.readlink(entry)
    except FileNotFoundError:
        return ""
