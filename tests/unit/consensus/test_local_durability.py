"""When a leader says that it has entries on its own disk."""

from pathlib import Path

import pytest
import trio

from dwd.statemachine.schema.commands import Command, OpenEpoch
from tests.unit.fixtures.ensemble import Ensemble


@pytest.mark.parametrize("is_deposed", [False, True])
async def test_behind_its_sync_and_before_a_majority(
    tmp_path: Path, nursery: trio.Nursery, *, is_deposed: bool
) -> None:
    """Unless it has ceased to lead by then."""
    ensemble = Ensemble(tmp_path, nursery)
    await ensemble.make(3)
    leader = ensemble.leader()
    assert leader is not None
    wal, told = ensemble.machines[leader.node_id].wal, list[bool]()
    assert wal is not None
    wal.works.clear()
    ensemble.isolate(leader.node_id)
    outcomes = ensemble.do(Command(2, OpenEpoch()))
    leader.own_log.when_written(told.append)
    leader.pump()
    assert told == []
    if is_deposed:
        await ensemble.until(lambda: not leader.leads)
    wal.works.set()
    await ensemble.until(lambda: told)
    assert (told, outcomes) == ([not is_deposed], [])
    ensemble.stop()
