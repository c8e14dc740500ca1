"""Health findings by code: severity, onset time and mutes."""

from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from dwd.daemon.operator_files import mute_file
from dwd.model.errors import Refusal
from dwd.monitoring.health import Health
from dwd.servers.web.metrics_page import metrics_page
from dwd.wire.admin.reports import FINDINGS_MAX
from dwd.wire.health import AT_FALLBACK, BRICK_MISSING, CODES, METRICS_UNSERVED, SEGMENTS_LOST, Symptom
from dwd.wire.metric import Reading
from dwd.wire.metrics_node import FINDING
from tests.unit.monitoring.fake_node import FakeNode

HOUR_NS = 3600 * 10**9


@pytest.fixture
def node(tmp_path: Path) -> FakeNode:
    """Return a healthy node."""
    return FakeNode(tmp_path)


def missing(*numbers: int) -> list[Symptom]:
    """Return a symptom for each missing brick."""
    return [Symptom(BRICK_MISSING, f"brick {number}", f"brick {number} is missing") for number in numbers]


def test_the_status_is_the_worst_severity(node: FakeNode) -> None:
    """The most severe codes come first. Informational findings alone leave the status ok."""
    assert (node.health.report().status, node.health.report().clean) == ("ok", True)
    node.symptoms = [Symptom(METRICS_UNSERVED, "metrics", "taken")]
    assert (node.health.report().status, node.health.report().clean) == ("ok", True)
    node.symptoms += missing(1, 2)
    report = node.health.report()
    assert (report.status, report.clean) == ("warning", False)
    assert [(row.code, row.count) for row in report.codes] == [("DWFS_BRICK_MISSING", 2), ("DWFS_METRICS_UNSERVED", 1)]
    node.symptoms.append(Symptom(SEGMENTS_LOST, "segments", "7 segments", 7))
    assert node.health.report().status == "error"
    assert node.health.report().codes[0].count == 7
    assert all(row.summary and row.remedy for row in node.health.report().codes)


def test_causes_are_listed_before_their_effects(node: FakeNode) -> None:
    """A missing brick precedes its consequences, both in the summary and in the details."""
    node.symptoms = [Symptom(AT_FALLBACK, "segments", "2 segments"), *missing(3, 4)]
    assert [row.code for row in node.health.report().codes] == ["DWFS_BRICK_MISSING", "DWFS_AT_FALLBACK"]
    assert [finding.subject for finding in node.health.detail().findings] == ["brick 3", "brick 4", "segments"]


def test_a_finding_is_reported_once_when_raised_and_once_when_cleared(node: FakeNode) -> None:
    """A change of its text does not report it again."""
    node.symptoms = missing(1)
    assert node.health.poll_changes() == (missing(1), [])
    node.symptoms = [*missing(2), Symptom(BRICK_MISSING, "brick 1", "brick 1 is missing for a minute")]
    assert node.health.poll_changes() == (missing(2), [])
    assert node.health.poll_changes() == ([], [])
    node.symptoms = missing(1)
    assert node.health.poll_changes() == ([], missing(2))


async def test_periodic_tasks_share_a_costly_scan_but_requests_do_not(node, autojump_clock):
    scans = []

    def scan():
        scans.append(trio.current_time())
        return missing(len(scans))

    health = Health(scan, mute_file(node.directory), node, is_costly=lambda: True)
    health.symptoms()
    with trio.move_on_after(1):
        await health.run()
    assert health.poll_changes() == (missing(1), [])
    assert health.poll_changes() == (missing(2), missing(1))
    assert [finding.subject for finding in health.detail().findings] == ["brick 3"]
    assert health.recent_symptoms() == missing(3)
    node.now += 5 * 10**9
    assert health.recent_symptoms() == missing(4)


def test_a_code_dates_from_its_first_symptom(node: FakeNode) -> None:
    """A code that clears and returns gets a new time."""
    node.symptoms = missing(1)
    node.health.active_codes()
    node.now += HOUR_NS
    node.symptoms = missing(2)
    assert node.health.report().codes[0].since == 10**9
    node.symptoms = []
    node.health.active_codes()
    node.symptoms = missing(1)
    assert node.health.report().codes[0].since == 10**9 + 3600


async def test_a_mute_lasts_until_it_expires(node: FakeNode) -> None:
    """Until then the code is shown but does not affect the status, even after a restart."""
    node.symptoms = missing(1)
    muted = await node.health.mute("DWFS_BRICK_MISSING", "2h")
    assert [(row.code, row.until) for row in muted.muted] == [("DWFS_BRICK_MISSING", 10**9 + 7200)]
    node.restart()
    assert node.counting() == []
    assert node.health.report().status == "ok"
    assert node.health.report().codes[0].muted_until == 10**9 + 7200
    assert node.health.detail().findings[0].muted
    node.now += 2 * HOUR_NS
    assert node.counting() == ["DWFS_BRICK_MISSING"]


async def test_a_mute_ends_when_the_finding_count_grows(node: FakeNode) -> None:
    """It does not come back when the count drops again."""
    node.symptoms = missing(1)
    await node.health.mute("DWFS_BRICK_MISSING", "7d")
    node.symptoms = missing(2)
    assert node.counting() == []
    node.symptoms = missing(1, 2)
    assert node.counting() == ["DWFS_BRICK_MISSING"]
    node.symptoms = missing(1)
    assert node.counting() == ["DWFS_BRICK_MISSING"]


async def test_an_ended_mute_stays_ended_after_a_restart(node: FakeNode, autojump_clock: MockClock) -> None:
    """This holds even if the count has dropped again."""
    node.symptoms = missing(1)
    await node.health.mute("DWFS_BRICK_MISSING", "7d")
    node.symptoms = missing(1, 2)
    with trio.move_on_after(6):
        await node.health.run()
    node.symptoms = missing(1)
    node.restart()
    assert node.counting() == ["DWFS_BRICK_MISSING"]


async def test_concurrent_mutes_are_all_saved(node: FakeNode) -> None:
    async with trio.open_nursery() as nursery:
        for name in CODES:
            nursery.start_soon(node.health.mute, name, "1h")
    node.symptoms = [Symptom(code, "it", "bad") for code in CODES.values()]
    assert node.counting() == []
    node.restart()
    assert node.counting() == []


async def test_unmute_takes_effect_immediately(node: FakeNode) -> None:
    """Unmuting a code that is not muted is refused."""
    node.symptoms = missing(1)
    await node.health.mute("DWFS_BRICK_MISSING", "7d")
    assert (await node.health.unmute("DWFS_BRICK_MISSING")).muted == ()
    assert node.restart().report().status == "warning"
    with pytest.raises(Refusal):
        await node.health.unmute("DWFS_BRICK_MISSING")


async def test_muting_an_unknown_code_or_with_a_bad_duration_is_refused(node: FakeNode) -> None:
    with pytest.raises(Refusal, match="DWFS_BRICK_MISING"):
        await node.health.mute("DWFS_BRICK_MISING", "2h")
    with pytest.raises(Refusal, match="forever"):
        await node.health.mute("DWFS_BRICK_MISSING", "forever")


def test_a_damaged_mute_file_mutes_nothing(node: FakeNode) -> None:
    """It does not prevent the daemon from starting."""
    (node.directory / "mutes").write_bytes(b"what is this")
    node.symptoms = missing(1)
    node.restart()
    assert node.counting() == ["DWFS_BRICK_MISSING"]


def test_all_findings_are_counted_but_only_the_worst_are_listed(node: FakeNode) -> None:
    node.symptoms = [Symptom(AT_FALLBACK, f"segment {n}", "at a weaker mode") for n in range(100_000)]
    node.symptoms += [*missing(1), Symptom(SEGMENTS_LOST, "segments", "lost")]
    detail = node.health.detail()
    reading = Reading(FINDING, {(state.code.name,): state.count for state in node.health.active_codes()})
    page, _ = metrics_page([reading], "")
    assert (len(detail.findings), detail.findings_total) == (FINDINGS_MAX, 100_002)
    assert detail.findings[0].code == "DWFS_SEGMENTS_LOST"
    assert b'dwfs_finding{code="DWFS_AT_FALLBACK"} 100000.0' in page
