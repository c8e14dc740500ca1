"""Forwarding of shard damage found by local reads to the leader's healer.

On the leader, reports go straight to the local healer. On other nodes, a task sends them to the leader in batches,
rate-limited per shard. The queue and the history are bounded; the next read or scrub finds dropped damage again. A
report is only a hint: the healer verifies a shard before repairing it.
"""

from collections.abc import Awaitable, Callable, Sequence
from itertools import islice
from typing import Final, TypeAlias

import trio

from dwd.model.errors import DwError
from dwd.model.ids import SegmentId, ShardIndex
from dwd.statemachine.schema.state import State

_WAITING_MAX: Final = 4096  # further reports are dropped
_TOLD_MAX: Final = 4096  # the oldest entry is evicted, which at worst causes a duplicate report
_BATCH: Final = 512
_PAUSE_S: Final = 0.1  # lets a batch accumulate
_AGAIN_S: Final = 60.0  # damage still seen after this long was not repaired, or its report was lost
_RETRY_S: Final = 2.0  # retry delay while there is no reachable leader

Shard: TypeAlias = tuple[SegmentId, ShardIndex]
RepairShard: TypeAlias = Callable[[SegmentId, ShardIndex], None]
SendDamageReport: TypeAlias = Callable[
    [Sequence[Shard]], Awaitable[None]
]  # raises DwError if there is no reachable leader


class DamageReports:
    """The damage found on this node and, on the leader, the damage reported by other nodes."""

    def __init__(self, state: State, leads: Callable[[], bool], mend: RepairShard, tell: SendDamageReport) -> None:
        """Initialize the queue. `mend` passes a shard to this node's healer."""
        self._state = state
        self._leads = leads
        self._mend = mend
        self._tell = tell
        self._waiting: dict[Shard, None] = {}
        self._told: dict[Shard, float] = {}  # time of the last report, oldest first
        self._news = trio.Event()
        self.dropped = 0

    def damaged(self, segment: SegmentId, index: ShardIndex) -> None:
        """Report an unreadable shard on an online brick. Never blocks, and duplicates are harmless."""
        if self._leads():
            self._mend(segment, index)
            return
        shard = segment, index
        if trio.current_time() - self._told.get(shard, -_AGAIN_S) < _AGAIN_S:
            return
        if shard not in self._waiting and len(self._waiting) >= _WAITING_MAX:
            self.dropped += 1
            return
        self._waiting[shard] = None
        self._news.set()

    def heard(self, shards: Sequence[Shard]) -> None:
        """Pass the damage that another node reported to this leader on to the healer."""
        for segment, index in shards:
            known = self._state.find_segment(segment)
            if known is not None and index < len(known.bricks):  # otherwise it has been freed
                self._mend(segment, index)

    async def run(self) -> None:
        """Send reports to the leader until cancelled."""
        while True:
            await self._news.wait()
            self._news = trio.Event()
            await trio.sleep(_PAUSE_S)
            await self._tell_all()

    async def _tell_all(self) -> None:
        while self._waiting:
            batch = list(islice(self._waiting, _BATCH))
            if self._leads():  # this node has become the leader meanwhile
                for segment, index in batch:
                    self._mend(segment, index)
            else:
                try:
                    await self._tell(batch)
                except DwError:
                    await trio.sleep(_RETRY_S)
                    continue
            for shard in batch:
                self._note_told(shard)

    def _note_told(self, shard: Shard) -> None:
        del self._waiting[shard]
        self._told.pop(shard, None)
        while len(self._told) >= _TOLD_MAX:
            del self._told[next(iter(self._told))]
        self._told[shard] = trio.current_time()
