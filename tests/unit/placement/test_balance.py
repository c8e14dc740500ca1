from collections.abc import Sequence

import attrs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dwd.model.ids import NO_BRICK, BrickId
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.placement.balance import MovePlan, _fair_bytes, drain_shortfall, plan_balance, plan_drain, plan_spread
from dwd.placement.rendezvous import Candidate
from dwd.placement.usage import holdings, shard_bytes
from tests.harness.sizes import size
from tests.unit.placement.cluster import (
    FOUR_TWO,
    bricks,
    max_shards_per_domain,
    segment,
    shards_by_brick,
    stored,
    with_weights,
)

MOVES_MAX = 1 << 20


def moved(segments: Sequence[Segment], plan: MovePlan) -> list[Segment]:
    """Return the segments as they are after the plan."""
    new = {move.segment.id: move.new for move in plan.moves}
    return [
        Segment(s.changed, s.id, s.protection, s.length, s.live, new.get(s.id, s.bricks), s.digest) for s in segments
    ]


def balance(segments: Sequence[Segment], candidates: Sequence[Candidate], moves_max: int = MOVES_MAX) -> MovePlan:
    """Plan a rebalance of the segments."""
    return plan_balance(segments, holdings(segments), candidates, moves_max)


def test_a_new_brick_gets_its_share_and_nothing_else_moves() -> None:
    """A seventh brick under 4+2 receives 6/7 of a shard per segment."""
    segments, candidates = stored(700, bricks(6)), bricks(7)
    plan = balance(segments, candidates)
    size = shard_bytes(segments[0])
    assert plan.bytes == pytest.approx(600 * size, rel=0.02)
    assert plan.bytes <= plan.least
    assert all([new for _, _, new in move.shards] == [7] for move in plan.moves)
    counts = shards_by_brick(moved(segments, plan))
    assert all(abs(counts[BrickId(i)] - 600) <= 2 for i in range(1, 8))


def test_a_balanced_layout_is_left_unchanged() -> None:
    """The plan that follows a completed plan is nearly empty."""
    segments, candidates = stored(500, bricks(6)), bricks(9)
    after = moved(segments, balance(segments, candidates))
    again = balance(after, candidates)
    assert again.bytes <= 9 * shard_bytes(segments[0])


@pytest.mark.parametrize("weights", [{8: 3.0}, {1: 0.5}, {2: 2.0, 3: 0.25, 9: 1.5}])
def test_a_weight_change_moves_the_minimum_amount_of_data(weights: dict[int, float]) -> None:
    """The plan moves at most the theoretical minimum, and at least nine tenths of it.

    The last case is hard: a brick that needs a shard of nearly every segment has few bricks to take one from.
    """
    segments, candidates = stored(800, bricks(12)), with_weights(bricks(12), weights)
    plan = balance(segments, candidates)
    assert 0 < plan.bytes <= plan.least
    assert plan.left <= plan.least / 10


def test_heavy_brick_cannot_have_two_shards_of_a_segment() -> None:
    """A brick of a hundred times the weight gets one shard of each segment, and the others share the rest."""
    segments, candidates = stored(400, bricks(12)), with_weights(bricks(12), {5: 100.0})
    counts = shards_by_brick(moved(segments, balance(segments, candidates)))
    assert 395 <= counts[BrickId(5)] <= 400
    assert max(counts[BrickId(i)] for i in range(6, 13)) - min(counts[BrickId(i)] for i in range(6, 13)) <= 2


def test_plans_are_bounded_and_successive_plans_converge() -> None:
    """Together, the small plans move at most 1.2 times the initial minimum."""
    segments, candidates = stored(300, bricks(6)), bricks(8)
    least, total, plans = balance(segments, candidates).least, 0, 0
    while (plan := balance(segments, candidates, moves_max=20)).moves:
        assert len(plan.moves) <= 20
        assert plan.left == plan.least - plan.bytes
        segments, total, plans = moved(segments, plan), total + plan.bytes, plans + 1
    assert plans > 10
    assert total <= 1.2 * least
    counts = shards_by_brick(segments)
    assert max(counts.values()) - min(counts.values()) <= 4


def test_bricks_of_weight_zero_are_left_out() -> None:
    """Such a brick neither gives nor receives shards. An empty volume has nothing to move."""
    segments = stored(200, bricks(6))
    plan = balance(segments, [*with_weights(bricks(6), {2: 0.0}), Candidate(BrickId(7), 0.0, "7")])
    assert plan.moves == ()
    assert balance([], bricks(7)) == MovePlan((), 0, 0, 0)


@settings(max_examples=size(20, 60))
@given(
    nodes=st.integers(2, 6),
    bricks_per_node=st.integers(1, 3),
    added=st.integers(1, 4),
    profile=st.sampled_from([(1, 1), (1, 2), (2, 2), (4, 2)]),
    weights=st.lists(st.floats(0.25, 4), min_size=22, max_size=22),
)
def test_moves_respect_failure_domains_and_the_minimum_movement(
    nodes: int, bricks_per_node: int, added: int, profile: tuple[int, int], weights: list[float]
) -> None:
    """This holds for any added bricks and weights. No brick gets two shards of a segment."""
    protection = Protection(*profile)
    if nodes * min(bricks_per_node, protection.m) < protection.width:
        return
    segments = stored(40, bricks(nodes * bricks_per_node, in_domain=bricks_per_node), protection)
    candidates = [
        attrs.evolve(candidate, weight=weights[at])
        for at, candidate in enumerate(bricks(nodes * bricks_per_node + added, in_domain=bricks_per_node))
    ]
    plan = balance(segments, candidates)
    assert plan.bytes <= plan.least
    for move in plan.moves:
        assert len(set(move.new)) == protection.width
        assert max_shards_per_domain(move.new, candidates) <= protection.m
    fair, before = _fair_bytes(candidates, holdings(segments)), holdings(segments).by_brick
    after = holdings(moved(segments, plan)).by_brick
    assert all(after.get(brick, 0) <= max(share, before.get(brick, 0)) for brick, share in fair.items())


def test_drain_moves_all_of_a_brick_and_nothing_else() -> None:
    """The shards are spread over all other bricks. An unplaced shard stays unplaced."""
    segments = [*stored(300, bricks(9)), segment(1000, [3, NO_BRICK, 5, 6, 7, 8])]
    plan = plan_drain(segments, {BrickId(3)}, bricks(9), MOVES_MAX)
    assert plan.bytes == plan.least == holdings(segments).by_brick[BrickId(3)]
    assert plan.left == 0
    after = moved(segments, plan)
    counts = shards_by_brick(after)
    assert counts[BrickId(3)] == 0
    assert counts[NO_BRICK] == 1
    assert all(source == 3 for move in plan.moves for _, source, _ in move.shards)
    assert max(counts[b.brick] for b in bricks(9)) < 1.3 * 6 * 301 / 8


def test_drain_is_bounded() -> None:
    """The remainder is counted and left for the next plan."""
    segments = stored(100, bricks(8))
    plan = plan_drain(segments, {BrickId(1), BrickId(2)}, bricks(8), 10)
    assert len(plan.moves) == 10
    assert plan.left == plan.least - plan.bytes > 0
    assert plan.least == sum(holdings(segments).by_brick[BrickId(i)] for i in (1, 2))


def test_drain_moves_nothing_if_no_brick_can_take_the_shards() -> None:
    """With six bricks for six shards, all data remains to be moved."""
    segments = stored(10, bricks(6))
    plan = plan_drain(segments, {BrickId(1)}, bricks(6), MOVES_MAX)
    assert (plan.moves, plan.left) == ((), plan.least)
    assert plan.least > 0


def test_a_drain_refusal_lists_the_segments_that_would_lose_protection() -> None:
    """It gives counts, bytes, examples and the reason. Segments whose mode still fits are not included."""
    segments = [*stored(40, bricks(6)), *(segment(100 + i, [1, 2], Protection(1, 1)) for i in range(5))]
    found = drain_shortfall(segments, {BrickId(1)}, bricks(6))
    assert found is not None
    assert (found.segments, found.bytes, len(found.examples)) == (40, 40 * SEGMENT_BYTES_MAX, 16)
    assert "5 bricks in 5 failure domains would remain, too few for 40 segments (40 at 4+2)" in found.reason


def test_a_drain_that_leaves_too_few_failure_domains_is_refused() -> None:
    """Enough bricks would remain, but on too few nodes."""
    candidates = bricks(12, in_domain=4)
    segments = stored(20, candidates, FOUR_TWO)
    assert drain_shortfall(segments, {BrickId(1)}, candidates) is None
    found = drain_shortfall(segments, {BrickId(i) for i in range(1, 5)}, candidates)
    assert found is not None
    assert "8 bricks in 2 failure domains" in found.reason


def test_an_empty_brick_can_always_be_drained() -> None:
    """This holds even for the last brick."""
    assert drain_shortfall([segment(1, [1, 2, 3, 4, 5, 6])], {BrickId(7)}, bricks(1)) is None


def test_the_shards_of_a_single_node_are_spread_over_new_nodes() -> None:
    """With 4+2 and two new nodes, each node ends up with two shards per segment, and nothing else moves."""
    candidates = bricks(18, in_domain=6)
    segments = stored(40, bricks(6))
    plan = plan_spread(segments, candidates)
    after = moved(segments, MovePlan(tuple(plan), 0, 0, 0))
    assert all(max_shards_per_domain(segment.bricks, candidates) == 2 for segment in after)
    assert {len(move.shards) for move in plan} == {4}
    counts = shards_by_brick(after)
    assert max(counts[BrickId(number)] for number in range(7, 19)) <= 1.5 * 160 / 12
    assert plan_spread(after, candidates) == []


def test_spread_is_best_effort_with_too_few_nodes() -> None:
    """Two nodes cannot make 4+2 survive a node failure, so two shards move. Two replicas go to separate nodes."""
    candidates = bricks(12, in_domain=6)
    for move in plan_spread(stored(5, bricks(6)), candidates):
        assert max_shards_per_domain(move.new, candidates) == 4
    copies = stored(5, bricks(2), Protection(1, 1))
    assert all(max_shards_per_domain(move.new, candidates) == 1 for move in plan_spread(copies, candidates))
    assert len(plan_spread(copies, candidates)) == 5


def test_three_replicas_are_spread_over_three_nodes() -> None:
    candidates, copies = bricks(9, in_domain=3), stored(5, bricks(3), Protection(1, 2))
    after = moved(copies, MovePlan(tuple(plan_spread(copies, candidates)), 0, 0, 0))
    assert {max_shards_per_domain(segment.bricks, candidates) for segment in after} == {1}
    assert plan_spread(after, candidates) == []


def test_spread_moves_nothing_if_it_cannot_improve_protection() -> None:
    """The cases are one brick per domain, a single domain, a mode without parity, and unplaced shards."""
    segments = stored(5, bricks(6))
    assert plan_spread(segments, bricks(9)) == plan_spread(segments, bricks(9, in_domain=9)) == []
    assert plan_spread(stored(5, bricks(6), Protection(6, 0)), bricks(18, in_domain=6)) == []
    unplaced = [segment(1, (NO_BRICK,) * 6)]
    assert plan_spread(unplaced, bricks(18, in_domain=6)) == []
