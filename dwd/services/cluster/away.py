"""Sessions of nodes that are away: they stay, and after a grace hold no orphans, so that none is held for ever.

Rules: a node that is there gives up its own mounts itself. No session is given up because its node is away, for what it
asked for must still happen once, and its mount goes on when the node is back; it ends with its node.
"""

import math
from collections.abc import Callable
from typing import Final

import trio

from dwd.model.ids import NodeId
from dwd.namespace.commands import CloseSession
from dwd.services.files.reaping import holding_nodes
from dwd.services.metadata.metadata import Metadata
from dwd.services.timing.beats import next_beat

_GRACE_S: Final = 90.0  # more than the grace of a mount whose node is there
_LOOK_S: Final = 2.0


class AwaySessions:
    """One task of the leader."""

    def __init__(self, node: NodeId, metadata: Metadata, silence_s: Callable[[NodeId], float]) -> None:
        self._node = node
        self._metadata = metadata
        self._silence_s = silence_s
        self._leads_since = math.inf

    def holding(self) -> set[NodeId]:
        """The nodes that an orphan waits for."""
        patience = trio.current_time() - self._leads_since  # a new leader has heard of nobody yet
        nodes = holding_nodes(self._metadata.state)
        return {node for node in nodes if node == self._node or min(patience, self._silence_s(node)) <= _GRACE_S}

    async def run(self) -> None:
        """Until cancelled."""
        self._leads_since = trio.current_time()
        try:
            while True:
                await next_beat(_LOOK_S)
                await self._close_those_of_the_removed()
        finally:
            self._leads_since = math.inf

    async def _close_those_of_the_removed(self) -> None:
        for session, record in list(self._metadata.state.sessions()):
            if record.node and record.node != self._node and not self._is_present(record.node):
                await self._metadata.perform(CloseSession(session))

    def _is_present(self, node: NodeId) -> bool:
        record = self._metadata.state.find_node(node)
        return record is not None and record.is_present
