"""The hold that keeps the data of every state that `dwd recover` may choose (ADR 43).

Those states are the state store as of its last flush and the checkpoints on the bricks, on every member that is online.
The leader notifies the members of waiting dead segments. Each takes checkpoints until none of its states refers to
them, and replies with the index of its oldest state.
"""

import logging
from collections.abc import Iterator
from typing import Final

import msgspec
import trio

from dwd.daemon.peering import Peering
from dwd.daemon.recovery.checkpointing import Checkpointer
from dwd.model.display import shown_bytes
from dwd.model.errors import DwError, NotLeader
from dwd.model.ids import LogIndex, NodeId
from dwd.storage.consensus.consensus import Consensus
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.concurrency import for_each
from dwd.system.runtime.waiting import Wakeup
from dwd.wire import health, metrics_node
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.admin.protocol import decode_report
from dwd.wire.admin.recovery import NODE_OLDEST_STATE, OldestStateReport, OldestStateRequest
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading

_POLL_S: Final = 0.5  # interval between requests to a member that holds dead segments
_REPLY_S_MAX: Final = 5.0
_CONCURRENT_REQUESTS: Final = 16
_RELEASED: Final = (
    "free space was short, so deleted data that a metadata checkpoint refers to was removed; if `dwd recover` had to "
    "use that checkpoint, some files would be unreadable"
)

_log = logging.getLogger("dwd.daemon")


class RecoveryHold:
    """One replica's part of the hold (dwd.storage.maintenance.garbage_holds.RecoveryPoints)."""

    def __init__(self, peering: Peering, consensus: Consensus, checkpointer: Checkpointer | None) -> None:
        """`checkpointer` is None if checkpoints are disabled."""
        self._peering = peering
        self._consensus = consensus
        self._checkpointer = checkpointer
        self._oldest: dict[NodeId, LogIndex] = {}  # as the other members have reported it
        self._wanted = LogIndex(0)  # the newest death among the segments that were retained or released
        self._released = LogIndex(0)  # older states may refer to removed segments
        self._changed = Wakeup()
        self._retained_bytes = 0
        self._released_segments = 0

    def _own_oldest(self) -> LogIndex:
        durable = self._consensus.durable_index
        checkpoint = None if self._checkpointer is None else self._checkpointer.oldest
        return durable if checkpoint is None else min(durable, checkpoint)

    def _peers(self) -> list[NodeId]:
        """Return the other members that have a state and are online. The shards of an offline node stay in place."""
        consensus = self._consensus
        peers = consensus.members.members.difference({consensus.node_id}, consensus.members.witnesses)
        return [node for node in peers if self._peering.is_connected(node)]

    def oldest(self) -> LogIndex:
        """Return the index of the oldest state that any member may be recovered from."""
        return min([self._own_oldest(), *(self._oldest.get(node, LogIndex(0)) for node in self._peers())])

    def retained(self, size: int, newest: LogIndex) -> None:
        """Note the bytes of dead segments that wait for newer states, and the index at which the last one died."""
        self._retained_bytes = size
        if size:
            self._want(newest)

    async def release(self, segments: int, newest: LogIndex) -> None:
        """Prepare for the removal of segments that are still needed, the last of which died at `newest`."""
        consensus = self._consensus
        if newest > consensus.durable_index:
            await consensus.try_flush()
        if newest > self.oldest():
            self._released_segments += segments
            if newest > self._released:
                self._released = consensus.applied  # covers the rest of this pass
                self._want(self._released)
                await self._mark(self._released)

    def _want(self, index: LogIndex) -> None:
        self._wanted = max(self._wanted, index)
        self._changed.set()  # even for the same index, because a member may have come online
        if self._checkpointer is not None:
            self._checkpointer.advance_to(index)

    async def _mark(self, released: LogIndex) -> None:
        if self._checkpointer is not None:
            await self._checkpointer.mark_released(released)

    async def run(self) -> None:
        """Poll the members whose states are older than the dead segments, until canceled. Runs on the leader."""
        try:
            await run_loop("recovery-hold", self._poll_members)
        finally:
            self._retained_bytes = 0

    async def _poll_members(self) -> None:
        self._changed.clear()
        if behind := [node for node in self._peers() if self._oldest.get(node, 0) < self._wanted]:
            await for_each(behind, _CONCURRENT_REQUESTS, self._poll)
            await trio.sleep(_POLL_S)
        else:
            await self._changed.wait()

    async def _poll(self, node: NodeId) -> None:
        request = OldestStateRequest(wanted=self._wanted, released=self._released)
        try:
            with trio.fail_after(_REPLY_S_MAX):
                raw = await self._peering.others.run_on_node(
                    node, NODE_OLDEST_STATE.name, msgspec.msgpack.encode(request)
                )
            self._oldest[node] = LogIndex(decode_report(NODE_OLDEST_STATE, msgspec.Raw(raw)).oldest)
        except NotLeader:  # the reply of an earlier release to a command that it does not know
            self._oldest[node] = LogIndex(request.wanted)
        except (DwError, trio.TooSlowError) as failure:
            _log.debug("node %d keeps its hold on deleted data until it replies: %s", node, failure)

    async def reply(self, request: OldestStateRequest) -> OldestStateReport:
        """Serve the leader's poll."""
        await self._mark(LogIndex(request.released))
        self._want(LogIndex(request.wanted))
        return OldestStateReport(oldest=self._own_oldest())

    def _is_incomplete(self) -> bool:
        """Return whether one of this node's checkpoints may refer to removed segments."""
        return self._checkpointer is not None and self._checkpointer.is_incomplete

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a symptom until the checkpoints that lost data have been replaced."""
        if self._is_incomplete():
            yield Symptom(health.RECOVERY_INCOMPLETE, "checkpoints", _RELEASED)

    def readings(self) -> Iterator[Reading]:
        """Yield the retained and the released data."""
        yield Reading(metrics_node.RECOVERY_RETAINED, {(): self._retained_bytes})
        yield Reading(metrics_node.RECOVERY_RELEASED, {(): self._released_segments})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield the dashboard's row while there is deleted data that a recovery would need."""
        if (is_incomplete := self._is_incomplete()) or self._retained_bytes:
            kept = f"{shown_bytes(self._retained_bytes)} of deleted data are kept until the checkpoints are replaced"
            detail = _RELEASED if is_incomplete else kept
            taken = None if self._checkpointer is None else self._checkpointer.last_success
            yield ProtectionRow(subject="data for recovery", ok=not is_incomplete, last_success=taken, detail=detail)
