"""A TLS connection with as little between it and its owner as trio allows: the port PeerStream.

Rules: nothing here blocks the loop. Receiving gives way once; sending not at all while the socket takes it: what it
does not take waits in a queue, and one task sends it as there is room. The kernel ends a connection whose other end has
gone without a word: it asks in silence, and gives up after GONE_S, also on bytes that nobody has taken for as long.
"""

import socket
import ssl
from collections import deque
from contextlib import suppress
from typing import Final

import trio

from dwd.adapters.credentials import Credentials, trust_error
from dwd.codec.memory import Buffer
from dwd.model.errors import NotTrusted, Unreachable
from dwd.model.ids import NodeId, VolumeId
from dwd.model.units import KIB, MIB

SHAKE_S_MAX: Final = 10.0  # hang up: the other end does not get on with TLS
SEND_S_MAX: Final = 10.0  # hang up: the other end takes nothing of what it is sent
GONE_S: Final = 4  # a link that was cut and mended is dialled anew: TCP itself would wait for much longer
_PROBES: Final = 2
_RECORD_BYTES: Final = 16 * KIB  # of TLS: one call of OpenSSL takes or gives so much
_DRAINED_BYTES: Final = 4 * MIB


def tune(connection: socket.socket) -> None:
    """Send small frames at once, and notice when the other end is gone. Raises OSError."""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, GONE_S - _PROBES)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _PROBES)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, GONE_S * 1000)


class TlsStream:
    """One connection. Its owner bounds what it puts: see `waiting_bytes` and drained()."""

    def __init__(
        self, connection: socket.socket, credentials: Credentials, remote: str, dialled: NodeId | None
    ) -> None:
        """Take over a connected socket; to be secured. `dialled`: who ought to be there; None: it was accepted.

        Raises:
            OSError: the other end is gone already; the socket is still the caller's.
        """
        connection.getpeername()  # whether anybody is there: ssl asks, too, but then it has taken the socket already
        connection.setblocking(False)  # noqa: FBT003 - the name says it
        context = credentials.server if dialled is None else credentials.client
        self._seen: bytes | None = None  # the other end's certificate (DER)
        name = None if dialled is None else credentials.server_name
        self._socket = context.wrap_socket(
            connection, server_side=dialled is None, do_handshake_on_connect=False, server_hostname=name
        )
        self._credentials = credentials
        self._dialled = dialled
        self._queue: deque[memoryview] = deque()
        self._chunk = memoryview(b"")  # what OpenSSL has begun to send: it must be given the same again
        self._full = trio.Event()  # replaced when the queue is empty again
        self._drained = trio.Event()  # replaced each time somebody has to wait for it
        self.remote = remote
        self.certified: NodeId | None = None
        self.volume: VolumeId | None = None  # that the other end's certificate is for: another region's, or ours
        self.protocol = 0  # the version that both speak, once they are greeted
        self.waiting_bytes = 0

    async def secure(self) -> None:
        """Do the handshake. What fails leaves the connection to be closed.

        Raises:
            NotTrusted: the other end's certificate is not what it should be.
            Unreachable: it does not speak TLS, hangs up, or is too slow.
        """
        try:
            with trio.fail_after(SHAKE_S_MAX):
                tune(self._socket)
                await self._shake()
            found = self._credentials.peer_of(self._socket)
            self._seen = self._socket.getpeercert(binary_form=True)
            if self._dialled is not None:
                self._credentials.check_peer(self._socket, self._dialled)
        except OSError as error:
            distrust = trust_error(self.remote, error, self._credentials.server_name)
            raise distrust or Unreachable(f"{self.remote}: {error.strerror}") from error
        except trio.TooSlowError as error:
            raise Unreachable(f"{self.remote}: it has not answered for {SHAKE_S_MAX:.0f} s") from error
        except NotTrusted as refusal:
            raise NotTrusted(f"{self.remote}: {refusal}") from refusal
        if found is not None:
            self.certified, self.volume = found.node, found.volume

    @property
    def is_trusted(self) -> bool:
        """Whether the certificate that the other end has shown, if any, would be taken now, too."""
        return self._seen is None or self.volume is None or self._credentials.trusts(self._seen, self.volume)

    async def _shake(self) -> None:
        while True:
            try:
                self._socket.do_handshake()
            except ssl.SSLWantReadError:
                await trio.lowlevel.wait_readable(self._socket)
            except ssl.SSLWantWriteError:
                await trio.lowlevel.wait_writable(self._socket)
            else:
                return

    async def receive_into(self, space: memoryview) -> int:
        """Wait for bytes, and say how many came; 0 at the end. Raises OSError, trio.ClosedResourceError."""
        if self._socket.pending():
            await trio.lowlevel.checkpoint()
        else:
            await trio.lowlevel.wait_readable(self._socket)
        while True:
            try:
                count = self._socket.recv_into(space)
            except ssl.SSLWantReadError:
                await trio.lowlevel.wait_readable(self._socket)
            except ssl.SSLWantWriteError:
                await trio.lowlevel.wait_writable(self._socket)
            else:
                return self._receive_more(space, count) if count else 0

    def _receive_more(self, space: memoryview, count: int) -> int:
        """Take what has come already: a record of TLS is little to give way for."""
        while count % _RECORD_BYTES == 0 and count < len(space) and count < MIB:
            try:
                more = self._socket.recv_into(space[count:])
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
                break
            if not more:
                break  # the end: the next call finds it again
            count += more
        return count

    def put(self, *buffers: Buffer) -> None:
        """Queue what the next flush() is to send."""
        for buffer in buffers:
            if len(buffer):
                self._queue.append(memoryview(buffer))
                self.waiting_bytes += len(buffer)

    def flush(self) -> None:
        """Send what the socket takes now; run() sends the rest. Raises OSError."""
        if not self._full.is_set() and not self._send_now():
            self._full.set()

    async def run(self) -> None:
        """Send what had to wait. Returns when the connection is over."""
        while True:
            await self._full.wait()
            try:
                with trio.fail_after(SEND_S_MAX) as patience:
                    while not self._send_now():
                        if self.waiting_bytes <= _DRAINED_BYTES:
                            self._drained.set()
                        await trio.lowlevel.wait_writable(self._socket)
                        patience.deadline = trio.current_time() + SEND_S_MAX
            except (OSError, trio.ClosedResourceError, trio.TooSlowError):
                return
            self._full = trio.Event()
            self._drained.set()

    async def drained(self) -> None:
        """Wait until less than a few MiB wait to be sent."""
        while self.waiting_bytes > _DRAINED_BYTES:
            if self._drained.is_set():
                self._drained = trio.Event()
            await self._drained.wait()

    def _send_now(self) -> bool:
        """Send until all is sent (True) or the socket is full (False). Raises OSError."""
        while len(self._chunk) or self._next_chunk():
            try:
                sent = self._socket.send(self._chunk)
            except (ssl.SSLWantWriteError, ssl.SSLWantReadError):
                return False
            self.waiting_bytes -= sent
            self._chunk = self._chunk[sent:]
        return True

    def _next_chunk(self) -> bool:
        """Join what is small, so that a record of TLS and a system call carry as much as they can."""
        queue = self._queue
        if not queue:
            return False
        parts = [queue.popleft()]
        size = len(parts[0])
        while queue and size + len(queue[0]) <= _RECORD_BYTES:
            parts.append(queue.popleft())
            size += len(parts[-1])
        self._chunk = parts[0] if len(parts) == 1 else memoryview(b"".join(parts))
        return True

    def close(self) -> None:
        """Hang up; who waits gets ClosedResourceError."""
        if self._socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self._socket)
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)
            self._socket.close()
