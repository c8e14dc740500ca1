"""Degraded writes with real daemons: two data regions and a witness, encrypted and under a compliance profile."""

import os
import signal
import time

import pytest

from tests.gateway.harness import add_user
from tests.harness.time_limits import time_limit
from tests.mount.volume import wait_until
from tests.recovery.security_settings import new_key

pytestmark = [pytest.mark.mount, pytest.mark.timeout(600)]

_RESUME_S = 30
_ELECTION_S = 20
_CODE = "DWFS_REGION_OUT_OF_SYNC"


@pytest.fixture
def regions(sites, tmp_path):
    east, west, witness = (sites(name, options=(new_key(tmp_path / name),)) for name in ("east", "west", "witness"))
    west.enter(east)
    witness.enter(east, "--witness")
    east.request("geo level", "/", "quorum")
    east.request("geo writes", "/", "forward")
    allow = ("geo failover", "/", "on", "--degraded-writes=allow")
    wait_until(lambda: "realm" in east.request(*allow, check=False), "the regions know each other's versions", 60)
    east.request("audit set", "--retention-days=2190", "--yes")
    east.request("compliance enable", "hipaa", "--yes")
    for site in (east, west):
        add_user(site.data, "ann", os.getuid())
        site.request("compliance grant", "ann", "--reason=care")
    return east, west, witness


def _primary(site):
    return site.request("geo ls")["realms"][0]["home"]


def _crash(site):
    site.unmount()  # a mount would restart its daemon
    site.kill()


def _write(site, files, *names):
    """Create or overwrite files in place."""
    for name in names:
        files[name], started = os.urandom(9 << 20), time.monotonic()
        with open(os.open(site.path / name, os.O_WRONLY | os.O_CREAT), "wb") as file:
            file.write(files[name])
            os.fsync(file)
        assert time.monotonic() - started < time_limit(_RESUME_S)


def _check(site, files):
    assert [name for name, data in files.items() if (site.path / name).read_bytes() != data] == []


def _wait_for_sync(primary, replica):
    wait_until(lambda: not primary.rows()[replica.name].out_of_sync, "the region has caught up", 90)


def test_large_writes_continue_through_successive_outages_and_none_is_lost(regions):
    east, west, witness = regions
    files = {}
    east.mount()
    west.mount()
    _write(west, files, "table")

    _crash(west)
    _write(east, files, "table", "a", "b", "table")
    wait_until(lambda: _CODE in east.health_codes() and _CODE in witness.health_codes(), "both report it", 30)

    _crash(east)
    witness.kill()
    witness.serve()
    west.serve()
    time.sleep(_ELECTION_S)
    assert _primary(west) == "east"
    assert "nowhere else" in west.request("region promote", "--force", "--dry-run")["warning"]

    east.serve()
    east.mount()
    _write(east, files, "a")
    _wait_for_sync(east, west)
    west.mount()
    _check(west, files)

    east.unmount()
    os.kill(east.pid, signal.SIGSTOP)  # unlike a crash, this leaves the forwarded write without any reply
    try:
        _write(west, files, "table", "c", "table")
    finally:
        east.kill()
    assert _primary(west) == "west"
    _check(west, files)

    east.serve()
    _wait_for_sync(west, east)
    east.mount()
    _crash(west)
    _write(east, files, "d", "d")
    _check(east, files)
