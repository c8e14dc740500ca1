"""Replicas whose syncs take longer than an election timeout, with real consensus and logs."""

import pytest
import trio

from dwd.statemachine.schema.commands import Command, OpenEpoch
from dwd.storage.consensus.consensus import Consensus
from tests.harness.time_limits import time_limit
from tests.unit.fixtures.ensemble import TICK_S, Ensemble


async def _hang(ensemble: Ensemble, consensus: Consensus, seconds: float) -> float:
    """Hang a node's disk while a command is pending, and return the longest stall of the event loop."""
    machine = ensemble.machines[consensus.node_id]
    assert machine.wal is not None
    machine.wal.may_sync.clear()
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
        machine.wal.may_sync.set()
    return longest


@pytest.mark.parametrize("quick_s", [0.0, 60.0])
async def test_a_slow_disk_does_not_cause_an_election(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, quick_s: float
) -> None:
    """The leader's disk stalls, then those of all followers, whether or not disks counted as fast before."""
    monkeypatch.setattr("dwd.storage.consensus.durability._FAST_SYNC_S", quick_s)
    await ensemble.make(3)
    await ensemble.write(20)
    leader = ensemble.leader()
    assert leader is not None
    term = leader.term
    longest_stall = await _hang(ensemble, leader, 40 * TICK_S)
    assert longest_stall < time_limit(20 * TICK_S)
    assert leader.leads
    await ensemble.write(20)
    followers = [machine for machine in ensemble.machines.values() if machine.id != leader.node_id]
    for machine in followers:
        assert machine.wal is not None
        machine.wal.may_sync.clear()
    leader.submit(Command(2, OpenEpoch()), lambda _: None)
    leader.pump()
    await trio.sleep(40 * TICK_S)
    for machine in followers:
        assert machine.wal is not None
        machine.wal.may_sync.set()
    await ensemble.write(20)
    await ensemble.equal()
    assert (leader.leads, leader.term) == (True, term)


async def test_a_leader_with_a_permanently_hung_disk_is_replaced(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dwd.storage.consensus.durability._HANG_S", 10 * TICK_S)
    await ensemble.make(3)
    leader = ensemble.leader()
    assert leader is not None
    term = leader.term
    async with trio.open_nursery() as inner:
        inner.start_soon(_hang, ensemble, leader, 80 * TICK_S)
        await ensemble.until(lambda: (other := ensemble.leader()) is not None and other.term > term)
        await ensemble.write(10)
    await ensemble.equal()
