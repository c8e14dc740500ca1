"""Clients notice nothing when nodes restart in turn, each as soon as the previous one is back."""

import random

import pytest

from tests.cluster.machines import Cluster, Machine
from tests.harness.sizes import size
from tests.mount.volume import wait_until

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]

_RESTARTS = size(2, 6)


def test_the_bricks_of_a_restarted_node_are_readable_immediately(three_nodes: Cluster) -> None:
    """They used to count as offline for up to three seconds, which caused EIO once the next node stopped."""
    reader, *others = three_nodes.machines
    contents = [random.Random(number).randbytes(300_000) for number in range(_RESTARTS)]
    path = reader.mount()
    wait_until(lambda: not reader.request("health", check=False)["codes"], "all bricks are writable")
    for number, content in enumerate(contents):
        (path / str(number)).write_bytes(content)
    reader.unmount()  # drops the kernel's cache
    reader.mount()
    for number, content in enumerate(contents):
        machine = others[number % 2]
        machine.kill()
        assert (path / str(number)).read_bytes() == content
        _restart(machine)
    three_nodes.wait_for_clean_fsck()


def test_the_bricks_of_a_restarted_node_are_writable_immediately(three_nodes: Cluster) -> None:
    """All shards of a segment used to go to the writer's own node."""
    writer, *others = three_nodes.machines
    path = writer.mount()
    wait_until(lambda: not writer.request("health", check=False)["codes"], "all bricks are writable")
    for number in range(_RESTARTS):
        restarted, running = others[number % 2], others[1 - number % 2]
        before = _segments(running)
        restarted.kill()
        (path / str(number)).write_bytes(random.randbytes(300_000))  # durable when it is closed
        assert _segments(running) - before
        _restart(restarted)


def _restart(machine: Machine) -> None:
    starts = machine.log.count("is listening for peers")
    machine.serve()
    wait_until(lambda: machine.log.count("is listening for peers") > starts, "the node accepts peers")


def _segments(machine: Machine) -> set[str]:
    return {path.stem for brick in machine.bricks for path in brick.glob("shards/*/*")}
