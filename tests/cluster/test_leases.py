"""Mount leases on three nodes survive a leader failure, and expire when their node is lost."""

from collections.abc import Callable
from functools import partial

import pytest

from dwd.model.ids import ROOT, InodeNumber
from dwd.statemachine.schema.commands import FileData, MakeNode, TakeNumbers
from dwd.wire.messages import Changed, Mutate, Request, Store, Stored
from tests.cluster.machines import Cluster
from tests.harness.sizes import size
from tests.integration.mount_client import MountClient
from tests.mount.leases import stopped, until_leased, verified_names, write_next

pytestmark = [pytest.mark.mount, pytest.mark.slow]


@pytest.mark.long
def test_leases_outlive_a_leader_and_end_with_a_node(three_nodes: Cluster) -> None:
    """No operation acknowledged under a lease is lost or reordered when the leader fails."""
    leader = three_nodes.leader()
    assert leader is not None
    holder, other = (machine for machine in three_nodes.machines if machine is not leader)
    holder_dir, other_dir = holder.mount() / "d", other.mount() / "d"
    holder_dir.mkdir()
    until_leased(holder.pid, partial(write_next, holder_dir))
    before = verified_names(holder_dir)
    files = size(60, 600)
    for number in range(files):
        if number == files // 3:
            leader.kill()
        path = write_next(holder_dir)
        path.rename(holder_dir / "moving")
        (holder_dir / "moving").rename(path)
        before.append(path.name)
    assert verified_names(other_dir) == before

    leader.serve()
    three_nodes.wait_for_voters(3)
    until_leased(holder.pid, (holder_dir / before[0]).stat)
    with stopped(holder.pid):
        last = write_next(other_dir)
    assert (holder_dir / last.name).read_text() == last.name


def test_a_single_node_cluster_applies_pipelined_requests_in_order(clusters: Callable[[], Cluster]) -> None:
    """A file's data does not overtake its creation, however many requests arrive in one socket read."""
    cluster = clusters()
    cluster.begin(1)
    with MountClient(cluster.machines[0].data) as client:
        reserved = client.call(Mutate(client.number(), client.answered(), TakeNumbers(InodeNumber(0), 600))).reply
        assert isinstance(reserved, Changed)
        numbers = [InodeNumber(reserved.done.value + index) for index in range(600)]
        creations = [MakeNode(ROOT, b"%d" % number, number, 0o100644, 0, 0) for number in numbers]
        requests: list[Request] = [Mutate(client.number(), client.answered(), node, 9) for node in creations]
        written = (FileData(numbers[-1], (), ((0, b"bytes"),)),)
        requests.append(Store(client.number(), client.answered(), written, durable=True))
        stored = client.wait_for_reply(client.send_many(requests)[-1]).reply
        assert isinstance(stored, Stored)
        assert [inode.size for inode in stored.inodes] == [5]
