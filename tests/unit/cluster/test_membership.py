"""The leader's membership service: it carries out what the records say, and what it cannot it says."""

from typing import cast

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from dwd.cluster.membership import Membership
from dwd.metadata.metadata import Metadata
from dwd.model.cluster import NodeAdminState, parse_area
from dwd.model.errors import NotSafe, Overloaded
from dwd.model.ids import BrickId, NodeId, SessionId
from dwd.model.topology import BrickAdminState
from dwd.raft.configuration import ChangeKind, Configuration, MemberChange
from dwd.statemachine.schema.commands import OpenSession, PutBrick
from tests.unit.fixtures.cluster_group import ONE, THREE, TWO, FakeGroup, node
from tests.unit.fixtures.fakes import DirectMetadata
from tests.unit.statemachine.volume import Volume

LEAVING, DRAINING, REMOVED = NodeAdminState.LEAVING, NodeAdminState.DRAINING, NodeAdminState.REMOVED


class Stage:
    """A volume with nodes, a group, and the service."""

    def __init__(self, *voters: NodeId, nodes: int = 1) -> None:
        self.volume = Volume()
        for number in range(1, nodes + 1):
            self.volume.do(node(number))
        self.group = FakeGroup(Configuration(voters))
        self.grown: list[Configuration] = []
        self.service = self.started()

    def started(self) -> Membership:
        """As a new leader has it."""
        metadata = cast("Metadata", DirectMetadata(self.volume))
        return Membership(self.group, self.group, metadata, self.before_growing)

    async def before_growing(self) -> None:
        """Remember who the members were then."""
        self.grown.append(self.group.members)
        await trio.lowlevel.checkpoint()

    def standing(self, number: NodeId) -> NodeAdminState:
        """How a node stands."""
        found = self.volume.state.find_node(number)
        assert found is not None
        return found.standing


async def test_one_becomes_three() -> None:
    """Nodes that joined become learners and then voters, unasked; whoever cached alone is told before the first."""
    stage = Stage(ONE, nodes=3)
    stage.group.lags = {TWO: 10_000, THREE: 10_000}
    assert await stage.service.step()
    assert stage.grown == [Configuration((ONE,))]
    assert stage.group.members == Configuration((ONE,), learners=(TWO, THREE))
    assert await stage.service.step()
    assert stage.group.members.voters == (ONE,)
    stage.group.lags = {}
    await stage.service.step()
    assert stage.group.members == Configuration((ONE, TWO, THREE))
    assert not await stage.service.step()
    assert len(stage.grown) == 1


async def test_the_lead_goes_where_it_is_wanted(autojump_clock: trio.testing.MockClock) -> None:
    """When a node there has been fit for a while, and not at once again if it did not take it."""
    stage = Stage(ONE, TWO, THREE, nodes=2)
    stage.volume.do(replace(node(3), region="eu", zone="a"))
    metadata, group = cast("Metadata", DirectMetadata(stage.volume)), stage.group
    async with trio.open_nursery() as nursery:
        nursery.start_soon(Membership(group, group, metadata, stage.before_growing, parse_area("eu/a")).run)
        for away in ({THREE}, set(), {THREE}, set()):
            group.away = away
            await trio.sleep(7)
        assert group.leader == ONE
        group.takes_the_lead = False
        await trio.sleep(5)
        group.takes_the_lead = True
        await trio.sleep(10)
        assert group.leader == ONE
        with trio.fail_after(6):
            await group.changed.wait()
        assert group.leader == THREE
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("place", ["eu", "eu/a", "us"])
async def test_the_lead_stays(place: str, autojump_clock: trio.testing.MockClock) -> None:
    """Where it is wanted, and where nobody stands in that place."""
    stage = Stage(ONE, TWO, nodes=0)
    for number in (1, 2):
        stage.volume.do(replace(node(number), region="eu", zone="a"))
    metadata, group = cast("Metadata", DirectMetadata(stage.volume)), stage.group
    with trio.move_on_after(60):
        await Membership(group, group, metadata, stage.before_growing, parse_area(place)).run()
    assert group.leader == ONE


async def test_removal_is_finished_by_whoever_leads() -> None:
    """Out of the group, then its bricks and its session, then its record: each step may be the last of a leader."""
    stage = Stage(ONE, TWO, THREE, nodes=3)
    for number, of in ((1, ONE), (2001, TWO), (3001, THREE)):
        stage.volume.do(PutBrick(BrickId(number), b"u" * 16, of, 1.0, BrickAdminState.DRAINING, "d", ""))
    mine, theirs = SessionId(b"m" * 16), SessionId(b"t" * 16)
    stage.volume.do(OpenSession(mine, "daemon", ONE, daemon=True))
    stage.volume.do(OpenSession(theirs, "daemon", THREE, daemon=True))
    stage.volume.do(node(3, LEAVING))
    await stage.service.step()
    assert (stage.group.members.voters, stage.standing(THREE)) == ((ONE, TWO), LEAVING)
    await stage.started().step()
    assert stage.standing(THREE) is REMOVED
    assert [(brick.id, brick.standing) for brick in stage.volume.state.bricks()] == [
        (1, BrickAdminState.DRAINING),
        (2001, BrickAdminState.DRAINING),
        (3001, BrickAdminState.REMOVED),
    ]
    assert [session for session, _ in stage.volume.state.sessions()] == [mine]
    assert not await stage.started().step()


async def test_leader_that_is_to_go_hands_over() -> None:
    """It does not take itself out: another leads, and finishes it."""
    stage = Stage(ONE, TWO, THREE, nodes=3)
    stage.volume.do(node(1, LEAVING))
    await stage.service.step()
    assert stage.group.leader == TWO
    assert stage.group.changes == []
    await stage.service.step()
    assert stage.group.changes == []


async def test_one_change_at_a_time() -> None:
    """While one is under way nothing else is begun."""
    stage = Stage(ONE, nodes=2)
    stage.group.members_settled = False
    assert await stage.service.step()
    assert stage.group.changes == []


async def test_what_is_refused_is_said_and_tried_again(autojump_clock: trio.testing.MockClock) -> None:
    """A leader that cannot begin a change yet says why, and does it when it can."""
    stage = Stage(ONE, nodes=2)
    refusals: list[Exception] = [Overloaded("nothing of this term is committed yet"), NotSafe("no")]
    change = stage.group.change

    def refuse(changes: list[MemberChange]) -> None:
        if refusals:
            raise refusals.pop()
        change(changes)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FakeGroup, "change", lambda _, changes: refuse(changes))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stage.service.run)
            await trio.sleep(0.15)
            assert "nothing of this term" in stage.service.problem
            await trio.sleep(5)
            nursery.cancel_scope.cancel()
    assert stage.service.problem == ""
    assert stage.group.changes[0] == (MemberChange(ChangeKind.LEARNER, TWO),)
    assert stage.group.members.voters == (ONE, TWO)


async def test_a_record_that_changes_wakes_it(autojump_clock: trio.testing.MockClock) -> None:
    """An operator does not wait for the next look."""
    stage = Stage(ONE, TWO, THREE, nodes=3)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stage.service.run)
        await trio.testing.wait_all_tasks_blocked()
        before = trio.current_time()
        stage.volume.do(node(3, LEAVING))
        stage.service.wake()
        stepped = stage.service.stepped
        await stepped.wait()
        assert trio.current_time() == before
        nursery.cancel_scope.cancel()
    assert stage.group.members.voters == (ONE, TWO)


async def test_a_leader_that_stops_hands_over(autojump_clock: trio.testing.MockClock) -> None:
    """To the active voter that lacks least; not where there is none, nor for longer than an election would take."""
    stage = Stage(ONE, TWO, THREE, nodes=3)
    stage.group.lags = {TWO: 5, THREE: 1}
    await stage.service.step_down()
    assert stage.group.leader == THREE
    await stage.service.step_down()
    assert stage.group.leader == THREE
    alone = Stage(ONE, nodes=1)
    await alone.service.step_down()
    assert alone.group.leader == ONE
    stage = Stage(ONE, TWO, nodes=2)
    stage.group.takes_the_lead = False
    before = trio.current_time()
    await stage.service.step_down()
    assert 0 < trio.current_time() - before < 2


async def test_learners_of_a_full_group_cause_no_polling() -> None:
    """The leader returns to its idle interval although two nodes remain learners."""
    stage = Stage(ONE, nodes=7)
    assert [await stage.service.step() for _ in range(3)] == [True, True, False]
    assert (len(stage.group.members.voters), len(stage.group.members.learners)) == (5, 2)


async def test_an_unreachable_voter_is_replaced(autojump_clock: trio.testing.MockClock) -> None:
    """The service measures how long the voter has been away."""
    stage = Stage(*map(NodeId, range(1, 6)), nodes=6)
    stage.group.away = {TWO}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stage.service.run)
        await trio.sleep(25)
        assert stage.group.members.learners == (6,)
        await trio.sleep(10)
        assert stage.group.members.learners == (2,)
        nursery.cancel_scope.cancel()


async def test_the_placement_names_the_replicas() -> None:
    """Nodes outside it stay in the node table."""
    stage = Stage(ONE, TWO, nodes=4)
    metadata, group = cast("Metadata", DirectMetadata(stage.volume)), stage.group
    service = Membership(group, group, metadata, stage.before_growing, placement=lambda: frozenset({ONE, THREE}))
    assert [await service.step() for _ in range(4)] == [True, True, True, False]
    assert group.members == Configuration((ONE, THREE))
    assert stage.standing(TWO) is NodeAdminState.ACTIVE


async def test_a_transfer_reports_its_result(autojump_clock: trio.testing.MockClock) -> None:
    """It fails for a node that does not vote, does not respond or does not take over."""
    stage = Stage(ONE, TWO, THREE, nodes=4)
    stage.group.away = {THREE}
    assert [await stage.service.transfer_to(NodeId(number)) for number in (1, 3, 4)] == [True, False, False]
    stage.group.takes_the_lead = False
    assert not await stage.service.transfer_to(TWO)
    stage.group.takes_the_lead = True
    assert await stage.service.transfer_to(TWO)
    assert not await stage.service.transfer_to(ONE)
