"""The balancer's actions on a cluster of real daemons, under real load."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from dwd.model.units import DAY_S, NS_PER_S
from dwd.partitions.core.forecast import SLOT_S
from tests.cluster.own_clock import set_clock
from tests.mount.volume import durably, wait_until
from tests.partitions.volumes import groups_of, partitioned

pytestmark = [pytest.mark.mount, pytest.mark.slow, pytest.mark.long]


@contextmanager
def writing(*directories):
    """Create durable files at the same rate in each directory. None may fail or be lost."""
    stop, prefix = threading.Event(), time.monotonic_ns()

    def write():
        paths = []
        while not stop.wait(0.1):
            for directory in directories:
                paths.append(directory / f"{prefix}-{len(paths)}")
                durably(paths[-1], paths[-1].name.encode())
        return paths

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        assert all(path.read_text() == path.name for path in writer.result())


def begin(cluster, nodes, names):
    top, node = partitioned(cluster, nodes), cluster.machines[0]
    node.request("balance mode", "manual", "--interval", "2", "--observations", "2", "--cool-down", "5")
    for name in names:
        (top / name).mkdir()
    return node, [top / name for name in names]


def calibrate(node, percent):
    """Set the capacity so that the busiest group uses this share of a core under the current load."""
    node.request("balance mode", "--capacity", "10")
    seen = {}

    def is_steady():
        plan = node.request("balance plan")
        if plan["busiest_group_percent"]:
            seen[plan["observed"]] = plan["busiest_group_percent"]
        return len(seen) >= 3

    wait_until(is_steady, "the balancer has observed the load", 60)
    node.request("balance mode", "--capacity", str(10 * seen[max(seen)] / percent))


def done(node):
    actions = node.request("balance history", "--limit", "200")["actions"]
    assert [row for row in actions if row["outcome"] in {"failed", "interrupted"} or row["by"] != "balancer"] == []
    return [row for row in actions if row["outcome"] == "done"]


def test_leaders_and_replicas_leave_the_nodes_that_carry_all_groups(clusters):
    node, directories = begin(clusters(), 5, "abc")
    for directory in directories:
        node.request("partition split", f"/t/{directory.name}", "--nodes", "n1,n2,n3")
    with writing(*directories):
        calibrate(node, 50)
        assert node.request("balance plan")["busiest_node_over_mean"] > 2
        node.request("balance mode", "intelligent")
        wait_until(lambda: {row["kind"] for row in done(node)} == {"move leader", "move replica"}, "both move", 120)
        wait_until(lambda: node.request("balance plan")["busiest_node_over_mean"] <= 1.45, "the load is even", 120)
    groups = node.request("partition ls")["groups"][1:]
    assert {group["leader"] for group in groups} != {"n1"}
    assert {"n4", "n5"} & {name for group in groups for name in group["replicas"]}


def test_a_hot_group_is_split_until_its_busy_partitions_are_apart(clusters):
    node, directories = begin(clusters(), 4, "abc")
    node.request("partition split", "/t/a", "--nodes", "n1,n2,n3")
    for name in "bc":
        node.request("partition move", f"/t/{name}", "--group", "1")
    with writing(*directories[:2]):
        calibrate(node, 140)
        node.request("balance mode", "intelligent")
        wait_until(lambda: "split" in {row["kind"] for row in done(node)}, "the group is split", 120)
    groups = groups_of(node)
    assert ({groups["/t/a"], groups["/t/b"]}, groups["/t/c"]) == ({1, 2}, 1)
    assert "n4" in node.request("partition ls")["groups"][2]["replicas"]


def test_a_new_leader_splits_before_the_peak_that_the_last_two_days_had(clusters):
    cluster = clusters()
    cluster.own_clocks = True
    node, directories = begin(cluster, 3, "ab")
    peak = (time.time() // SLOT_S + 1) * SLOT_S

    def advance_to(moment):
        """Set all clocks, and wait for a few observations."""
        for machine in cluster.machines:
            set_clock(machine.clock, int((moment - time.time()) * NS_PER_S))
        wait_until(lambda: node.request("balance plan", check=False).get("observed", 0) > moment + 6, "it observes", 60)

    for day in range(2):
        with writing(*directories):
            if not day:
                calibrate(node, 130)
            advance_to(peak + day * DAY_S)
        advance_to(peak + day * DAY_S + SLOT_S)
    node.request("node transfer", "n3" if cluster.leader().name == "n2" else "n2")
    node.request("balance mode", "intelligent", "--strategy", "predictive")
    advance_to(peak + 2 * DAY_S - 8 * SLOT_S)
    assert (done(node), set(groups_of(node).values())) == ([], {0})

    advance_to(peak + 2 * DAY_S - 2 * SLOT_S)
    wait_until(lambda: done(node), "the idle group is split", 60)
    action = done(node)[0]
    assert (action["kind"], action["time"] < peak + 2 * DAY_S - SLOT_S) == ("split", True)
    assert "uses 0% of a core and is forecast" in action["reason"]
    assert len(set(groups_of(node).values())) == 2
