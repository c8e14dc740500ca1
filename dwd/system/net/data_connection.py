"""A data connection to another daemon, with the interface of `BlockingConnection`."""

import errno
from collections.abc import Sequence
from time import monotonic
from typing import Final

from dwd.codec.buffer_pool import uncleared
from dwd.codec.frame import HEADER_BYTES, decode_header
from dwd.model.cluster import parse_address
from dwd.model.errors import BadRequest, NotTrusted, Unreachable
from dwd.model.ids import NodeId
from dwd.system.native._native import Connection
from dwd.system.native.frames import send_frame
from dwd.system.net.blocking_connection import CONNECT_S_MAX
from dwd.system.pki.credentials import Credentials, check_node

_DECLINED: Final = frozenset({errno.ECONNRESET, errno.EPIPE, errno.EKEYREJECTED, errno.EPROTO})


def is_declined(failure: Unreachable) -> bool:
    """Return whether the peer is running, but has not accepted a data connection."""
    return isinstance(failure.__cause__, OSError) and failure.__cause__.errno in _DECLINED


class DataConnection:
    """A native TLS connection for use in threads. Any failure closes it."""

    def __init__(self, address: str, where: str, credentials: Credentials, node: NodeId) -> None:
        """Connect to a node. `where` names it in error messages. Raises Unreachable, NotTrusted."""
        self.protocol = 0  # the negotiated protocol version, set after the hello
        self.supports = 0  # likewise, the newest cluster version that the peer supports
        self._where = where
        self._deadline = monotonic() + CONNECT_S_MAX
        endpoint = parse_address(address)
        try:
            self._connection = Connection.dial(credentials.data_client, endpoint.host, endpoint.port, self._deadline)
        except OSError as error:
            raise self._failure(error) from error
        try:
            check_node(credentials.data_peer(self._connection.peer_certificate()).node, node)
        except NotTrusted as refusal:
            self.close()
            raise NotTrusted(f"{where}: {refusal}") from refusal

    def _failure(self, error: OSError) -> Unreachable:
        return Unreachable(f"{self._where}: {'timed out' if isinstance(error, TimeoutError) else error.strerror}")

    @property
    def is_usable(self) -> bool:
        """Whether another request can be sent: nothing has failed and the peer has not disconnected."""
        return self._connection.is_quiet()

    def close(self) -> None:
        """Close the connection. Any operation waiting on it fails."""
        self._connection.close()

    def allow(self, within_s: float) -> None:
        """Set the deadline for subsequent operations to `within_s` seconds from now."""
        self._deadline = monotonic() + within_s

    def send(self, body: bytes, payload: Sequence[bytes | memoryview], within_s: float) -> None:
        """Send a request, allowing `within_s` seconds for it and its reply. Raises Unreachable."""
        self.allow(within_s)
        try:
            send_frame(self._connection, 0, body, payload, self._deadline)
        except OSError as error:
            raise self._failure(error) from error

    def receive(self, body_max: int, payload_max: int, into: memoryview | None = None) -> tuple[bytes, bytearray]:
        """See `BlockingConnection.receive`."""
        connection, deadline = self._connection, self._deadline
        try:
            _, body_length, length = decode_header(connection.receive(HEADER_BYTES, deadline), body_max, payload_max)
            body = connection.receive(body_length, deadline)
            if into is not None and len(into) == length:
                connection.receive_into(into, deadline)
                return body, bytearray()
            connection.receive_into(payload := uncleared(length), deadline)
        except OSError as error:
            raise self._failure(error) from error
        except BadRequest:
            self.close()
            raise
        return body, payload
