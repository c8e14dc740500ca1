"""Connections to other nodes, for Raft messages and RPCs (the `Outbox` and `PeerCalls` ports).

Nothing blocks, and every send queue is bounded. A stalled peer fills only its own queue and delays no other peer.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Final

import attrs
import trio

from dwd.model.errors import DwError, Refusal, Unreachable
from dwd.model.ids import NodeId
from dwd.model.partition_ids import ROOT_GROUP
from dwd.raft.types import Message
from dwd.system.net.peer_connections import RaftConnection, ReplyCallback, RpcConnection
from dwd.system.net.peer_dialer import REDIAL_PAUSE_S, REDIAL_S, PeerEndpoint
from dwd.system.pki.credentials import Credentials
from dwd.wire.peer_messages import PeerReply, PeerRequest

_UNUSED_S: Final = 30.0  # after this, a link that need not be kept is closed


@attrs.frozen
class LinkState:
    """The state of the link to one peer.

    `since` is on trio's clock, `problem` is a human-readable message, and `refusal` is set if the peer rejected this
    node.
    """

    connected: bool
    since: float
    problem: str | None
    refusal: Refusal | None


@attrs.define(eq=False)
class _Link:
    raft: RaftConnection
    calls: RpcConnection
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    used_at: float = -math.inf


class PeerLinks:
    """This node's links to all of its peers."""

    def __init__(
        self,
        credentials: Credentials,
        on_unreachable: Callable[[NodeId], None],
        version: Callable[[], int],
        group: int = ROOT_GROUP,
        *,
        is_voter: Callable[[NodeId], bool],
    ) -> None:
        """Create the links, initially to no peer.

        `on_unreachable` is called, synchronously or from a task, when a message to a node was definitely lost.
        `version` returns the cluster version; no connection is made to a peer that does not support it.
        """
        self._credentials = credentials
        self._on_unreachable = on_unreachable
        self._version = version
        self._group = group
        self.is_voter: Final = is_voter
        self._links: dict[NodeId, _Link] = {}
        self._addresses: dict[NodeId, str] = {}
        self._kept: Collection[NodeId] | None = None
        self._nursery: trio.Nursery | None = None

    def set_addresses(self, addresses: Mapping[NodeId, str]) -> None:
        """Set the complete list of peers and their HOST:PORT addresses, disconnecting any others."""
        self._addresses = {node: address for node, address in addresses.items() if node != self._credentials.node}
        self.keep(self._kept)

    def keep(self, nodes: Collection[NodeId] | None) -> None:
        """Keep links to these peers, or to all if None. Other links are opened on demand, and closed here if unused."""
        self._kept, recently = nodes, trio.current_time() - _UNUSED_S
        kept = self._addresses if nodes is None else nodes
        for node, link in list(self._links.items()):
            is_needed = node in kept or link.used_at > recently or link.calls.is_busy
            if not is_needed or self._addresses.get(node) != link.raft.peer.address:
                link.scope.cancel()
                del self._links[node]
        for node in kept:
            self._open(node)

    def _open(self, node: NodeId) -> _Link | None:
        if node not in self._links and node in self._addresses:
            peer = PeerEndpoint(node, self._addresses[node], self._group)
            raft = RaftConnection(peer, self._credentials, partial(self._on_unreachable, node), version=self._version)
            self._links[node] = link = _Link(raft, RpcConnection(peer, self._credentials, version=self._version))
            link.raft.unreachable_peers = link.calls.unreachable_peers = partial(self._count_unreachable, node)
            self._start(link)
        return self._links.get(node)

    def _count_unreachable(self, node: NodeId) -> int:
        """Return the number of peers that slow the dialing of a node: none for a voter, which a quorum may need."""
        return 0 if self.is_voter(node) else sum(link.raft.problem is not None for link in self._links.values())

    def _use(self, node: NodeId) -> _Link | None:
        if self._kept is None:
            return self._links.get(node)
        if (link := self._open(node)) is not None:
            link.used_at = trio.current_time()
        return link

    def _start(self, link: _Link) -> None:
        if self._nursery is not None:
            self._nursery.start_soon(self._maintain, link)

    async def run(self) -> None:
        """Maintain the links until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for link in self._links.values():
                self._start(link)
            await trio.sleep_forever()

    async def _maintain(self, link: _Link) -> None:
        with link.scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(link.raft.run)
                nursery.start_soon(link.calls.run)

    def send(self, messages: Iterable[Message]) -> None:
        """Send Raft messages. Any that cannot be sent is dropped, and its recipient reported as unreachable."""
        used: set[NodeId] = set()
        dropped: set[NodeId] = set()
        for message in messages:
            link = self._use(message.to)
            kept = link is not None and link.raft.put(message)
            (used if kept else dropped).add(message.to)
        for node in used:
            link = self._links.get(node)
            if link is not None:
                link.raft.flush()
        for node in dropped:
            self._on_unreachable(node)

    def call(self, node: NodeId, request: PeerRequest, done: ReplyCallback, timeout_s: float) -> None:
        """Send a request without waiting.

        `done` is called exactly once, with the reply and its payload, the peer's error, or Unreachable.
        """
        link = self._use(node)
        if link is None:
            done(Unreachable(f"node {node} is not a known peer"), b"")
        else:
            link.calls.call(request, done, timeout_s)

    async def request(self, node: NodeId, request: PeerRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        """Send a request and return the reply and its payload. Raises the errors that call() reports."""
        replied = trio.Event()
        replies: list[tuple[PeerReply | DwError, bytes]] = []

        def done(reply: PeerReply | DwError, payload: bytes) -> None:
            replies.append((reply, payload))
            replied.set()

        self.call(node, request, done, timeout_s)
        await replied.wait()
        reply, payload = replies[0]
        if isinstance(reply, DwError):
            raise reply
        return reply, payload

    def renew(self) -> None:
        """Replace the connections after the certificate or trusted CAs changed, without interrupting them."""
        for link in self._links.values():
            link.raft.renew()
            link.calls.renew()

    @property
    def are_current(self) -> bool:
        """Whether every connection uses the node's current credentials."""
        return all(link.raft.is_current and link.calls.is_current for link in self._links.values())

    def wake(self, node: NodeId) -> None:
        """Reconnect immediately to a peer that has just made contact."""
        link = self._links.get(node)
        if link is not None:
            link.raft.wake()
            link.calls.wake()

    async def redial(self, node: NodeId) -> None:
        """Dial a peer for some seconds or until it is connected, regardless of earlier failures."""
        with trio.move_on_after(REDIAL_S):
            while self._use(node) is not None and not self.is_connected(node):
                self.wake(node)
                await trio.sleep(REDIAL_PAUSE_S)

    def states(self) -> Mapping[NodeId, LinkState]:
        """Return the link state of every peer."""
        return {
            node: LinkState(
                link.raft.is_up and link.calls.is_up,
                link.raft.since,
                link.raft.problem or link.calls.problem,
                link.raft.refusal or link.calls.refusal,
            )
            for node, link in self._links.items()
        }

    def supported_by(self, node: NodeId) -> int | None:
        """Return the newest cluster version that a peer supports, or None if it is not connected."""
        link = self._links.get(node)
        return None if link is None else link.calls.supports

    def is_connected(self, node: NodeId) -> bool:
        """Return whether a peer is connected. One to which no link is kept is presumed to be reachable."""
        link = self._links.get(node)
        return node in self._addresses if link is None else link.raft.is_up and link.calls.is_up

    def connected(self) -> frozenset[NodeId]:
        """Return the peers that are currently connected."""
        return frozenset(node for node, state in self.states().items() if state.connected)
