"""Degraded writes with two data regions and a witness, encrypted and under a compliance profile."""

import os
import signal
import time

import pytest

from dwd.model.limits import SEGMENT_BYTES_MAX
from tests.cluster.simulated import health_codes, mount_on, start
from tests.harness.time_limits import time_limit
from tests.mount import volume
from tests.recovery.security_settings import new_key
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


@pytest.mark.long
@pytest.mark.mount
def test_real_daemons_store_writes_of_several_segments_while_either_data_region_is_lost(sites, tmp_path):
    east, west, witness = (sites(name, options=(new_key(tmp_path / name),)) for name in ("east", "west", "witness"))
    west.enter(east)
    witness.enter(east, "--witness")
    east.request("geo level", "/", "quorum")
    east.request("geo writes", "/", "forward")
    allow, files = ("geo failover", "/", "on", "--degraded-writes=allow"), {}
    volume.wait_until(lambda: "realm" in east.request(*allow, check=False), "all versions are known", 60)

    def write(site, *names):
        for name in names:
            files[name], began = os.urandom(SEGMENT_BYTES_MAX + (1 << 20)), time.monotonic()
            with open(os.open(site.path / name, os.O_WRONLY | os.O_CREAT), "wb") as file:
                file.write(files[name])
                os.fsync(file)
            assert time.monotonic() - began < time_limit(_RESUME_S)
        assert [name for name, data in files.items() if (site.path / name).read_bytes() != data] == []

    east.mount()
    write(east, "table")
    west.kill()
    write(east, "table", "a")
    east.unmount()  # a mount would restart its daemon
    assert east.rows()["west"].out_of_sync
    west.serve()
    volume.wait_until(lambda: not east.rows()["west"].out_of_sync, "the region has caught up", 90)
    west.mount()
    write(west)
    os.kill(east.pid, signal.SIGSTOP)
    try:
        write(west, "table", "b")
    finally:
        east.kill()
