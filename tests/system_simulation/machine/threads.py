"""The `threading` module over simulated threads. Its conditions, events and semaphores build on this lock."""

import queue
import threading
from collections.abc import Callable

from tests.system_simulation.machine.scheduler import SCHEDULER, Waiters, spawn

_MAIN_THREAD = threading.get_ident()


class Lock:
    def __init__(self) -> None:
        self._is_free = True
        self._waiters = Waiters()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if not self._is_free and not (
            blocking and self._waiters.wait_until(lambda: self._is_free, None if timeout < 0 else timeout)
        ):
            return False
        self._is_free = False
        return True

    def release(self) -> None:
        if self._is_free:
            raise RuntimeError("release unlocked lock")
        self._is_free = True
        self._waiters.notify()

    def locked(self) -> bool:
        return not self._is_free

    def _at_fork_reinit(self) -> None:
        self.__init__()

    __enter__ = acquire

    def __exit__(self, *_: object) -> None:
        self.release()


class ReentrantLock(threading._PyRLock):
    __module__ = "_thread"  # trio checks this, because a real signal can interrupt the version in Python


class Thread:
    def __init__(
        self, *, target: Callable[..., object], args: tuple = (), name: str = "", daemon: bool = False
    ) -> None:
        self.name, self.daemon, self._target, self._arguments = name, daemon, target, args
        self._is_alive, self._ended = False, Waiters()

    def start(self) -> None:
        self._is_alive = True
        spawn(self._run)

    def _run(self) -> None:
        self._target(*self._arguments)
        self._is_alive = False
        self._ended.notify()

    def is_alive(self) -> bool:
        return self._is_alive

    def join(self, timeout: float | None = None) -> None:
        self._ended.wait_until(lambda: not self._is_alive, timeout)


class Local:
    """Thread-local attributes: the scheduler exchanges the instance's dictionary at each switch."""

    def __init__(self) -> None:
        SCHEDULER.thread_locals.append(self)


def _thread_number() -> int:
    return _MAIN_THREAD if SCHEDULER.thread is None else SCHEDULER.thread.number


def start_worker(function: Callable[[], object], deliver: Callable[[object], None], name: str | None = None) -> None:
    """Replace trio's cache of idle threads, which all processes would share."""
    import outcome

    spawn(lambda: deliver(outcome.capture(function)))


def install() -> None:
    threading.Lock = threading._allocate_lock = Lock
    threading.RLock = ReentrantLock
    threading.Thread, threading.local, threading.get_ident = Thread, Local, _thread_number
    threading.current_thread = threading.main_thread
    queue.SimpleQueue = queue._PySimpleQueue
