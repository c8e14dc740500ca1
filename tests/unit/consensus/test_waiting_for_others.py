"""A decision that was slow is put down to the node that it waited for."""

import pytest

from dwd.runtime.delays import DELAY_S_MIN, Delays
from tests.unit.fixtures.ensemble import Ensemble


async def test_the_other_node_is_named(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """A leader waits for the follower that answered last, a follower for the leader, who is alone for nobody."""
    delays = Delays()
    monkeypatch.setattr("dwd.consensus.group_status.DELAYS", delays)
    await ensemble.make(1)
    ensemble.machines[1].running.standing.waited(1.0)
    assert delays.since(0) == ()

    await ensemble.start(2)
    await ensemble.add(2)
    await ensemble.write(10)
    for machine in ensemble.machines.values():
        machine.running.standing.waited(DELAY_S_MIN / 2)
        machine.running.standing.waited(1.0)
        machine.running.standing.waited(2.0, still=True)
    told = {(delay.subject, delay.seconds) for delay in delays.since(0) if delay.seconds in {1.0, 2.0}}
    assert told == {("1", 1.0), ("2", 1.0), ("1", 2.0), ("2", 2.0)}
