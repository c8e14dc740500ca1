"""What a leader's task may do after its term has ended, on real brick directories."""

import errno
from pathlib import Path
from typing import Final

import pytest
import trio

from dwd.model.errors import BrickFault, NamespaceRefusal
from dwd.model.ids import BrickId, ShardIndex, Term
from dwd.model.segment import Segment
from dwd.statemachine.schema.commands import Command, MigrateShards, OpenEpoch
from dwd.statemachine.schema.outcomes import Refused
from dwd.storage.consensus.leader_term import LeaderTerm, deciding_term, still_holds, under
from dwd.storage.segments.rebuilder import Rebuild
from tests.system_simulation.faults import isolated
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.replicas import Cluster, until
from tests.unit.fixtures.storage_node import StorageNode

SHARD: Final = ShardIndex(0)


class FakeLeadership:
    """A leadership that the test can end."""

    def __init__(self) -> None:
        self.lasts = True

    def lead(self) -> LeaderTerm:
        """Return the leadership of term 1."""
        return LeaderTerm(Term(1), lambda: self.lasts)


async def _node_with_segment(directory: Path) -> tuple[StorageNode, Segment, BrickId]:
    """Return a storage node, a segment on six of its seven bricks, and the seventh brick."""
    storage = StorageNode(directory, bricks=7)
    segment = await storage.write(storage.make(b"file"))
    (spare,) = storage.bricks.records().keys() - set(segment.bricks)
    return storage, segment, spare


@pytest.mark.parametrize("is_leader", [True, False])
async def test_an_uncommitted_shard_is_deleted_only_while_still_leader(tmp_path: Path, *, is_leader: bool) -> None:
    """The next leader may have written and committed the same shard there."""
    storage, segment, spare = await _node_with_segment(tmp_path)
    leadership = FakeLeadership()

    def refuse(command: Command) -> None:
        if isinstance(command.operation, MigrateShards):
            leadership.lasts = is_leader
            raise NamespaceRefusal(errno.ESTALE)

    storage.log.before = refuse
    with under(leadership.lead()):
        assert not await storage.migration.perform(Rebuild(segment, {SHARD: spare}))
    assert ((spare, segment.id, SHARD) in storage.files()) is not is_leader


@pytest.mark.parametrize("is_leader", [True, False])
async def test_the_old_shard_is_deleted_only_while_still_leader(tmp_path: Path, *, is_leader: bool) -> None:
    """The next leader may have moved it back."""
    storage, segment, spare = await _node_with_segment(tmp_path)
    leadership = FakeLeadership()

    def end(_: Command) -> None:
        leadership.lasts = is_leader

    storage.log.before = end
    with under(leadership.lead()):
        assert await storage.migration.perform(Rebuild(segment, {SHARD: spare}))
    assert ((segment.bricks[SHARD], segment.id, SHARD) in storage.files()) is not is_leader


async def test_an_existing_shard_is_not_replaced_after_the_term_ends(tmp_path: Path) -> None:
    """An abandoned thread runs under the term of the task that started it."""
    storage, segment, _ = await _node_with_segment(tmp_path)
    before = storage.changes()
    leadership = FakeLeadership()
    leadership.lasts = False
    with under(leadership.lead()), pytest.raises(BrickFault):
        await storage.migration.perform(Rebuild(segment, {SHARD: segment.bricks[SHARD]}))
    assert storage.changes() == before


@simulated
def test_leader_tasks_follow_a_leadership_transfer_and_are_bound_to_the_term_that_started_them():
    """Their child tasks inherit the term. A task ends with it, even if the same node is elected again."""
    cluster, started, ended = Cluster(2), [], []
    first, second = cluster.nodes

    async def record_term():
        assert still_holds()
        started.append((cluster.current, deciding_term()))
        try:
            await trio.sleep_forever()
        finally:
            ended.append((cluster.current, still_holds()))

    async def work():
        async with trio.open_nursery() as inner:
            inner.start_soon(record_term)

    for node in cluster.nodes:
        node.spawn(node.consensus.status.while_leading, work)
    term = first.consensus.term
    until(lambda: started == [(first, term)])
    assert first.call(deciding_term) == 0
    first.call(first.consensus.transfer, 2)
    until(lambda: len(started) == 2)
    second.call(second.consensus.transfer, 1)
    until(lambda: len(started) == 3)
    assert started == [(first, term), (second, term + 1), (first, term + 2)]
    assert ended == [(first, False), (second, False)]


@simulated
def test_a_deposed_leaders_late_decision_is_never_applied():
    """One was only in its own log, and another is submitted when it leads again. Both get ESTALE."""
    cluster, outcomes = Cluster(3), []
    old, epoch = cluster.leader(), cluster.write(1)
    term, metadata = LeaderTerm(old.consensus.term, lambda: True), old.services.mount_services.metadata

    def decide():
        with under(term):
            metadata.submit(OpenEpoch(), outcomes.append)
        metadata.pump()

    with isolated([old.host]):
        old.call(decide)
        new = cluster.leader(but=old)
        old.call(decide)
        cluster.write(1)
        assert not outcomes
    cluster.converge()
    new.call(new.consensus.transfer, 1)
    until(lambda: old.consensus.leads and len(outcomes) == 2)
    old.call(decide)
    until(lambda: len(outcomes) == 3)
    cluster.converge()
    assert (outcomes, old.state.volume.epoch) == ([Refused(errno.ESTALE)] * 3, epoch + 1)
