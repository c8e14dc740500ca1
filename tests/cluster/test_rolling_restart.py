"""One node after the other goes and comes, each as soon as the one before is back: nobody may notice."""

import random

import pytest

from tests.cluster.machines import Cluster, Machine
from tests.harness.sizes import size
from tests.mount.volume import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_RESTARTS = size(2, 6)


def test_a_node_that_has_just_come_back_is_read(three: Cluster) -> None:
    """For up to three seconds its bricks used to count as away, and with the next node gone that was EIO."""
    reader, *others = three.machines
    contents = [random.Random(number).randbytes(300_000) for number in range(_RESTARTS)]
    path = reader.mount()
    wait_until(lambda: not reader.ask("health", check=False)["codes"], "all bricks take shards")
    for number, content in enumerate(contents):
        (path / str(number)).write_bytes(content)
    reader.unmount()  # nothing of it stays in the kernel's cache
    reader.mount()
    for number, content in enumerate(contents):
        machine = others[number % 2]
        machine.kill()
        assert (path / str(number)).read_bytes() == content
        _come_back(machine)
    three.wait_for_soundness()


def test_a_node_that_has_just_come_back_is_written_to(three: Cluster) -> None:
    """All shards of a segment used to go to the writer's own node."""
    writer, *others = three.machines
    path = writer.mount()
    wait_until(lambda: not writer.ask("health", check=False)["codes"], "all bricks take shards")
    for number in range(_RESTARTS):
        going, staying = others[number % 2], others[1 - number % 2]
        before = _segments(staying)
        going.kill()
        (path / str(number)).write_bytes(random.randbytes(300_000))  # durable when it is closed
        assert _segments(staying) - before
        _come_back(going)


def _come_back(machine: Machine) -> None:
    times = machine.log.count("is listening for peers")
    machine.serve()
    wait_until(lambda: machine.log.count("is listening for peers") > times, "others can reach it")


def _segments(machine: Machine) -> set[str]:
    return {path.stem for brick in machine.bricks for path in brick.glob("shards/*/*")}
