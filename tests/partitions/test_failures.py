"""Groups that become unavailable, are removed, or move to other nodes."""

import errno
import os
import subprocess

import pytest

from dwd.system.host.data_dir import group_directory
from dwd.wire.messages import Failed
from tests.cluster.simulated import (
    health_codes,
    in_background,
    mount_on,
    start_cluster,
)
from tests.integration.mount_client import MountClient
from tests.mount.volume import durably, is_alive, wait_until
from tests.partitions.volumes import digests, fill, group_pid, partitioned
from tests.partitions.workload import load
from tests.system_simulation import nodes
from tests.system_simulation.machine.scheduler import sleep
from tests.system_simulation.scripted import simulated

pytestmark = pytest.mark.long


def _split():
    """Return a node, its mount, and the process and directory of the group of /t/far. /t/near is in the root group."""
    (node,) = start_cluster(1)
    mount = mount_on(node, "timeout=6")
    mount.mkdir("/t")
    node.dwd("partition enable", "/t")
    for path in ("/t/near", "/t/far"):
        mount.mkdir(path)
    group = node.dwd("partition split", "/t/far")["group"]
    sleep(30)  # just after a recall, the mount requests no write lease
    return node, mount, node.processes[1], group_directory(node.data, group)


@simulated
def test_a_move_between_partitions_removes_the_original_only_after_its_copy_is_stored():
    """It need not wait if the mount has no write lease yet, and so sends the copy before the group stops."""
    (_, mount, group, directory), waits = _split(), 0
    for name in (f"moved-file-{number}" for number in range(8)):
        mount.write_file(f"/t/near/{name}", b"content")
        mount.write_file(f"/t/far/{name}", b"content", syncs=False)
        group.pause()
        removal = in_background(lambda name=name: mount.unlink(f"/t/near/{name}") or True)
        has_waited = not removal(1)
        assert has_waited or any(name.encode() in path.read_bytes() for path in directory.glob("wal/*.wal"))
        group.resume()
        assert removal()
        assert (mount.exists(f"/t/near/{name}"), mount.read_file(f"/t/far/{name}")) == (False, b"content")
        waits += has_waited
    assert waits >= 4  # the mount also gets a write lease on the source


@simulated
def test_an_unresponsive_group_affects_only_its_own_partitions():
    (node, mount, group, _), content = _split(), os.urandom(40 << 20)
    mount.write_file("/t/far/old", content[:300_000])
    mount.mkdir("/t/far/leased")
    with mount.open("/t/far/leased/buffered", os.O_WRONLY | os.O_CREAT) as buffered:
        group.pause()
        accepted = 0
        try:
            while accepted < len(content):
                buffered.write(content[accepted : accepted + (1 << 20)], accepted)
                accepted += 1 << 20
        except OSError as error:  # the mount's buffers are full
            if error.errno != errno.EIO:
                raise
        mount.write_file("/t/near/new", content[:300_000])
        assert (mount.read_file("/t/near/new"), mount.listdir("/t")) == (content[:300_000], ["far", "near"])
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            mount.write_file("/t/far/late", b"late")
        nodes.wait_until(lambda: "DWFS_GROUP_UNAVAILABLE" in health_codes(node), "health reports the group")
        group.resume()
        buffered.fsync()
    is_intact = mount.read_file("/t/far/leased/buffered") == content[:accepted]
    assert (is_intact, accepted > 0, mount.read_file("/t/far/old") == content[:300_000]) == (True, True, True)


@pytest.mark.mount
@pytest.mark.slow
def test_a_group_is_removed_with_its_last_partition(clusters):
    (directory := partitioned(cluster := clusters()) / "brief").mkdir()
    (node,) = cluster.machines
    group = node.request("partition split", "/t/brief")["group"]
    pid = group_pid(node, group)
    durably(directory / "file")
    subprocess.run(["rm", "-r", directory], check=True)
    wait_until(lambda: not is_alive(pid) and not group_directory(node.data, group).exists(), "the group is removed")
    assert fill(directory) == digests(directory)


@simulated
def test_a_mount_of_an_earlier_release_is_refused():
    client = MountClient(_split()[0].data)
    reply = client.wait_for_reply(client.send_hello()).reply
    client.close()
    assert isinstance(reply, Failed)
    assert "upgrade" in reply.message


@pytest.mark.mount
@pytest.mark.slow
def test_a_group_moves_to_another_node_under_load(clusters):
    cluster = clusters()
    tops = [partitioned(cluster, 4), cluster.machines[3].mount() / "t"]
    first = cluster.machines[0]
    with load(tops, ("a", "b")):
        assert first.request("partition split", "/t/a", "--nodes", "n1,n2,n3")["leader"] == "n1"
        pid = group_pid(first, 1)
        moved = first.request("partition move", "/t/a", "--to", "n4")
        assert (moved["leader"], sorted(moved["replicas"])) == ("n4", ["n2", "n3", "n4"])
        wait_until(lambda: not is_alive(pid), "the former replica stops")
    cluster.wait_for_clean_fsck()
