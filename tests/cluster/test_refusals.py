"""What a cluster refuses: each with a code, a reason, and nothing changed."""

import json
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import dwd, wait_until

pytestmark = pytest.mark.slow

_REFUSED = 3


@pytest.fixture
def one(clusters: Callable[[], Cluster]) -> Cluster:
    """A node that others may join."""
    cluster = clusters()
    cluster.begin(1)
    return cluster


def refused(done: "subprocess.CompletedProcess[str]") -> dict[str, Any]:
    """The error that a command printed; it is a refusal, not a failure."""
    assert done.returncode == _REFUSED, done
    error: dict[str, Any] = json.loads(done.stdout)["error"]
    assert error["remedy"]
    assert not error["fault"]
    return error


def try_to_join(machine: Machine, token: str, *, name: str | None = None) -> dict[str, Any]:
    """What `dwd join` says when it may not."""
    names = ("--name", name or machine.name, "--listen", machine.address, "--token", token)
    return refused(dwd("join", "--json", "--data", machine.data, *names, check=False))


def names(cluster: Cluster) -> list[str]:
    """Of the members."""
    return [node["name"] for node in cluster.members()]


def test_tokens(one: Cluster) -> None:
    """One that was used, one that expired, one that is mistyped: the next good one lets the same folder in."""
    first, second = one.machines[0], one.grow()
    one.wait_for_voters(2)
    used = first.token()
    third = one.machine()
    third.join(used)
    other = one.machine()
    assert try_to_join(other, used)["code"] == "bad-token"
    (refused,) = first.ask("audit ls", "--kind", "auth", "--failed")["records"]
    assert (refused["via"], refused["outcome"]) == ("node-join", "unauthenticated")
    assert "used" in try_to_join(other, used)["message"]
    short = first.ask("token create", "--expires", "0.01")["token"]
    assert "expired" in try_to_join(other, short)["message"]
    good = second.token()
    assert "mistyped" in try_to_join(other, good[:-2] + "aa")["message"]
    assert names(one) == ["n1", "n2", "n3"]
    other.join(good)
    assert names(one) == ["n1", "n2", "n3", "n4"]
    third.serve()
    other.serve()
    one.wait_for_voters(4)


@pytest.mark.long
def test_token_of_another_cluster(one: Cluster, clusters: Callable[[], Cluster]) -> None:
    """Who answers at the address is not who made the token: it says so, and is not told the secret."""
    other = clusters()
    other.begin(1)
    token = other.machines[0].token()
    port = other.machines[0].port
    other.machines[0].stop()
    impostor = clusters()
    impostor.machines.append(Machine(impostor.root, "n1", port))
    impostor.machines[0].init()
    impostor.machines[0].serve()
    error = try_to_join(one.machine(), token)
    assert error["code"] == "volume-mismatch"
    assert names(impostor) == ["n1"]


@pytest.mark.long
def test_two_nodes_with_one_name(one: Cluster) -> None:
    """The second is refused, and its token is still good."""
    token, second = one.machines[0].token(), one.machine()
    assert try_to_join(second, token, name="n1")["code"] == "name-taken"
    second.join(token)
    assert names(one) == ["n1", "n2"]
    second.serve()
    one.wait_for_voters(2)


def test_data_of_another_cluster(one: Cluster, clusters: Callable[[], Cluster]) -> None:
    """A folder with another volume is left as it is, byte for byte; and it is served on."""
    other = clusters()
    other.begin(1)
    folder = other.machines[0]
    folder.stop()
    before = contents(folder.data)
    error = try_to_join(folder, one.machines[0].token(), name="n9")
    assert error["code"] == "volume-mismatch"
    assert contents(folder.data) == before
    folder.serve()
    wait_until(lambda: names(other) == ["n1"], "it serves", 30)
    assert names(one) == ["n1"]


def contents(folder: Path) -> dict[str, bytes]:
    """Every file."""
    return {str(path): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.long
def test_removal_that_would_break_the_quorum(one: Cluster) -> None:
    """With one of three away no other may be removed, not even by force; the one that is away may."""
    one.grow()
    one.grow()
    one.wait_for_voters(3)
    first, second, third = one.machines
    third.kill()
    wait_until(lambda: not third_is_heard(one), "the third is missed", 30)
    removal = ("node", "remove", "--json", "--data", first.data, "--force", "--yes")
    error = refused(dwd(*removal, second.name, check=False))
    assert error["code"] == "quorum-at-risk"
    assert "n3" in error["message"]
    assert names(one) == ["n1", "n2", "n3"]
    assert json.loads(dwd(*removal, third.name).stdout)["standing"] == "removed"
    assert names(one) == ["n1", "n2"]
    one.wait_for_voters(2)


def third_is_heard(cluster: Cluster) -> bool:
    """Whether the third node is connected to the leader."""
    connected: bool = cluster.members()[2]["connected"]
    return connected


@pytest.mark.long
def test_stopping_what_is_needed(one: Cluster) -> None:
    """`ok-to-stop` says no with its exit code, and why."""
    one.grow()
    one.grow()
    one.wait_for_voters(3)
    first = one.machines[0]
    assert first.ask("node ok-to-stop", "n2")["ok"]
    done = dwd("node", "ok-to-stop", "--json", "--data", first.data, "n2", "n3", check=False)
    assert done.returncode == 1
    report = json.loads(done.stdout)
    assert (report["left"], report["needed"]) == (1, 2)
    assert "2 are needed" in report["reasons"][0]
