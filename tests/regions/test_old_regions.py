"""An old or second copy of a whole region is refused before it changes another region."""

import os
import signal
from contextlib import closing

import pytest
from msgspec.structs import replace

from dwd.system.host.data_dir import DataDirectory, read_identity
from tests.cluster.conftest import clusters  # noqa: F401  fixture
from tests.cluster.old_copies import CONTENT, put_back, save_copy
from tests.mount.volume import durably, run, wait_until
from tests.regions.sites import tree, wait_until_same

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def _wait_for_refusal(*sites):
    wait_until(lambda: all("DWFS_REGION_FORKED" in site.health_codes() for site in sites), "the copy is reported")


def _copy_while_running(site):
    os.kill(pid := site.pid, signal.SIGSTOP)
    try:
        save_copy([site.data, *site.bricks], ".old")
    finally:
        os.kill(pid, signal.SIGCONT)


def _restore(site):
    site.unmount()
    site.stop()
    put_back([site.data, *site.bricks], ".old")


@pytest.mark.parametrize("mode", ["primary", pytest.param("active-active", marks=pytest.mark.long)])
def test_an_old_region_with_a_longer_log_is_refused(two, mode):
    east, west = two
    durably(east.mount() / "older")
    wait_until_same(east.path, west.mount())
    if mode != "primary":
        east.request("geo mode", "/", mode)
    east.unmount()
    _copy_while_running(east)
    durably(east.mount() / "newer", CONTENT)
    expected = wait_until_same(east.path, west.path)
    _restore(east)
    west.unmount()
    west.stop()
    east.serve()
    east.mount()
    for number in range(60):
        durably(east.path / f"other-{number}")
    west.serve()
    _wait_for_refusal(west, east)
    west.request("region sync", east.name, check=False)
    assert tree(west.mount()) == expected
    west.request("region promote")
    west.request("region remove", east.name, "--force", "--yes")
    durably(west.path / "latest")
    assert (west.path / "newer").read_bytes() == CONTENT
    assert "DWFS_REGION_FORKED" not in west.health_codes()


@pytest.mark.parametrize("options", [(), ("--witness",)])
def test_a_second_or_old_copy_of_a_secondary_is_refused(sites, clusters, options):  # noqa: F811
    east, west, clone = sites("east"), sites("west"), clusters().machine()
    west.enter(east, *options)
    west.stop()
    wait_until(lambda: east.rows()[west.name].problem, "the link is down")
    save_copy([west.data, *west.bricks], ".old")
    for old, new in zip([west.data, *west.bricks], [clone.data, *clone.bricks], strict=True):
        run("cp", "-a", f"{old}.old", new)
    identity = read_identity(clone.data)
    bricks = [replace(brick, path=str(path)) for brick, path in zip(identity.bricks, clone.bricks, strict=True)]
    with closing(DataDirectory.open(clone.data)) as directory:  # as on another host, it has bricks of its own
        directory.put_identity(replace(identity, bricks=tuple(bricks)))
    clone.request("node set-address", west.name, clone.address)
    west.serve()
    wait_until(lambda: not east.rows()[west.name].problem, "the original has reconnected")
    clone.serve()
    _wait_for_refusal(east, clone)
    assert "DWFS_REGION_FORKED" not in west.health_codes()
    clone.stop()
    _restore(west)
    west.serve()
    _wait_for_refusal(west)
