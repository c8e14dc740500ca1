"""Requests that a cluster refuses, each with a code and a reason, and without changing anything."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.machines import Cluster, Machine
from tests.cluster.refusals import refused, try_to_join
from tests.mount.volume import dwd, wait_until

pytestmark = [pytest.mark.long, pytest.mark.slow]


@pytest.fixture
def one_node(clusters: Callable[[], Cluster]) -> Cluster:
    """A single-node cluster that other nodes can join."""
    cluster = clusters()
    cluster.begin(1)
    return cluster


def member_names(cluster: Cluster) -> list[str]:
    """Return the names of the cluster's members."""
    return [node["name"] for node in cluster.members()]


def test_used_expired_and_mistyped_join_tokens_are_refused(one_node: Cluster) -> None:
    """A valid token then admits the same data directory."""
    first, second = one_node.machines[0], one_node.grow()
    one_node.wait_for_voters(2)
    used = first.token()
    third = one_node.machine()
    third.join(used)
    other = one_node.machine()
    assert try_to_join(other, used)["code"] == "bad-token"
    (refused,) = first.request("audit ls", "--kind", "auth", "--failed")["records"]
    assert (refused["via"], refused["outcome"]) == ("node-join", "unauthenticated")
    assert "used" in try_to_join(other, used)["message"]
    short = first.request("token create", "--expires", "0.01")["token"]
    assert "expired" in try_to_join(other, short)["message"]
    good = second.token()
    assert "mistyped" in try_to_join(other, good[:-2] + "aa")["message"]
    assert member_names(one_node) == ["n1", "n2", "n3"]
    other.join(good)
    assert member_names(one_node) == ["n1", "n2", "n3", "n4"]
    third.serve()
    other.serve()
    one_node.wait_for_voters(4)


def test_a_join_is_refused_if_another_cluster_listens_at_the_address(
    one_node: Cluster, clusters: Callable[[], Cluster]
) -> None:
    """The joining node detects the mismatch, and does not send the token's secret."""
    other = clusters()
    other.begin(1)
    token = other.machines[0].token()
    port = other.machines[0].port
    other.machines[0].stop()
    impostor = clusters()
    impostor.machines.append(Machine(impostor.root, "n1", port))
    impostor.machines[0].init()
    impostor.machines[0].serve()
    impostor.wait_for_voters(1)  # the peer port opens after the admin socket
    error = try_to_join(one_node.machine(), token)
    assert error["code"] == "volume-mismatch"
    assert member_names(impostor) == ["n1"]


def test_a_duplicate_node_name_is_refused(one_node: Cluster) -> None:
    """The token remains valid."""
    token, second = one_node.machines[0].token(), one_node.machine()
    assert try_to_join(second, token, name="n1")["code"] == "name-taken"
    second.join(token)
    assert member_names(one_node) == ["n1", "n2"]
    second.serve()
    one_node.wait_for_voters(2)


def test_a_data_directory_of_another_cluster_cannot_join(one_node: Cluster, clusters: Callable[[], Cluster]) -> None:
    """The directory is unchanged, and can still be served."""
    other = clusters()
    other.begin(1)
    machine = other.machines[0]
    machine.stop()
    before = contents(machine.data)
    error = try_to_join(machine, one_node.machines[0].token(), name="n9")
    assert error["code"] == "volume-mismatch"
    assert contents(machine.data) == before
    machine.serve()
    wait_until(lambda: member_names(other) == ["n1"], "the node serves again", 30)
    assert member_names(one_node) == ["n1"]


def contents(directory: Path) -> dict[str, bytes]:
    """Return the contents of every file below a directory."""
    return {str(path): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_a_removal_that_would_break_the_quorum_is_refused(one_node: Cluster) -> None:
    """With one of three nodes down, only that node can be removed, even with --force."""
    one_node.grow()
    one_node.grow()
    one_node.wait_for_voters(3)
    first, second, third = one_node.machines
    third.kill()
    wait_until(lambda: not third_is_connected(one_node), "the third node is disconnected", 30)
    removal = ("node", "remove", "--json", "--data", first.data, "--force", "--yes")
    error = refused(dwd(*removal, second.name, check=False))
    assert error["code"] == "quorum-at-risk"
    assert "n3" in error["message"]
    assert member_names(one_node) == ["n1", "n2", "n3"]
    assert json.loads(dwd(*removal, third.name).stdout)["standing"] == "removed"
    assert member_names(one_node) == ["n1", "n2"]
    one_node.wait_for_voters(2)


def third_is_connected(cluster: Cluster) -> bool:
    """Whether the third node is connected to the leader."""
    connected: bool = cluster.members()[2]["connected"]
    return connected


def test_ok_to_stop_refuses_nodes_that_the_quorum_needs(one_node: Cluster) -> None:
    """The command exits with status 1 and gives the reason."""
    one_node.grow()
    one_node.grow()
    one_node.wait_for_voters(3)
    first = one_node.machines[0]
    assert first.request("node ok-to-stop", "n2")["ok"]
    done = dwd("node", "ok-to-stop", "--json", "--data", first.data, "n2", "n3", check=False)
    assert done.returncode == 1
    report = json.loads(done.stdout)
    assert (report["left"], report["needed"]) == (1, 2)
    assert "2 are needed" in report["reasons"][0]
