"""Certificates and connected pairs for tests of data connections."""

import math
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

from dwd.model.ids import NodeId, VolumeId
from dwd.system.native._native import Connection, TlsContext
from dwd.system.net.group_sockets import PREAMBLE
from dwd.system.pki.certificates import CertificateAuthority, issue, make_authority, make_key, make_request

VOLUME = VolumeId(bytes(range(16)))
AUTHORITY = make_authority(VOLUME, time.time_ns())


def node_context(*, is_server: bool, issuer: CertificateAuthority = AUTHORITY, issued_ns: int = 0) -> TlsContext:
    """Return the context of a node that trusts only AUTHORITY."""
    key = make_key()
    certificate = issue(issuer, make_request(key), VOLUME, NodeId(1 if is_server else 2), issued_ns or time.time_ns())
    return TlsContext(AUTHORITY.certificate, certificate, key, is_server=is_server)


def accept(listener: socket.socket, context: TlsContext) -> Connection:
    """Accept one data connection and complete its handshake."""
    accepted, _ = listener.accept()
    accepted.recv(PREAMBLE.size, socket.MSG_WAITALL)
    connection = Connection.adopt(context, accepted.detach())
    connection.handshake(math.inf)
    return connection


@contextmanager
def connected(
    client: TlsContext | None = None, server: TlsContext | None = None
) -> Iterator[tuple[Connection, Connection]]:
    """Yield the client's and the server's end of a loopback connection."""
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        accepting = pool.submit(accept, listener, server or node_context(is_server=True))
        host, port = listener.getsockname()
        dialed = Connection.dial(client or node_context(is_server=False), host, port, math.inf)
        with closing(dialed), closing(accepting.result()) as accepted:
            yield dialed, accepted
