"""Take the kernel's next request without parking in trio, when it comes at once (DESIGN §5, first row).

pyfuse3's loop parks before every request. The loop looks `_wait_fuse_readable` up in its module each
time, so that function can be replaced; a test sees that this is still so, and without it the mount
works as pyfuse3 made it.

pyfuse3 starts another worker for each request that it reads while none is in its own wait, up to 99. So one worker
attends to the kernel and the others stand by (Leader/Followers: Schmidt et al., 2000). Who takes a request makes one of
them runnable: that one attends if the handler has to wait, and costs nothing until then. The last to stand by is the
first to be called, for a worker keeps a buffer of 1 MiB once it has read a request.

Rules: nothing else may starve: the wait ends when the daemon's socket has something, and after
RUN_S_MAX without a checkpoint there is one. Whoever says "readable" has looked just before, for
the kernel takes back the request of a process that is killed: reading then would block this one.
"""

import os
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import pyfuse3
import trio

from dwfs.cache.spinning import SpinPolicy
from dwfs.watch import KERNEL, NOTHING, REQUESTS, Ready, Watch

RUN_S_MAX: Final = 0.0025  # without a checkpoint
FUNCTION: Final = "_wait_fuse_readable"
_DEVICE: Final = "/dev/fuse"


class RequestWait:
    """Waits for a request of the kernel, in place of pyfuse3's own function."""

    def __init__(self, park: Callable[[], Awaitable[bool]], watch: Watch, policy: SpinPolicy) -> None:
        self._park = park
        self._watch = watch
        self._policy = policy
        self._checkpoint_at = 0.0
        self._is_attended = False
        self._standing_by: list[trio.Event] = []
        self._answering: set[trio.lowlevel.Task] = set()  # workers that have a request
        self._called = 0  # of those who stood by, and has not run yet: one at most

    async def wait(self) -> bool:
        """True when a request can be read, False when the loop is to end."""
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
        """Whether the next request came while the last was answered, as it does where its program has our core."""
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
            return NOTHING  # a handler waits for tasks that wake each other: each sleep of ours would come between
        # Whoever can run goes first: what the kernel waits for may be about to leave, as the bytes of a full buffer.
        # In the first turn we may come before them, in the second all have been.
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


def install(watch: Watch) -> int | None:
    """Replace pyfuse3's wait, after pyfuse3.init(): on which descriptor. None: this pyfuse3 cannot be helped so."""
    park = getattr(pyfuse3, FUNCTION, None)
    descriptor = _fuse_descriptor()
    if park is None or descriptor is None:
        return None
    watch.set_kernel(descriptor)
    setattr(pyfuse3, FUNCTION, RequestWait(park, watch, REQUESTS).wait)
    return descriptor


def _fuse_descriptor() -> int | None:
    """The one descriptor of this process that is a FUSE session."""
    found = [int(entry.name) for entry in Path("/proc/self/fd").iterdir() if _link(entry) == _DEVICE]
    return found[0] if len(found) == 1 else None


def _link(entry: Path) -> str:
    try:
        return os.readlink(entry)
    except FileNotFoundError:
        return ""
