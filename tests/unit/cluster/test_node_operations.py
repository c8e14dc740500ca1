"""What an operator may do with nodes, and what is refused: over real bricks of three nodes."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import cast

import pytest
import trio
import trio.testing

from dwd.bricks.io.directory import create_brick
from dwd.cluster import node_operations, quorum_check
from dwd.cluster.membership import Membership
from dwd.cluster.node_operations import NodeOperations
from dwd.consensus.consensus import Consensus
from dwd.metadata.read_views import ReadViews
from dwd.model.cluster import NodeAdminState
from dwd.model.errors import BrickInUse, NothingToDo, NotLeader, NotSafe, Overloaded, QuorumAtRisk, UnknownNode
from dwd.model.ids import BrickId, NodeId
from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState, Domain, Level
from dwd.raft.configuration import Configuration
from dwd.statemachine.schema.commands import PutBrick
from tests.unit.fixtures.cluster_group import FOUR, ONE, THREE, TWO, FakeGroup, node
from tests.unit.fixtures.office import FlushedConsensus
from tests.unit.fixtures.plant import VOLUME, Plant


class Yard:
    """Four nodes with a brick each, copies on two of them, and a group of all."""

    def __init__(self, folder: Path, nodes: int = 4) -> None:
        self.plant = plant = Plant(folder, 0, Protection(1, 1))
        plant.bricks.spread_over(Level.NODE)
        for number in range(1, nodes + 1):
            plant.do(node(number))
            brick = create_brick(plant.path(number), VOLUME, BrickId(number))
            domain = Domain("default", "default", f"n{number}").text
            plant.do(PutBrick(brick.id, brick.uuid, NodeId(number), 1.0, BrickAdminState.ACTIVE, domain, ""))
            plant._attach(brick)
        self.group = FakeGroup(Configuration(tuple(map(NodeId, range(1, nodes + 1)))))
        self.grown = 0
        self.membership = Membership(self.group, self.group, plant.metadata, trio.lowlevel.checkpoint)
        snapshots = ReadViews(cast("Consensus", FlushedConsensus()), plant.snapshot)
        self.nodes = NodeOperations(
            *(
                self.group,
                self.group,
                plant.metadata,
                plant.bricks,
                snapshots,
                lambda: lambda _: (),
                self.membership,
                plant.mover.wake,
            )
        )

    def standing(self, number: int) -> NodeAdminState:
        """Of a node."""
        found = self.plant.state.find_node(NodeId(number))
        assert found is not None
        return found.standing

    def bricks(self) -> dict[int, BrickAdminState]:
        """How each stands."""
        return {brick.id: brick.standing for brick in self.plant.state.bricks()}


@pytest.fixture
async def yard(tmp_path: Path) -> AsyncIterator[Yard]:
    """Filled, and the leader's membership service runs."""
    made = Yard(tmp_path)
    await made.plant.fill(4)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(made.membership.run)
        yield made
        nursery.cancel_scope.cancel()


async def test_list(yard: Yard) -> None:
    """Each node with its part in the group, and where the log stands."""
    yard.group.members = Configuration((ONE, TWO, THREE), learners=(FOUR,), witnesses=(THREE,))
    yard.group.lags, yard.group.away = {TWO: 5}, {THREE}
    yard.membership.problem = "later"
    report = yard.nodes.show()
    assert (report.leader, report.answered_by, report.term, report.commit, report.applied) == (1, 1, 3, 9, 8)
    assert (report.changing, report.problem) == (False, "later")
    rows = [(row.name, row.role, row.connected, row.lag, row.bricks) for row in report.nodes]
    assert rows == [
        ("n1", "leader", True, 0, 1),
        ("n2", "voter", True, 5, 1),
        ("n3", "witness", False, 0, 1),
        ("n4", "learner", True, 0, 1),
    ]


async def test_list_without_a_leader(yard: Yard) -> None:
    """What is not known is not said."""
    yard.group.leader = NodeId(0)
    report = yard.nodes.show()
    assert report.leader is None
    assert {row.lag for row in report.nodes} == {None}


async def test_drain_and_undrain(yard: Yard) -> None:
    """Its bricks are emptied, and nobody else's; taken back are those that were drained with it."""
    yard.plant.add_brick(20)
    record = yard.plant.state.find_brick(BrickId(20))
    assert record is not None
    yard.plant.do(PutBrick(record.id, record.uuid, TWO, 1.0, BrickAdminState.DRAINING, record.domain, "by hand"))
    assert (await yard.nodes.drain("n2", force=False, dry_run=True)).dry_run
    assert yard.standing(2) is NodeAdminState.ACTIVE
    report = await yard.nodes.drain("n2", force=False, dry_run=False)
    assert (report.standing, report.bricks) == ("draining", (2, 20))
    assert [number for number, standing in yard.bricks().items() if standing is BrickAdminState.DRAINING] == [2, 20]
    assert (await yard.nodes.undrain("2")).bricks == (2,)
    assert yard.bricks()[20] is BrickAdminState.DRAINING
    assert yard.standing(2) is NodeAdminState.ACTIVE
    with pytest.raises(NothingToDo, match="active"):
        await yard.nodes.undrain("n2")


async def test_drain_that_has_no_place_to_go(tmp_path: Path) -> None:
    """Refused with the reason; with force it is done, and said."""
    yard = Yard(tmp_path, 2)
    await yard.plant.fill(2)
    with pytest.raises(NotSafe, match="too few for"):
        await yard.nodes.drain("n2", force=False, dry_run=False)
    assert yard.standing(2) is NodeAdminState.ACTIVE
    report = await yard.nodes.drain("n2", force=True, dry_run=False)
    assert "cannot be drained" in report.warning
    yard.plant.stand(2, BrickAdminState.DRAINING)
    with pytest.raises(NotSafe, match="last writable bricks"):
        await yard.nodes.drain("n1", force=False, dry_run=False)


async def test_draining_the_leader(yard: Yard) -> None:
    """Another leads, unasked."""
    await yard.nodes.drain("n1", force=False, dry_run=False)
    await trio.testing.wait_all_tasks_blocked()
    assert yard.group.leader == TWO


async def test_removal_of_what_holds_something(yard: Yard) -> None:
    """Refused, with what it holds; so is one that is empty and may be written at any moment."""
    with pytest.raises(BrickInUse, match=r"hold . shards"):
        await yard.nodes.remove("n2", force=False, dry_run=False)
    assert yard.standing(2) is NodeAdminState.ACTIVE
    yard.plant.do(node(5))
    yard.plant.do(PutBrick(BrickId(5001), b"u" * 16, NodeId(5), 1.0, BrickAdminState.ACTIVE, "d/d/n5", ""))
    with pytest.raises(BrickInUse, match="in service"):
        await yard.nodes.remove("n5", force=False, dry_run=False)


async def test_removal_of_a_lost_node(yard: Yard) -> None:
    """With force: what it would cost is said first, and then it is gone with its bricks, out of the group."""
    yard.group.away = {TWO}
    tried = await yard.nodes.remove("n2", force=True, dry_run=True)
    assert tried.dry_run
    assert {row.fate for row in tried.exposed} == {"zero-margin"}
    assert yard.group.changes == []
    done = await yard.nodes.remove("n2", force=True, dry_run=False)
    assert (done.standing, done.warning) == ("removed", "")
    assert yard.group.members.voters == (ONE, THREE, FOUR)
    assert yard.bricks()[2] is BrickAdminState.REMOVED
    with pytest.raises(UnknownNode, match="'n2'; known nodes: n1"):
        await yard.nodes.remove("n2", force=True, dry_run=False)


async def test_removal_that_would_break_the_quorum(tmp_path: Path, nursery: trio.Nursery) -> None:
    """Refused, with who is away, whatever is forced: as the group is, and as it would be."""
    yard = Yard(tmp_path, 3)  # a fourth that is no member would be taken in meanwhile
    nursery.start_soon(yard.membership.run)
    yard.group.away = {THREE}
    with pytest.raises(QuorumAtRisk, match=r"without node n2, .* 2 voters and needs 2 .* 1 cannot be reached \(n3\)"):
        await yard.nodes.remove("n2", force=True, dry_run=False)
    yard.group.away = {TWO, THREE}
    with pytest.raises(QuorumAtRisk, match=r"currently, .* 2 cannot be reached \(n2, n3\)"):
        await yard.nodes.remove("n3", force=True, dry_run=False)
    assert yard.group.changes == []
    assert yard.standing(2) is yard.standing(3) is NodeAdminState.ACTIVE


async def test_removal_of_the_last_node_that_can_lead(yard: Yard) -> None:
    """A witness cannot be left alone."""
    yard.group.members = Configuration((ONE,))
    with pytest.raises(QuorumAtRisk, match="the last"):
        await yard.nodes.remove("n1", force=True, dry_run=False)
    yard.group.members = Configuration((ONE, TWO), witnesses=(TWO,))
    with pytest.raises(QuorumAtRisk, match="the last"):
        await yard.nodes.remove("n1", force=True, dry_run=False)


async def test_removal_that_would_leave_most_votes_to_witnesses(yard: Yard) -> None:
    """The group would refuse that change, and the node would be leaving for ever."""
    yard.group.members = Configuration((ONE, TWO, THREE, FOUR), witnesses=(THREE, FOUR))
    with pytest.raises(QuorumAtRisk, match="a majority of the voters would be witnesses"):
        await yard.nodes.remove("n2", force=True, dry_run=False)
    assert yard.standing(2) is NodeAdminState.ACTIVE


async def test_removal_of_a_node_that_works_and_is_needed(yard: Yard) -> None:
    """Not even with force: it can be drained, and nothing is lost. Once it is away, force gives its bytes up."""
    for number in (1, 3, 4):
        await yard.plant.hide(number)
    with pytest.raises(NotSafe, match="and it is online: drain it first"):
        await yard.nodes.remove("n2", force=True, dry_run=False)
    assert yard.standing(2) is NodeAdminState.ACTIVE
    yard.group.away = {TWO}
    report = await yard.nodes.remove("n2", force=True, dry_run=False)
    assert "unreadable" in {row.fate for row in report.exposed}


async def test_removal_of_the_leader(yard: Yard) -> None:
    """It hands over, and whoever leads then is to be asked; by the record nothing has begun yet."""
    with pytest.raises(NotLeader, match="has stepped down as leader"):
        await yard.nodes.remove("n1", force=True, dry_run=False)
    assert (yard.group.leader, yard.standing(1)) == (TWO, NodeAdminState.ACTIVE)


async def test_removal_that_takes_long(yard: Yard, monkeypatch: pytest.MonkeyPatch) -> None:
    """The answer says that it goes on; asking again waits on, without a check of what is decided."""
    monkeypatch.setattr(node_operations, "_REMOVAL_S_MAX", 0.05)
    yard.group.members_settled = False
    report = await yard.nodes.remove("n2", force=True, dry_run=False)
    assert (report.standing, "the leader will complete it" in report.warning) == ("leaving", True)
    yard.group.members_settled = True
    monkeypatch.setattr(node_operations, "_REMOVAL_S_MAX", 5.0)
    assert (await yard.nodes.remove("n2", force=False, dry_run=False)).standing == "removed"


async def test_transfer(yard: Yard) -> None:
    """To who is said, or to the best of the others."""
    yard.group.lags = {TWO: 9, THREE: 3, FOUR: 7}
    report = await yard.nodes.transfer("")
    assert (report.leader, report.name) == (3, "n3")


@pytest.mark.parametrize(
    ("name", "kind", "says"),
    [
        ("n1", NothingToDo, "is already the leader"),
        ("n3", QuorumAtRisk, "witness"),
        ("n4", QuorumAtRisk, "learner"),
        ("n2", QuorumAtRisk, "cannot be reached"),
        ("n9", UnknownNode, "'n9'"),
        ("", QuorumAtRisk, "no other node"),
    ],
)
async def test_transfer_that_cannot_be(yard: Yard, name: str, kind: type[Exception], says: str) -> None:
    """Refused at once, with the reason."""
    yard.group.members = Configuration((ONE, TWO, THREE), learners=(FOUR,), witnesses=(THREE,))
    yard.group.away = {TWO}
    with pytest.raises(kind, match=says):
        await yard.nodes.transfer(name)


async def test_transfer_that_does_not_happen(yard: Yard, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody waits for ever."""
    monkeypatch.setattr(node_operations, "_TRANSFER_S_MAX", 0.05)
    yard.group.takes_the_lead = False
    with pytest.raises(Overloaded, match="did not become the leader"):
        await yard.nodes.transfer("n2")


async def test_ok_to_stop(yard: Yard) -> None:
    """One of four may go; two may not, for the group and for the bytes; nor one while another is away."""
    report = await yard.nodes.ok_to_stop(["n2"])
    assert (report.clean, report.voters, report.needed, report.left, report.unreadable) == (True, 4, 3, 3, 0)
    assert report.zero_margin > 0
    report = await yard.nodes.ok_to_stop(["n2", "n3", "n4"])
    assert (report.clean, report.left) == (False, 1)
    assert ["voters" in reason for reason in report.reasons] == [True, False]
    assert report.unreadable > 0
    yard.group.away = {THREE}
    report = await yard.nodes.ok_to_stop(["n2"])
    assert (report.ok, report.left) == (False, 2)
    yard.group.away, yard.group.members = set(), Configuration((ONE, TWO, THREE), witnesses=(TWO, THREE))
    assert "only witnesses" in (await yard.nodes.ok_to_stop(["n1"])).reasons[0]


async def test_spare_voters(yard: Yard) -> None:
    """Of four three are needed; who is away counts as lost, and who does not vote does not count."""
    assert [yard.nodes.spare_voters(lost) for lost in ((), (TWO,), (ONE, TWO))] == [None, 0, -1]
    yard.group.away = {THREE}
    assert [yard.nodes.spare_voters(lost) for lost in ((), (TWO,), (THREE,))] == [0, -1, 0]
    yard.group.away, yard.group.members = set(), Configuration((ONE, TWO, THREE), learners=(FOUR,))
    assert yard.nodes.spare_voters((FOUR,)) is None


async def test_a_node_without_a_vote_is_not_counted_on(yard: Yard, monkeypatch: pytest.MonkeyPatch) -> None:
    """One that has lost part of its log answers, and could help to elect nobody."""
    monkeypatch.setattr(quorum_check, "_SETTLING_S_MAX", 0.05)
    yard.group.members, yard.group.recovering = Configuration((ONE, TWO, THREE)), {THREE}
    yard.group.members_settled = False  # so the fourth does not come in meanwhile
    report = await yard.nodes.ok_to_stop(["n1"])
    assert (report.ok, report.left) == (False, 1)
    assert "n3" in report.reasons[0]
    with pytest.raises(QuorumAtRisk, match=r"without node n2, .* 1 may be unable to vote .*\(n3\)"):
        await yard.nodes.remove("n2", force=True, dry_run=False)
    assert (await yard.nodes.ok_to_stop(["n3"])).ok


async def test_both_halves_of_a_change_are_needed(yard: Yard, monkeypatch: pytest.MonkeyPatch) -> None:
    """While voters change, nothing is decided without most of those of before."""
    monkeypatch.setattr(quorum_check, "_SETTLING_S_MAX", 0.05)
    yard.group.members, yard.group.members_settled = Configuration((ONE, TWO, THREE, FOUR), (ONE, TWO)), False
    report = await yard.nodes.ok_to_stop(["n2"])
    assert (report.ok, report.voters, report.needed, report.left) == (False, 2, 2, 1)
    assert (await yard.nodes.ok_to_stop(["n3"])).ok
    yard.group.away = {TWO}
    with pytest.raises(QuorumAtRisk, match=r"currently, .* 2 voters and needs 2 .*\(n2\)"):
        await yard.nodes.remove("n2", force=True, dry_run=False)


async def test_what_an_election_has_just_left_is_waited_for(yard: Yard) -> None:
    """A follower has the first entry of a new leader a moment later: that is no reason to say no."""
    yard.group.members, yard.group.recovering = Configuration((ONE, TWO, THREE)), {THREE}
    yard.group.members_settled = False  # so the fourth does not come in meanwhile

    async def catch_up() -> None:
        await trio.testing.wait_all_tasks_blocked()
        yard.group.recovering = set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(catch_up)
        assert (await yard.nodes.ok_to_stop(["n2"])).ok


async def test_names_and_ids(yard: Yard) -> None:
    """A node is found by either; a name that is a number is a name first."""
    yard.plant.do(node(5))
    fifth = node(5)
    yard.plant.do(type(fifth)(fifth.id, "2", *(fifth.address, "r", "z", "k"), fifth.standing, witness=False))
    assert (await yard.nodes.ok_to_stop(["2"])).nodes == (5,)
    assert (await yard.nodes.ok_to_stop(["3", "n4"])).nodes == (3, 4)


async def test_a_brick_that_went_since_the_last_look(yard: Yard) -> None:
    """At rest looks are seconds apart: no yes rests on the last one."""
    for number in (1, 3, 4):
        yard.plant.path(number).rename(f"{yard.plant.path(number)}.away")
    assert (await yard.nodes.ok_to_stop(["n2"])).unreadable


async def test_two_removals_at_once(yard: Yard) -> None:
    """The second is judged by what the first has left: with one of four away either may go, and not both."""
    yard.group.away = {FOUR}
    refused: list[str] = []

    async def remove(name: str) -> None:
        try:
            await yard.nodes.remove(name, force=True, dry_run=False)
        except QuorumAtRisk:
            refused.append(name)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(remove, "n2")
        nursery.start_soon(remove, "n3")
    assert len(refused) == 1


async def test_what_came_about_without_an_answer(yard: Yard) -> None:
    """A transfer, if the lead has moved as was asked; a removal, if it is of this node and has begun."""
    assert yard.nodes.transferred("", ONE) is None
    yard.group.leader = TWO
    assert [bool(yard.nodes.transferred(name, ONE)) for name in ("", "n2", "2", "n3")] == [True, True, True, False]
    assert yard.nodes.own_removal("n1") is None
    await yard.nodes._stand(yard.nodes._node("n1"), NodeAdminState.LEAVING)
    assert yard.nodes.own_removal("n2") is None
    report = yard.nodes.own_removal("n1")
    assert report is not None
    assert report.standing == "leaving"
