"""A replica whose log has no room ends, whoever's turn it is."""

from unittest.mock import Mock

import pytest

from dwd.model.errors import NoSpace
from dwd.statemachine.schema.commands import Command, OpenEpoch
from tests.unit.fixtures.ensemble import Ensemble


async def test_a_log_without_room_ends_its_node_by_name(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also in a turn that nobody asked for: it begins when the disk is done with the one before."""
    monkeypatch.setattr("dwd.consensus.durability._QUICK_S", 0.0)
    await ensemble.make(3)
    leader = ensemble.leader()
    assert leader is not None
    machine = ensemble.machines[leader.node_id]
    assert machine.wal is not None
    machine.wal.works.clear()
    for time_ns in (1 << 62, (1 << 62) + 1):
        ensemble.do(Command(time_ns, OpenEpoch()))
    monkeypatch.setattr(machine.wal, "append", Mock(side_effect=NoSpace("no room for the log")))
    machine.wal.works.set()
    await ensemble.until(lambda: isinstance(machine.failure, NoSpace))


async def test_a_log_without_room_is_not_the_refusal_of_who_asked(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would pass that on to its mount, though others may have the entry; and the node would live on, deaf."""
    monkeypatch.setattr("dwd.consensus.durability._QUICK_S", 60.0)
    monkeypatch.setattr("dwd.consensus.durability._PATIENCE_S", 60.0)
    await ensemble.make(3)
    await ensemble.equal()
    leader = ensemble.leader()
    assert leader is not None
    machine = ensemble.machines[leader.node_id]
    monkeypatch.setattr(machine.wal, "append", Mock(side_effect=NoSpace("no room for the log")))
    leader.propose([Command(1 << 62, OpenEpoch())])
    await ensemble.until(lambda: isinstance(machine.failure, NoSpace))
