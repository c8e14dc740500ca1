"""The keys with which this process issues tickets for the nodes that have the data (ADR 77).

Each node reports its own monotonic clock with its key, so a ticket's deadline depends on no wall clock.
"""

import logging
import math
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Final

import attrs
import trio

from dwd.codec.places import TICKET_NONCE_BYTES, seal_ticket
from dwd.model.errors import DwError
from dwd.model.ids import NodeId
from dwd.wire.brick_messages import TicketKey

_FRESH_S: Final = 5.0  # then the node is asked again, because it may have restarted
_USABLE_S: Final = 30.0
_WAIT_S_MAX: Final = 2.0

_log: Final = logging.getLogger("dwd.bricks")


class TicketIssuer:
    """The issuer of tickets for one node."""

    def __init__(self, reply: TicketKey) -> None:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415  # slow to load

        self.reply: Final = reply
        self.received_at: Final = monotonic()
        self._cipher = AESGCM(reply.key)

    def issue(self, holder: bytes, deadline: float, place: bytes) -> bytes:
        """Return a ticket that expires no later than `deadline` on this process's monotonic clock."""
        remote_deadline = self.reply.clock + deadline - self.received_at
        return seal_ticket(self._cipher, os.urandom(TICKET_NONCE_BYTES), holder, max(0, remote_deadline), place)


@attrs.define
class _Node:
    issuer: TicketIssuer | None = None
    asked_at: float = -math.inf
    answered: trio.Event | None = None  # while a thread is asking
    has_failed: bool = False


class TicketKeys:
    """The cache of keys. At most one thread asks each node, and nobody waits for a node that failed last time."""

    def __init__(self, ask: Callable[[NodeId], TicketKey]) -> None:
        """Create an empty cache. `ask` blocks, and raises DwError."""
        self._ask = ask
        self._nodes: dict[NodeId, _Node] = {}

    async def issuers(self, ids: Iterable[NodeId]) -> dict[NodeId, TicketIssuer]:
        """Return the issuers for those nodes that have answered recently."""
        nodes = {node_id: self._refreshed(node_id) for node_id in ids}
        for node in nodes.values():
            if node.answered is not None and not node.has_failed:
                with trio.move_on_after(max(0, node.asked_at + _WAIT_S_MAX - monotonic())):
                    await node.answered.wait()
        oldest = monotonic() - _USABLE_S
        found = ((node_id, node.issuer) for node_id, node in nodes.items())
        return {node_id: issuer for node_id, issuer in found if issuer is not None and issuer.received_at > oldest}

    def _refreshed(self, node_id: NodeId) -> _Node:
        node = self._nodes.setdefault(node_id, _Node())
        if node.answered is None and monotonic() >= node.asked_at + _FRESH_S:
            node.asked_at, node.answered = monotonic(), trio.Event()
            deliver = partial(_deliver, trio.lowlevel.current_trio_token(), node)
            trio.lowlevel.start_thread_soon(partial(self._fetch, node_id), lambda result: deliver(result.unwrap))
        return node

    def _fetch(self, node_id: NodeId) -> TicketIssuer | None:
        try:
            return TicketIssuer(self._ask(node_id))
        except (DwError, ValueError) as failure:  # ValueError: the key is invalid
            _log.debug("issuing no tickets for node %d: %s", node_id, failure)
            return None


def _deliver(token: trio.lowlevel.TrioToken, node: _Node, result: Callable[[], TicketIssuer | None]) -> None:
    def store() -> None:
        assert node.answered is not None
        node.answered.set()
        node.answered, node.issuer = None, result()
        node.has_failed = node.issuer is None

    with suppress(trio.RunFinishedError):
        token.run_sync_soon(store)
