"""The server of data connections: native mutual TLS, with one thread and one request at a time for each.

The event loop admits a client by its certificate, and closes the connection once that is no longer acceptable. All
bytes move in the connection's thread. Only a node may send brick requests, after a hello, and only a client-only mount
may send uploads.

Handshakes are limited, and a new one replaces the oldest. Connections are limited for each peer, for all nodes, and
separately for all mounts. At a limit, a new connection replaces an idle one or is closed.
"""

import logging
import math
import os
import socket
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from time import monotonic
from typing import Final

import attrs
import trio

from dwd.codec.frame import decode_header
from dwd.model.data_peer import DataPeer
from dwd.model.errors import DwError, NotAMember, NotTrusted, Overloaded
from dwd.model.ids import NodeId
from dwd.model.units import KIB
from dwd.servers.peer.bricks import BrickServer, BrickSession
from dwd.servers.peer.ports import DataCredentials
from dwd.servers.peer.reads import TicketServer
from dwd.servers.peer.remote_mounts import RemoteMountServer
from dwd.system.native._native import Connection
from dwd.system.native.frames import send_frame
from dwd.system.runtime.background import run_loop, run_periodic
from dwd.system.runtime.waiting import Wakeup
from dwd.wire import metrics_node
from dwd.wire.metric import Reading
from dwd.wire.peer_messages import PeerHello, PeerWelcome, decode_hello, encode_peer

_log = logging.getLogger("dwd.gateways")

_HANDSHAKES_MAX: Final = 128
_CONNECTIONS_MAX: Final = 1024  # of nodes, and again of mounts
_PEER_CONNECTIONS_MAX: Final = 512  # many mounts may share a credential
_GREETING_S_MAX: Final = 10.0  # for the TLS handshake, and again for a hello
_HELLO_BYTES_MAX: Final = 4 * KIB
_IDLE_S_MIN: Final = 15.0  # longer than a request waits for a disk
_REVIEW_S: Final = 1.0
_STOP_S_MAX: Final = 1.0  # only a thread on a hung disk takes longer to end


@attrs.frozen
class DataServices:
    """The services that a data connection calls."""

    credentials: DataCredentials
    admits_node: Callable[[NodeId], bool]
    welcome: Callable[[PeerHello, NodeId], PeerWelcome]  # raises DwError
    bricks: BrickServer
    mounts: Callable[[], RemoteMountServer]  # raises DwError if this node does not serve mounts
    tickets: TicketServer


@attrs.define(eq=False)
class _Client:
    connection: Connection
    source: str  # its address
    certificate: bytes = b""  # DER
    peer: DataPeer = attrs.Factory(DataPeer)  # set on admission
    bricks: BrickSession | None = None  # set by a node's hello
    thread: trio.CancelScope = attrs.Factory(trio.CancelScope)  # cancelling it abandons the thread
    traffic: tuple[int, int] = (0, 0)  # bytes sent and received, as last counted
    active_at: float = attrs.Factory(trio.current_time)

    @property
    def kind(self) -> str:
        return "node" if self.peer.is_node else "mount"


class DataServer:
    """The inbound data connections of a node."""

    def __init__(self, services: DataServices) -> None:
        self._services = services
        self._nursery: trio.Nursery | None = None
        self._threads = trio.CapacityLimiter(math.inf)  # the limits on connections bound them
        self._strangers: dict[_Client, None] = {}  # not admitted yet, oldest first
        self._clients: set[_Client] = set()
        self._mount_arrived = Wakeup()
        self._bytes = Counter[tuple[str, ...]]()
        self._refusals = Counter[tuple[str, ...]]({("limit",): 0, ("credential",): 0})

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve the connections given to accept() until cancelled, and then close them."""
        try:
            async with trio.open_nursery() as self._nursery:
                self._nursery.start_soon(run_periodic, "data-connections", _REVIEW_S, self._review)
                self._nursery.start_soon(run_loop, "data-credentials", self._check_credentials)
                self._nursery.start_soon(self._services.tickets.run)
                task_status.started()
        finally:
            self._nursery = None
            with trio.move_on_after(_STOP_S_MAX, shield=True):  # OpenSSL frees its state when the process exits
                while self._threads.borrowed_tokens:  # noqa: ASYNC110 - an abandoned thread has no event
                    await trio.sleep(_STOP_S_MAX / 200)

    def accept(self, descriptor: int) -> None:
        """Serve a copy of a socket whose preamble has been read. Raises OSError."""
        if self._nursery is not None:
            context = self._services.credentials.data_server
            with socket.socket(fileno=os.dup(descriptor)) as copy:
                source = copy.getpeername()[0]
                client = _Client(Connection.adopt(context, copy.detach()), source)
            self._strangers[client] = None
            if len(self._strangers) > _HANDSHAKES_MAX:
                self._refusals["limit",] += 1
                self._close(next(iter(self._strangers)))
            self._nursery.start_soon(self._attend, client)

    @property
    def connected(self) -> set[NodeId]:
        """The nodes that have a connection, or whose mounts do."""
        return {client.peer.node for client in self._clients if client.peer.node}

    def hang_up(self, node: NodeId) -> None:
        """Close the connections of a removed node and of its mounts."""
        self._close_if(lambda client: client.peer.node == node)

    def hang_up_distrusted(self) -> None:
        """Close the connections whose certificate was issued by a CA that is no longer trusted."""
        is_trusted = cache(self._is_trusted)
        self._close_if(lambda client: not is_trusted(client.certificate))

    def readings(self) -> Iterator[Reading]:
        """Yield the metrics."""
        kinds = Counter(client.kind for client in self._clients)
        yield Reading(metrics_node.DATA_CONNECTIONS, {(kind,): kinds[kind] for kind in ("node", "mount")})
        yield Reading(metrics_node.DATA_BYTES, dict(self._bytes))
        yield Reading(metrics_node.DATA_REFUSALS, dict(self._refusals))
        yield from self._services.tickets.readings()

    # -- In the connection's thread --

    def _serve(self, client: _Client) -> None:
        connection = client.connection
        with suppress(OSError, DwError):  # the client sees the connection close, and uses the other path
            if client.bricks is not None:
                client.bricks.report_hung_disk()
            while True:
                header = self._services.tickets.serve(connection, client.certificate, is_node=client.peer.is_node)
                if client.peer.access_key is not None:
                    self._services.mounts().receive_upload(client.peer.access_key, connection, header)
                elif not client.peer.is_node:
                    raise NotTrusted("only a node may send this request")
                elif client.bricks is None:
                    self._greet(client, header)
                elif not client.bricks.serve(header):
                    return

    def _greet(self, client: _Client, header: bytes) -> None:
        assert client.peer.node is not None
        connection, deadline = client.connection, monotonic() + _GREETING_S_MAX
        correlation, body_length, _ = decode_header(header, _HELLO_BYTES_MAX, 0)
        hello = decode_hello(connection.receive(body_length, deadline))
        welcome = trio.from_thread.run_sync(self._services.welcome, hello, client.peer.node)
        send_frame(connection, correlation, encode_peer(welcome), (), deadline)
        client.bricks = BrickSession(self._services.bricks, connection)

    # -- In the event loop --

    async def _attend(self, client: _Client) -> None:
        try:
            await self._in_thread(client, lambda: client.connection.handshake(monotonic() + _GREETING_S_MAX))
            await self._admit(client)
            while not await self._in_thread(client, lambda: self._serve(client)):
                _log.debug("a hung disk holds the thread of a data connection; another thread takes over")
        except (OSError, DwError) as failure:
            if not isinstance(failure, ConnectionError | TimeoutError):
                self._refusals["limit" if isinstance(failure, Overloaded) else "credential",] += 1
            _log.debug("refused a data connection: %s", failure)
        finally:
            self._close(client)

    async def _in_thread(self, client: _Client, work: Callable[[], None]) -> bool:
        """Run `work`, and return False if its thread has been abandoned. Raises Overloaded if there is no thread."""
        has_begun = False

        def begin() -> None:
            nonlocal has_begun
            has_begun = True
            work()

        try:
            with trio.CancelScope() as client.thread:
                await trio.to_thread.run_sync(begin, limiter=self._threads, abandon_on_cancel=True)
        except RuntimeError as error:
            if has_begun:
                raise
            raise Overloaded(f"no thread for a data connection: {error}; raise TasksMax") from error
        return not client.thread.cancel_called

    async def _admit(self, client: _Client) -> None:
        client.certificate = client.connection.peer_certificate()
        client.peer = peer = self._services.credentials.data_peer(client.certificate)
        if peer.access_key is not None:
            await self._services.mounts().admit_data(peer.access_key, client.source)
            self._mount_arrived.set()
        elif peer.node is None or not self._services.admits_node(peer.node):
            raise NotAMember(f"node {peer.node} is not a member of this cluster")
        if not self._is_trusted(client.certificate):
            raise NotTrusted("the CA of the peer's certificate is no longer trusted")
        if client not in self._strangers:
            raise ConnectionAbortedError("a newer handshake has replaced it")
        self._evict_if_full([other for other in self._clients if other.peer == peer], _PEER_CONNECTIONS_MAX)
        self._evict_if_full([other for other in self._clients if other.kind == client.kind], _CONNECTIONS_MAX)
        del self._strangers[client]
        self._clients.add(client)

    def _is_trusted(self, certificate: bytes) -> bool:
        return self._services.credentials.trusts(certificate, self._services.credentials.volume)

    def _evict_if_full(self, clients: list[_Client], limit: int) -> None:
        if len(clients) >= limit:
            idlest = min(clients, key=lambda client: client.active_at)
            self._count(idlest)
            if trio.current_time() - idlest.active_at < _IDLE_S_MIN:
                raise Overloaded(f"the limit of {limit} data connections has been reached")
            self._close(idlest)

    def _review(self) -> None:
        for client in self._clients:
            self._count(client)
            if client.bricks is not None and client.bricks.abandon_if_overdue():
                client.thread.cancel()

    def _count(self, client: _Client) -> None:
        if (traffic := client.connection.traffic()) != client.traffic:
            self._bytes[client.kind, "sent"] += traffic[0] - client.traffic[0]
            self._bytes[client.kind, "received"] += traffic[1] - client.traffic[1]
            client.traffic, client.active_at = traffic, trio.current_time()

    async def _check_credentials(self) -> None:
        """Close the connections of a credential that is no longer valid, or that cannot be checked."""

        async def check(access_key: str) -> None:
            try:
                await self._services.mounts().check(access_key)
            except DwError as failure:
                _log.info("closing the data connections of access key %s: %s", access_key, failure)
                self._close_if(lambda client: client.peer.access_key == access_key)

        await trio.sleep(_REVIEW_S)
        access_keys = {client.peer.access_key for client in self._clients if client.peer.access_key}
        async with trio.open_nursery() as nursery:
            for access_key in access_keys:
                nursery.start_soon(check, access_key)
        if not access_keys:
            await self._mount_arrived.wait()

    def _close_if(self, condition: Callable[[_Client], bool]) -> None:
        for client in list(filter(condition, self._clients)):
            self._close(client)

    def _close(self, client: _Client) -> None:
        client.connection.close()
        self._count(client)
        self._strangers.pop(client, None)
        self._clients.discard(client)
