"""Mounts connect to a group when they first use it."""

import os

import pytest

from dwd.cli.admin_client import AdminConnection
from dwd.system.host.data_dir import group_directory
from dwd.system.host.unix_socket import connect
from dwd.system.net.group_sockets import GROUP_SOCKETS
from dwd.wire.admin.registry import STATUS
from dwd.wire.peer_messages import Purpose
from tests.mount.volume import wait_until
from tests.partitions.volumes import digests, fill, partitioned

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def mounts_in(node, group):
    directory = group_directory(node.data, group)
    with connect(directory, GROUP_SOCKETS[Purpose.GROUP_ADMIN], 10) as connected:
        return AdminConnection(directory, connected).call(STATUS, STATUS.request(), lambda _: None).mounts


def test_a_mount_has_sessions_only_in_the_groups_that_it_has_used(clusters):
    cluster = clusters()
    top, node = partitioned(cluster), cluster.machines[0]
    content = {name: fill(top / name) for name in "ab"}
    node.unmount()
    for name in content:
        node.request("partition split", f"/t/{name}")
    node.mount()
    assert digests(top / "a") == content["a"]
    assert [len(mounts_in(node, group)) for group in (1, 2)] == [1, 0]
    assert digests(top / "b") == content["b"]
    assert len(mounts_in(node, 2)) == 1


def test_an_open_file_keeps_its_session_after_a_move_and_an_unused_session_expires_harmlessly(clusters):
    cluster = clusters()
    top, node = partitioned(cluster), cluster.machines[0]
    for name in "ab":
        fill(top / name)
    data = (top / "a/f2").read_bytes()
    node.unmount()
    node.mount()
    with (top / "a/f2").open("rb") as held:
        os.unlink(held.name)
        for name in "ab":
            node.request("partition split", f"/t/{name}")
        wait_until(lambda: "group 2: the session of mount" in node.log, "the unused session expires", 90)
        assert "group 1: the session of mount" not in node.log
        assert held.read() == data
    assert fill(top / "b/later")
