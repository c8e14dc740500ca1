"""Outgoing connections to other daemons: TCP connect, TLS handshake and protocol handshake."""

import os
import socket
from typing import Final

import attrs
import trio

from dwd.codec.frame import FrameReader, encode_header
from dwd.model.cluster import parse_address
from dwd.model.cluster_version import BASELINE, NEWEST, check_supported
from dwd.model.errors import BadConfig, BadRequest, Unreachable
from dwd.model.ids import NodeId
from dwd.model.partition_ids import ROOT_GROUP
from dwd.model.units import KIB
from dwd.system.net.group_sockets import PREAMBLE, PREAMBLE_MAGIC
from dwd.system.net.tls_stream import TlsStream
from dwd.system.pki.credentials import Credentials, trust_error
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

CONNECT_S_MAX: Final = 2.0  # short, to notice a restored route quickly: TCP's own retries back off
DIAL_S_MAX: Final = 5.0  # for the connection and both handshakes together
REDIAL_S: Final = 5.0  # a command dials a peer for this long before it gives up the data of that peer
REDIAL_PAUSE_S: Final = 0.25
_REPLY_BYTES_MAX: Final = 16 * KIB


@attrs.frozen
class PeerEndpoint:
    """The node to connect to, and its address."""

    node: NodeId
    address: str
    group: int = ROOT_GROUP  # whose process on that node is to be reached

    def __str__(self) -> str:
        """Describe the peer for messages. The node ID is 0 when any node of a remote region will do."""
        return f"node {self.node} at {self.address}" if self.node else f"the node at {self.address}"


async def dial(peer: PeerEndpoint, credentials: Credentials, purpose: Purpose, version: int = BASELINE) -> TlsStream:
    """Connect to a peer and return the stream once both handshakes are complete.

    `version` is the cluster version that the peer must support.

    Raises:
        Unreachable: the connection failed or timed out.
        NotTrusted: the peer is not the expected node.
        Refusal, Fault: an error from the peer, such as NotAMember or ProtocolMismatch.
    """
    where = str(peer)
    try:
        with trio.fail_after(DIAL_S_MAX):
            stream = _wrapped(await _connected(peer, where), credentials, where, peer.node)
            try:
                await stream.secure()
                welcome = await _greet(stream, credentials, purpose)
                check_supported(where, welcome.supports, version)
                if credentials.histories is not None:
                    credentials.histories.check_peer(credentials.volume, welcome.node, welcome.history)
                stream.protocol, stream.supports, stream.run_id = welcome.protocol, welcome.supports, welcome.run
            except BaseException:
                stream.close()
                raise
    except trio.TooSlowError as error:
        raise Unreachable(f"{where} did not respond within {DIAL_S_MAX:.0f} s") from error
    return stream


def hello(credentials: Credentials, purpose: Purpose) -> PeerHello:
    """Build the handshake message that this node sends first."""
    run = credentials.run if purpose in {Purpose.RAFT, Purpose.CALLS} else b""
    history = None
    if credentials.histories is not None and purpose is Purpose.BRICKS:
        history = credentials.histories.for_bricks()
    elif credentials.histories is not None and purpose in {Purpose.RAFT, Purpose.CALLS, Purpose.REGION}:
        history = credentials.histories.own()
    return PeerHello(
        PEER_PROTOCOL_LEAST, PEER_PROTOCOL_MOST, credentials.volume, credentials.node, purpose, NEWEST, run, history
    )


def check_welcome(body: bytes) -> PeerWelcome:
    """Decode the handshake reply.

    Raises the peer's error if it refused the connection, or BadRequest if the reply is invalid.
    """
    reply = decode_peer_reply(body)
    if isinstance(reply, PeerFailed):
        raise revived(reply)
    if not isinstance(reply, PeerWelcome):
        raise BadRequest(f"{type(reply).__name__} is not a valid handshake reply")
    return reply


async def _connected(peer: PeerEndpoint, where: str) -> socket.socket:
    try:
        address = parse_address(peer.address)
        with trio.fail_after(CONNECT_S_MAX):
            found = await trio.open_tcp_stream(address.host, address.port)
            if peer.group != ROOT_GROUP:
                await _send_preamble(found, peer.group)
    except trio.TooSlowError as error:
        raise Unreachable(f"{where}: the connection timed out after {CONNECT_S_MAX:.0f} s") from error
    except OSError as error:
        raise Unreachable(f"{where}: {_reason(error)}") from error
    except BadConfig as error:  # an invalid address that an older version accepted
        raise Unreachable(f"{where}: {error}") from error
    return socket.socket(fileno=found.socket.detach())


async def _send_preamble(stream: trio.SocketStream, group: int) -> None:
    try:
        await stream.socket.send(PREAMBLE.pack(PREAMBLE_MAGIC, group))  # a new socket accepts this much
    except BaseException:
        stream.socket.close()
        raise


def _wrapped(connection: socket.socket, credentials: Credentials, where: str, node: NodeId) -> TlsStream:
    try:
        return TlsStream(connection, credentials, where, node)
    except OSError as error:
        connection.close()
        raise Unreachable(f"{where}: {error.strerror}") from error


def _reason(error: OSError) -> str:
    """Return the OS error text for the last address tried, unwrapping trio's exception groups."""
    cause: BaseException | None = error
    while isinstance(cause, BaseExceptionGroup) or (isinstance(cause, OSError) and cause.strerror is None):
        cause = cause.exceptions[-1] if isinstance(cause, BaseExceptionGroup) else cause.__cause__
    if not isinstance(cause, OSError):
        return str(error)
    if isinstance(cause, socket.gaierror) or cause.errno is None:
        return str(cause.strerror or cause)
    return os.strerror(cause.errno)  # trio's message would repeat the address


async def _greet(stream: TlsStream, credentials: Credentials, purpose: Purpose) -> PeerWelcome:
    body = encode_peer(hello(credentials, purpose))
    reader = FrameReader(body_max=_REPLY_BYTES_MAX, payload_max=0)
    try:
        stream.put(encode_header(0, len(body), 0) + body)
        stream.flush()
        while True:
            count = await stream.receive_into(reader.space())
            if not count:
                raise Unreachable(f"{stream.remote} closed the connection")
            frames = reader.received(count)
            if frames:
                return check_welcome(frames[0].body)
    except OSError as error:
        untrusted = trust_error(stream.remote, error, credentials.server_name)
        raise untrusted or Unreachable(f"{stream.remote}: {error.strerror}") from error
