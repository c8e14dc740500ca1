"""Blocking connection to another daemon, for use in threads: one request at a time, with timeouts.

Any failure other than an error reply from the peer closes the connection, because the state of the stream is then
unknown.
"""

import select
import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from time import monotonic
from typing import Final

from dwd.codec.frame import HEADER_BYTES, decode_header, encode_header
from dwd.model.cluster import parse_address
from dwd.model.errors import BadRequest, NotTrusted, Unreachable
from dwd.system.net.tls_stream import tune
from dwd.system.pki.credentials import trust_error

CONNECT_S_MAX: Final = 3.0  # a host that is down does not even refuse the connection
_SEND_JOIN_BYTES: Final = 16 * 1024  # the capacity of one TLS record


class BlockingConnection:
    """A blocking TLS connection. The first exchange on it must be the protocol handshake."""

    def __init__(
        self, address: str, where: str, context: ssl.SSLContext, check: Callable[[ssl.SSLSocket], object]
    ) -> None:
        """Connect to `address` and perform the TLS handshake.

        `where` names the peer in error messages. `check` must raise NotTrusted if the peer is not the expected one.

        Raises:
            Unreachable: the connection cannot be established.
            NotTrusted: the peer is not the expected one.
        """
        self._where = where
        endpoint = parse_address(address)
        try:
            plain = socket.create_connection((endpoint.host, endpoint.port), timeout=CONNECT_S_MAX)
            try:
                tune(plain)
                self._socket = context.wrap_socket(plain)
            except OSError:
                plain.close()
                raise
        except OSError as error:
            raise self._failure(error) from error
        try:
            check(self._socket)
        except NotTrusted as refusal:
            self.close()
            raise NotTrusted(f"{where}: {refusal}") from refusal
        self._deadline = 0.0
        self._is_open = True
        self.protocol = 0  # the negotiated protocol version, set after the handshake
        self.supports = 0  # likewise, the newest cluster version that the peer supports

    def _failure(self, error: OSError) -> Unreachable | NotTrusted:
        """Translate an OSError. The caller chains the original as the cause."""
        reason = "timed out" if isinstance(error, TimeoutError) else error.strerror or str(error)
        return trust_error(self._where, error) or Unreachable(f"{self._where}: {reason}")

    @property
    def is_usable(self) -> bool:
        """Whether another request can be sent: nothing has failed and the peer has not disconnected."""
        if not self._is_open:
            return False
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        return not poll.poll(0)

    def close(self) -> None:
        """Close the connection. Any operation waiting on it fails."""
        self._is_open = False
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()

    def allow(self, within_s: float) -> None:
        """Set the deadline for subsequent operations to `within_s` seconds from now."""
        self._deadline = monotonic() + within_s

    def send(self, body: bytes, payload: Sequence[bytes | memoryview], within_s: float) -> None:
        """Send a request, allowing `within_s` seconds for it and its reply. Raises Unreachable."""
        self.allow(within_s)
        length = sum(map(len, payload))
        first = encode_header(0, len(body), length) + body
        try:
            if length <= _SEND_JOIN_BYTES:
                self._send(b"".join((first, *payload)))
            else:
                for part in (first, *payload):
                    self._send(part)
        except OSError as error:
            self.close()
            raise self._failure(error) from error

    def _send(self, part: bytes | memoryview) -> None:
        with memoryview(part).cast("B") as view:
            sent = 0
            while sent < len(view):
                self._apply_deadline()
                sent += self._socket.send(view[sent:])

    def receive(self, body_max: int, payload_max: int, into: memoryview | None = None) -> tuple[bytes, bytearray]:
        """Receive a frame and return its body and payload.

        If `into` has exactly the payload's length, the payload is written there and the returned one is empty.

        Raises:
            Unreachable: the connection was lost or timed out.
            BadRequest: the received data is not a valid frame.
        """
        try:
            header = self._exactly(bytearray(HEADER_BYTES))
            _, body_length, payload_length = decode_header(header, body_max, payload_max)
            body = self._exactly(bytearray(body_length))
            if into is not None and len(into) == payload_length:
                self._fill(into)
                return bytes(body), bytearray()
            return bytes(body), self._exactly(bytearray(payload_length))
        except OSError as error:
            self.close()
            raise self._failure(error) from error
        except BadRequest:
            self.close()
            raise

    def _exactly(self, buffer: bytearray) -> bytearray:
        with memoryview(buffer) as view:
            self._fill(view)
        return buffer

    def _fill(self, view: memoryview) -> None:
        filled = 0
        while filled < len(view):
            self._apply_deadline()
            count = self._socket.recv_into(view[filled:])
            if not count:
                raise ConnectionResetError(0, "connection closed by the peer")
            filled += count

    def _apply_deadline(self) -> None:
        left = self._deadline - monotonic()
        if left <= 0:
            raise TimeoutError
        self._socket.settimeout(left)
