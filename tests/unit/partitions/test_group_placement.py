"""Rendezvous placement of groups."""

from collections import Counter

import pytest

from dwd.model.ids import NodeId
from dwd.partitions.core.group_placement import choose_replicas
from dwd.partitions.core.load import NodeCapacity


def node(number: int, zone: str = "", rack: str = "", weight: float = 1, *, is_up: bool = True) -> NodeCapacity:
    return NodeCapacity(NodeId(number), f"n{number}", zone, rack, weight, is_up)


def test_leaders_and_replicas_follow_the_weights() -> None:
    nodes = [node(number, weight=1 + number % 2) for number in range(1, 21)]
    placed = [choose_replicas(group, nodes, 3) for group in range(3000)]
    leaders = Counter(replicas[0] % 2 for replicas in placed)
    members = Counter(member % 2 for replicas in placed for member in replicas)
    assert leaders[1] / leaders[0] == pytest.approx(2, rel=0.1)
    assert members[1] / members[0] == pytest.approx(2, rel=0.1)


def test_a_new_node_takes_only_its_share() -> None:
    nodes = [node(number, f"z{number % 3}") for number in range(1, 13)]
    moved = 0
    for group in range(1000):
        gained = set(choose_replicas(group, nodes, 3)) - set(choose_replicas(group, nodes[:-1], 3))
        assert gained <= {12}
        moved += len(gained)
    assert moved == pytest.approx(1000 * 3 / 12, rel=0.2)


def test_replicas_are_spread_over_zones_and_then_racks() -> None:
    nodes = [node(number, f"z{number % 2}", f"r{number % 4}") for number in range(1, 13)]
    for group in range(100):
        replicas = choose_replicas(group, nodes, 3)
        assert len({member % 2 for member in replicas}) == 2
        assert len({member % 4 for member in replicas}) == 3


def test_kept_nodes_come_first_and_unavailable_nodes_are_not_added() -> None:
    nodes = [node(1, "a", is_up=False), node(2, "a"), node(3, "b", is_up=False), node(4, "b"), node(5, "c", weight=0)]
    for group in range(20):
        assert choose_replicas(group, nodes, 2, [NodeId(1)]) == (1, 4)
        assert sorted(choose_replicas(group, nodes, 3)) == [2, 4]
