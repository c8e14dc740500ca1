"""The balancer with real load and real groups."""

import pytest

from tests.mount.volume import wait_until
from tests.partitions.test_kills import load
from tests.partitions.volumes import groups_of, partitioned

pytestmark = [pytest.mark.mount, pytest.mark.slow, pytest.mark.duration(15)]


def test_one_node_only_plans_a_split_until_it_is_told_to_act(clusters):
    cluster = clusters()
    top = partitioned(cluster)
    node = cluster.machines[0]
    node.ask("balance mode", "--interval", "1", "--observations", "2", "--capacity", "20", "--cool-down", "1h")
    with load([top], ("a", "b")):
        wait_until(lambda: node.ask("balance plan")["actions"], "the balancer plans a split")
        assert (groups_of(node), node.ask("balance history")["actions"]) == ({"/t/a": 0, "/t/b": 0}, [])
        node.ask("balance mode", "automatic")
        wait_until(
            lambda: [one for one in node.ask("balance history")["actions"] if one["outcome"] == "done"], "it acts"
        )
    action = node.ask("balance history")["actions"][-1]
    assert action["kind"] == "split"
    assert "group 0" in action["reason"]
    assert 1 in groups_of(node).values()
