"""A low-overhead TLS stream for trio: the `PeerStream` implementation.

Nothing here blocks the event loop. Receiving yields to the scheduler once. Sending does not yield while the socket
accepts data; the remainder is queued, and one task sends it as the socket becomes writable.

The kernel detects a peer that has vanished. It sends keepalive probes on an idle connection, and closes the connection
when probes or data have gone unacknowledged for GONE_S seconds.
"""

import errno
import socket
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import trio

from dwd.codec.buffer_pool import Buffer
from dwd.model.errors import NotTrusted, Unreachable
from dwd.model.ids import NodeId, VolumeId
from dwd.model.units import KIB, MIB
from dwd.system.net.group_sockets import PREAMBLE, PREAMBLE_MAGIC
from dwd.system.pki.credentials import Credentials, trust_error

SHAKE_S_MAX: Final = 10.0  # disconnect if the TLS handshake takes longer
SEND_S_MAX: Final = 10.0  # disconnect if the peer accepts no data for this long
GONE_S: Final = 4  # reconnect promptly after a network outage; TCP's own timeouts are much longer
_PROBES: Final = 2
_RECORD_BYTES: Final = 16 * KIB  # one TLS record, the most that one OpenSSL call sends or receives
_DRAINED_BYTES: Final = 4 * MIB


def tune(connection: socket.socket) -> None:
    """Disable Nagle's algorithm and enable dead peer detection. Raises OSError."""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, GONE_S - _PROBES)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _PROBES)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, GONE_S * 1000)


class TlsStream:
    """One TLS connection. The owner must limit how much it queues: see `waiting_bytes` and drained()."""

    def __init__(
        self, connection: socket.socket, credentials: Credentials, remote: str, dialled: NodeId | None
    ) -> None:
        """Take ownership of a connected socket. Call secure() next.

        `dialled` is the expected peer of an outgoing connection, or None for an incoming one.

        Raises:
            OSError: the peer has already disconnected. The caller still owns the socket.
        """
        connection.getpeername()  # fail early: ssl makes the same check, but only after taking over the socket
        connection.setblocking(False)  # noqa: FBT003
        context = credentials.server if dialled is None else credentials.client
        self._peer_certificate: bytes | None = None  # the peer's certificate (DER)
        name = None if dialled is None else credentials.server_name
        self._socket = context.wrap_socket(
            connection, server_side=dialled is None, do_handshake_on_connect=False, server_hostname=name
        )
        self._credentials = credentials
        self._dialled = dialled
        self._queue: deque[memoryview] = deque()
        self._chunk = memoryview(b"")  # a partly sent chunk: OpenSSL requires a retry with the same data
        self._full = trio.Event()  # replaced when the queue is empty again
        self._drained = trio.Event()  # replaced each time a task has to wait for it
        self.remote = remote
        self.certified: NodeId | None = None
        self.volume: VolumeId | None = None  # the volume in the peer's certificate: local, or a remote region's
        self.access_key: str | None = None  # set instead of those two for a mount certificate
        self.own_certificate = credentials.certificate  # DER
        self.protocol = 0  # the negotiated protocol version, set after the handshake
        self.supports = 0  # the newest cluster version of the dialed peer, from its handshake
        self.run_id = b""  # likewise, the id of its process
        self.waiting_bytes = 0
        self.on_drained: Callable[[], None] = lambda: None  # called each time the backlog has been sent
        self.divert: Callable[[int, int], None] | None = None  # passes a descriptor to a group; raises OSError

    async def secure(self) -> None:
        """Perform the TLS handshake. On failure, the caller must close the connection.

        Raises:
            NotTrusted: the peer's certificate is not acceptable.
            Unreachable: the peer does not speak TLS, disconnects, or times out.
        """
        try:
            with trio.fail_after(SHAKE_S_MAX):
                tune(self._socket)
                if self.divert is not None:
                    await self._divert_if_requested(self.divert)
                await self._handshake()
            self.access_key = self._credentials.access_key_of(self._socket)
            found = None if self.access_key else self._credentials.peer_of(self._socket)
            self._peer_certificate = self._socket.getpeercert(binary_form=True)
            if self._dialled is not None:
                self._credentials.check_peer(self._socket, self._dialled)
        except OSError as error:
            untrusted = trust_error(self.remote, error, self._credentials.server_name)
            raise untrusted or Unreachable(f"{self.remote}: {error.strerror}") from error
        except trio.TooSlowError as error:
            raise Unreachable(f"{self.remote}: the TLS handshake timed out after {SHAKE_S_MAX:.0f} s") from error
        except NotTrusted as refusal:
            raise NotTrusted(f"{self.remote}: {refusal}") from refusal
        if found is not None:
            self.certified, self.volume = found.node, found.volume

    @property
    def is_trusted(self) -> bool:
        """Whether the certificate that the peer presented, if any, is still trusted."""
        volume = self._credentials.volume if self.access_key else self.volume
        return (
            self._peer_certificate is None or volume is None or self._credentials.trusts(self._peer_certificate, volume)
        )

    async def _divert_if_requested(self, divert: Callable[[int, int], None]) -> None:
        """If the connection is for another group, pass it on and raise OSError. Nothing has been decrypted yet."""
        await trio.lowlevel.wait_readable(self._socket)
        if socket.socket.recv(self._socket, 1, socket.MSG_PEEK) != PREAMBLE_MAGIC[:1]:
            return
        preamble = socket.socket.recv(self._socket, PREAMBLE.size)  # it was sent in one piece
        trio.lowlevel.notify_closing(self._socket)
        with self._socket:  # no shutdown, which would end the connection for the other process too
            if len(preamble) == PREAMBLE.size and preamble.startswith(PREAMBLE_MAGIC):
                divert(PREAMBLE.unpack(preamble)[1], self._socket.fileno())
        raise ConnectionAbortedError(errno.ECONNABORTED, "the connection is for another group")

    async def _handshake(self) -> None:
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
        """Wait for data and return the byte count, 0 at end of stream. Raises OSError, trio.ClosedResourceError."""
        if self._socket.fileno() < 0:
            raise trio.ClosedResourceError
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
        """Read any further data that has already arrived.

        With one TLS record per turn of the event loop, a busy node would fall ever further behind its peer.
        """
        while count < len(space) and count < MIB:
            try:
                more = self._socket.recv_into(space[count:])
            except OSError:
                break  # nothing more has arrived, or the next call finds the connection closed
            if not more:
                break  # end of stream; the next call reports it
            count += more
        return count

    def put(self, *buffers: Buffer) -> None:
        """Queue data for the next flush()."""
        for buffer in buffers:
            if len(buffer):
                self._queue.append(memoryview(buffer))
                self.waiting_bytes += len(buffer)

    def flush(self) -> None:
        """Send as much as the socket accepts now; run() sends the rest. Raises OSError."""
        if not self._full.is_set() and not self._send_now():
            self._full.set()

    async def run(self) -> None:
        """Send queued data as the socket becomes writable. Returns when sending fails or times out."""
        while True:
            await self._full.wait()
            try:
                with trio.fail_after(SEND_S_MAX) as timeout:
                    while not self._send_now():
                        if self.waiting_bytes <= _DRAINED_BYTES:
                            self._drained.set()
                        await trio.lowlevel.wait_writable(self._socket)
                        timeout.deadline = trio.current_time() + SEND_S_MAX
            except (OSError, trio.ClosedResourceError, trio.TooSlowError):
                return
            self._full = trio.Event()
            self._drained.set()
            self.on_drained()

    async def drained(self) -> None:
        """Wait until no more than a few MiB remain to be sent."""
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
        """Take the next chunk, coalescing small buffers to fill each TLS record and system call."""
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
        """Close the connection. Waiting tasks get ClosedResourceError."""
        if self._socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self._socket)
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)
            self._socket.close()
