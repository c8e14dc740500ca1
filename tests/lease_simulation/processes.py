"""Processes and their sockets within one run of trio: they stand still, die, and hear of each other late."""

import math
import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any, Final, Self, cast
from unittest.mock import patch

import trio
from trio._core import _run
from trio._core._io_epoll import EpollIOManager

_PROCESS: Final[ContextVar["Process"]] = ContextVar("process")


class Process:
    """Tasks that stand still together, and end together."""

    def __init__(self) -> None:
        self.is_dead = False
        self.stands_until = 0.0
        self.held: list[trio.lowlevel.Task] = []  # that would run if it did not stand still
        self.ends: list[End] = []
        self._scope = trio.CancelScope()

    async def run(self, main: Callable[[], Awaitable[None]]) -> None:
        """Until it is killed."""
        _PROCESS.set(self)
        with self._scope:
            await main()

    async def stand_still(self, seconds: float) -> None:
        """SIGSTOP, and later SIGCONT: its clocks go on."""
        self.stands_until = max(self.stands_until, trio.current_time() + seconds)
        try:
            await trio.sleep(seconds)
        except trio.Cancelled:
            self._go_on()  # the run has failed, and ends only when all its tasks have
            raise
        if trio.current_time() >= self.stands_until:
            self._go_on()

    def kill(self) -> None:
        """SIGKILL: what its tasks do while they are cancelled reaches nobody."""
        self.is_dead = True
        for end in self.ends:
            end.close()
        self._scope.cancel()
        self._go_on()

    def _go_on(self) -> None:
        self.stands_until = 0.0
        held, self.held = self.held, []
        _run.GLOBAL_RUN_CONTEXT.runner.runq.extend(held)


class _Runnable(deque[trio.lowlevel.Task]):
    """Trio's queue of tasks that may run, but for those of a process that stands still."""

    def append(self, task: trio.lowlevel.Task) -> None:
        process = task.context.get(_PROCESS)
        if process is not None and process.stands_until and not process.is_dead:
            process.held.append(task)
        else:
            super().append(task)


class Clock(trio.abc.Clock):
    """Virtual time. Trio asks it how long to sleep only when no task can run: then it is that much later at once."""

    def __init__(self) -> None:
        self._now = 0.0

    def start_clock(self) -> None:
        runner = _run.GLOBAL_RUN_CONTEXT.runner
        runner.runq = _Runnable(runner.runq)
        runner.instruments = cast("Any", {})  # there are none, and trio's own kind of dict is slow to say so

    def current_time(self) -> float:
        return self._now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        if deadline < math.inf:
            self._now = max(self._now, deadline)
        return 0.0


class _Poller(EpollIOManager):
    """No socket is real: the kernel is asked only when trio has written to itself, as at the end of a run."""

    def get_events(self, timeout: float) -> list[tuple[int, int]]:
        return super().get_events(timeout) if _run.GLOBAL_RUN_CONTEXT.runner.entry_queue.size() else []


class _Alarm:
    """The sleep of one task. It stands among trio's deadlines itself: a cancel scope costs more than most steps."""

    def __init__(self) -> None:
        self._task: trio.lowlevel.Task | None = None
        self._registered_deadline = math.inf

    async def sleep_until(self, when: float) -> None:
        if when <= trio.current_time():
            await trio.lowlevel.checkpoint()
            return
        self._task = trio.lowlevel.current_task()
        if when < math.inf:
            self._registered_deadline = when
            _run.GLOBAL_RUN_CONTEXT.runner.deadlines.add(when, cast("Any", self))
        await trio.lowlevel.wait_task_rescheduled(self._abort)

    def _abort(self, _: object) -> trio.lowlevel.Abort:
        if self._registered_deadline < math.inf:
            _run.GLOBAL_RUN_CONTEXT.runner.deadlines.remove(self._registered_deadline, cast("Any", self))
        self._task, self._registered_deadline = None, math.inf
        return trio.lowlevel.Abort.SUCCEEDED

    def _cancel(self, _: object) -> None:
        """So trio says that the time has come."""
        self.ring()

    def ring(self) -> None:
        task = self._task
        if task is not None:
            self._abort(None)
            trio.lowlevel.reschedule(task)


async def _sleep(seconds: float) -> None:
    await _Alarm().sleep_until(trio.current_time() + seconds)


class Mailbox:
    """What one task of a process is to do, and when."""

    def __init__(self) -> None:
        self._due: list[tuple[float, Callable[[], None]]] = []
        self._alarm = _Alarm()

    def post(self, delay_s: float, action: Callable[[], None]) -> None:
        """Have it done so much later."""
        self._due.append((trio.current_time() + delay_s, action))
        self._alarm.ring()

    async def run(self) -> None:
        """For ever."""
        while True:
            await self._alarm.sleep_until(min((when for when, _ in self._due), default=math.inf))
            now = trio.current_time()
            due = [action for when, action in self._due if when <= now]
            self._due = [one for one in self._due if one[0] > now]
            for action in due:
                action()


class End:
    """One end of a stream, with what client and daemon use of a socket. It takes all that it is given."""

    def __init__(self, delay_s: Callable[[], float]) -> None:
        self.other = self
        self.deaf_until = 0.0  # what is sent to it comes no sooner
        self.is_closed = False
        self._delay_s = delay_s
        self._coming: deque[tuple[float, bytes]] = deque()  # empty bytes: the end of the stream
        self._alarm = _Alarm()
        self._is_closing = False

    @property
    def socket(self) -> Self:
        return self

    def detach(self) -> Self:
        return self

    def fileno(self) -> int:
        return -1 if self.is_closed else 0

    def setblocking(self, _: bool) -> None:
        pass

    def setsockopt(self, *_: int) -> None:
        pass

    def send(self, data: bytes | memoryview) -> int:
        return self.sendmsg((data,))

    def sendmsg(self, buffers: Sequence[bytes | memoryview]) -> int:
        if self.is_closed or self.other.is_closed:
            raise BrokenPipeError
        data = b"".join(buffers)
        self.other._arrive(data)
        return len(data)

    def _arrive(self, data: bytes) -> None:
        when = max(trio.current_time() + self._delay_s(), self.deaf_until)
        self._coming.append((when, data))
        self._alarm.ring()

    @property
    def is_readable(self) -> bool:
        return bool(self._coming) and self._coming[0][0] <= trio.current_time()

    @property
    def is_empty(self) -> bool:
        """What is sent on a real one is there at once, however late it is read."""
        return not self._coming

    def recv_into(self, space: memoryview) -> int:
        if not self.is_readable:
            raise BlockingIOError
        count = 0
        while self._coming and self._coming[0][0] <= trio.current_time() and (data := self._coming[0][1]):
            space[count : count + len(data)] = data
            count += len(data)
            self._coming.popleft()
        return count

    async def wait_readable(self) -> None:
        while True:
            await self._alarm.sleep_until(self._coming[0][0] if self._coming else math.inf)
            if self._is_closing:
                raise trio.ClosedResourceError
            if self.is_readable:
                return

    async def wait_writable(self) -> None:
        await trio.lowlevel.checkpoint()

    def notify_closing(self) -> None:
        self._is_closing = True
        self._alarm.ring()

    def cut(self) -> None:
        """The connection breaks: what is on its way is lost."""
        for end in (self, self.other):
            end._coming.clear()
            end._arrive(b"")

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self.other._arrive(b"")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def connected(delay_s: Callable[[], float]) -> tuple[End, End]:
    """Both ends of a new stream."""
    one, other = End(delay_s), End(delay_s)
    one.other, other.other = other, one
    return one, other


@contextmanager
def simulated(seed: int, clock: Clock, stamp: Callable[[], int]) -> Iterator[None]:
    """Within this, sockets are Ends, files are stamped by `stamp`, and the seed says which task runs first."""
    sockets = SimpleNamespace(socket=lambda fileno: fileno, SOL_SOCKET=0, SO_SNDBUF=0)
    replaced: dict[str, Any] = {
        "trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING": True,
        "trio._core._run._r": random.Random(seed),
        "trio._core._run.TheIOManager": _Poller,
        "trio.current_time": clock.current_time,
        "trio.sleep": _sleep,
        "trio.lowlevel.wait_readable": End.wait_readable,
        "trio.lowlevel.wait_writable": End.wait_writable,
        "trio.lowlevel.notify_closing": End.notify_closing,
        "dwd.net.channel.socket": sockets,
        "dwfs.engine.metadata_writeback.stamp": stamp,
        "dwfs.engine.files.stamp": stamp,
    }
    with ExitStack() as stack:
        for name, value in replaced.items():
            stack.enter_context(patch(name, value))
        yield
