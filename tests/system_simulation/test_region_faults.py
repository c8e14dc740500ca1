"""Faults between regions that seeds have found."""

import errno
import os
from contextlib import contextmanager

import pytest

from tests.system_simulation.deployment import link_regions, start_region
from tests.system_simulation.machine.network import NETWORK
from tests.system_simulation.machine.scheduler import Process, sleep
from tests.system_simulation.mounts import Mount
from tests.system_simulation.nodes import Region
from tests.system_simulation.scripted import simulated


@contextmanager
def _wrong_clock(east, west):
    host = west.nodes[0].host
    host.wall_offset_ns = -40 * 86_400 * 10**9
    NETWORK.reset(host)
    yield
    host.wall_offset_ns = 0


@contextmanager
def _paused(east, west):
    east.dwd("region pause", west.name_in_group)
    yield
    east.dwd("region resume", west.name_in_group)


def _forwarding_mount(*options):
    east, west = (start_region(Region(name), 1) for name in ("east", "west"))
    link_regions(east, west)
    east.dwd("geo writes", "/", "forward")
    sleep(1)
    mount = Mount("mount", west, west.nodes[0], *options).mount()
    mount.write_file("/before", b"old")
    return east, west, mount


@pytest.mark.parametrize("cause", ["wrong clock", "paused"])
@simulated
def test_a_refusal_by_the_primary_region_is_an_outage_and_not_a_lack_of_permission(cause):
    east, west, mount = _forwarding_mount()
    with {"wrong clock": _wrong_clock, "paused": _paused}[cause](east, west):
        sleep(2)
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            mount.mkdir("/during")
    sleep(40)
    mount.mkdir("/after")


@simulated
def test_a_hard_mount_waits_while_its_region_is_paused_but_not_once_it_is_removed():
    east, west, mount = _forwarding_mount("hard")
    file = mount.open("/before", os.O_WRONLY)

    def write():
        try:
            file.write(b"new")
            file.fsync()
        except OSError as error:
            return error.errno

    with _paused(east, west):
        sleep(2)
        assert (writer := Process(mount.host, "writer", write)).wait(60) is None
    assert writer.wait(60) == 0
    east.dwd("region remove", west.name_in_group, "--force")
    assert Process(mount.host, "writer", write).wait(60) == errno.EIO
