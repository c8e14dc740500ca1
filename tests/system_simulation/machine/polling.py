"""`select.poll` and `select.epoll` for simulated descriptors."""

import errno
import select
from functools import partial

from tests.system_simulation.machine.scheduler import SCHEDULER, Waiters, sleep
from tests.system_simulation.machine.sockets import DESCRIPTORS, endpoint_of

_ALWAYS = select.POLLERR | select.POLLHUP
_PREEMPTION_CHANCE = 0.25  # a switch at every turn would cost more than it finds
_CALL_S = 20e-6  # a loop that polls without waiting must see time pass


def _number(file: object) -> int:
    return file if isinstance(file, int) else file.fileno()


class Poll:
    def __init__(self) -> None:
        self._masks: dict[int, int] = {}

    def register(self, file: object, mask: int = select.POLLIN | select.POLLOUT) -> None:
        self._masks[_number(file)] = mask

    def unregister(self, file: object) -> None:
        del self._masks[_number(file)]

    def _ready(self) -> list[tuple[int, int]]:
        found = (
            (number, DESCRIPTORS[number][1].events() & (mask | _ALWAYS) if number in DESCRIPTORS else select.POLLNVAL)
            for number, mask in self._masks.items()
        )
        return [(number, events) for number, events in found if events]

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        SCHEDULER.now += _CALL_S
        if (ready := self._ready()) or timeout_ms == 0:
            return ready
        waiters, endpoints = Waiters(), [endpoint_of(number) for number in self._masks]
        for endpoint in endpoints:
            endpoint.observers[waiters] = waiters.notify
        waiters.wait_until(self._ready, None if timeout_ms is None or timeout_ms < 0 else timeout_ms / 1000)
        for endpoint in endpoints:
            del endpoint.observers[waiters]
        return self._ready()


class Epoll:
    """Each turn of an event loop calls poll(), which is where time passes and other threads run."""

    def __init__(self) -> None:
        self._masks: dict[int, int] = {}
        self._changed: dict[int, None] = {}
        self._waiters = Waiters()

    def register(self, file: object, mask: int) -> None:
        number = _number(file)
        endpoint_of(number).observers[self, number] = partial(self._notify, number)
        self._masks[number], self._changed[number] = mask, None

    def modify(self, number: int, mask: int) -> None:
        if number not in self._masks or number not in DESCRIPTORS:
            raise OSError(errno.ENOENT, "the descriptor is not registered")
        self._masks[number], self._changed[number] = mask, None

    def unregister(self, number: int) -> None:
        endpoint_of(number).observers.pop((self, number), None)
        self._masks.pop(number, None)

    def close(self) -> None:
        self._masks.clear()

    def _notify(self, number: int) -> None:
        if self._masks.get(number):
            self._changed[number] = None
            self._waiters.notify()

    def _ready(self) -> list[tuple[int, int]]:
        ready = []
        for number in self._changed:
            mask = self._masks.get(number)
            if mask and number in DESCRIPTORS and (events := DESCRIPTORS[number][1].events() & (mask | _ALWAYS)):
                ready.append((number, events))
        self._changed = {number: None for number, _ in ready}
        return ready

    def poll(self, timeout_s: float, _limit: int) -> list[tuple[int, int]]:
        if timeout_s == 0 or self._ready():
            if SCHEDULER.random.random() < _PREEMPTION_CHANCE:
                sleep(SCHEDULER.latency())
        else:
            self._waiters.wait_until(self._ready, timeout_s + _CALL_S)
        ready = self._ready()
        for number, _ in ready:
            if self._masks[number] & select.EPOLLONESHOT:
                self._masks[number] = 0
        return ready


def install() -> None:
    select.poll, select.epoll = Poll, Epoll
