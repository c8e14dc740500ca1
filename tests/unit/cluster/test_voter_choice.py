"""The choice of at most five voters, and of replicas under a placement, on the pure plan."""

import itertools
import random
from collections import Counter

import attrs
import pytest
from msgspec.structs import replace

from dwd.cluster.availability import LOST_S, STEADY_S, Availability
from dwd.cluster.membership_plan import PROMOTE_LAG_MAX, MembershipStep, MemberView, is_available, plan_step
from dwd.model.cluster import EVERYWHERE, Area, NodeAdminState, parse_area
from dwd.model.ids import LogIndex, NodeId
from dwd.raft.configuration import ChangeKind, Configuration
from dwd.statemachine.schema.records import NodeRecord
from tests.harness.sizes import sampled

ACTIVE, DRAINING, LEAVING = NodeAdminState.ACTIVE, NodeAdminState.DRAINING, NodeAdminState.LEAVING


class World:
    """A group that applies every planned step at once and checks that the step was safe."""

    def __init__(self, locations: str, voters: int = 1, witnesses: tuple[int, ...] = ()) -> None:
        """Each word of `locations` is a node: a zone letter, then its rack. The first `voters` nodes vote."""
        self.nodes: dict[int, NodeRecord] = {}
        for number, location in enumerate(locations.split(), 1):
            labels = (f"n{number}", "h:1", "eu", location[0], location[1:])
            self.nodes[number] = NodeRecord(LogIndex(1), NodeId(number), *labels, ACTIVE, number in witnesses, 0, 0)
        ids = tuple(map(NodeId, range(1, voters + 1)))
        self.members = Configuration(ids, witnesses=tuple(id_ for id_ in ids if id_ in witnesses))
        self.leader = NodeId(1)
        self.down: set[int] = set()
        self.behind: set[int] = set()
        self.placement: set[int] | None = None
        self.lead_in: Area = EVERYWHERE
        self.steps: list[MembershipStep] = []
        self._history, self._now = Availability(), 0.0

    @property
    def voters(self) -> set[int]:
        return set(self.members.voters)

    @property
    def spare(self) -> int:
        """How many more voters may fail."""
        return len(self.voters - self.down - self.behind) - len(self.voters) // 2 - 1

    def stand(self, number: int, admin_state: NodeAdminState) -> None:
        self.nodes[number] = replace(self.nodes[number], admin_state=admin_state)

    def run(self, seconds: float, every: float = 2.0) -> list[MembershipStep]:
        """Let time pass and return the steps taken."""
        first, end = len(self.steps), self._now + seconds
        while self._now < end:
            self._now += every
            if (step := self._plan()) != MembershipStep():
                self.steps.append(step)
                self._apply(step)
        return self.steps[first:]

    def _plan(self) -> MembershipStep:
        def is_up(id_: NodeId) -> bool:
            return id_ not in self.down

        view = MemberView(
            self.leader,
            lambda id_: (PROMOTE_LAG_MAX + 1) * (id_ in self.behind),
            is_up,
            is_up,
            has_caught_up=lambda _: True,
        )
        self._history.observe(self._now, {n.id: is_available(n.id, self.members, view) for n in self.nodes.values()})
        view = attrs.evolve(view, lost=self._history.lost, steady=self._history.steady)
        placement = None if self.placement is None else frozenset(map(NodeId, self.placement))
        return plan_step(self.nodes.values(), self.members, view, self.lead_in, placement)

    def _apply(self, step: MembershipStep) -> None:
        if step.transfer_to is not None:
            assert self.members.may_lead(step.transfer_to)
            self.leader, self._history = step.transfer_to, Availability()
        for node in step.gone:
            self.stand(node.id, NodeAdminState.REMOVED)
        if not step.changes:
            return
        before, spare = self.voters, self.spare
        self.members = self.members.changed(step.changes).left()
        assert len(self.voters) <= max(5, len(before))
        assert not (self.voters - before) & (self.down | self.behind)
        if all(self.nodes[id_].admin_state < LEAVING for id_ in before):  # a removal has its own safety check
            assert self.leader in self.voters
            assert self.spare >= min(spare, (len(self.voters) - 1) // 2)
            assert self.placement is not None or len(before - self.voters) <= 1

    def zones(self) -> list[int]:
        """The number of voters in each zone."""
        return sorted(Counter(self.nodes[id_].zone for id_ in self.voters).values())


def _crowding(world: World, voters: tuple[int, ...] | set[int]) -> tuple[list[int], int]:
    zones = Counter(world.nodes[id_].zone for id_ in voters)
    racks = Counter((world.nodes[id_].zone, world.nodes[id_].rack) for id_ in voters)
    return sorted(zones.values(), reverse=True), sum(count**2 for count in racks.values())


def _random_locations(rng: random.Random, count: int) -> str:
    return " ".join(rng.choice("aabc") + rng.choice("112") for _ in range(count))


@pytest.mark.parametrize("voters", [1, 5, 9])
def test_voters_are_spread_over_zones_then_racks(voters: int) -> None:
    """The result is the best possible, whether the group grows, is badly spread or has too many voters."""
    for seed in range(10):
        world = World(_random_locations(random.Random(seed), 9), voters)
        world.run(40)
        assert len(world.members.learners) == 4
        best = min(_crowding(world, (1, *rest)) for rest in itertools.combinations(range(2, 10), 4))
        assert _crowding(world, world.voters) == best, seed
        assert world.run(100, every=20) == []


@pytest.mark.parametrize("seed", sampled(range(20), 3))
def test_random_events_keep_every_step_safe(seed: int) -> None:
    """World checks each step. Once the events end, five active nodes vote and nothing changes any more."""
    rng = random.Random(seed)
    world = World(_random_locations(rng, 9), rng.choice((1, 5, 8)), rng.choice(((), (3,), (3, 7))))
    for _ in range(12):
        number = rng.choice([id_ for id_ in world.nodes if id_ != world.leader])
        event, node = rng.randrange(4), world.nodes[number]
        if event < 2:
            world.down ^= {number}
        elif event == 2 and not node.witness:
            world.behind ^= {number}
        elif not node.witness:
            world.stand(rng.choice((number, world.leader)), rng.choice((DRAINING, ACTIVE)))
        if world.spare < 0:
            world.down, world.behind = set(), set()
        world.run(rng.choice((5, 20, 45)), every=5)
    world.down, world.behind = set(), set()
    world.run(4000, every=200)
    assert world.run(4000, every=1000) == []
    assert len(world.voters) == 5
    assert len(world.members.members) == 9
    active = {id_ for id_, node in world.nodes.items() if node.admin_state is ACTIVE}
    assert world.voters <= active or active <= world.voters


def test_five_nodes_always_vote() -> None:
    world = World("a a a a b")
    world.run(10)
    world.down = {2}
    world.stand(3, DRAINING)
    assert world.run(200) == []
    assert world.voters == {1, 2, 3, 4, 5}


def test_an_unreachable_voter_is_replaced_after_a_while() -> None:
    """A restart changes nothing, the replacement has caught up, and the old voter does not displace it again."""
    world = World("a a b b c a b", 5)
    world.run(20)
    for _ in range(3):
        world.down = {4}
        assert world.run(LOST_S - 4) == []
        world.down = set()
        assert world.run(2) == []
    world.down, world.behind = {4}, {6, 7}
    assert world.run(2 * LOST_S) == []
    world.behind = set()
    assert len(world.run(10)) == 1
    assert world.voters == {1, 2, 3, 5, 7}
    world.down = set()
    assert world.run(200) == []


def test_a_node_that_keeps_failing_stays_a_learner() -> None:
    world = World("a a b b c a", 5)
    changes = []
    for _ in range(8):
        world.down = {5}
        changes.append(len(world.run(2 * LOST_S)))
        world.down = set()
        changes.append(len(world.run(5 * STEADY_S)))
    assert changes == [2, 1, 1, 1, 1] + [0] * 11  # the first step of all adds node 6
    world.run(3000, every=100)
    assert 5 in world.voters


@pytest.mark.parametrize("admin_state", [DRAINING, LEAVING])
@pytest.mark.parametrize("number", [1, 4])
def test_a_drained_or_removed_voter_is_replaced_in_one_change(admin_state: NodeAdminState, number: int) -> None:
    world = World("a a b b c a b", 5)
    world.run(2)
    world.stand(number, admin_state)
    assert sum(bool(step.changes) for step in world.run(6)) == 1
    assert number not in world.voters
    assert world.zones() == [1, 2, 2]


def test_shrinking_gives_up_unreachable_voters_first() -> None:
    world = World("a b c d e a a", 7)
    world.down = {2}
    assert world.run(LOST_S - 2) == []
    world.run(10)
    assert world.voters == {1, 3, 4, 5, 6}


def test_a_witness_replaces_a_full_voter() -> None:
    """It cannot be a learner, so it is outside the group while it is lost."""
    world = World("a a a b b c", 5, witnesses=(6,))
    world.run(20)
    assert (world.voters, world.members.witnesses) == ({1, 2, 4, 5, 6}, (6,))
    world.down = {6}
    world.run(LOST_S + 4)
    assert world.members == Configuration(tuple(map(NodeId, range(1, 6))))
    world.down = set()
    world.run(30)
    assert world.members.witnesses == (6,)


def test_three_witnesses_keep_four_full_voters() -> None:
    world = World("a a a a a a a a", 8, witnesses=(2, 3, 4))
    world.run(60)
    assert len(world.voters) == 7
    world.stand(4, LEAVING)
    world.run(60)
    assert (len(world.voters), world.members.witnesses) == (5, (2, 3))


def test_a_node_in_the_preferred_area_votes() -> None:
    world = World("a b c d e f", 5)
    world.lead_in = parse_area("eu/f")
    world.run(20)
    assert 6 in world.voters


def test_a_placement_adds_before_it_removes() -> None:
    world = World("a a a a a", 3)
    world.placement, world.behind = {2, 3, 4}, {4}
    world.run(100)
    assert (world.voters, world.members.learners, world.leader) == ({1, 2, 3}, (4,), 1)
    world.behind = set()
    promote, transfer, remove = world.run(100)
    assert [(change.kind, change.node) for change in promote.changes + remove.changes] == [
        (ChangeKind.VOTER, 4),
        (ChangeKind.REMOVE, 1),
    ]
    assert transfer.transfer_to == 2
    assert world.members.members == {2, 3, 4}
    assert all(node.admin_state is ACTIVE for node in world.nodes.values())


@pytest.mark.parametrize("placement", [set(), {2, 99}])
def test_a_placement_that_cannot_be_met_removes_nothing(placement: set[int]) -> None:
    world = World("a a a", 3)
    world.placement = placement
    assert world.run(100) == []


@pytest.mark.parametrize("seed", range(10))
def test_any_placement_is_reached(seed: int) -> None:
    rng = random.Random(seed)
    world = World(_random_locations(rng, 10))
    for _ in range(6):
        world.placement = set(rng.sample(range(1, 11), rng.choice((1, 3, 5, 5, 7))))
        world.run(rng.choice((4, 60)))
    world.run(60)
    assert world.placement is not None
    assert world.members.members == world.placement
    assert len(world.voters) == min(5, len(world.placement))
