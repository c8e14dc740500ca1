"""A wire between regions, for tests: a TCP proxy that delays what passes, lets so much through, and can be cut."""

import contextlib
import select
import socket
import threading
import time
from collections import deque
from typing import Final

import attrs

_CHUNK: Final = 1 << 16
_QUEUE_S: Final = 0.05  # wait: no more is read while so much is before it


@attrs.define(eq=False)
class _Way:
    """One direction of a connection: what is on it, in order, and when it arrives."""

    source: socket.socket
    sink: socket.socket
    number: int  # of the direction
    waiting: deque[tuple[float, bytes]] = attrs.field(factory=deque)


@attrs.define(eq=False)
class Wire:
    """To one port of the loopback. `delay_s`: one way."""

    target: int
    delay_s: float = 0.0
    detour_s: float = 0.0  # more, of connections that are made from now on: their callers are farther away
    rate: int = 0  # bytes a second each way, of all connections; 0: no bound
    cut: bool = False  # connections break, and new ones do
    bytes: int = 0  # that have passed, both ways
    _listening: socket.socket = attrs.field(init=False)
    _pairs: list[tuple[socket.socket, socket.socket]] = attrs.field(factory=list, init=False)
    _ended: bool = attrs.field(default=False, init=False)
    _free_at: list[float] = attrs.field(
        factory=lambda: [0.0, 0.0], init=False
    )  # when all has left that was to go a way
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)

    def __attrs_post_init__(self) -> None:
        self._listening = socket.create_server(("127.0.0.1", 0))
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def port(self) -> int:
        """Where it is to be called."""
        port: int = self._listening.getsockname()[1]
        return port

    def sever(self) -> None:
        """Cut it."""
        self.cut = True
        self._break()

    def mend(self) -> None:
        """Let new connections pass again."""
        self.cut = False

    def end(self) -> None:
        """For good."""
        self._ended = True
        with contextlib.suppress(OSError):
            self._listening.shutdown(socket.SHUT_RDWR)
        self._listening.close()
        self._break()

    def _break(self) -> None:
        for pair in self._pairs:
            for one in pair:
                with contextlib.suppress(OSError):
                    one.shutdown(socket.SHUT_RDWR)
        self._pairs.clear()

    def _accept(self) -> None:
        while not self._ended:
            try:
                caller, _ = self._listening.accept()
            except OSError:
                return
            try:
                if self.cut:
                    raise ConnectionRefusedError
                called = socket.create_connection(("127.0.0.1", self.target), timeout=2)
            except OSError:
                caller.close()
                continue
            called.settimeout(None)
            for one in (caller, called):  # else a small message waits for the delayed ACK of the one before
                one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._pairs.append((caller, called))
            threading.Thread(target=self._pass_on, args=(caller, called), daemon=True).start()

    def _pass_on(self, caller: socket.socket, called: socket.socket) -> None:
        """Until either hangs up."""
        ways = {caller: _Way(caller, called, 0), called: _Way(called, caller, 1)}
        detour_s = self.detour_s
        with caller, called, contextlib.suppress(OSError, ValueError):
            while True:
                now, delay_s = time.monotonic(), self.delay_s + detour_s
                full = now + delay_s + _QUEUE_S
                sources = [one.source for one in ways.values() if not one.waiting or one.waiting[-1][0] < full]
                due = [one.waiting[0][0] for one in ways.values() if one.waiting]
                for source in select.select(sources, [], [], max(0.0, min(due) - now) if due else None)[0]:
                    data = source.recv(_CHUNK)
                    if not data:
                        return
                    self.bytes += len(data)
                    ways[source].waiting.append((self._leaves(ways[source].number, len(data)) + delay_s, data))
                for way in ways.values():
                    while way.waiting and way.waiting[0][0] <= time.monotonic():
                        way.sink.sendall(way.waiting.popleft()[1])

    def _leaves(self, way: int, count: int) -> float:
        """When so many bytes are through, behind all that went this way before."""
        with self._lock:
            seconds = count / self.rate if self.rate else 0.0
            self._free_at[way] = max(self._free_at[way], time.monotonic()) + seconds
            return self._free_at[way]
