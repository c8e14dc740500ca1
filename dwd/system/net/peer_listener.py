"""The TCP listener for connections from other daemons.

Each connection performs its own TLS handshake (see TlsStream.secure()), and until then costs only its socket. When file
descriptors run out, the listener waits.

The newest connection is served first. All nodes of a large cluster dial a new or restarted voter at once. If it served
them in order of arrival, each client could time out just before its handshake completed, and join the queue again.
"""

import select
import socket
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from typing import Final

import trio

from dwd.system.net.tcp_listener import accept_from, listening_at
from dwd.system.net.tls_stream import TlsStream
from dwd.system.pki.credentials import Credentials

_WAITING_MAX: Final = 256  # then the oldest is closed


class TlsListener:
    """The `PeerListener` implementation, created by open_peer_listener."""

    def __init__(
        self, listening: trio.socket.SocketType, credentials: Credentials, *, divert: Callable[[int, int], None] | None
    ) -> None:
        self._listening = listening
        self._backlog = socket.fromfd(listening.fileno(), listening.family, listening.type)  # accepts without yielding
        self._backlog.settimeout(0)
        self._waiting: deque[tuple[socket.socket, str]] = deque()
        self._credentials = credentials
        self.divert: Final = divert  # as in TlsStream
        self.port: Final[int] = listening.getsockname()[1]

    async def accept(self) -> TlsStream:
        """Accept the next connection. Call secure() on it in its own task."""
        await trio.lowlevel.checkpoint()
        self._drain_backlog()
        while True:
            if not self._waiting:
                accepted, caller = await accept_from(self._listening)
                self._waiting.append((socket.socket(fileno=accepted.detach()), caller))
            plain, caller = self._waiting.pop()
            if _is_abandoned(plain):
                plain.close()
                continue
            try:
                stream = TlsStream(plain, self._credentials, caller, None)
            except OSError:
                plain.close()  # the client has already disconnected
            else:
                stream.divert = self.divert
                return stream

    def _drain_backlog(self) -> None:
        for _ in range(_WAITING_MAX):
            try:
                plain, address = self._backlog.accept()
            except OSError:
                return  # it is empty, or `accept_from` handles the error later
            self._waiting.append((plain, f"{address[0]} port {address[1]}"))
            if len(self._waiting) > _WAITING_MAX:
                self._waiting.popleft()[0].close()

    def close(self) -> None:
        """Close the connections that are still waiting."""
        self._backlog.close()
        while self._waiting:
            self._waiting.pop()[0].close()


def _is_abandoned(connection: socket.socket) -> bool:
    poll = select.poll()
    poll.register(connection, select.POLLRDHUP)
    return bool(poll.poll(0))


@asynccontextmanager
async def open_peer_listener(
    host: str, port: int, credentials: Credentials, divert: Callable[[int, int], None] | None = None
) -> AsyncIterator[TlsListener]:
    """Listen on the first address that `host` resolves to. Port 0 selects any free port.

    Raises:
        DataBusy: the address is already in use.
        BadConfig: the address does not belong to this machine.
    """
    async with listening_at(host, port) as listening:
        with closing(TlsListener(listening, credentials, divert=divert)) as listener:
            yield listener
