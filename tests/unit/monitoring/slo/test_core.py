"""Service levels with an injected clock: the tracker, its file, the reports and the Prometheus rules."""

import json
import subprocess
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import attrs
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from dwd.model.errors import Refusal, StoreFailed, Unreachable
from dwd.model.tiers import Tier
from dwd.model.units import DAY_S
from dwd.monitoring.core.alerts import ALERTS, in_yaml
from dwd.monitoring.slo.commands import SloCommands
from dwd.monitoring.slo.core import file_format
from dwd.monitoring.slo.core.budgets import by_window, conditions
from dwd.monitoring.slo.core.evidence import verdict
from dwd.monitoring.slo.core.history import HOURS_MAX, INCIDENTS_MAX, MINUTES_MAX, History, total
from dwd.monitoring.slo.core.html_report import render_html
from dwd.monitoring.slo.core.months import parse_month
from dwd.monitoring.slo.core.objectives import Settings, changed, objectives_of
from dwd.monitoring.slo.core.reports import Answers, incident_rows, month_report, status_report
from dwd.monitoring.slo.core.samples import PROBE_S, Cause, Moment, Sample, Traffic, after_probe, after_restart
from dwd.monitoring.slo.io.history_file import HistoryFile
from dwd.monitoring.slo.monitor import SloMonitor
from dwd.monitoring.slo.store import HistoryStore
from dwd.monitoring.slo.tracker import Tracker
from dwd.wire.admin.slo import NodeSloReport, SloSetRequest, Tally
from dwd.wire.burn_rates import CONDITIONS, PERIOD

FEBRUARY = parse_month("2028-02")
START = FEBRUARY.start


def goals(tier=Tier.ENTERPRISE, *, alerts=True):
    return objectives_of(Settings(alerts=alerts), tier)


def record(history, end, span, down=0.0, **requests):
    history.add(Sample(Moment(end, end, 1), Tally(span, down, **requests), Cause.STOPPED if down else Cause.NONE))


def status(history, objectives):
    tallies = history.windows(history.last.wall) if history.last else {}
    return status_report(objectives, Answers([NodeSloReport(node=1, tallies=tallies)]))


def monthly(history, month, now):
    node = NodeSloReport(node=1, tallies=history.days(month), incidents=incident_rows(history, month, 1))
    return month_report(goals(), Answers([node]), month, "<volume>", now)


@attrs.define
class MemoryFile:
    content: bytes | None = None
    rewrites: int = 0
    is_full: bool = False

    def read(self):
        return self.content

    def append(self, content):
        self._check()
        self.content += content

    def replace(self, content):
        self._check()
        self.content, self.rewrites = content, self.rewrites + 1

    def _check(self):
        if self.is_full:
            raise StoreFailed("no space")


@attrs.define
class Machine:
    file: MemoryFile = attrs.Factory(MemoryFile)
    cause: Cause = Cause.NONE
    wall_offset: float = START

    def now(self):
        return Moment(trio.current_time() + self.wall_offset, trio.current_time(), 1)

    @asynccontextmanager
    async def daemon(self):
        """Leaving the block is kill -9."""
        store, loaded = HistoryStore(self.file), trio.Event()
        store.load()
        loaded.set()
        tracker = Tracker(
            store=store, now=self.now, probe=lambda: self.cause, take_requests=dict, latency_ms=int, loaded=loaded
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(tracker.run)
            yield tracker
            nursery.cancel_scope.cancel()

    def stored(self):
        return total(file_format.decode_history(self.file.content).history.hours.values())


@pytest.fixture
def machine(monkeypatch):
    async def inline(function, *arguments):  # the clock would jump while a thread works
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", inline)
    return Machine()


@pytest.mark.parametrize("phase", [0.1, 2.5, 4.9])
@pytest.mark.parametrize("outage", ["kill", "stop", "freeze", "quorum"])
async def test_a_minute_of_outage_counts_once(machine, autojump_clock, outage, phase):
    async with machine.daemon() as tracker:
        await trio.sleep(100 + phase)
        if outage == "freeze":
            autojump_clock.jump(60)
        elif outage == "quorum":
            machine.cause = Cause.NO_LEADER
            await trio.sleep(60)
            machine.cause = Cause.NONE
        if outage in {"freeze", "quorum"}:
            await trio.sleep(20)
        if outage != "kill":
            await tracker.finish()
    if outage in {"kill", "stop"}:
        await trio.sleep(60)
    for _ in range(3):
        async with machine.daemon() as tracker:
            await trio.sleep(21)
            await tracker.finish()
    assert machine.stored().down_s == pytest.approx(60, abs=0.01 if outage == "stop" else PROBE_S)
    assert machine.stored().observed_s == pytest.approx(trio.current_time(), abs=0.01)
    assert len(incident_rows(tracker.store.history, FEBRUARY, 1)) == 1
    assert machine.file.rewrites == 1


@pytest.mark.parametrize("jump", [-3600, 3600, -1.7e9, 2e9])
async def test_a_clock_jump_adds_and_loses_nothing(machine, autojump_clock, jump):
    async with machine.daemon():
        await trio.sleep(100.1)
        machine.wall_offset += jump
        await trio.sleep(100)
    machine.wall_offset -= jump
    async with machine.daemon() as tracker:
        await trio.sleep(100)
        assert tracker.windows()["30d"].observed_s >= 199
    assert machine.stored().down_s < 0.2
    assert machine.stored().observed_s == pytest.approx(300, abs=0.2)


@pytest.mark.parametrize(("wall", "down"), [(600, 600), (-600, 0), (900 * DAY_S, 0)])
def test_a_reboot_is_measured_by_a_plausible_wall_clock(wall, down):
    assert after_restart(Moment(START, 10, 1), Moment(START + wall, 30, 2)).tally == Tally(down, down)


async def test_a_full_disk_is_reported_and_loses_nothing(machine, autojump_clock):
    async with machine.daemon() as tracker:
        await trio.sleep(11)
        machine.file.is_full = True
        await trio.sleep(100)
        assert [symptom.code.name for symptom in SloMonitor(tracker, goals).symptoms()] == ["DWFS_SLO_HISTORY_FAILING"]
        machine.file.is_full = False
        await trio.sleep(100)
        assert not tracker.store.write_problem
    assert machine.stored().observed_s == pytest.approx(210)


async def test_torn_and_damaged_files(tmp_path):
    path = tmp_path / "slo-history"

    async def append(*ends):
        store = HistoryStore(HistoryFile(path))
        store.load()
        for end in ends:
            await store.add([Sample(Moment(START + end, end, 1), Tally(5), Cause.NONE)])
        return store

    await append(5, 10, 15)
    path.write_bytes(path.read_bytes()[:-7])
    await append(20, 25)
    assert (await append()).history.hours == {START // 3600: Tally(20)}
    path.write_bytes(b"x" + path.read_bytes()[1:])
    assert "damaged" in (await append(30)).read_problem
    assert (tmp_path / "slo-history.damaged").exists()
    assert (await append()).history.hours == {START // 3600: Tally(5)}


@given(st.integers(0, 300), st.binary(max_size=80), st.integers(0, 300))
def test_damage_never_invents_time(offset, noise, length):
    sample = Sample(Moment(START, 0, 1), Tally(5), Cause.NONE)
    intact = file_format.encode_snapshot(History()) + 3 * file_format.encode_sample(sample)
    found = file_format.decode_history((intact[:offset] + noise + intact[offset + len(noise) :])[:length])
    assert found is None or total(found.history.hours.values()).observed_s <= 15


def test_the_history_is_bounded_and_keeps_13_months():
    history = History()
    record(history, START + 500 * DAY_S, 500 * DAY_S)
    for number in range(1, 60):
        record(history, START + 500 * DAY_S + 200 * number, number, number)
    assert (len(history.hours), len(history.minutes)) == (HOURS_MAX, MINUTES_MAX)
    assert [len(known) for known in history.incidents.values()] == [INCIDENTS_MAX + 1]
    assert monthly(history, parse_month("2028-05"), history.last.wall).coverage_percent == 100
    assert len(file_format.encode_snapshot(history)) < 500_000


def test_one_error_does_not_page_but_steady_errors_do():
    def codes(failing, traffic):
        history = History()
        for tick in range(720):
            last, now = Moment(START + 5 * tick, 5 * tick, 1), Moment(START + 5 * tick + 5, 5 * tick + 5, 1)
            history.add(*after_probe(last, now, Cause.NONE, traffic if tick in failing else Traffic(), was_down=False))
        return {(row.objective, row.code) for row in status(history, goals(Tier.HYPERSCALE)).conditions}

    assert not codes({719}, Traffic(1, 1, 1, 1))
    assert codes(range(720), Traffic(1000, 2, 1000, 0)) == {("availability", "DWFS_SLO_FAST_BURN")}
    assert ("latency", "DWFS_SLO_FAST_BURN") in codes(range(720), Traffic(1000, 0, 1000, 20))
    (sample,) = after_probe(Moment(0, 0, 1), Moment(5, 5, 1), Cause.NONE, Traffic(50, 50), was_down=True)
    assert sample.tally.down_s == 0


def test_tiers_and_overrides():
    assert [goals(tier).availability for tier in Tier] == [99, 99.5, 99.9, 99.95, 99.99]
    settings = changed(changed(Settings(), SloSetRequest(availability=98.0)), SloSetRequest(latency_ms=20))
    assert settings == Settings(alerts=True, availability=98, latency_ms=20)
    assert changed(settings, SloSetRequest(reset=True, alerts="off")) == Settings()
    for invalid in ({"availability": 100.0}, {"latency": float("nan")}, {"latency_ms": 30}, {"tier": "gold"}):
        with pytest.raises(Refusal):
            changed(settings, SloSetRequest(**invalid))
    for text in ("2028-13", "2028-2", "0000-01", "2028-02\n", ""):
        with pytest.raises(Refusal, match="YYYY-MM"):
            parse_month(text)


def test_leap_february_and_its_boundaries():
    history = History()
    record(history, FEBRUARY.end - 600, 29 * DAY_S - 600)
    record(history, FEBRUARY.end + 3000, 3600, 3600)
    report = monthly(history, FEBRUARY, FEBRUARY.end + 3000)
    assert (len(report.days), report.coverage_percent, report.downtime_s) == (29, 100, 600)
    row = report.objectives[0]
    assert (row.outcome, row.achieved_percent, row.budget_spent_percent) == ("met", 99.976, 23.95)
    assert [(incident.end, incident.downtime_s) for incident in report.incidents] == [(FEBRUARY.end, 600)]
    assert monthly(history, parse_month("2028-03"), FEBRUARY.end + 3000).objectives[0].outcome == "missed"
    page = render_html(report)
    assert (page.count("<svg"), "<volume>" in page) == (3, False)
    assert page.count("<rect") + page.count("<circle") == 3 * 29


def test_days_without_data_have_no_bars():
    page = render_html(monthly(History(), FEBRUARY, FEBRUARY.end))
    assert (page.count("<rect"), page.count("<circle")) == (0, 3 * 29)


def test_an_objective_below_its_target_is_not_also_ok():
    tracker = Mock(windows=lambda: {PERIOD: Tally(observed_s=100, down_s=5)})
    monitor = SloMonitor(tracker, lambda: attrs.evolve(goals(Tier.INDIVIDUAL), alerts=True))
    row = next(monitor.rows())
    assert (monitor.budgets()[0].outcome, row.ok, row.caveat) == ("below-target", False, "below target")


def test_missing_data_is_never_success():
    history = History()
    assert {(row.outcome, row.achieved_percent) for row in status(history, goals()).objectives} == {("no-data", None)}
    record(history, FEBRUARY.end, DAY_S)
    report = monthly(history, FEBRUARY, FEBRUARY.end)
    assert (report.objectives[0].outcome, report.days[0].availability_percent) == ("insufficient-data", None)
    assert verdict(status(history, goals()), report)[0] == "manual"
    record(history, FEBRUARY.end + 30 * DAY_S, 30 * DAY_S)
    assert verdict(status(history, goals()), report)[0] == "pass"
    record(history, FEBRUARY.end + 31 * DAY_S, DAY_S, DAY_S)
    assert verdict(status(history, goals()), report)[0] == "fail"
    assert verdict(status(history, goals(alerts=False)), report)[0] == "manual"
    assert status(history, goals(alerts=False)).clean


@attrs.frozen
class Replayed:
    history: History

    def windows(self):
        return self.history.windows(self.history.last.wall)


def test_prometheus_fires_in_the_same_minute_as_the_daemon(tmp_path):
    """Each case burns at a constant rate, so a window of w minutes passes the factor f after w * f / rate minutes."""
    rules = tmp_path / "rules.yml"
    rules.write_text(in_yaml())
    subprocess.run(["promtool", "check", "rules", rules], check=True, capture_output=True)
    minutes = {"1h": 60, "6h": 360, "1d": 1440, "3d": 4320}
    cases = {
        f"Burn{condition.long}": (minutes[condition.long] * condition.factor, condition.factor)
        for condition in CONDITIONS
    }
    cases |= {"Low": (43200 * 0.75, None), "Spent": (43200, None)}
    tests = []
    for tier in Tier:
        for name, (budget_minutes, factor) in cases.items():
            rate = factor * 1.1 + 0.07 if factor else 97
            due, history = int(budget_minutes / rate) + 1, History()
            down = rate * (100 - goals(tier).availability) / 100
            record(history, START + 60 * (due - 1), 60 * (due - 1), 60 * (due - 1) * down)
            monitor, series, found = SloMonitor(Replayed(history), lambda tier=tier: goals(tier)), {}, []
            for minute in (due, due + 1):
                for reading in monitor.readings():
                    for labels, value in reading.series.items():
                        pairs = (f'{a.name}="{b}"' for a, b in zip(reading.metric.labels, labels, strict=True))
                        series.setdefault(f"{reading.metric.name}{{{','.join(pairs)}}}", []).append(f"{value:.9f}")
                rows = conditions(by_window(goals(tier), Replayed(history).windows()))
                wanted = f"threshold is {factor:g}$" if factor else {"Low": "LOW", "Spent": "EXHAUSTED"}[name]
                found.append(any(wanted in f"{row.code} {row.detail}$" for row in rows))
                record(history, START + 60 * minute, 60, 60 * down)
            assert found == [False, True], (tier, name)
            series["dwfs_slo_alerts_enabled{}"].append("0")  # in the third minute, alerts are turned off
            firing = f'count(ALERTS{{alertname="DwfsErrorBudget{name}",alertstate="firing"}}) or vector(0)'
            tests.append({
                "interval": "1m",
                "input_series": [{"series": key, "values": " ".join(values)} for key, values in series.items()],
                "promql_expr_test": [
                    {"expr": firing, "eval_time": f"{minute}m", "exp_samples": [{"labels": "{}", "value": value}]}
                    for minute, value in enumerate((0, 1, 0))
                ],
            })  # fmt: skip
    assert len([alert for alert in ALERTS if alert.name.startswith("DwfsErrorBudget")]) == len(cases)
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(rules)], "tests": tests}))
    done = subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], capture_output=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


async def test_a_witness_that_is_down_is_not_reported_as_unresponsive(machine):
    async def refuse(*_):
        raise Unreachable("it is down")

    members = [SimpleNamespace(id=number, is_present=True, witness=number == 3) for number in (1, 2, 3)]
    metadata = SimpleNamespace(state=SimpleNamespace(nodes=lambda: members))
    async with machine.daemon() as tracker:
        commands = SloCommands(node=1, volume="", metadata=metadata, tracker=tracker, settings=None, call_node=refuse)
        assert (await commands._gather("")).silent.keys() == {2}
