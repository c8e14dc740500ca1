"""Virtual time, and the threads, processes and hosts that run in it.

Every thread is a greenlet, and runs until it blocks. One queue of timed events decides what runs next, so a run depends
only on the seed. The scheduler is a singleton, because it stands behind functions such as `time.monotonic`.
"""

import gc
import heapq
import io
import math
import random
import sys
import traceback
from collections.abc import Callable
from functools import partial

import greenlet

EPOCH_NS = 1_800_000_000 * 10**9  # a correct wall clock at the start of a run
_FIRST_PID = 5_000_000  # above the kernel's limit, so that no real process has one of these ids
_COLLECTION_EVENTS = 100_000
_collect = gc.collect


class Host:
    """A machine, with its address and clocks."""

    def __init__(self, name: str, address: str, site: str = "") -> None:
        self.name, self.address, self.site = name, address, site
        self.booted_s = SCHEDULER.random.uniform(100, 100_000)  # before the run
        self.clock_rate = 1.0  # of its monotonic clocks
        self.wall_offset_ns = 0


class Waiters:
    """The threads that wait for one condition. Each checks the condition again when it wakes."""

    def __init__(self) -> None:
        self._threads: dict[Thread, None] = {}

    def notify(self) -> None:
        for thread in self._threads:
            thread.wake()

    def wait_until(self, condition: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Block until the condition holds, and return False on timeout."""
        if condition():
            return True
        thread = SCHEDULER.thread
        deadline = math.inf if timeout_s is None else SCHEDULER.now + timeout_s / thread.process.host.clock_rate
        self._threads[thread] = None
        while SCHEDULER.now < deadline:
            thread.block(deadline)
            if condition():
                del self._threads[thread]
                return True
        del self._threads[thread]
        return False


class Process:
    """Threads that are paused and killed together."""

    def __init__(self, host: Host, name: str, main: Callable[[], int | None]) -> None:
        self.host, self.name, self.pid = host, name, _FIRST_PID + len(SCHEDULER.processes)
        self.uid = 0  # as a mount sees it; also its group
        self.status: int | None = None  # negative after a signal
        self.crash = ""  # the traceback of an exception that a thread did not catch
        self.ended = Waiters()
        self.at_exit: list[Callable[[], None]] = []
        self.signal_handlers: dict[int, object] = {}
        self.stdin = -1  # a simulated descriptor
        self.globals = [(sys.__dict__, "stdout", io.StringIO()), (sys.__dict__, "stderr", io.StringIO())]
        self.globals += [(module, name, factory()) for module, name, factory in SCHEDULER.process_globals]
        self.is_paused = False
        self.resumed_at = 0.0
        self.held: list[Thread] = []  # would run but for the pause
        self.threads: dict[Thread, None] = {}  # kept after a kill, because freeing them would run their cleanup
        SCHEDULER.processes.append(self)
        Thread(self, lambda: self.exit(main() or 0))

    @property
    def stdout(self) -> str:
        return self.globals[0][2].getvalue()

    @property
    def stderr(self) -> str:
        return self.globals[1][2].getvalue()

    @property
    def is_running(self) -> bool:
        return self.status is None

    def exit(self, status: int) -> None:
        """End at once. No thread of the process runs again, not even its `finally` blocks."""
        if self.status is None:
            self.status = status
            for action in (*reversed(self.at_exit), *(partial(action, self) for action in SCHEDULER.at_exit)):
                action()
            self.ended.notify()
        if SCHEDULER.thread is not None and SCHEDULER.thread.process is self:
            SCHEDULER.hub.switch()

    def signal(self, number: int) -> None:
        handler = self.signal_handlers.get(number)
        if callable(handler):
            Thread(self, lambda: handler(number, None))
        elif not handler:  # SIG_DFL is 0
            self.exit(-number)

    def pause(self) -> None:
        """Stop as after SIGSTOP. Clocks run on, and the kernel still accepts connections and data."""
        self.is_paused = True

    def resume(self) -> None:
        self.is_paused, self.resumed_at, held, self.held = False, SCHEDULER.now, self.held, []
        for thread in held:
            SCHEDULER.after(SCHEDULER.latency(), thread.run)

    def wait(self, timeout_s: float | None = None) -> int | None:
        self.ended.wait_until(lambda: self.status is not None, timeout_s)
        return self.status


class Thread:
    def __init__(self, process: Process, function: Callable[[], object]) -> None:
        self.process, self._function = process, function
        self.number = SCHEDULER.next_number()
        self.locals: dict[int, dict] = {}
        self._hooks = (None, None)  # for asynchronous generators; the interpreter keeps them for each real thread
        self._greenlet = greenlet.greenlet(self._main, SCHEDULER.hub)
        self._wait = 0  # identifies the current wait, so that the timers of earlier ones do nothing
        process.threads[self] = None
        SCHEDULER.after(SCHEDULER.latency(), self.run)

    def _main(self) -> None:
        try:
            self._function()
        except SystemExit as request:
            self.process.exit(request.code or 0)
        except BaseException:  # noqa: BLE001 - the run fails with it
            self.process.crash = traceback.format_exc()
            self.process.exit(70)
        del self.process.threads[self]
        self._function = None

    def run(self) -> None:
        process = self.process
        if process.status is not None:
            return
        if process.is_paused:
            process.held.append(self)
            return
        if process is not SCHEDULER.process:
            SCHEDULER.process = process
            for module, name, value in process.globals:
                module[name] = value
        for index, local in enumerate(SCHEDULER.thread_locals):
            local.__dict__ = self.locals.setdefault(index, {})
        sys.set_asyncgen_hooks(*self._hooks)
        SCHEDULER.thread = self
        self._greenlet.switch()
        SCHEDULER.thread = None
        self._hooks = sys.get_asyncgen_hooks()

    def block(self, deadline: float) -> None:
        """Wait until wake() or the deadline."""
        self._wait = SCHEDULER.next_number()
        if deadline < math.inf:
            SCHEDULER.at(deadline, partial(self._time_out, self._wait))
        SCHEDULER.hub.switch()

    def _time_out(self, wait: int) -> None:
        if wait == self._wait:
            self._wait = 0
            self.run()

    def wake(self) -> None:
        if self._wait:
            self._wait = 0
            SCHEDULER.after(SCHEDULER.latency(), self.run)


class Scheduler:
    def __init__(self) -> None:
        self.now = 0.0
        self.random = random.Random(0)
        self.hub = greenlet.getcurrent()
        self.thread: Thread | None = None  # None while an event of the simulator runs
        self.process: Process | None = None  # that ran last
        self.processes: list[Process] = []
        self.process_globals: list[tuple[dict, str, Callable[[], object]]] = []  # each process gets its own value
        self.thread_locals: list[object] = []
        self.at_exit: list[Callable[[Process], None]] = []
        self.latency_s = 100e-6  # twice the usual time until a runnable thread runs
        self.stall_s = 0.0  # the most that one wakeup in a thousand takes instead, as on a loaded host
        self.events = 0
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._number = 0

    def next_number(self) -> int:
        self._number += 1
        return self._number

    def latency(self) -> float:
        draw = self.random.random()
        return draw * self.latency_s if draw > 0.001 else draw * 1000 * self.stall_s + 1e-6

    def at(self, when: float, action: Callable[[], None]) -> None:
        """Schedule an action, which must not block."""
        self._number += 1
        heapq.heappush(self._queue, (when, self._number, action))

    def after(self, delay_s: float, action: Callable[[], None]) -> None:
        self._number += 1
        heapq.heappush(self._queue, (self.now + delay_s, self._number, action))

    def run(self, process: Process) -> None:
        """Run until a process has ended. Finalizers have effects, so garbage is collected at fixed points."""
        queue, streams = self._queue, (sys.stdout, sys.stderr)
        gc.disable()
        while process.status is None:
            when, _, action = heapq.heappop(queue)
            self.now = max(self.now, when)
            action()
            self.events += 1
            if not self.events % _COLLECTION_EVENTS:
                _collect(1)
        sys.stdout, sys.stderr = streams


SCHEDULER = Scheduler()


def current_process() -> Process:
    return SCHEDULER.process


def now() -> float:
    """Return the true time since the start of the run."""
    return SCHEDULER.now


def sleep(seconds: float) -> None:
    """Block for this much true time."""
    SCHEDULER.thread.block(SCHEDULER.now + seconds)


def spawn(function: Callable[[], object]) -> Thread:
    """Start a thread in the current process."""
    return Thread(SCHEDULER.process, function)
