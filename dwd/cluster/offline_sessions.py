"""Sessions of offline nodes, which stay open but stop holding orphans after a grace period.

The grace period ensures that no orphan is held forever. An online node expires its own mounts. A session is never
closed merely because its node is offline: its requests must still execute exactly once, and the mount resumes when the
node returns. The session is closed when its node is removed; a client-only mount first gets time to move to
another node. In a group other than the root group, so does every mount whose replica has moved.
"""

import math
from collections.abc import Callable
from typing import Final

import trio

from dwd.model.cluster_version import RETURNING_MOUNTS
from dwd.model.ids import NodeId, SessionId
from dwd.statemachine.schema.commands import CloseSession, SuspendSession
from dwd.storage.files.reaper import holding_nodes
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_periodic
from dwd.wire.remote_mount import is_remote_label

_GRACE_S: Final = 90.0  # longer than the grace period of a mount on an online node
_POLL_S: Final = 2.0
_MOVE_S: Final = 30.0


class OfflineSessions:
    """A leader task that tracks the sessions of offline nodes and closes those of removed nodes."""

    def __init__(
        self,
        node: NodeId,
        metadata: Metadata,
        silence_s: Callable[[NodeId], float],
        is_replica: Callable[[NodeId], bool],
    ) -> None:
        self._is_replica = is_replica
        self._node = node
        self._metadata = metadata
        self._silence_s = silence_s
        self._leader_since = math.inf
        self._stranded: dict[SessionId, float] = {}  # when each session of a removed node was first seen

    def holding(self) -> set[NodeId]:
        """Return the nodes that must release an orphan before it can be deleted."""
        leading_s = trio.current_time() - self._leader_since  # a new leader has not heard from any node yet
        nodes = holding_nodes(self._metadata.state)
        return {node for node in nodes if node == self._node or min(leading_s, self._silence_s(node)) <= _GRACE_S}

    async def run(self) -> None:
        """Close the sessions of removed nodes until cancelled."""
        self._leader_since = trio.current_time()
        try:
            await run_periodic("removed-sessions", _POLL_S, self._close_stranded_sessions)
        finally:
            self._leader_since = math.inf

    async def _close_stranded_sessions(self) -> None:
        now, earlier, self._stranded = trio.current_time(), self._stranded, {}
        for session, record in list(self._metadata.state.sessions()):
            if not record.node or record.node == self._node or self._is_present(record.node):
                continue
            since = self._stranded[session] = earlier.get(session, now)
            may_move = is_remote_label(record.label) or not self._metadata.state.partitions.is_root
            if not may_move or now - since >= _MOVE_S:
                is_resumable = may_move and not record.daemon and self._metadata.state.version >= RETURNING_MOUNTS
                await self._metadata.perform(SuspendSession(session) if is_resumable else CloseSession(session))

    def _is_present(self, node: NodeId) -> bool:
        record = self._metadata.state.find_node(node)
        return record is not None and record.is_present and self._is_replica(node)
