"""Deletion, on the leader, of orphans that no node's mounts still hold.

An orphan is deleted when every node with sessions has released it or has been offline for a long time. A new leader
starts with no knowledge of releases; the nodes report them again.
"""

import math
from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import Final

import trio

from dwd.model.cluster import FIRST_NODE
from dwd.model.ids import InodeNumber, NodeId
from dwd.statemachine.schema.commands import Reap
from dwd.statemachine.schema.state import State
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.io_priority import YieldBudget
from dwd.system.runtime.waiting import Wakeup

_BATCH: Final = 256  # orphans reaped by one command
_PAUSE_FACTOR: Final = 2.0  # pause between parts of a file with many extents, as a multiple of the last part's time
_YIELD_S: Final = 0.25  # extra pause while applications are waiting for syncs
_POLL_S: Final = 1.0  # recheck interval for orphans held by nodes that may have gone offline or closed sessions


def holding_nodes(state: State) -> set[NodeId]:
    """Return the nodes that have mount sessions. A session without a node belongs to the first node."""
    return {record.node or FIRST_NODE for _, record in state.sessions() if not record.daemon}


def _keep_none(_: InodeNumber) -> bool:
    return False


class Reaper:
    """The leader task that deletes released orphans."""

    def __init__(self, metadata: Metadata, holding: Callable[[], Collection[NodeId]]) -> None:
        """Initialize the reaper. `holding` returns the nodes whose sessions may hold orphans."""
        self._metadata = metadata
        self._holding = holding
        self._yield_budget = YieldBudget(metadata.haste)
        self._released_by: dict[InodeNumber, set[NodeId]] = {}  # for each pending orphan, the nodes that released it
        self._free: deque[InodeNumber] = deque()
        self._wake = Wakeup()
        self._keeps: Callable[[InodeNumber], bool] = _keep_none
        self.reaped = 0

    def release_orphans(self, node: NodeId, numbers: Iterable[InodeNumber]) -> None:
        """Record that none of a node's mounts holds these orphans. This is idempotent."""
        holding = self._holding()
        for number in numbers:
            if not self._metadata.state.awaits_reaping(number):
                continue
            nodes = self._released_by.setdefault(number, set())
            nodes.add(node)
            if nodes.issuperset(holding):
                self._release(number)
        self._wake.set()

    def withdraw(self, node: NodeId) -> None:
        """Forget a node's releases, because it has gained a session that may hold any orphan."""
        for nodes in self._released_by.values():
            nodes.discard(node)

    def _release(self, number: InodeNumber) -> None:
        del self._released_by[number]
        if not self._keeps(number):
            self._free.append(number)

    def free(self, numbers: Iterable[InodeNumber]) -> None:
        """Queue orphans that `keeps` had retained for deletion."""
        self._free.extend(numbers)
        self._wake.set()

    def recheck(self) -> None:
        """Queue the orphans that were waiting only for nodes that no longer hold any."""
        holding = self._holding()
        for number in [number for number, nodes in self._released_by.items() if nodes.issuperset(holding)]:
            self._release(number)

    def __len__(self) -> int:
        return len(self._released_by) + len(self._free)

    async def run(self, keeps: Callable[[InodeNumber], bool]) -> None:
        """Delete released orphans in batches until cancelled. Each run starts with no known releases.

        `keeps` returns whether a released orphan must be retained until `free` is called for it.
        """
        self._keeps = keeps
        self._released_by.clear()
        self._free.clear()
        await run_loop("orphan-reap", self._reap_next)

    async def _reap_next(self) -> None:
        await self._wake.wait(_POLL_S if self._released_by else math.inf)
        self.recheck()
        while self._free:
            await self.reap_batch()
        self._yield_budget.caught_up()

    async def reap_batch(self) -> None:
        """Delete one batch of released orphans. An inode with many extents takes several batches."""
        batch = tuple(self._free.popleft() for _ in range(min(_BATCH, len(self._free))))
        began = trio.current_time()
        done = await self._metadata.perform(Reap(batch))
        self.reaped += len(batch) - done.value
        if done.value:
            self._free.extend(n for n in batch if self._metadata.state.awaits_reaping(n))
            await trio.sleep(_PAUSE_FACTOR * (trio.current_time() - began))
            if self._yield_budget.should_yield(_YIELD_S):
                await trio.sleep(_YIELD_S)
