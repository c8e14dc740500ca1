"""Network partitions, with each node in its own network namespace."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from tests.cluster.machines import Cluster
from tests.cluster.networks import Networks, can_make_networks
from tests.mount.probe_assertions import assert_probes_finish
from tests.mount.syscall_probes import create_probes, damaged_probe_files
from tests.mount.volume import wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.mount,
    pytest.mark.slow,
    pytest.mark.skipif(not can_make_networks(), reason="needs network namespaces, and root for them"),
]

_TIMEOUT_S: Final = 4.0


@pytest.fixture
def namespaced_cluster(clusters: Callable[[], Cluster]) -> Cluster:
    """Three voters in separate network namespaces."""
    cluster = clusters()
    cluster.networks = Networks()
    cluster.networks.begin()
    cluster.begin(3)
    return cluster


def test_operations_time_out_on_a_partitioned_node_and_then_recover(namespaced_cluster: Cluster) -> None:
    """With all packets dropped after the handshake, operations fail within the timeout.

    The node itself still replies to the mount. The kernel issues each read twice, and each attempt waits for the
    timeout.
    """
    networks = namespaced_cluster.networks
    assert networks is not None
    leader = namespaced_cluster.leader()
    isolated = next(machine for machine in namespaced_cluster.machines if machine is not leader)
    number, other = (
        namespaced_cluster.machines.index(isolated) + 1,
        next(machine for machine in namespaced_cluster.machines if machine is not isolated),
    )
    path, other_path = isolated.mount("-o", f"timeout={_TIMEOUT_S:.0f}"), other.mount()
    operations = create_probes(path, "a")
    links = [pair for peer in range(1, 4) if peer != number for pair in ((peer, number), (number, peer))]
    for sender, receiver in links:
        networks.drop(sender, receiver)
    assert_probes_finish("cluster: a node that hears nobody", operations, {"done", "EIO"}, 2 * _TIMEOUT_S)
    (other_path / "meanwhile").write_bytes(b"the others go on")
    for sender, receiver in links:
        networks.deliver(sender, receiver)
    wait_until(lambda: _has_content(path / "meanwhile", b"the others go on"), "the mount has recovered", 60)
    assert damaged_probe_files(operations) == []
    namespaced_cluster.wait_for_clean_fsck()


def _has_content(path: Path, content: bytes) -> bool:
    try:
        return path.read_bytes() == content
    except OSError:
        return False
