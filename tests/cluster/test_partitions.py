"""Nodes that hear nobody for a while: each in a network namespace of its own."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from tests.cluster.load import Writer, check_history
from tests.cluster.machines import Cluster, timed
from tests.cluster.networks import Networks, can_make_networks
from tests.harness.sizes import size
from tests.mount.asking import askers, wrong
from tests.mount.suffering import suffer
from tests.mount.volume import wait_until

pytestmark = [
    pytest.mark.mount,
    pytest.mark.slow,
    pytest.mark.skipif(not can_make_networks(), reason="needs network namespaces, and root for them"),
]

_TIMEOUT_S: Final = 4.0


@pytest.fixture
def apart(clusters: Callable[[], Cluster]) -> Cluster:
    """Three nodes that vote, on a switch."""
    cluster = clusters()
    cluster.networks = Networks()
    cluster.networks.begin()
    cluster.begin(3)
    return cluster


@pytest.mark.long
def test_a_mount_whose_node_hears_nobody_any_more(apart: Cluster) -> None:
    """All that comes after the handshake is lost: who asks is told so within the bound; then all is right.

    The node itself answers the mount, so there is no silence: the kernel asks twice for what it reads, and each time
    waits for the bound.
    """
    networks = apart.networks
    assert networks is not None
    leader = apart.leader()
    deaf = next(machine for machine in apart.machines if machine is not leader)
    number, other = apart.machines.index(deaf) + 1, next(one for one in apart.machines if one is not deaf)
    path, elsewhere = deaf.mount("-o", f"timeout={_TIMEOUT_S:.0f}"), other.mount()
    asking = askers(path, "a")
    ways = [pair for one in range(1, 4) if one != number for pair in ((one, number), (number, one))]
    for sender, receiver in ways:
        networks.drop(sender, receiver)
    suffer("cluster: a node that hears nobody", asking, {"done", "EIO"}, 2 * _TIMEOUT_S)
    (elsewhere / "meanwhile").write_bytes(b"the others go on")
    for sender, receiver in ways:
        networks.deliver(sender, receiver)
    wait_until(lambda: _shows(path / "meanwhile", b"the others go on"), "it is back", 60)
    assert wrong(asking) == []
    apart.wait_for_soundness()


def _shows(path: Path, content: bytes) -> bool:
    try:
        return path.read_bytes() == content
    except OSError:
        return False


def test_a_leader_that_is_cut_off(apart: Cluster) -> None:
    """The others go on without it; what it cannot do waits, and is done once when it is back."""
    networks = apart.networks
    assert networks is not None
    paths = [machine.mount() for machine in apart.machines]
    leader = apart.leader()
    assert leader is not None
    number = apart.machines.index(leader) + 1
    others = [machine for machine in apart.machines if machine is not leader]
    writers = [Writer(path / f"w{index}") for index, path in enumerate(paths)]
    for writer in writers:
        writer.start()
    time.sleep(size(1, 2))
    networks.cut(number)
    took = timed((others[0].path / "after").touch)
    time.sleep(size(2, 6))
    networks.mend(number)
    wait_until((leader.path / "after").exists, "the one that was cut off sees what was done", 30)
    time.sleep(size(1, 4))
    for writer in writers:
        writer.stop()
    assert took < 20
    for writer in writers:
        assert not writer.errors, writer.errors
        for path in paths:
            check_history(writer, path)
    apart.wait_for_soundness()
