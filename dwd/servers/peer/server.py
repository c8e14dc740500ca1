"""The peer server: authenticates each connection, then serves it according to its declared purpose.

Nothing is served before the hello, which must match the certificate. A removed node is refused whatever certificate it
presents, and a node not yet known here may send only Raft messages. A peer without a certificate may only join. A node
of another region is authenticated by that region's CA and may use only the region protocol. A client-only mount has
a greeting of its own, and its certificate is accepted for nothing else.

The number of connections, the number of unauthenticated connections, the handshake time and the frame size are all
limited. A malformed stream closes its connection and never stops the daemon.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from types import MappingProxyType
from typing import Final

import attrs
import trio

from dwd.model.cluster_version import NEWEST, check_supported
from dwd.model.errors import BadRequest, DwError, NotAMember, NotTrusted, Overloaded, Unreachable, VolumeMismatch
from dwd.model.identity import Identity
from dwd.model.ids import NodeId, VolumeId
from dwd.model.limits import PEER_BODY_BYTES_MAX, PEER_CONNECTIONS_MAX, PEER_STRANGERS_MAX
from dwd.model.log_history import HistoryCheck, LogHistory
from dwd.model.region import RegionId
from dwd.model.units import KIB
from dwd.ports import CertificateIssuer
from dwd.raft.types import Message
from dwd.security.audit.logins import LoginMonitor
from dwd.servers.peer.bricks import BrickServer
from dwd.servers.peer.calls import CallServices, PeerCallServer
from dwd.servers.peer.clones import CloneGuard
from dwd.servers.peer.data import DataServer, DataServices
from dwd.servers.peer.frames import PeerFrames
from dwd.servers.peer.geo import RegionCallServer, RegionServices
from dwd.servers.peer.ports import DataCredentials, PeerListener, PeerStream
from dwd.servers.peer.reads import TicketServer
from dwd.servers.peer.remote_mounts import RemoteMountServer
from dwd.system.net.connection_slots import ConnectionSlot, ConnectionSlots
from dwd.wire.brick_messages import BRICK_BODY_BYTES_MAX, IMAGE_BYTES_MAX
from dwd.wire.failures import failed
from dwd.wire.peer_messages import (
    AuthorityAnswer,
    AuthorityRequest,
    JoinAccepted,
    JoinRequest,
    PeerHello,
    PeerReply,
    PeerWelcome,
    Purpose,
    Renewed,
    RenewExpired,
    agreed_protocol,
    decode_hello,
    decode_peer_request,
    decode_raft,
    encode_peer,
)
from dwd.wire.region_messages import REGION_BODY_BYTES_MAX, JoinRegion, RegionAccepted
from dwd.wire.remote_mount import RemoteRequest, decode_remote_request

_log = logging.getLogger("dwd.gateways")

_GREETING_S_MAX: Final = 10.0  # handshake timeout, including TLS
_JOINING_S_MAX: Final = 120.0  # timeout for a join, measured from its hello
_JOINING_MAX: Final = 8  # a further join evicts an idle one, or is refused
_LOG_INTERVAL_S: Final = 60.0  # minimum interval between log lines for the same peer and error
_LOGGED_MAX: Final = 256  # entries in the log rate limiter, which is reset when full
_HELLO_BYTES_MAX: Final = 4 * KIB
_FRAME_BYTES_MAX: Final = MappingProxyType(  # body and payload
    {
        Purpose.RAFT: (PEER_BODY_BYTES_MAX, 0),
        Purpose.CALLS: (PEER_BODY_BYTES_MAX, 0),
        Purpose.BRICKS: (BRICK_BODY_BYTES_MAX, IMAGE_BYTES_MAX),
        Purpose.JOIN: (32 * KIB, 0),
        Purpose.REGION: (REGION_BODY_BYTES_MAX, 0),
        **dict.fromkeys((Purpose.GROUP_CONTROL, Purpose.GROUP_MOUNT, Purpose.GROUP_ADMIN), (0, 0)),  # read elsewhere
    }
)


@attrs.frozen
class PeerServices:
    """The services that a peer connection calls."""

    volume: VolumeId
    node: NodeId
    is_member: Callable[[NodeId], bool]  # the node has not been removed
    is_known: Callable[[NodeId], bool]  # the node may send more than Raft messages
    appeared: Callable[[NodeId], None]  # a member has connected, so it can be dialed
    receive_raft: Callable[[Sequence[Message]], None]  # all messages of one socket read
    join: Callable[[JoinRequest], Awaitable[JoinAccepted]]
    join_region: Callable[[JoinRegion], Awaitable[RegionAccepted]]
    regions: RegionServices
    issuer: CertificateIssuer
    calls: CallServices
    bricks: BrickServer
    version: Callable[[], int]  # the cluster version; other regions have their own
    mounts: Callable[[], RemoteMountServer]  # raises DwError if this node does not serve mounts
    renew: Callable[[RenewExpired], Renewed]  # raises DwError unless the certificate is that of a member
    clones: CloneGuard
    logins: LoginMonitor
    groups: Callable[[Purpose, PeerStream], Awaitable[None]]  # serves the purposes for groups
    histories: HistoryCheck
    credentials: DataCredentials
    tickets: TicketServer


@attrs.define(eq=False)
class _Connection:
    frames: PeerFrames
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    node: NodeId | None = None  # set after the handshake
    run: bytes = b""  # likewise
    slot: ConnectionSlot | None = None  # the slot of a joining peer


class PeerGateway:
    """The server for all inbound connections from other daemons."""

    def __init__(self, services: PeerServices) -> None:
        self._services = services
        self._unauthenticated: dict[_Connection, None] = {}  # still in the handshake, oldest first
        self._established: set[_Connection] = set()
        self._joining = ConnectionSlots(_JOINING_MAX)
        self._last_logged: dict[tuple[str, str], float] = {}  # when each refusal was last logged
        self.data: Final = DataServer(
            DataServices(
                services.credentials,
                self._admits_node,
                self._welcome_data,
                services.bricks,
                services.mounts,
                services.tickets,
            )
        )

    async def serve(self, listener: PeerListener) -> None:
        """Accept and serve connections until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                stream = await listener.accept()
                nursery.start_soon(self._serve_one, _Connection(PeerFrames(stream)))

    @property
    def connected(self) -> frozenset[NodeId]:
        """The nodes that have an inbound connection open."""
        return frozenset(connection.node for connection in self._established if connection.node) | self.data.connected

    def hang_up(self, node: NodeId) -> None:
        """Close all connections from a node that has been removed."""
        self.data.hang_up(node)
        for connection in self._established:
            if connection.node == node:
                connection.scope.cancel()

    def hang_up_distrusted(self) -> None:
        """Close all connections whose certificate was issued by a CA that is no longer trusted."""
        self.data.hang_up_distrusted()
        for connection in self._established:
            if not connection.frames.stream.is_trusted:
                connection.scope.cancel()

    async def _serve_one(self, connection: _Connection) -> None:
        self._unauthenticated[connection] = None
        if len(self._unauthenticated) > PEER_STRANGERS_MAX:
            next(iter(self._unauthenticated)).scope.cancel()
        try:
            with connection.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._send, connection)
                    await self._serve_stream(connection)
                    nursery.cancel_scope.cancel()
        finally:
            self._unauthenticated.pop(connection, None)
            self._established.discard(connection)
            if connection.slot is not None:
                connection.slot.leave()
            connection.frames.stream.close()

    async def _send(self, connection: _Connection) -> None:
        await connection.frames.stream.run()
        connection.scope.cancel()

    async def _serve_stream(self, connection: _Connection) -> None:
        frames = connection.frames
        hello = None
        with trio.move_on_after(_GREETING_S_MAX):
            hello = await self._greet(connection)
            if hello is None:
                await self._linger(frames)
        if hello is None:
            return
        if isinstance(hello, Identity):
            await self._services.mounts().serve(frames, hello, takes_uploads=True)
            return
        match hello.purpose:
            case Purpose.RAFT:
                await self._receive_raft(frames, hello.node)
            case Purpose.CALLS:
                await PeerCallServer(self._services.calls, self._services.issuer, frames, hello.node).run()
            case Purpose.BRICKS:
                await self._services.bricks.serve(frames)
            case Purpose.REGION:
                await self._serve_region(frames, hello)
            case Purpose.JOIN:
                with trio.move_on_after(_JOINING_S_MAX):
                    await self._serve_joining(frames, connection.slot)
            case _:
                await self._services.groups(hello.purpose, frames.stream)

    async def _serve_region(self, frames: PeerFrames, hello: PeerHello) -> None:
        services = self._services
        volume = frames.stream.volume or services.volume

        def known(caller: VolumeId) -> RegionId:
            services.histories.check_region(caller, hello.history)  # a clone may conflict with its original only later
            return services.regions.known(caller)

        regions = attrs.evolve(services.regions, known=known)
        await RegionCallServer(regions, frames, volume, agreed_protocol(hello)).run()

    # -- Handshake --

    async def _greet(self, connection: _Connection) -> PeerHello | Identity | None:
        """Perform the TLS handshake and reply to the hello.

        Return the hello, or the user of a client-only mount, or None if the connection should be closed.
        """
        frames = connection.frames
        stream = frames.stream
        try:
            await stream.secure()
            frames.expect(_HELLO_BYTES_MAX)
            received = await frames.receive()
            if len(received) != 1:
                return None
            if (request := _decode_mount_request(received[0].body)) is not None:
                return await self._greet_mount(connection, request)
            hello = decode_hello(received[0].body)
            protocol = self._checked(hello, stream)
            if hello.run and hello.purpose in {Purpose.RAFT, Purpose.CALLS}:
                await self._admit_run(connection, hello)
            history = self._compare_histories(hello, stream)
            if hello.purpose is Purpose.JOIN:
                connection.slot = self._joining.take(connection.scope.cancel)
                if connection.slot is None:
                    raise Overloaded(
                        f"{_JOINING_MAX} nodes are already joining through this node; try again in a minute"
                    )
        except Unreachable:
            return None
        except DwError as failure:
            self._log_refusal(stream, failure)
            self._reply(frames, 0, failed(failure))
            return None
        self._unauthenticated.pop(connection, None)
        self._established.add(connection)
        connection.node = None if hello.purpose is Purpose.REGION else hello.node
        frames.expect(*_FRAME_BYTES_MAX[hello.purpose])
        self._reply(
            frames, 0, PeerWelcome(protocol, self._services.node, NEWEST, self._services.clones.own_run, history)
        )
        if connection.node:
            self._services.appeared(connection.node)
        return hello

    def _admits_node(self, node: NodeId) -> bool:
        return self._services.is_member(node) and self._services.is_known(node)

    def _welcome_data(self, hello: PeerHello, node: NodeId) -> PeerWelcome:
        """Answer the hello on an admitted node's data connection. Raises DwError."""
        services = self._services
        if (hello.volume, hello.node, hello.purpose) != (services.volume, node, Purpose.BRICKS):
            raise NotTrusted(f"the hello on a data connection must be that of node {node} for this volume's bricks")
        check_supported(f"node {node}", hello.supports, services.version())
        services.histories.check_peer(services.volume, node, hello.history)
        services.appeared(node)
        return PeerWelcome(agreed_protocol(hello), services.node, NEWEST, services.clones.own_run, None)

    def _compare_histories(self, hello: PeerHello, stream: PeerStream) -> LogHistory | None:
        """Check the caller's history, and return the one for the reply. Raises HistoryForked, Unreachable."""
        histories = self._services.histories
        if hello.purpose is Purpose.JOIN:
            return None
        histories.check_peer(stream.volume or self._services.volume, hello.node, hello.history)
        return None if hello.history is None or hello.purpose is Purpose.BRICKS else histories.own()

    async def _admit_run(self, connection: _Connection, hello: PeerHello) -> None:
        """Keep the links of only one process of a node. Raises DataBusy if the caller is a copy."""
        rivals = [
            other for other in self._established if other.node == hello.node and other.run not in {b"", hello.run}
        ]
        if rivals:
            await self._services.clones.arbitrate(hello.node, hello.run, connection.frames.stream.remote)
        for rival in rivals:
            rival.scope.cancel()
        connection.run = hello.run

    async def _greet_mount(self, connection: _Connection, request: RemoteRequest) -> Identity | None:
        try:
            user = await self._services.mounts().greet(connection.frames, request)
        except DwError as failure:
            self._reply(connection.frames, 0, failed(failure))
            return None
        if user is not None:
            self._unauthenticated.pop(connection, None)
            self._established.add(connection)
        return user

    def _checked(self, hello: PeerHello, stream: PeerStream) -> int:
        """Validate the hello and return the protocol version to use. Raises a Refusal to reject the peer."""
        services = self._services
        if stream.access_key is not None:
            raise NotTrusted("a mount certificate may be used only to mount")
        protocol = agreed_protocol(hello)
        if hello.volume != services.volume:
            # do not reveal our id
            raise VolumeMismatch(f"the requested volume {hello.volume.hex()} is not served here")
        is_other_region = stream.volume not in {None, services.volume}
        if is_other_region != (hello.purpose is Purpose.REGION):
            raise NotTrusted("nodes of other regions may use only the region protocol, and no other peer may use it")
        if hello.purpose is Purpose.REGION:
            _check_certificate(hello, stream)
            services.regions.known(stream.volume or services.volume)
        elif hello.purpose is not Purpose.JOIN:
            _check_certificate(hello, stream)
            if not services.is_member(hello.node):
                raise NotAMember(f"node {hello.node} is no longer a member of this cluster")
            check_supported(f"node {hello.node}", hello.supports, services.version())
            if hello.purpose is not Purpose.RAFT and not services.is_known(hello.node):
                raise NotTrusted(f"node {hello.node} is not known here yet; only its Raft messages are accepted")
        elif hello.node:
            raise BadRequest(f"node {hello.node} asked to join but has already joined")
        if len(self._established) >= PEER_CONNECTIONS_MAX:
            raise Overloaded(f"the limit of {PEER_CONNECTIONS_MAX} peer connections has been reached")
        return protocol

    def _log_refusal(self, stream: PeerStream, failure: DwError) -> None:
        """Log a refused connection, rate-limited per peer and error code."""
        peer = f"node {stream.certified}" if stream.certified else stream.remote.partition(" port ")[0]
        key, now = (peer, failure.code), trio.current_time()
        if now - self._last_logged.get(key, -_LOG_INTERVAL_S) < _LOG_INTERVAL_S:
            return
        if len(self._last_logged) >= _LOGGED_MAX:
            self._last_logged.clear()
        self._last_logged[key] = now
        _log.warning("refused a connection from %s: %s", stream.remote, failure)

    async def _linger(self, frames: PeerFrames) -> None:
        """Give the peer time to read the error and close the connection first."""
        frames.expect(_HELLO_BYTES_MAX)
        with trio.move_on_after(1.0):
            await frames.receive()

    def _reply(self, frames: PeerFrames, correlation: int, reply: PeerReply) -> None:
        frames.put(correlation, encode_peer(reply))
        frames.flush(lambda: None)  # the next receive() detects a broken connection

    # -- Raft and join connections --

    async def _receive_raft(self, frames: PeerFrames, node: NodeId) -> None:
        """Receive Raft messages. Each must be from the authenticated peer and addressed to this node."""
        local_node = self._services.node
        while received := await frames.receive():
            try:
                messages = [decode_raft(frame.body) for frame in received]
            except BadRequest:
                return
            if any(message.sender != node or message.to != local_node for message in messages):
                return
            self._services.receive_raft(messages)

    async def _serve_joining(self, frames: PeerFrames, slot: ConnectionSlot | None) -> None:
        while (received := await frames.receive()) and slot is not None and slot.hold():
            for frame in received:
                try:
                    request = decode_peer_request(frame.body)
                    match request:
                        case AuthorityRequest():
                            reply: PeerReply = AuthorityAnswer(self._services.issuer.ca)
                        case RenewExpired():
                            reply = self._services.renew(request)
                        case JoinRequest():
                            with self._token_attempt(frames.stream, "node-join"):
                                reply = await self._services.join(request)
                        case JoinRegion():
                            with self._token_attempt(frames.stream, "region-join"):
                                reply = await self._services.join_region(request)
                        case _:
                            raise NotTrusted("a node without a certificate may only join")
                except DwError as failure:
                    reply = failed(failure)
                self._reply(frames, frame.correlation, reply)
            slot.mark_idle()

    def _token_attempt(self, stream: PeerStream, via: str) -> AbstractContextManager[None]:
        """Return the context that records the use of a join token. Raises Overloaded if the peer is throttled."""
        logins = self._services.logins
        source = stream.remote.partition(" port ")[0]
        logins.admit(via, "(join token)", source)
        return logins.attempt(via, "(join token)", source)


def _decode_mount_request(body: bytes) -> RemoteRequest | None:
    """Return a connection's first message if it is from a client-only mount."""
    try:
        return decode_remote_request(body)
    except BadRequest:
        return None


def _check_certificate(hello: PeerHello, stream: PeerStream) -> None:
    """Raise NotTrusted unless the peer's certificate is trusted and matches its hello."""
    if stream.certified is None:
        raise NotTrusted("the peer presented no certificate, so it may only join")
    if not stream.is_trusted:
        raise NotTrusted("the CA of the peer's certificate is no longer trusted")
    if stream.certified != hello.node:
        raise NotTrusted(f"the peer claims to be node {hello.node}, but its certificate is for node {stream.certified}")
