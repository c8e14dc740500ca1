"""Two real nodes with bricks and a witness: any one of the three may be lost."""

import os
import sys
from collections.abc import Callable
from typing import Final

import pytest

from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import durably, run, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_LARGE_BYTES: Final = 300_000  # too large for the log, so stored on bricks


def test_two_nodes_and_a_witness_survive_the_loss_of_any_one(clusters: Callable[[], Cluster]) -> None:
    """All steps share one cluster, because creating it takes longer than most of them."""
    cluster = clusters()
    cluster.begin(2, "--protection", "Replica2")
    witness = cluster.machine()
    witness.witness = True
    witness.join(cluster.machines[0].token())
    witness.serve()
    first, second, _ = cluster.machines
    wait_until(lambda: cluster.members()[2]["role"] == "witness", "the witness votes")
    _check_witness_restrictions(cluster, witness)
    before = os.urandom(_LARGE_BYTES)
    durably(first.mount() / "before", before)
    _check_degraded_writes_are_replicated(first, second)
    wait_until(lambda: all(_may_stop(witness, machine) for machine in cluster.machines), "any one may stop")
    assert not _may_stop(witness, first, witness)
    wait_until(
        lambda: first.path.is_dir() and first.values()["leases.held"], "leases are granted in a cluster with a witness"
    )

    second.kill()
    durably(first.path / "meanwhile", b"the second node lacks this")
    first.unmount()
    first.kill()
    second.serve()  # only the witness can win now
    assert (second.mount() / "meanwhile").read_bytes() == b"the second node lacks this"
    assert (second.path / "before").read_bytes() == before
    assert cluster.leader(witness) is second

    first.serve()
    wait_until(lambda: _may_stop(second, witness), "the witness may stop")
    witness.kill()
    durably(second.path / "after", before)
    wait_until(lambda: "DWFS_NODE_UNREACHABLE" in second.health_codes(), "the witness is reported unreachable")
    witness.serve()
    _check_ca_rotation(second, witness)
    assert second.request("node remove", witness.name)["standing"] == "removed"
    assert [node["name"] for node in cluster.members(second)] == [first.name, second.name]


def _check_witness_restrictions(cluster: Cluster, witness: Machine) -> None:
    assert cluster.members(witness)[2]["bricks"] == 0
    assert "it is a witness" in str(witness.request("node transfer", witness.name, check=False))
    assert "is a witness and cannot have bricks" in str(
        witness.request("brick add", str(cluster.root / "brick"), check=False)
    )
    witness.path.mkdir()
    mounted = run(sys.executable, "-m", "dwfs", "mount", "--data", witness.data, witness.path, check=False)
    assert mounted.returncode
    assert "is a witness and does not serve mounts" in mounted.stderr
    wait_until(lambda: not witness.health_codes(), "the witness is healthy")


def _check_degraded_writes_are_replicated(first: Machine, second: Machine) -> None:
    def nodes_with_copies() -> set[int]:
        segments = first.request("where", "/alone")["segments"]
        return {len({brick // 1000 for brick in segment["bricks"]}) for segment in segments}

    second.kill()
    durably(first.path / "alone", os.urandom(_LARGE_BYTES))
    assert nodes_with_copies() == {1}
    wait_until(lambda: "DWFS_SINGLE_COPY" in first.health_codes(), "health reports the single copy")
    second.serve()
    wait_until(lambda: nodes_with_copies() == {2}, "both nodes have a copy", 60)


def _check_ca_rotation(via: Machine, witness: Machine) -> None:
    directory = witness.data / "cluster"
    old = (directory / "node.pem").read_bytes()
    wait_until(lambda: "error" not in via.request("ca rotate", "--dry-run", check=False), "all nodes are reachable")
    assert via.request("ca rotate", "--yes")["stage"] == "settled"
    assert (directory / "node.pem").read_bytes() != old
    assert [path.name for path in directory.iterdir() if b"PRIVATE KEY" in path.read_bytes()] == ["node.key"]


def _may_stop(via: Machine, *machines: Machine) -> bool:
    return bool(via.request("node ok-to-stop", *(machine.name for machine in machines), check=False).get("ok"))
