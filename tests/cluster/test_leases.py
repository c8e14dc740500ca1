"""Leases of mounts on three nodes: they outlive a leader, and a lost node's mount is waited out."""

from collections.abc import Callable
from functools import partial

import pytest

from dwd.model.ids import ROOT, InodeNumber
from dwd.statemachine.schema.commands import FileData, MakeNode, TakeNumbers
from dwd.wire.messages import Changed, Mutate, Request, Store, Stored
from tests.cluster.machines import Cluster
from tests.harness.sizes import size
from tests.integration.mount_client import MountClient
from tests.mount.test_leases import stopped, until_leased, whole, write_next

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def test_leases_outlive_a_leader_and_end_with_a_node(three: Cluster) -> None:
    """Nothing that was answered under a lease is lost with the leader, or comes out of order."""
    leader = three.leader()
    assert leader is not None
    holder, other = (machine for machine in three.machines if machine is not leader)
    here, there = holder.mount() / "d", other.mount() / "d"
    here.mkdir()
    until_leased(holder.pid, partial(write_next, here))
    before = whole(here)
    files = size(60, 600)
    for number in range(files):
        if number == files // 3:
            leader.kill()
        made = write_next(here)
        made.rename(here / "moving")
        (here / "moving").rename(made)
        before.append(made.name)
    assert whole(there) == before

    leader.serve()
    three.wait_for_voters(3)
    until_leased(holder.pid, (here / before[0]).stat)
    with stopped(holder.pid):
        last = write_next(there)
    assert (here / last.name).read_text() == last.name


def test_a_lone_node_of_a_cluster_keeps_the_order_of_a_mount(clusters: Callable[[], Cluster]) -> None:
    """The bytes of a file do not overtake its making, however many changes one read of the socket brings."""
    cluster = clusters()
    cluster.begin(1)
    with MountClient(cluster.machines[0].data) as client:
        lent = client.call(Mutate(client.number(), client.answered(), TakeNumbers(InodeNumber(0), 600))).reply
        assert isinstance(lent, Changed)
        numbers = [InodeNumber(lent.done.value + place) for place in range(600)]
        made = [MakeNode(ROOT, b"%d" % number, number, 0o100644, 0, 0) for number in numbers]
        requests: list[Request] = [Mutate(client.number(), client.answered(), one, 9) for one in made]
        written = (FileData(numbers[-1], (), ((0, b"bytes"),)),)
        requests.append(Store(client.number(), client.answered(), written, durable=True))
        stored = client.answer_to(client.send_many(requests)[-1]).reply
        assert isinstance(stored, Stored)
        assert [inode.size for inode in stored.inodes] == [5]
