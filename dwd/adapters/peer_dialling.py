"""Call another daemon: connect, TLS, greeting. What comes back may be used at once."""

import os
import socket
from typing import Final

import attrs
import trio

from dwd.adapters.credentials import Credentials, trust_error
from dwd.adapters.tls_stream import TlsStream
from dwd.codec.frame import FrameReader, encode_header
from dwd.model.cluster import parse_address
from dwd.model.errors import BadConfig, BadRequest, Unreachable
from dwd.model.ids import NodeId
from dwd.model.units import KIB
from dwd.wire.failures import revived
from dwd.wire.peer_messages import (
    PEER_PROTOCOL_LEAST,
    PEER_PROTOCOL_MOST,
    PeerFailed,
    PeerHello,
    PeerWelcome,
    Purpose,
    decode_peer_reply,
    encode_peer,
)

CONNECT_S_MAX: Final = 2.0  # a way that was cut is found open again soon: TCP itself asks less and less often
DIAL_S_MAX: Final = 5.0  # all of it
_ANSWER_BYTES_MAX: Final = 16 * KIB


@attrs.frozen
class Whom:
    """Who is to be called, and where."""

    node: NodeId
    address: str

    def __str__(self) -> str:
        """As people are told; of another region any node will do, and has no number here."""
        return f"node {self.node} at {self.address}" if self.node else f"the node at {self.address}"


async def dial(whom: Whom, credentials: Credentials, purpose: Purpose) -> TlsStream:
    """A greeted connection.

    Raises:
        Unreachable: there is no connection, or no answer in time.
        NotTrusted: somebody else answers there.
        Refusal, Fault: the other daemon's, such as NotAMember and ProtocolMismatch.
    """
    where = str(whom)
    try:
        with trio.fail_after(DIAL_S_MAX):
            stream = _wrapped(await _connected(whom, where), credentials, where, whom.node)
            try:
                await stream.secure()
                stream.protocol = await _greet(stream, credentials, purpose)
            except BaseException:
                stream.close()
                raise
    except trio.TooSlowError as error:
        raise Unreachable(f"{where} has not answered for {DIAL_S_MAX:.0f} s") from error
    return stream


def hello(credentials: Credentials, purpose: Purpose) -> PeerHello:
    """What this node says first."""
    return PeerHello(PEER_PROTOCOL_LEAST, PEER_PROTOCOL_MOST, credentials.volume, credentials.node, purpose)


def check_welcome(body: bytes) -> int:
    """The version that both speak. Raises what the other daemon refused us for; BadRequest: it speaks another."""
    answer = decode_peer_reply(body)
    if isinstance(answer, PeerFailed):
        raise revived(answer)
    if not isinstance(answer, PeerWelcome):
        raise BadRequest(f"{type(answer).__name__} is no answer to a greeting")
    return answer.protocol


async def _connected(whom: Whom, where: str) -> socket.socket:
    try:
        address = parse_address(whom.address)
        with trio.fail_after(CONNECT_S_MAX):
            found = await trio.open_tcp_stream(address.host, address.port)
    except trio.TooSlowError as error:
        raise Unreachable(f"{where}: no answer to a connection for {CONNECT_S_MAX:.0f} s") from error
    except OSError as error:
        raise Unreachable(f"{where}: {_reason(error)}") from error
    except BadConfig as error:  # an older version has admitted it
        raise Unreachable(f"{where}: {error}") from error
    return socket.socket(fileno=found.socket.detach())


def _wrapped(connection: socket.socket, credentials: Credentials, where: str, node: NodeId) -> TlsStream:
    try:
        return TlsStream(connection, credentials, where, node)
    except OSError as error:
        connection.close()
        raise Unreachable(f"{where}: {error.strerror}") from error


def _reason(error: OSError) -> str:
    """Why the last of a name's addresses could not be reached; trio wraps what the system said."""
    cause: BaseException | None = error
    while isinstance(cause, BaseExceptionGroup) or (isinstance(cause, OSError) and cause.strerror is None):
        cause = cause.exceptions[-1] if isinstance(cause, BaseExceptionGroup) else cause.__cause__
    if not isinstance(cause, OSError):
        return str(error)
    if isinstance(cause, socket.gaierror) or cause.errno is None:
        return str(cause.strerror or cause)
    return os.strerror(cause.errno)  # the text that trio gave it has the address once more


async def _greet(stream: TlsStream, credentials: Credentials, purpose: Purpose) -> int:
    body = encode_peer(hello(credentials, purpose))
    reader = FrameReader(body_max=_ANSWER_BYTES_MAX, payload_max=0)
    try:
        stream.put(encode_header(0, len(body), 0) + body)
        stream.flush()
        while True:
            count = await stream.receive_into(reader.space())
            if not count:
                raise Unreachable(f"{stream.remote} hung up")
            answers = reader.received(count)
            if answers:
                return check_welcome(answers[0].body)
    except OSError as error:
        distrust = trust_error(stream.remote, error, credentials.server_name)
        raise distrust or Unreachable(f"{stream.remote}: {error.strerror}") from error
