"""Operator commands on nodes and their safety checks, on real bricks."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import cast
from unittest.mock import AsyncMock, patch

import pytest
import trio
import trio.testing

from dwd.cluster import node_operations, quorum_check
from dwd.cluster.membership import Membership
from dwd.cluster.node_operations import NodeOperations
from dwd.model.cluster import NodeAdminState
from dwd.model.errors import BrickInUse, NothingToDo, NotLeader, NotSafe, Overloaded, QuorumAtRisk, UnknownNode
from dwd.model.ids import BrickId, NodeId
from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState, Domain, Level
from dwd.raft.configuration import Configuration
from dwd.statemachine.schema.commands import PutBrick
from dwd.storage.bricks.io.directory import create_brick
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.maintenance.loss_impact import BadShards
from dwd.storage.maintenance.other_groups import OtherGroups
from dwd.storage.metadata.read_views import ReadViews
from tests.unit.fixtures.admin_node import FlushedConsensus
from tests.unit.fixtures.cluster_group import FOUR, ONE, THREE, TWO, FakeGroup, node
from tests.unit.fixtures.storage_node import VOLUME, StorageNode


class Harness:
    """Four nodes with one brick each, two copies of the data, and a group of all nodes."""

    def __init__(self, directory: Path, nodes: int = 4) -> None:
        self.storage = storage = StorageNode(directory, 0, Protection(1, 1))
        storage.bricks.spread_over(Level.NODE)
        for number in range(1, nodes + 1):
            storage.do(node(number))
            brick = create_brick(storage.path(number), VOLUME, BrickId(number))
            domain = Domain("default", "default", f"n{number}").text
            storage.do(PutBrick(brick.id, brick.uuid, NodeId(number), 1.0, BrickAdminState.ACTIVE, domain, ""))
            storage._attach(brick)
        self.group = FakeGroup(Configuration(tuple(map(NodeId, range(1, nodes + 1)))))
        self.grown = 0
        self.membership = Membership(
            self.group, self.group, storage.metadata, trio.lowlevel.checkpoint, placement=lambda: None
        )
        snapshots = ReadViews(cast("Consensus", FlushedConsensus()), storage.snapshot)
        self.nodes = NodeOperations(
            *(
                self.group,
                self.group,
                storage.metadata,
                storage.bricks,
                snapshots,
                AsyncMock(return_value=BadShards()),
                self.membership,
                storage.rebalancer.wake,
                AsyncMock(),
            ),
            OtherGroups,
        )

    def admin_state(self, number: int) -> NodeAdminState:
        found = self.storage.state.find_node(NodeId(number))
        assert found is not None
        return found.admin_state

    def bricks(self) -> dict[int, BrickAdminState]:
        """Return the admin state of each brick."""
        return {brick.id: brick.admin_state for brick in self.storage.state.bricks()}


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[Harness]:
    """A cluster with data, whose membership service is running."""
    created = Harness(tmp_path)
    await created.storage.fill(4)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(created.membership.run)
        yield created
        nursery.cancel_scope.cancel()


async def test_the_list_shows_roles_lag_and_log_position(harness: Harness) -> None:
    harness.group.members = Configuration((ONE, TWO, THREE), learners=(FOUR,), witnesses=(THREE,))
    harness.group.lags, harness.group.offline = {TWO: 5}, {THREE}
    harness.membership.problem = "later"
    report = harness.nodes.show()
    assert (report.leader, report.answered_by, report.term, report.commit, report.applied) == (1, 1, 3, 9, 8)
    assert (report.changing, report.problem) == (False, "later")
    rows = [(row.name, row.role, row.connected, row.lag, row.bricks) for row in report.nodes]
    assert rows == [
        ("n1", "leader", True, 0, 1),
        ("n2", "voter", True, 5, 1),
        ("n3", "witness", False, 0, 1),
        ("n4", "learner", True, 0, 1),
    ]


async def test_the_list_omits_leader_and_lag_without_a_leader(harness: Harness) -> None:
    harness.group.leader = NodeId(0)
    report = harness.nodes.show()
    assert report.leader is None
    assert {row.lag for row in report.nodes} == {None}


async def test_drain_and_undrain_change_only_the_nodes_bricks(harness: Harness) -> None:
    """Undrain restores only the bricks that were drained with the node."""
    harness.storage.add_brick(20)
    record = harness.storage.state.find_brick(BrickId(20))
    assert record is not None
    harness.storage.do(PutBrick(record.id, record.uuid, TWO, 1.0, BrickAdminState.DRAINING, record.domain, "by hand"))
    assert (await harness.nodes.drain("n2", force=False, dry_run=True)).dry_run
    assert harness.admin_state(2) is NodeAdminState.ACTIVE
    report = await harness.nodes.drain("n2", force=False, dry_run=False)
    assert (report.standing, report.bricks) == ("draining", (2, 20))
    assert [number for number, admin_state in harness.bricks().items() if admin_state is BrickAdminState.DRAINING] == [
        2,
        20,
    ]
    assert (await harness.nodes.undrain("2")).bricks == (2,)
    assert harness.bricks()[20] is BrickAdminState.DRAINING
    assert harness.admin_state(2) is NodeAdminState.ACTIVE
    with pytest.raises(NothingToDo, match="active"):
        await harness.nodes.undrain("n2")


async def _interrupt_after_one_change(harness, command):
    perform, performed = harness.storage.metadata.perform, []

    async def perform_once(operation):
        if performed:
            raise NotLeader("an election has begun")
        performed.append(await perform(operation))

    with patch.object(harness.storage.metadata, "perform", perform_once), pytest.raises(NotLeader):
        await command


async def test_an_interrupted_undrain_can_be_repeated(harness):
    await harness.nodes.drain("n2", force=False, dry_run=False)
    await _interrupt_after_one_change(harness, harness.nodes.undrain("n2"))
    assert (await harness.nodes.undrain("n2")).standing == "active"
    assert set(harness.bricks().values()) == {BrickAdminState.ACTIVE}


async def test_the_bricks_of_an_interrupted_drain_are_not_targets(tmp_path):
    harness = Harness(tmp_path, 2)
    await _interrupt_after_one_change(harness, harness.nodes.drain("n2", force=False, dry_run=False))
    with pytest.raises(NotSafe):
        await harness.nodes.drain("n1", force=False, dry_run=False)


async def test_a_drain_without_enough_targets_needs_force(tmp_path: Path) -> None:
    """The refusal gives the reason; a forced drain returns a warning."""
    yard = Harness(tmp_path, 2)
    await yard.storage.fill(2)
    with pytest.raises(NotSafe, match="too few for"):
        await yard.nodes.drain("n2", force=False, dry_run=False)
    assert yard.admin_state(2) is NodeAdminState.ACTIVE
    report = await yard.nodes.drain("n2", force=True, dry_run=False)
    assert "cannot be drained" in report.warning
    yard.storage.stand(2, BrickAdminState.DRAINING)
    with pytest.raises(NotSafe, match="last writable bricks"):
        await yard.nodes.drain("n1", force=False, dry_run=False)


async def test_draining_the_leader_transfers_leadership(harness: Harness) -> None:
    await harness.nodes.drain("n1", force=False, dry_run=False)
    await trio.testing.wait_all_tasks_blocked()
    assert harness.group.leader == TWO


async def test_removing_a_node_with_bricks_in_use_is_refused(harness: Harness) -> None:
    """This includes an empty brick that is still writable."""
    with pytest.raises(BrickInUse, match=r"hold . shards"):
        await harness.nodes.remove("n2", force=False, dry_run=False)
    assert harness.admin_state(2) is NodeAdminState.ACTIVE
    harness.storage.do(node(5))
    harness.storage.do(PutBrick(BrickId(5001), b"u" * 16, NodeId(5), 1.0, BrickAdminState.ACTIVE, "d/d/n5", ""))
    with pytest.raises(BrickInUse, match="in service"):
        await harness.nodes.remove("n5", force=False, dry_run=False)


async def test_a_forced_removal_drops_a_lost_node_and_its_bricks(harness: Harness) -> None:
    """A dry run first reports which data would be at risk."""
    harness.group.offline = {TWO}
    preview = await harness.nodes.remove("n2", force=True, dry_run=True)
    assert preview.dry_run
    assert {row.fate for row in preview.exposed} == {"zero-margin"}
    assert harness.group.changes == []
    done = await harness.nodes.remove("n2", force=True, dry_run=False)
    assert (done.standing, done.warning) == ("removed", "")
    assert harness.group.members.voters == (ONE, THREE, FOUR)
    assert harness.bricks()[2] is BrickAdminState.REMOVED
    with pytest.raises(UnknownNode, match="'n2'; known nodes: n1"):
        await harness.nodes.remove("n2", force=True, dry_run=False)


async def test_a_removal_that_would_break_the_quorum_is_refused(tmp_path: Path, nursery: trio.Nursery) -> None:
    """Force does not help. Both the current and the resulting group are checked, and offline nodes are named."""
    yard = Harness(tmp_path, 3)  # a fourth node outside the group would be added meanwhile
    nursery.start_soon(yard.membership.run)
    yard.group.offline = {THREE}
    with pytest.raises(QuorumAtRisk, match=r"without node n2, .* 2 voters and needs 2 .* 1 cannot be reached \(n3\)"):
        await yard.nodes.remove("n2", force=True, dry_run=False)
    yard.group.offline = {TWO, THREE}
    with pytest.raises(QuorumAtRisk, match=r"currently, .* 2 cannot be reached \(n2, n3\)"):
        await yard.nodes.remove("n3", force=True, dry_run=False)
    assert yard.group.changes == []
    assert yard.admin_state(2) is yard.admin_state(3) is NodeAdminState.ACTIVE


async def test_removing_the_last_node_that_can_lead_is_refused(harness: Harness) -> None:
    """A witness cannot be the only member."""
    harness.group.members = Configuration((ONE,))
    with pytest.raises(QuorumAtRisk, match="the last"):
        await harness.nodes.remove("n1", force=True, dry_run=False)
    harness.group.members = Configuration((ONE, TWO), witnesses=(TWO,))
    with pytest.raises(QuorumAtRisk, match="the last"):
        await harness.nodes.remove("n1", force=True, dry_run=False)


async def test_a_removal_that_leaves_a_witness_majority_is_refused(harness: Harness) -> None:
    """The group would refuse that change, and the node would stay in the leaving state forever."""
    harness.group.members = Configuration((ONE, TWO, THREE, FOUR), witnesses=(THREE, FOUR))
    with pytest.raises(QuorumAtRisk, match="a majority of the voters would be witnesses"):
        await harness.nodes.remove("n2", force=True, dry_run=False)
    assert harness.admin_state(2) is NodeAdminState.ACTIVE


async def test_an_online_node_with_the_only_copy_cannot_be_removed(harness: Harness) -> None:
    """Even force is refused, since a drain would lose nothing. Once the node is offline, force discards its data."""
    for number in (1, 3, 4):
        await harness.storage.hide(number)
    with pytest.raises(NotSafe, match="and it is online: drain it first"):
        await harness.nodes.remove("n2", force=True, dry_run=False)
    assert harness.admin_state(2) is NodeAdminState.ACTIVE
    harness.group.offline = {TWO}
    reconnect = AsyncMock(side_effect=harness.group.offline.discard)
    with patch.object(harness.nodes, "redial", reconnect), pytest.raises(NotSafe, match="and it is online"):
        await harness.nodes.remove("n2", force=True, dry_run=False)
    harness.group.offline = {TWO}
    report = await harness.nodes.remove("n2", force=True, dry_run=False)
    assert "unreadable" in {row.fate for row in report.exposed}


async def test_removing_the_leader_first_transfers_leadership(harness: Harness) -> None:
    """The command must be repeated on the new leader; the node record is unchanged until then."""
    with pytest.raises(NotLeader, match="has stepped down as leader"):
        await harness.nodes.remove("n1", force=True, dry_run=False)
    assert (harness.group.leader, harness.admin_state(1)) == (TWO, NodeAdminState.ACTIVE)


async def test_a_slow_removal_returns_early_and_can_be_awaited_again(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The repeated command skips the safety checks, because the removal is already decided."""
    monkeypatch.setattr(node_operations, "_REMOVAL_S_MAX", 0.05)
    harness.group.members_settled = False
    report = await harness.nodes.remove("n2", force=True, dry_run=False)
    assert (report.standing, "the leader will complete it" in report.warning) == ("leaving", True)
    harness.group.members_settled = True
    monkeypatch.setattr(node_operations, "_REMOVAL_S_MAX", 5.0)
    assert (await harness.nodes.remove("n2", force=False, dry_run=False)).standing == "removed"


async def test_a_transfer_without_a_target_picks_the_least_lagging_voter(harness: Harness) -> None:
    harness.group.lags = {TWO: 9, THREE: 3, FOUR: 7}
    report = await harness.nodes.transfer("")
    assert (report.leader, report.name) == (3, "n3")


@pytest.mark.parametrize(
    ("name", "kind", "message"),
    [
        ("n1", NothingToDo, "is already the leader"),
        ("n3", QuorumAtRisk, "witness"),
        ("n4", QuorumAtRisk, "learner"),
        ("n2", QuorumAtRisk, "cannot be reached"),
        ("n9", UnknownNode, "'n9'"),
        ("", QuorumAtRisk, "no other node"),
    ],
)
async def test_a_transfer_to_an_ineligible_node_is_refused(
    harness: Harness, name: str, kind: type[Exception], message: str
) -> None:
    harness.group.members = Configuration((ONE, TWO, THREE), learners=(FOUR,), witnesses=(THREE,))
    harness.group.offline = {TWO}
    with pytest.raises(kind, match=message):
        await harness.nodes.transfer(name)


async def test_a_transfer_times_out(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_operations, "_TRANSFER_S_MAX", 0.05)
    harness.group.transfers_succeed = False
    with pytest.raises(Overloaded, match="did not become the leader"):
        await harness.nodes.transfer("n2")


async def test_ok_to_stop_checks_quorum_and_data_availability(harness: Harness) -> None:
    """One of four nodes may stop, but not three, and not one while another is offline."""
    report = await harness.nodes.ok_to_stop(["n2"])
    assert (report.clean, report.voters, report.needed, report.left, report.unreadable) == (True, 4, 3, 3, 0)
    assert report.zero_margin > 0
    report = await harness.nodes.ok_to_stop(["n2", "n3", "n4"])
    assert (report.clean, report.left) == (False, 1)
    assert ["voters" in reason for reason in report.reasons] == [True, False]
    assert report.unreadable > 0
    harness.group.offline = {THREE}
    report = await harness.nodes.ok_to_stop(["n2"])
    assert (report.ok, report.left) == (False, 2)
    harness.group.offline, harness.group.members = set(), Configuration((ONE, TWO, THREE), witnesses=(TWO, THREE))
    assert "only witnesses" in (await harness.nodes.ok_to_stop(["n1"])).reasons[0]


async def test_spare_voters_counts_offline_voters_as_lost(harness: Harness) -> None:
    """Three of four voters are needed. Learners do not count."""
    assert [harness.nodes.spare_voters(lost) for lost in ((), (TWO,), (ONE, TWO))] == [None, 0, -1]
    harness.group.offline = {THREE}
    assert [harness.nodes.spare_voters(lost) for lost in ((), (TWO,), (THREE,))] == [0, -1, 0]
    harness.group.offline, harness.group.members = set(), Configuration((ONE, TWO, THREE), learners=(FOUR,))
    assert harness.nodes.spare_voters((FOUR,)) is None


async def test_a_recovering_voter_does_not_count_toward_the_quorum(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that has lost part of its log is reachable but cannot vote."""
    monkeypatch.setattr(quorum_check, "_SETTLE_TIMEOUT_S", 0.05)
    harness.group.members, harness.group.recovering = Configuration((ONE, TWO, THREE)), {THREE}
    harness.group.members_settled = False  # keeps the fourth node from being added meanwhile
    report = await harness.nodes.ok_to_stop(["n1"])
    assert (report.ok, report.left) == (False, 1)
    assert "n3" in report.reasons[0]
    with pytest.raises(QuorumAtRisk, match=r"without node n2, .* 1 may be unable to vote .*\(n3\)"):
        await harness.nodes.remove("n2", force=True, dry_run=False)
    assert (await harness.nodes.ok_to_stop(["n3"])).ok


async def test_a_joint_configuration_needs_both_majorities(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    """During a change of voters, nothing commits without a majority of the old ones."""
    monkeypatch.setattr(quorum_check, "_SETTLE_TIMEOUT_S", 0.05)
    harness.group.members, harness.group.members_settled = Configuration((ONE, TWO, THREE, FOUR), (ONE, TWO)), False
    report = await harness.nodes.ok_to_stop(["n2"])
    assert (report.ok, report.voters, report.needed, report.left) == (False, 2, 2, 1)
    assert (await harness.nodes.ok_to_stop(["n3"])).ok
    harness.group.offline = {TWO}
    with pytest.raises(QuorumAtRisk, match=r"currently, .* 2 voters and needs 2 .*\(n2\)"):
        await harness.nodes.remove("n2", force=True, dry_run=False)


async def test_ok_to_stop_waits_for_followers_after_an_election(harness: Harness) -> None:
    """A follower gets the new leader's first entry a moment later, which is no reason to refuse."""
    harness.group.members, harness.group.recovering = Configuration((ONE, TWO, THREE)), {THREE}
    harness.group.members_settled = False  # keeps the fourth node from being added meanwhile

    async def catch_up() -> None:
        await trio.testing.wait_all_tasks_blocked()
        harness.group.recovering = set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(catch_up)
        assert (await harness.nodes.ok_to_stop(["n2"])).ok


async def test_a_node_is_found_by_name_or_id(harness: Harness) -> None:
    """A numeric name takes precedence over an ID."""
    harness.storage.do(node(5))
    fifth = node(5)
    harness.storage.do(type(fifth)(fifth.id, "2", *(fifth.address, "r", "z", "k"), fifth.admin_state, witness=False))
    assert (await harness.nodes.ok_to_stop(["2"])).nodes == (5,)
    assert (await harness.nodes.ok_to_stop(["3", "n4"])).nodes == (3, 4)


async def test_ok_to_stop_probes_the_bricks_again(harness: Harness) -> None:
    """Idle probes are seconds apart, so the last result may be stale."""
    for number in (1, 3, 4):
        harness.storage.path(number).rename(f"{harness.storage.path(number)}.away")
    assert (await harness.nodes.ok_to_stop(["n2"])).unreadable


async def test_concurrent_removals_are_checked_one_after_the_other(harness: Harness) -> None:
    """With one of four nodes offline, either of two others may be removed, but not both."""
    harness.group.offline = {FOUR}
    refused: list[str] = []

    async def remove(name: str) -> None:
        try:
            await harness.nodes.remove(name, force=True, dry_run=False)
        except QuorumAtRisk:
            refused.append(name)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(remove, "n2")
        nursery.start_soon(remove, "n3")
    assert len(refused) == 1


async def test_the_result_of_a_command_is_inferred_without_a_reply(harness: Harness) -> None:
    """A transfer succeeded if leadership moved as requested, and this node's own removal if it has begun."""
    assert harness.nodes.transferred("", ONE) is None
    harness.group.leader = TWO
    assert [bool(harness.nodes.transferred(name, ONE)) for name in ("", "n2", "2", "n3")] == [True, True, True, False]
    assert harness.nodes.own_removal("n1") is None
    await harness.nodes._set_node_state(harness.nodes._node("n1"), NodeAdminState.LEAVING)
    assert harness.nodes.own_removal("n2") is None
    report = harness.nodes.own_removal("n1")
    assert report is not None
    assert report.standing == "leaving"
