"""Health is not `ok` on any node while the state of the data is bad or unknown."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
import trio

from dwd.model.errors import NotLeader
from dwd.monitoring.data_risks import DataRisks
from dwd.storage.maintenance import healing
from dwd.wire.health import DEGRADED, METRICS_UNSERVED, SCAN_INCOMPLETE, Symptom
from tests.unit.fixtures.storage_node import StorageNode, until
from tests.unit.monitoring.fake_node import FakeNode


async def test_a_scan_is_due_after_a_start_a_returning_brick_and_an_election(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(healing, "QUICK_SCAN_S", 0)
    storage = StorageNode(tmp_path)
    healer = storage.healer
    await storage.fill(1)
    assert "started" in healer.scan_problem()
    await healer.heal()
    assert not healer.scan_problem()
    await storage.hide(2)
    await storage.bring_back(2)
    assert "a brick came online" in healer.scan_problem()
    await healer.heal()
    assert not healer.scan_problem()
    monkeypatch.setattr(healer, "heal", trio.sleep_forever)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(healer.run)
        await until(lambda: "became the leader" in healer.scan_problem())
        nursery.cancel_scope.cancel()


async def test_a_quick_scan_is_awaited_instead_of_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(healing, "QUICK_SCAN_S", 3600)
    healer = StorageNode(tmp_path).healer
    async with trio.open_nursery() as nursery:
        nursery.start_soon(healer.heal)
        assert not healer.scan_problem()
        await healer.wait_for_quick_scan()
        assert healer.status().surveyed


async def test_degraded_segments_are_reported_during_the_scan(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    storage, statuses = StorageNode(tmp_path), []
    await storage.fill(3)
    await storage.hide(2)
    pause = AsyncMock(side_effect=lambda: statuses.append(storage.healer.status()))
    monkeypatch.setattr("dwd.statemachine.cluster.holdings._CHUNK", 1)
    monkeypatch.setattr("dwd.storage.maintenance.repair_backlog.TimeSlicer", lambda: AsyncMock(pause=pause))
    await storage.healer.heal()
    assert (statuses[1].surveyed, statuses[1].waiting_segments) == (False, 2)


async def test_a_follower_reports_the_leaders_findings_about_the_data(tmp_path: Path, autojump_clock) -> None:
    leader, follower = FakeNode(tmp_path), FakeNode(tmp_path)
    leader.symptoms = [Symptom(DEGRADED, "segments", "degraded", 7), Symptom(METRICS_UNSERVED, "metrics", "local")]
    call_leader = AsyncMock(return_value=msgspec.msgpack.encode(leader.health.detail()))
    risks = DataRisks(Mock(consensus=Mock(leads=False), call_leader=call_leader, symptoms=tuple), follower.health)
    assert [(row.code, row.count) for row in follower.health.report(await risks.collect()).codes] == [
        (DEGRADED.name, 7)
    ]
    call_leader.side_effect = NotLeader("an election is in progress")
    assert [symptom.code for symptom in await risks.collect()] == [SCAN_INCOMPLETE]
