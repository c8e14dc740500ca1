"""Delete inodes that have no name and that no node holds for a mount of its own; on the leader.

Rules: an orphan goes when every node that has sessions in the state has let go of it, or has been away for long. A
leader begins with knowing nothing: nodes say it again.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import Final

import trio

from dwd.model.cluster import FIRST_NODE
from dwd.model.ids import InodeNumber, NodeId
from dwd.namespace.commands import Reap
from dwd.namespace.state import State
from dwd.services.metadata.metadata import Metadata
from dwd.services.timing.haste import Courtesy

_BATCH: Final = 256  # orphans reaped by one command
_REST: Final = 2.0  # times what a part of a file with many extents took, before its next one
_GIVEN_S: Final = 0.25  # more, while programs wait for syncs
_LOOK_S: Final = 1.0  # at orphans that wait for nodes whose sessions may have been closed, or that stay away


def holding_nodes(state: State) -> set[NodeId]:
    """The nodes on which sessions of mounts hang; those of before there were several are the first node's."""
    return {record.node or FIRST_NODE for _, record in state.sessions() if not record.daemon}


def _nobody_keeps(_: InodeNumber) -> bool:
    return False


class Reaper:
    """One task."""

    def __init__(self, metadata: Metadata, holding: Callable[[], Collection[NodeId]]) -> None:
        """`holding`: the nodes that have sessions which may hold orphans."""
        self._metadata = metadata
        self._holding = holding
        self._courtesy = Courtesy(metadata.haste)
        self._let_go: dict[InodeNumber, set[NodeId]] = {}  # of those that wait for other nodes
        self._free: deque[InodeNumber] = deque()
        self._wake = trio.Event()
        self._keeps: Callable[[InodeNumber], bool] = _nobody_keeps
        self.reaped = 0

    def let_go(self, node: NodeId, numbers: Iterable[InodeNumber]) -> None:
        """A node holds these for none of its mounts. Said again, it does no harm."""
        holding = self._holding()
        for number in numbers:
            if not self._metadata.state.is_orphan(number):
                continue
            nodes = self._let_go.setdefault(number, set())
            nodes.add(node)
            if nodes.issuperset(holding):
                self._release(number)
        self._wake.set()

    def _release(self, number: InodeNumber) -> None:
        del self._let_go[number]
        if not self._keeps(number):
            self._free.append(number)

    def free(self, numbers: Iterable[InodeNumber]) -> None:
        """These were kept, and are so no longer."""
        self._free.extend(numbers)
        self._wake.set()

    def look(self) -> None:
        """Sessions may have been closed: what waited for their nodes only is free."""
        holding = self._holding()
        for number in [number for number, nodes in self._let_go.items() if nodes.issuperset(holding)]:
            self._release(number)

    def __len__(self) -> int:
        return len(self._let_go) + len(self._free)

    async def run(self, keeps: Callable[[InodeNumber], bool] = _nobody_keeps) -> None:
        """Reap what nobody holds, a batch at a time. Begun anew, it knows nothing.

        `keeps`: whether one that no node holds has to wait for free().
        """
        self._keeps = keeps
        self._let_go.clear()
        self._free.clear()
        while True:
            with trio.move_on_after(_LOOK_S if self._let_go else float("inf")):
                await self._wake.wait()
            self._wake = trio.Event()
            self.look()
            while self._free:
                await self.reap_batch()
            self._courtesy.caught_up()

    async def reap_batch(self) -> None:
        """Reap some of what nobody holds; an inode with many extents takes several turns."""
        batch = tuple(self._free.popleft() for _ in range(min(_BATCH, len(self._free))))
        began = trio.current_time()
        done = await self._metadata.perform(Reap(batch))
        self.reaped += len(batch) - done.value
        if done.value:
            self._free.extend(n for n in batch if self._metadata.state.is_orphan(n))
            await trio.sleep(_REST * (trio.current_time() - began))
            if self._courtesy.gives_way(_GIVEN_S):
                await trio.sleep(_GIVEN_S)
