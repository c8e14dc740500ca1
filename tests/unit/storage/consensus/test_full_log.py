"""A replica stalls when its log has no space, whatever triggered the append."""

from unittest.mock import Mock

from dwd.model.errors import NoSpace
from dwd.statemachine.schema.commands import Command, OpenEpoch
from tests.system_simulation.machine.scheduler import sleep
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.replicas import Cluster, override, until

_FULL = NoSpace("no space left for the log")


@simulated
def test_a_full_log_stalls_its_node():
    """This includes an append that no caller triggered, which starts when the previous sync completes."""
    override("dwd.storage.consensus.durability._FAST_SYNC_S", 0.0)
    leader = Cluster(2).leader()
    leader.data_disk.is_hung = True
    for _ in range(2):
        leader.submit(OpenEpoch())
    leader.consensus._wal.append = Mock(side_effect=_FULL)
    leader.data_disk.recover()
    until(lambda: leader.consensus.is_stalled)
    sleep(0.5)
    assert leader.is_up


@simulated
def test_a_full_log_is_not_reported_to_the_proposer():
    """The proposer would pass the error to its mount, although the other members may have the entry."""
    for name in ("_FAST_SYNC_S", "_BLOCK_S_MAX"):
        override(f"dwd.storage.consensus.durability.{name}", 60.0)
    leader = Cluster(2).leader()
    leader.consensus._wal.append = Mock(side_effect=_FULL)
    leader.call(leader.consensus.propose, [Command(2, OpenEpoch())])
    until(lambda: leader.consensus.is_stalled)
    sleep(0.5)
    assert leader.is_up
