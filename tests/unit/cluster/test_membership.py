"""The leader's membership service reconciles the group with the node records and reports what blocks it."""

from typing import cast

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from dwd.cluster.membership import Membership
from dwd.model.cluster import NodeAdminState, parse_area
from dwd.model.errors import NotSafe, Overloaded
from dwd.model.ids import BrickId, NodeId, SessionId
from dwd.model.topology import BrickAdminState
from dwd.raft.configuration import ChangeKind, Configuration, MemberChange
from dwd.statemachine.schema.commands import OpenSession, PutBrick
from dwd.storage.metadata.metadata import Metadata
from tests.unit.fixtures.cluster_group import ONE, THREE, TWO, FakeGroup, node
from tests.unit.fixtures.fakes import DirectMetadata
from tests.unit.statemachine.volume import Volume

LEAVING, DRAINING, REMOVED = NodeAdminState.LEAVING, NodeAdminState.DRAINING, NodeAdminState.REMOVED


class Harness:
    """A volume with nodes, a group, and the service."""

    def __init__(self, *voters: NodeId, nodes: int = 1) -> None:
        self.volume = Volume()
        for number in range(1, nodes + 1):
            self.volume.do(node(number))
        self.group = FakeGroup(Configuration(voters))
        self.members_before_growth: list[Configuration] = []
        self.service = self.started()

    def started(self) -> Membership:
        """Return a fresh service, as on a new leader."""
        metadata = cast("Metadata", DirectMetadata(self.volume))
        return Membership(self.group, self.group, metadata, self.before_growing, placement=lambda: None)

    async def before_growing(self) -> None:
        """Record the current members."""
        self.members_before_growth.append(self.group.members)
        await trio.lowlevel.checkpoint()

    def admin_state(self, number: NodeId) -> NodeAdminState:
        found = self.volume.state.find_node(number)
        assert found is not None
        return found.admin_state


async def test_joined_nodes_become_learners_and_then_voters() -> None:
    """The `before_growing` hook runs once, before the first learner is added, to end exclusive caching."""
    harness = Harness(ONE, nodes=3)
    harness.group.lags = {TWO: 10_000, THREE: 10_000}
    assert await harness.service.step()
    assert harness.members_before_growth == [Configuration((ONE,))]
    assert harness.group.members == Configuration((ONE,), learners=(TWO, THREE))
    assert await harness.service.step()
    assert harness.group.members.voters == (ONE,)
    harness.group.lags = {}
    await harness.service.step()
    assert harness.group.members == Configuration((ONE, TWO, THREE))
    assert not await harness.service.step()
    assert len(harness.members_before_growth) == 1


async def test_leadership_moves_to_the_preferred_area(autojump_clock: trio.testing.MockClock) -> None:
    """The target must have been healthy for a while, and a failed transfer is not retried at once."""
    harness = Harness(ONE, TWO, THREE, nodes=2)
    harness.volume.do(replace(node(3), region="eu", zone="a"))
    metadata, group = cast("Metadata", DirectMetadata(harness.volume)), harness.group
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            Membership(group, group, metadata, harness.before_growing, parse_area("eu/a"), placement=lambda: None).run
        )
        for offline in ({THREE}, set(), {THREE}, set()):
            group.offline = offline
            await trio.sleep(7)
        assert group.leader == ONE
        group.transfers_succeed = False
        await trio.sleep(5)
        group.transfers_succeed = True
        await trio.sleep(10)
        assert group.leader == ONE
        with trio.fail_after(6):
            await group.changed.wait()
        assert group.leader == THREE
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("area", ["eu", "eu/a", "us"])
async def test_leadership_stays_without_a_better_placed_node(area: str, autojump_clock: trio.testing.MockClock) -> None:
    """The leader is already in the preferred area, or no node is."""
    harness = Harness(ONE, TWO, nodes=0)
    for number in (1, 2):
        harness.volume.do(replace(node(number), region="eu", zone="a"))
    metadata, group = cast("Metadata", DirectMetadata(harness.volume)), harness.group
    with trio.move_on_after(60):
        await Membership(group, group, metadata, harness.before_growing, parse_area(area), placement=lambda: None).run()
    assert group.leader == ONE


async def test_a_new_leader_completes_a_removal() -> None:
    """The node leaves the group, then its bricks and session go, then its record. Any step may be a leader's last."""
    harness = Harness(ONE, TWO, THREE, nodes=3)
    for number, owner in ((1, ONE), (2001, TWO), (3001, THREE)):
        harness.volume.do(PutBrick(BrickId(number), b"u" * 16, owner, 1.0, BrickAdminState.DRAINING, "d", ""))
    mine, theirs = SessionId(b"m" * 16), SessionId(b"t" * 16)
    harness.volume.do(OpenSession(mine, "daemon", ONE, daemon=True))
    harness.volume.do(OpenSession(theirs, "daemon", THREE, daemon=True))
    harness.volume.do(node(3, LEAVING))
    await harness.service.step()
    assert (harness.group.members.voters, harness.admin_state(THREE)) == ((ONE, TWO), LEAVING)
    await harness.started().step()
    assert harness.admin_state(THREE) is REMOVED
    assert [(brick.id, brick.admin_state) for brick in harness.volume.state.bricks()] == [
        (1, BrickAdminState.DRAINING),
        (2001, BrickAdminState.DRAINING),
        (3001, BrickAdminState.REMOVED),
    ]
    assert [session for session, _ in harness.volume.state.sessions()] == [mine]
    assert not await harness.started().step()


async def test_a_leaving_leader_transfers_leadership() -> None:
    """It does not remove itself; the next leader does."""
    harness = Harness(ONE, TWO, THREE, nodes=3)
    harness.volume.do(node(1, LEAVING))
    await harness.service.step()
    assert harness.group.leader == TWO
    assert harness.group.changes == []
    await harness.service.step()
    assert harness.group.changes == []


async def test_no_change_starts_while_another_is_in_progress() -> None:
    harness = Harness(ONE, nodes=2)
    harness.group.members_settled = False
    assert await harness.service.step()
    assert harness.group.changes == []


async def test_a_refused_change_is_reported_and_retried(autojump_clock: trio.testing.MockClock) -> None:
    harness = Harness(ONE, nodes=2)
    refusals: list[Exception] = [Overloaded("nothing of this term is committed yet"), NotSafe("no")]
    change = harness.group.change

    def refuse(changes: list[MemberChange]) -> None:
        if refusals:
            raise refusals.pop()
        change(changes)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FakeGroup, "change", lambda _, changes: refuse(changes))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(harness.service.run)
            await trio.sleep(0.15)
            assert "nothing of this term" in harness.service.problem
            await trio.sleep(5)
            nursery.cancel_scope.cancel()
    assert harness.service.problem == ""
    assert harness.group.changes[0] == (MemberChange(ChangeKind.LEARNER, TWO),)
    assert harness.group.members.voters == (ONE, TWO)


async def test_a_changed_node_record_wakes_the_service(autojump_clock: trio.testing.MockClock) -> None:
    """The operator does not wait for the next poll."""
    harness = Harness(ONE, TWO, THREE, nodes=3)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(harness.service.run)
        await trio.testing.wait_all_tasks_blocked()
        before = trio.current_time()
        harness.volume.do(node(3, LEAVING))
        harness.service.wake()
        stepped = harness.service.stepped
        await stepped.wait()
        assert trio.current_time() == before
        nursery.cancel_scope.cancel()
    assert harness.group.members.voters == (ONE, TWO)


async def test_a_stopping_leader_transfers_leadership(autojump_clock: trio.testing.MockClock) -> None:
    """The target is the active voter with the least lag, if any. The wait is no longer than an election."""
    harness = Harness(ONE, TWO, THREE, nodes=3)
    harness.group.lags = {TWO: 5, THREE: 1}
    await harness.service.step_down()
    assert harness.group.leader == THREE
    await harness.service.step_down()
    assert harness.group.leader == THREE
    alone = Harness(ONE, nodes=1)
    await alone.service.step_down()
    assert alone.group.leader == ONE
    harness = Harness(ONE, TWO, nodes=2)
    harness.group.transfers_succeed = False
    before = trio.current_time()
    await harness.service.step_down()
    assert 0 < trio.current_time() - before < 2


async def test_learners_of_a_full_group_cause_no_polling() -> None:
    """The leader returns to its idle interval although two nodes remain learners."""
    harness = Harness(ONE, nodes=7)
    assert [await harness.service.step() for _ in range(3)] == [True, True, False]
    assert (len(harness.group.members.voters), len(harness.group.members.learners)) == (5, 2)


async def test_an_unreachable_voter_is_replaced(autojump_clock: trio.testing.MockClock) -> None:
    """The service measures how long the voter has been unreachable."""
    harness = Harness(*map(NodeId, range(1, 6)), nodes=6)
    harness.group.offline = {TWO}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(harness.service.run)
        await trio.sleep(25)
        assert harness.group.members.learners == (6,)
        await trio.sleep(10)
        assert harness.group.members.learners == (2,)
        nursery.cancel_scope.cancel()


async def test_the_placement_names_the_replicas() -> None:
    """Nodes outside it stay in the node table."""
    harness = Harness(ONE, TWO, nodes=4)
    metadata, group = cast("Metadata", DirectMetadata(harness.volume)), harness.group
    service = Membership(group, group, metadata, harness.before_growing, placement=lambda: frozenset({ONE, THREE}))
    assert [await service.step() for _ in range(4)] == [True, True, True, False]
    assert group.members == Configuration((ONE, THREE))
    assert harness.admin_state(TWO) is NodeAdminState.ACTIVE


async def test_a_transfer_reports_its_result(autojump_clock: trio.testing.MockClock) -> None:
    """It fails for a node that does not vote, does not respond or does not take over."""
    harness = Harness(ONE, TWO, THREE, nodes=4)
    harness.group.offline = {THREE}
    assert [await harness.service.transfer_to(NodeId(number)) for number in (1, 3, 4)] == [True, False, False]
    harness.group.transfers_succeed = False
    assert not await harness.service.transfer_to(TWO)
    harness.group.transfers_succeed = True
    assert await harness.service.transfer_to(TWO)
    assert not await harness.service.transfer_to(ONE)
