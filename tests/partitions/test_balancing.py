"""The balancer with real load and real groups."""

import pytest

from tests.mount.volume import wait_until
from tests.partitions.volumes import groups_of, partitioned
from tests.partitions.workload import load

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def test_a_single_node_only_plans_a_split_until_automatic_mode_is_set(clusters):
    cluster = clusters()
    top = partitioned(cluster)
    node = cluster.machines[0]
    node.request("balance mode", "--interval", "1", "--observations", "2", "--capacity", "20", "--cool-down", "1h")
    with load([top], ("a", "b")):
        wait_until(lambda: node.request("balance plan")["actions"], "the balancer plans a split")
        assert (groups_of(node), node.request("balance history")["actions"]) == ({"/t/a": 0, "/t/b": 0}, [])
        node.request("balance mode", "automatic")
        wait_until(
            lambda: [row for row in node.request("balance history")["actions"] if row["outcome"] == "done"], "it acts"
        )
    action = node.request("balance history")["actions"][-1]
    assert action["kind"] == "split"
    assert "group 0" in action["reason"]
    assert 1 in groups_of(node).values()
