"""Reads on a cluster that has a quorum, but too few reachable bricks for a file."""

import os

import pytest

from tests.cluster.simulated import in_background, mount_on, start_cluster
from tests.system_simulation.scripted import simulated


@pytest.mark.long
@simulated
def test_a_read_waits_for_the_restart_of_the_node_that_has_its_data():
    (reader, _, holder), content = start_cluster(), os.urandom(300_000)
    reader.dwd("protect", "/", "3+0")
    mount_on(reader).write_file("/file", content)
    mount = mount_on(reader)
    holder.kill()
    read = in_background(mount.read_file, "/file")
    assert not read(3)
    holder.start()
    assert read() == content
