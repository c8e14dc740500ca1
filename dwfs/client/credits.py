"""The credits of one connection (dwd.wire.request_classes). A call whose class has none left waits in the mount.

A call keeps its credit until the reply arrives, even if it has been abandoned, because the daemon still holds it. The
calls of a class keep their order, and a change also stays behind earlier write-back.
"""

from collections import OrderedDict
from itertools import count
from typing import NamedTuple

from dwd.wire.request_classes import Balance, RequestClass, class_of
from dwfs.client.calls import Call
from dwfs.client.send_queue import SendQueue


class _Queued(NamedTuple):
    position: int  # among all classes
    call: Call
    size: int


class Credits:
    """The calls that a connection has sent or has yet to send. The methods raise OSError if it is lost."""

    def __init__(self, outbox: SendQueue) -> None:
        self._outbox = outbox
        self._balances = [Balance(request_class) for request_class in RequestClass]
        self._sent: dict[int, tuple[Balance, int]] = {}  # by correlation id, with their sizes
        self._queues: list[OrderedDict[int, _Queued]] = [OrderedDict() for _ in RequestClass]  # of outstanding calls
        self._positions = count()

    def send(self, call: Call) -> None:
        """Send a call once its class has credit. A renewal needs none, and overtakes the unsent calls."""
        request_class = class_of(call.request)
        if request_class is RequestClass.RENEWAL:
            self._outbox.send(call.buffers, is_urgent=True)
        elif call.correlation not in self._sent:
            balance, size = self._balances[request_class], sum(map(len, call.buffers))
            if balance.covers(size) and not any(self._queues):
                self._spend(balance, call, size)
            else:
                self._queues[request_class].setdefault(call.correlation, _Queued(next(self._positions), call, size))
                self._send_queued()

    def answered(self, correlation: int) -> None:
        """Pass on the credit of a call whose reply has arrived."""
        if (sent := self._sent.pop(correlation, None)) is not None:
            sent[0].release(sent[1])
            if any(self._queues):
                self._send_queued()

    def withdraw(self, call: Call) -> None:
        """Drop a call that is no longer outstanding, if it has not been sent."""
        if any(self._queues) and self._queues[class_of(call.request)].pop(call.correlation, None) is not None:
            self._send_queued()

    def _send_queued(self) -> None:
        write_back = self._queues[RequestClass.WRITE_BACK]
        for request_class, queue, balance in zip(RequestClass, self._queues, self._balances, strict=True):
            while queue and balance.covers((first := _first(queue)).size):
                if request_class is RequestClass.CHANGE and write_back and _first(write_back).position < first.position:
                    break
                queue.popitem(last=False)
                self._spend(balance, first.call, first.size)

    def _spend(self, balance: Balance, call: Call, size: int) -> None:
        balance.take(size)
        self._sent[call.correlation] = (balance, size)
        self._outbox.send(call.buffers)


def _first(queue: OrderedDict[int, _Queued]) -> _Queued:
    return next(iter(queue.values()))
