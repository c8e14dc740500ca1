"""Degraded writes with two data regions and a witness, encrypted and under a compliance profile."""

import os

from tests.cluster.simulated import health_codes, mount_on, start
from tests.system_simulation.machine.scheduler import now, sleep
from tests.system_simulation.nodes import wait_until
from tests.system_simulation.scripted import simulated
from tests.unit.geo.daemons import start_regions

_RESUME_S = 30
_ELECTION_S = 20


def _regions():
    regions = east, west, _ = start_regions("east", "west", "witness", level="quorum", is_encrypted=True)
    east.dwd("geo writes", "/", "forward")
    wait_until(lambda: east.dwd("geo failover", "/", "on", "--degraded-writes=allow"), "all versions are known")
    east.dwd("audit set", "--retention-days=2190")
    east.dwd("compliance enable", "hipaa")
    for region in (east, west):
        region.dwd("user add", "ann", "--uid", 0)
        region.dwd("compliance grant", "ann", "--reason=care")
    return regions


def _write(region, files, *names):
    """Create or overwrite files in place."""
    mount = mount_on(region.nodes[0])
    for name in names:
        files[name], began = os.urandom(2 << 20), now()
        with mount.open(name, os.O_WRONLY | os.O_CREAT) as file:
            file.write(files[name])
            file.fsync()
        assert now() - began < _RESUME_S
    assert [name for name, data in files.items() if mount.read_file(name) != data] == []
    mount.unmount()


def _wait_for_sync(primary, replica):
    wait_until(lambda: not primary.row_of(replica)["out_of_sync"], "the region has caught up", 90)


@simulated
def test_large_writes_continue_through_successive_outages_and_none_is_lost():
    regions, files = _regions(), {}
    (east, west, _), (east_node, west_node, witness_node) = regions, (region.nodes[0] for region in regions)
    _write(west, files, "table")

    west_node.kill()
    _write(east, files, "table", "a", "b", "table")
    code = "DWFS_REGION_OUT_OF_SYNC"
    wait_until(lambda: code in health_codes(east_node) & health_codes(witness_node), "both report it", 30)

    east_node.kill()
    witness_node.kill()
    start(witness_node, west_node)
    sleep(_ELECTION_S)
    assert west.realm.primary == east.id
    assert "nowhere else" in west.dwd("region promote", "--force", "--dry-run")["warning"]

    start(east_node)
    _write(east, files, "a")
    _wait_for_sync(east, west)
    _write(west, files)

    east_node.daemon.pause()  # unlike a crash, this leaves the forwarded write without any reply
    _write(west, files, "table", "c", "table")
    east_node.kill()
    assert west.realm.primary == west.id

    start(east_node)
    _wait_for_sync(west, east)
    west_node.kill()
    sleep(1)  # a create that is forwarded before the loss is noticed has an unknown outcome
    _write(east, files, "d", "d")
