"""Whether the other voters have the space to commit changes without this node (ADR 66)."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import attrs
import trio

from dwd.model.cluster_version import QUORUM_SPACE
from dwd.model.errors import DwError
from dwd.model.ids import NodeId
from dwd.raft.quorum import Outcome
from dwd.statemachine.schema.state import State
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.space import METADATA_RESERVE_BYTES, SpaceTracker

_LOW_BYTES: Final = 4 * METADATA_RESERVE_BYTES  # the others are asked only while this node has less


@attrs.define(eq=False)
class QuorumSpace:
    """What a node that is short of metadata space knows about the other voters."""

    _consensus: Consensus
    _state: State
    _space: SpaceTracker
    _ask: Callable[[NodeId], Awaitable[int]]
    _has_space: dict[NodeId, bool] = attrs.field(factory=dict, init=False)

    def is_expected(self) -> bool:
        """Return whether they have the space. Just after this node's disk has filled up suddenly, assume so."""
        votes = {**self._has_space, self._consensus.node_id: False}
        return self._state.version >= QUORUM_SPACE and self._consensus.members.quorum.outcome(votes) is not Outcome.LOST

    async def refresh(self) -> None:
        """Ask the other voters, if this node is short of space. One that does not answer counts as full."""
        if self._state.version < QUORUM_SPACE or self._space.cached_space().metadata_free >= _LOW_BYTES:
            self._has_space.clear()
            return
        async with trio.open_nursery() as nursery:
            for node in self._consensus.members.quorum.everyone - {self._consensus.node_id}:
                nursery.start_soon(self._refresh_node, node)

    async def _refresh_node(self, node: NodeId) -> None:
        free = 0
        with suppress(DwError):
            free = await self._ask(node)
        self._has_space[node] = free >= METADATA_RESERVE_BYTES
