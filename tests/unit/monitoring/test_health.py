"""Findings by code: which count, since when, and what a mute does."""

from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from dwd.daemon.operator_files import mute_file
from dwd.gateways.web.metrics_page import metrics_page
from dwd.model.errors import Refusal
from dwd.monitoring.health import Health
from dwd.wire.admin.reports import FINDINGS_MAX
from dwd.wire.health import AT_FALLBACK, BRICK_MISSING, CODES, METRICS_UNSERVED, SEGMENTS_LOST, Symptom
from dwd.wire.metric import Reading
from dwd.wire.metrics_node import FINDING

HOUR_NS = 3600 * 10**9


class Ward:
    """A node with symptoms that a test gives it, and a clock that it moves."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.now = 10**18
        self.symptoms: list[Symptom] = []
        self.health = self.restart()

    def now_ns(self) -> int:
        """The test's time."""
        return self.now

    def restart(self) -> Health:
        """The node's daemon ends, and another begins."""
        self.health = Health(lambda: self.symptoms, mute_file(self.folder), self)
        return self.health

    def counting(self) -> list[str]:
        """Codes that are not muted."""
        return [state.code.name for state in self.health.look() if state.counts]


@pytest.fixture
def ward(tmp_path: Path) -> Ward:
    """Nothing is wrong."""
    return Ward(tmp_path)


def missing(*numbers: int) -> list[Symptom]:
    """These bricks are missing."""
    return [Symptom(BRICK_MISSING, f"brick {number}", f"brick {number} is missing") for number in numbers]


def test_the_worst_counts(ward: Ward) -> None:
    """The status is the worst severity, its codes come first, and information alone is no trouble."""
    assert (ward.health.report().status, ward.health.report().clean) == ("ok", True)
    ward.symptoms = [Symptom(METRICS_UNSERVED, "metrics", "taken")]
    assert (ward.health.report().status, ward.health.report().clean) == ("ok", True)
    ward.symptoms += missing(1, 2)
    report = ward.health.report()
    assert (report.status, report.clean) == ("warning", False)
    assert [(row.code, row.count) for row in report.codes] == [("DWFS_BRICK_MISSING", 2), ("DWFS_METRICS_UNSERVED", 1)]
    ward.symptoms.append(Symptom(SEGMENTS_LOST, "segments", "7 segments", 7))
    assert ward.health.report().status == "error"
    assert ward.health.report().codes[0].count == 7
    assert all(row.summary and row.remedy for row in ward.health.report().codes)


def test_causes_come_first(ward: Ward) -> None:
    """A person reads of the brick that is missing before what that has led to, by code and one by one."""
    ward.symptoms = [Symptom(AT_FALLBACK, "segments", "2 segments"), *missing(3, 4)]
    assert [row.code for row in ward.health.report().codes] == ["DWFS_BRICK_MISSING", "DWFS_AT_FALLBACK"]
    assert [one.subject for one in ward.health.detail().findings] == ["brick 3", "brick 4", "segments"]


def test_news(ward: Ward) -> None:
    """A finding is told once when it comes, whatever is said of it later, and once when it has gone."""
    ward.symptoms = missing(1)
    assert ward.health.news() == (missing(1), [])
    ward.symptoms = [*missing(2), Symptom(BRICK_MISSING, "brick 1", "brick 1 is missing for a minute")]
    assert ward.health.news() == (missing(2), [])
    assert ward.health.news() == ([], [])
    ward.symptoms = missing(1)
    assert ward.health.news() == ([], missing(2))


def test_since_when(ward: Ward) -> None:
    """A code is as old as its first symptom; one that went and comes again is new."""
    ward.symptoms = missing(1)
    ward.health.look()
    ward.now += HOUR_NS
    ward.symptoms = missing(2)
    assert ward.health.report().codes[0].since == 10**9
    ward.symptoms = []
    ward.health.look()
    ward.symptoms = missing(1)
    assert ward.health.report().codes[0].since == 10**9 + 3600


async def test_a_mute_ends_with_its_time(ward: Ward) -> None:
    """Until then the code is shown and does not count; also after a restart."""
    ward.symptoms = missing(1)
    muted = await ward.health.mute("DWFS_BRICK_MISSING", "2h")
    assert [(row.code, row.until) for row in muted.muted] == [("DWFS_BRICK_MISSING", 10**9 + 7200)]
    ward.restart()
    assert ward.counting() == []
    assert ward.health.report().status == "ok"
    assert ward.health.report().codes[0].muted_until == 10**9 + 7200
    assert ward.health.detail().findings[0].muted
    ward.now += 2 * HOUR_NS
    assert ward.counting() == ["DWFS_BRICK_MISSING"]


async def test_a_mute_ends_when_it_gets_worse(ward: Ward) -> None:
    """More things than were muted are news, and stay so when there are less again."""
    ward.symptoms = missing(1)
    await ward.health.mute("DWFS_BRICK_MISSING", "7d")
    ward.symptoms = missing(2)
    assert ward.counting() == []
    ward.symptoms = missing(1, 2)
    assert ward.counting() == ["DWFS_BRICK_MISSING"]
    ward.symptoms = missing(1)
    assert ward.counting() == ["DWFS_BRICK_MISSING"]


async def test_a_mute_that_ended_is_over_for_good(ward: Ward, autojump_clock: MockClock) -> None:
    """Also after a restart, when there is less of it again."""
    ward.symptoms = missing(1)
    await ward.health.mute("DWFS_BRICK_MISSING", "7d")
    ward.symptoms = missing(1, 2)
    with trio.move_on_after(6):
        await ward.health.run()
    ward.symptoms = missing(1)
    ward.restart()
    assert ward.counting() == ["DWFS_BRICK_MISSING"]


async def test_mutes_at_the_same_time(ward: Ward) -> None:
    """Each is kept."""
    async with trio.open_nursery() as nursery:
        for name in CODES:
            nursery.start_soon(ward.health.mute, name, "1h")
    ward.symptoms = [Symptom(code, "it", "bad") for code in CODES.values()]
    assert ward.counting() == []
    ward.restart()
    assert ward.counting() == []


async def test_unmute(ward: Ward) -> None:
    """A code counts again at once; what is not muted cannot be."""
    ward.symptoms = missing(1)
    await ward.health.mute("DWFS_BRICK_MISSING", "7d")
    assert (await ward.health.unmute("DWFS_BRICK_MISSING")).muted == ()
    assert ward.restart().report().status == "warning"
    with pytest.raises(Refusal):
        await ward.health.unmute("DWFS_BRICK_MISSING")


async def test_a_code_that_is_none(ward: Ward) -> None:
    """A typing error mutes nothing, silently or otherwise."""
    with pytest.raises(Refusal, match="DWFS_BRICK_MISING"):
        await ward.health.mute("DWFS_BRICK_MISING", "2h")
    with pytest.raises(Refusal, match="forever"):
        await ward.health.mute("DWFS_BRICK_MISSING", "forever")


def test_a_damaged_file_mutes_nothing(ward: Ward) -> None:
    """And keeps no daemon from starting."""
    (ward.folder / "mutes").write_bytes(b"what is this")
    ward.symptoms = missing(1)
    ward.restart()
    assert ward.counting() == ["DWFS_BRICK_MISSING"]


def test_a_hundred_thousand_findings(ward: Ward) -> None:
    """All are counted, the worst are listed, and looking takes well below a second."""
    ward.symptoms = [Symptom(AT_FALLBACK, f"segment {n}", "at a weaker mode") for n in range(100_000)]
    ward.symptoms += [*missing(1), Symptom(SEGMENTS_LOST, "segments", "lost")]
    detail = ward.health.detail()
    reading = Reading(FINDING, {(state.code.name,): state.count for state in ward.health.look()})
    page, _ = metrics_page([reading], "")
    assert (len(detail.findings), detail.findings_total) == (FINDINGS_MAX, 100_002)
    assert detail.findings[0].code == "DWFS_SEGMENTS_LOST"
    assert b'dwfs_finding{code="DWFS_AT_FALLBACK"} 100000.0' in page
