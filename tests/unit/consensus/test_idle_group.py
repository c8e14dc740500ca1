"""Consensus that sleeps through ticks at which nothing is due."""

from collections.abc import Callable

import pytest
import trio

from dwd.raft.elections import ELECTION_TICKS
from dwd.raft.node import RaftNode
from tests.unit.fixtures.ensemble import Ensemble


async def test_ticks_pass_together_only_while_nothing_is_due(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An idle follower wakes for several; one whose reads wait looks at each tick whether to ask again."""
    told: list[int] = []  # the time that came with each tick of node 3

    def tick(node: RaftNode, now_ns: int = 0, original: Callable[[RaftNode, int], None] = RaftNode.tick) -> None:
        if node.id == 3:
            told.append(now_ns)
        original(node, now_ns)

    monkeypatch.setattr(RaftNode, "tick", tick)
    await ensemble.make(3)
    await ensemble.until(lambda: len(told) - len(set(told)) > 10)
    ensemble.cut.update({(3, 1), (3, 2)})  # its questions are lost
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ensemble.machines[3].running.reads.barrier)
        await ensemble.until(lambda: ensemble.machines[3].running.reads.are_waiting)
        told.clear()
        await ensemble.until(lambda: len(told) > ELECTION_TICKS)
        assert len(told) == len(set(told))
        ensemble.cut.clear()
