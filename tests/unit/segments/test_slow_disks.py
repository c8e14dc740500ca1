"""Replicas whose disks take longer than an election: real consensus and logs, whose syncs a test holds up."""

import pytest
import trio

from dwd.consensus.consensus import Consensus
from dwd.statemachine.schema.commands import Command, OpenEpoch
from tests.unit.fixtures.ensemble import TICK_S, Ensemble


async def _hang(ensemble: Ensemble, consensus: Consensus, seconds: float) -> float:
    """Let the disk of a node hang with a command in hand; returns the longest that its loop was held up."""
    machine = ensemble.machines[consensus.node_id]
    assert machine.wal is not None
    machine.wal.works.clear()
    leader = ensemble.leader()
    assert leader is not None
    leader.submit(Command(2, OpenEpoch()), lambda _: None)
    leader.pump()
    longest, until = 0.0, trio.current_time() + seconds
    try:
        while (before := trio.current_time()) < until:
            await trio.sleep(0.01)
            longest = max(longest, trio.current_time() - before)
    finally:
        machine.wal.works.set()
    return longest


@pytest.mark.parametrize("quick_s", [0.0, 60.0])
async def test_a_disk_that_takes_its_time_deposes_nobody(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, quick_s: float
) -> None:
    """Longer than an election: the leader's, and that of all its followers; whether disks were quick until then."""
    monkeypatch.setattr("dwd.consensus.durability._QUICK_S", quick_s)
    await ensemble.make(3)
    await ensemble.write(20)
    leader = ensemble.leader()
    assert leader is not None
    term = leader.term
    held_up = await _hang(ensemble, leader, 40 * TICK_S)
    assert held_up < 20 * TICK_S
    assert leader.leads
    await ensemble.write(20)
    followers = [machine for machine in ensemble.machines.values() if machine.id != leader.node_id]
    for machine in followers:
        assert machine.wal is not None
        machine.wal.works.clear()
    leader.submit(Command(2, OpenEpoch()), lambda _: None)
    leader.pump()
    await trio.sleep(40 * TICK_S)
    for machine in followers:
        assert machine.wal is not None
        machine.wal.works.set()
    await ensemble.write(20)
    await ensemble.equal()
    assert (leader.leads, leader.term) == (True, term)


async def test_a_disk_that_hangs_for_good_deposes_its_leader(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Others do not wait for it for ever."""
    monkeypatch.setattr("dwd.consensus.durability._HANG_S", 10 * TICK_S)
    await ensemble.make(3)
    leader = ensemble.leader()
    assert leader is not None
    term = leader.term
    async with trio.open_nursery() as inner:
        inner.start_soon(_hang, ensemble, leader, 80 * TICK_S)
        await ensemble.until(lambda: (other := ensemble.leader()) is not None and other.term > term)
        await ensemble.write(10)
    await ensemble.equal()
