"""When a leader reports that entries are on its own disk."""

from dwd.statemachine.schema.commands import OpenEpoch
from tests.system_simulation.faults import isolated
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.replicas import Cluster, until


@simulated
def test_local_durability_is_reported_after_the_sync_without_a_majority():
    """It is reported as false if the node is no longer the leader by then."""
    leader, written = Cluster(2).leader(), []
    with isolated([leader.host]):
        for is_deposed in (False, True):
            leader.data_disk.is_hung = True
            outcomes = leader.submit(OpenEpoch())
            leader.call(leader.consensus.own_log.when_written, written.append)
            leader.call(leader.consensus.pump)
            assert written == []
            if is_deposed:
                until(lambda: not leader.consensus.leads)
            leader.data_disk.recover()
            until(lambda: written)
            assert (written.pop(), outcomes) == (not is_deposed, [])
