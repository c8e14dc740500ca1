"""A cluster that spans sites is led where `lead_in` says, as long as a node there can."""

from collections.abc import Callable

from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import durably, dwd, wait_until

_LED_S = 60.0


def _prefer(machine: Machine) -> None:
    settings = machine.data / "dwd.toml"
    settings.write_text('lead_in = "eu"\n' + (settings.read_text() if settings.exists() else ""))


def test_the_lead_goes_where_it_is_wanted(clusters: Callable[[], Cluster]) -> None:
    """It leaves when that site is lost, and comes back with it; a mount elsewhere does not notice."""
    cluster = clusters()
    first, second, third = (cluster.machine() for _ in range(3))
    first.init("--region", "us")
    _prefer(first)
    first.serve()
    for one, region in ((second, "us"), (third, "eu")):
        where = ("--name", one.name, "--listen", one.address, "--region", region, "--brick", one.bricks[0])
        dwd("join", "--data", one.data, "--token", first.token(), *where)
        _prefer(one)
        one.serve()
    cluster.wait_for_voters(3)
    path = first.mount() / "file"
    wait_until(lambda: cluster.leader() is third, "it is led in eu", _LED_S)
    third.kill()
    durably(path, b"without eu")
    assert cluster.leader() in {first, second}
    third.serve()
    wait_until(lambda: cluster.leader() is third, "it is led in eu again", _LED_S)
    assert path.read_bytes() == b"without eu"
