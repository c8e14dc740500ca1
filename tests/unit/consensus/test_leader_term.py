"""What a task of the leader may do when the lead is over, on real brick folders."""

import errno
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import pytest
import trio

from dwd.consensus.leader_term import LeaderTerm, deciding_term, still_holds, under
from dwd.metadata.routing import Router, SessionOperation
from dwd.model.errors import DwError, NamespaceRefusal
from dwd.model.ids import BrickId, Epoch, NodeId, RequestNumber, SessionId, ShardIndex, Term
from dwd.model.segment import Segment
from dwd.segments.rebuild_batch import Rebuild
from dwd.statemachine.schema.commands import Command, MigrateShards, OpenEpoch
from dwd.statemachine.schema.outcomes import Outcome, Refused
from tests.unit.fixtures.ensemble import Ensemble
from tests.unit.fixtures.plant import Plant

SHARD: Final = ShardIndex(0)


class Reign:
    """A lead that a test ends."""

    def __init__(self) -> None:
        self.lasts = True

    def lead(self) -> LeaderTerm:
        """Of the first term."""
        return LeaderTerm(Term(1), lambda: self.lasts)


async def _plant(folder: Path) -> tuple[Plant, Segment, BrickId]:
    """With a segment on six of seven bricks, and the seventh."""
    plant = Plant(folder, bricks=7)
    segment = await plant.write(plant.make(b"file"))
    (spare,) = plant.bricks.records().keys() - set(segment.bricks)
    return plant, segment, spare


@pytest.mark.parametrize("lasts", [True, False])
async def test_what_was_written_and_not_named_goes_only_while_the_lead_holds(tmp_path: Path, *, lasts: bool) -> None:
    """The next leader may have written the same there, and named it."""
    plant, segment, spare = await _plant(tmp_path)
    reign = Reign()

    def refuse(command: Command) -> None:
        if isinstance(command.operation, MigrateShards):
            reign.lasts = lasts
            raise NamespaceRefusal(errno.ESTALE)

    plant.log.before = refuse
    with under(reign.lead()):
        assert not await plant.rehousing.perform(Rebuild(segment, {SHARD: spare}))
    assert ((spare, segment.id, SHARD) in plant.files()) is not lasts


@pytest.mark.parametrize("lasts", [True, False])
async def test_the_old_shard_goes_only_while_the_lead_holds(tmp_path: Path, *, lasts: bool) -> None:
    """The next leader may have moved it back."""
    plant, segment, spare = await _plant(tmp_path)
    reign = Reign()

    def end(_: Command) -> None:
        reign.lasts = lasts

    plant.log.before = end
    with under(reign.lead()):
        assert await plant.rehousing.perform(Rebuild(segment, {SHARD: spare}))
    assert ((segment.bricks[SHARD], segment.id, SHARD) in plant.files()) is not lasts


async def test_what_lies_there_is_not_replaced_when_the_lead_is_over(tmp_path: Path) -> None:
    """Neither in company nor alone; a thread that was left behind works under the lead of who began it."""
    plant, segment, _ = await _plant(tmp_path)
    before = plant.changes()
    reign = Reign()
    reign.lasts = False
    with under(reign.lead()):
        assert await plant.rehousing.perform_all([Rebuild(segment, {SHARD: segment.bricks[SHARD]})]) != [True]
    assert plant.changes() == before


async def test_tasks_that_run_while_leading_have_the_lead_of_their_term(tmp_path: Path, nursery: trio.Nursery) -> None:
    """Those that they start have it, too; it is over when the term is, and another of the same node is another."""
    ensemble = Ensemble(tmp_path, nursery)
    await ensemble.make(2)
    first, second = (ensemble.machines[number].running for number in (1, 2))
    began: list[Term] = []
    ended: list[bool] = []

    async def look() -> None:
        assert still_holds()
        began.append(deciding_term())
        try:
            await trio.sleep_forever()
        finally:
            ended.append(still_holds())

    async def work() -> None:
        async with trio.open_nursery() as inner:
            inner.start_soon(look)

    nursery.start_soon(first.standing.while_leading, work)
    await ensemble.until(lambda: began)
    assert began == [first.term]
    assert deciding_term() == 0
    first.transfer(NodeId(2))
    await ensemble.until(lambda: second.leads)
    second.transfer(NodeId(1))
    await ensemble.until(lambda: len(began) == 2)
    assert ended == [False]
    assert began[1] == first.term > began[0]
    ensemble.stop()


class NoWire:
    """To nobody."""

    def forward(
        self, leader: NodeId, asked: Sequence[SessionOperation], done: Callable[[DwError | None], None]
    ) -> None:
        """Fails the test."""
        raise AssertionError((leader, asked, done))


async def test_a_deposed_leaders_late_decision_is_never_applied(tmp_path: Path, nursery: trio.Nursery) -> None:
    """One that was in its log alone, and one that it makes when it leads again: both are told that they are void."""
    ensemble = Ensemble(tmp_path, nursery)
    await ensemble.make(3)
    old = ensemble.leader()
    assert old is not None
    decided = old.term
    router = Router(old, NoWire(), lambda asked: old.propose([Command(2, a.operation) for a in asked]), lambda *_: None)
    outcomes: list[Outcome] = []

    def ask(number: int) -> None:
        asked = SessionOperation(OpenEpoch(), SessionId(b"d" * 16), RequestNumber(number), RequestNumber(0), decided)
        router.submit(asked, outcomes.append)
        router.pump()

    nursery.start_soon(router.run)
    ensemble.isolate(old.node_id)
    ask(1)
    await ensemble.until(lambda: (leader := ensemble.leader()) is not None and leader.node_id != old.node_id)
    ask(2)
    await ensemble.write(1)
    assert not outcomes
    ensemble.cut.clear()
    new = ensemble.leader()
    assert new is not None
    await ensemble.until(lambda: old.applied >= new.applied)
    new.transfer(old.node_id)
    await ensemble.until(lambda: old.leads)
    await ensemble.until(lambda: len(outcomes) == 2)
    assert outcomes == [Refused(errno.ESTALE)] * 2
    ask(3)
    await ensemble.until(lambda: len(outcomes) == 3)
    await ensemble.equal()
    state = ensemble.machines[old.node_id].state
    assert state is not None
    assert state.volume.epoch == Epoch(1)
    ensemble.stop()
