"""Groups that become unavailable, are removed, or move to other nodes."""

import errno
import itertools
import os
import signal
import subprocess
import threading

import pytest

from dwd.system.host.data_dir import group_directory
from dwd.wire.messages import Failed
from tests.integration.mount_client import MountClient
from tests.mount.volume import durably, is_alive, wait_until
from tests.partitions.volumes import digests, fill, group_pid, partitioned
from tests.partitions.workload import load

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


@pytest.fixture(scope="module")
def node(shared_clusters):
    cluster = shared_clusters()
    cluster.begin(1)
    (cluster.machines[0].mount("-o", "timeout=6") / "t").mkdir()
    cluster.machines[0].request("partition enable", "/t", "--yes")
    return cluster.machines[0]


def _try_write(file, content):
    """Return the number of bytes written, or 0 on EIO.

    Just after a recall the mount does not request a write lease, so the write waits and then fails.
    """
    try:
        return file.write(content)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return 0


def test_a_move_between_partitions_removes_the_original_only_after_its_copy_is_stored(node):
    (node.path / "moves").mkdir()
    node.request("partition enable", "/moves", "--yes")
    source, target = node.path / "moves/source", node.path / "moves/target"
    source.mkdir()
    target.mkdir()
    group = node.request("partition split", "/moves/target")["group"]
    pid, log = group_pid(node, group), group_directory(node.data, group) / "wal"
    numbers = itertools.count()

    def removal_waits():
        """It need not if the mount has no write lease yet, or sends the copy before the group stops."""
        name = f"moved-file-{next(numbers)}"
        durably(source / name, b"content")
        (target / name).write_bytes(b"content")
        os.kill(pid, signal.SIGSTOP)
        try:
            mover = threading.Thread(target=(source / name).unlink)
            mover.start()
            mover.join(1)
            has_waited = mover.is_alive()
            assert has_waited or any(name.encode() in path.read_bytes() for path in log.glob("*.wal"))
        finally:
            os.kill(pid, signal.SIGCONT)
        mover.join()
        assert ((source / name).exists(), (target / name).read_bytes()) == (False, b"content")
        return has_waited

    for _ in range(4):  # the mount also gets a write lease on the source
        wait_until(removal_waits, "a removal waits for its copy", 30)


def test_an_unresponsive_group_affects_only_its_own_partitions(node):
    top = node.path / "t"
    expected = fill(top / "stuck")
    pid = group_pid(node, node.request("partition split", "/t/stuck")["group"])
    content, path = os.urandom(40 << 20), top / "stuck" / "leased" / "buffered"
    path.parent.mkdir()
    with path.open("wb", buffering=0) as buffered:
        os.kill(pid, signal.SIGSTOP)
        try:
            accepted = _try_write(buffered, content)
            written = fill(top / "fine")
            assert (digests(top / "fine"), sorted(os.listdir(top))) == (written, ["fine", "stuck"])
            with pytest.raises(OSError, match=os.strerror(errno.EIO)):
                durably(top / "stuck" / "sub" / "late")
            wait_until(lambda: "DWFS_GROUP_UNAVAILABLE" in node.health_codes(), "health reports the group")
        finally:
            os.kill(pid, signal.SIGCONT)
        os.fsync(buffered.fileno())
    assert path.read_bytes() == content[:accepted]
    assert expected.items() <= digests(top / "stuck").items()


def test_a_group_is_removed_with_its_last_partition(node):
    (directory := node.path / "t" / "brief").mkdir()
    group = node.request("partition split", "/t/brief")["group"]
    pid = group_pid(node, group)
    durably(directory / "file")
    subprocess.run(["rm", "-r", directory], check=True)
    wait_until(lambda: not is_alive(pid) and not group_directory(node.data, group).exists(), "the group is removed")
    assert fill(directory) == digests(directory)


def test_a_mount_of_an_earlier_release_is_refused(node):
    client = MountClient(node.data)
    reply = client.wait_for_reply(client.send_hello()).reply
    client.close()
    assert isinstance(reply, Failed)
    assert "upgrade" in reply.message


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
