"""Admin command handlers for scrub, healing and the node itself."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

from dwd.codec.budget import Budget
from dwd.model.topology import BrickAdminState
from dwd.wire.admin.protection import (
    HealReport,
    HealSetRequest,
    HealStatusRequest,
    ScrubReport,
    ScrubStartRequest,
    ScrubStatusRequest,
)
from dwd.wire.admin.registry import StopRequest, VersionRequest
from dwd.wire.admin.reports import StopReport, VersionReport
from tests.unit.fixtures.admin_node import AdminNode
from tests.unit.fixtures.storage_node import flip


@pytest.fixture
async def admin(tmp_path: Path) -> AsyncIterator[AdminNode]:
    """Six bricks, 4+2, and three files."""
    made = AdminNode(tmp_path)
    await made.storage.fill(3)
    yield made
    made.data.close()


async def test_scrub_reports_a_damaged_shard(admin: AdminNode) -> None:
    """With `wait`, the report covers the whole pass."""
    segment = next(iter(admin.storage.state.segments(b"S")))
    flip(admin.storage.shard(segment.id, 2))
    assert (await admin.request(ScrubReport, "scrub status", ScrubStatusRequest())).started == 0
    async with trio.open_nursery() as nursery:
        nursery.start_soon(admin.storage.run_scrubs)
        report = await admin.request(ScrubReport, "scrub start", ScrubStartRequest(wait=True))
        nursery.cancel_scope.cancel()
    assert (report.running, report.segments, report.damaged, report.clean) == (False, 3, 1, False)
    assert report.finished >= report.started > 0
    assert (report.bytes_left, report.margin > 0) == (0, True)


async def test_heal_status_counts_degraded_waiting_and_draining(admin: AdminNode) -> None:
    await admin.storage.destroy(1)
    admin.storage.stand(2, BrickAdminState.DRAINING)
    await admin.storage.healer.heal()
    await admin.storage.rebalancer.drain()
    report = await admin.request(HealReport, "heal status", HealStatusRequest())
    assert (report.healing.state, report.healing.degraded, report.healing.waiting) == ("waiting", 3, 3)
    assert report.by_margin == {"1": 3}
    assert [row.brick for row in report.draining] == [2]
    assert report.draining[0].bytes_left > 0


async def test_heal_set_changes_only_the_given_limits(admin: AdminNode) -> None:
    """A value of 0 removes a limit."""
    report = await admin.request(HealReport, "heal set", HealSetRequest(rate=5000, deadline=60.0))
    assert (report.rate_most, report.operations_most, report.deadline) == (5000, None, 60.0)
    report = await admin.request(HealReport, "heal set", HealSetRequest(rate=0, operations=7))
    assert (report.rate_most, report.operations_most, report.deadline) == (None, 7, 60.0)
    assert admin.storage.throttle.budget == Budget(None, 7, 60.0)


async def test_the_version_and_stop_commands_reach_the_node(admin: AdminNode) -> None:
    assert (await admin.request(VersionReport, "version", VersionRequest())).version
    assert (await admin.request(StopReport, "stop", StopRequest())).was_running
    assert admin.admin.stop_requested.is_set()
