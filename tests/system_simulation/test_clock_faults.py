"""Faults of clocks that seeds have found."""

import errno
import os

import pytest

from tests.system_simulation.deployment import link_regions, start_region
from tests.system_simulation.machine.network import NETWORK
from tests.system_simulation.machine.scheduler import sleep
from tests.system_simulation.mounts import Mount
from tests.system_simulation.nodes import Region
from tests.system_simulation.scripted import simulated


@simulated
def test_a_certificate_that_another_region_refuses_is_an_outage_and_not_a_lack_of_permission():
    east, west = (start_region(Region(name), 1) for name in ("east", "west"))
    link_regions(east, west)
    east.dwd("geo writes", "/", "forward")
    sleep(1)
    host, mount = west.nodes[0].host, Mount("mount", west, west.nodes[0]).mount()
    mount.mkdir("/before")
    host.wall_offset_ns = -40 * 86_400 * 10**9
    NETWORK.reset(host)
    sleep(2)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        mount.mkdir("/during")
    host.wall_offset_ns = 0
    sleep(40)
    mount.mkdir("/after")
