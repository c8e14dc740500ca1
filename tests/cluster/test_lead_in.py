"""A cluster that spans sites keeps its leader in the `lead_in` region while a node there is available."""

from collections.abc import Callable

import pytest

from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import durably, dwd, wait_until

_TRANSFER_TIMEOUT_S = 60.0


def _set_lead_in(machine: Machine) -> None:
    settings = machine.data / "dwd.toml"
    settings.write_text('lead_in = "eu"\n' + (settings.read_text() if settings.exists() else ""))


@pytest.mark.long
def test_leadership_moves_to_the_preferred_region(clusters: Callable[[], Cluster]) -> None:
    """Leadership leaves when that site fails and returns with it. A mount elsewhere is unaffected."""
    cluster = clusters()
    first, second, third = (cluster.machine() for _ in range(3))
    first.init("--region", "us")
    _set_lead_in(first)
    first.serve()
    for machine, region in ((second, "us"), (third, "eu")):
        options = (
            "--name",
            machine.name,
            "--listen",
            machine.address,
            "--region",
            region,
            "--brick",
            machine.bricks[0],
        )
        dwd("join", "--data", machine.data, "--token", first.token(), *options)
        _set_lead_in(machine)
        machine.serve()
    cluster.wait_for_voters(3)
    path = first.mount() / "file"
    wait_until(lambda: cluster.leader() is third, "the leader is in eu", _TRANSFER_TIMEOUT_S)
    third.kill()
    durably(path, b"without eu")
    assert cluster.leader() in {first, second}
    third.serve()
    wait_until(lambda: cluster.leader() is third, "the leader is in eu again", _TRANSFER_TIMEOUT_S)
    assert path.read_bytes() == b"without eu"
