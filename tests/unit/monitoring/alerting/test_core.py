"""The timing, routing and merging of alerts, their validation and transport, and agreement with Prometheus."""

import gc
import json
import smtplib
import subprocess
from contextlib import closing

import pytest
import trio
from msgspec.structs import replace

from dwd.model.errors import Refusal, Unreachable
from dwd.monitoring.alerting.core import routing
from dwd.monitoring.alerting.core.conditions import Finding, Observation, Sample
from dwd.monitoring.alerting.core.evaluator import OTHERS, SUBJECTS_MAX, Evaluator
from dwd.monitoring.alerting.core.notices import Notice
from dwd.monitoring.alerting.core.prometheus import rules_file
from dwd.monitoring.alerting.core.receivers import new_receiver
from dwd.monitoring.alerting.core.rules import BUILT_IN, TOTALS, new_rule
from dwd.monitoring.alerting.core.state import HISTORY_MAX, Alert, Silence, State, digest, merge
from dwd.monitoring.alerting.io.transport import NetworkTransport
from dwd.security.audit.core.arguments import recorded_arguments
from dwd.wire.admin.alerts import AlertRuleSetRequest, ReceiverAddRequest
from dwd.wire.metrics import METRICS
from dwd.wire.metrics_node import FINDING
from tests.monitoring.alert_receivers import Webhook, mail_server, server_tls

T0 = 1_800_000_000
BRICK = Finding("DWFS_BRICK_MISSING", "brick 1", "brick 1 is missing")
QUORUM = Finding("DWFS_NO_LEADER", "cluster", "no leader")
FREE, READ = "dwfs_volume_available_bytes", "dwfs_bucket_requests_total"


def rule(name="mine", **fields):
    return new_rule(AlertRuleSetRequest(name=name, **fields))


def receiver(url="http://127.0.0.1/", name="hook", **fields):
    return new_receiver(ReceiverAddRequest(name=name, url=url, **fields), name, BUILT_IN)


class Site:
    """The core, driven every 5 s as the engine drives it."""

    def __init__(self, rules=BUILT_IN, **receivers):
        self.rules, self.receivers = rules, {name: receiver(name=name, **fields) for name, fields in receivers.items()}
        self.state, self.evaluator, self.now, self.down, self.refreshed = State(), Evaluator(), T0, False, {}

    def run(self, seconds, *findings, seen=None, silent=()):
        """Return the notices as (seconds from the start of the run, receiver, subjects); resolved ones have a minus."""
        notices, began = [], self.now
        while self.now < began + seconds:
            observed = seen or [Observation(node=1, leads=True, findings=findings)]
            state = self.evaluator.step(self.state, self.rules, observed, silent, self.now)
            self.state = routing.route(state, self.receivers, self.now)
            for name, target in self.receivers.items():
                if not self.down and (due := routing.due(self.state, target, self.refreshed.get(name, 0), self.now)):
                    self.state, self.refreshed[name] = routing.delivered(self.state, target, due, self.now), self.now
                    notices.append((self.now - began, name, ["-" * bool(alert.ended) + alert.subject for alert in due]))
            self.now += 5
        return notices

    def acknowledge(self):
        self.state = self.state.with_alerts(replace(alert, acknowledged=self.now) for alert in self.state.firing())


def test_an_alert_waits_for_its_duration_repeats_and_resolves():
    site = Site({"mine": rule(health=BRICK.code, duration="30s")}, hook={"repeat": "1m"})
    assert site.run(25, BRICK) == site.run(5) == []
    assert site.run(100, BRICK) == [(30, "hook", ["brick 1"]), (90, "hook", ["brick 1"])]
    assert site.run(5) == site.run(5, BRICK) == []  # one good evaluation does not end it
    assert site.run(100) == [(5, "hook", ["-brick 1"])]


def test_routing_and_grouping():
    site = Site(hook={"group_wait": "10s"}, pager={"severity": "critical"}, disks={"rule": ("DWFS_BRICK_*",)})
    assert site.run(5, BRICK) == [(0, "disks", ["brick 1"])]
    assert site.run(60, BRICK, QUORUM) == [(0, "pager", ["cluster"]), (5, "hook", ["cluster", "brick 1"])]


def test_only_an_unacknowledged_alert_escalates_and_repeats():
    site = Site(hook={"repeat": "20m"}, boss={"escalate_after": "15m"})
    assert site.run(1000, BRICK) == [(0, "hook", ["brick 1"]), (900, "boss", ["brick 1"])]
    assert site.run(10) == [(5, "hook", ["-brick 1"]), (5, "boss", ["-brick 1"])]
    assert site.run(60, BRICK) == [(0, "hook", ["brick 1"])]
    site.acknowledge()
    assert site.run(3000, BRICK) == []


def test_silences_and_mutes_withhold_notices_until_they_end():
    site = Site(hook={})
    site.state = State(silences={"a": Silence(rule="DWFS_BRICK_*", subject="* 1", until=T0 + 60)})
    other = replace(BRICK, subject="brick 2")
    assert site.run(90, BRICK, other) == [(0, "hook", ["brick 2"]), (60, "hook", ["brick 1"])]
    assert site.run(30, BRICK, other, replace(QUORUM, is_muted=True)) == []
    assert site.run(30, BRICK, other, QUORUM) == [(0, "hook", ["cluster"])]


def test_alertmanager_is_refreshed_while_an_alert_fires():
    site = Site(manager={"alertmanager": True})
    site.run(5, BRICK)
    site.acknowledge()
    before = site.state
    assert [at for at, *_ in site.run(180, BRICK)] == [55, 115, 175]
    assert site.state == before


def test_an_alert_that_ends_while_a_receiver_is_down_is_still_reported():
    site = Site(hook={})
    site.down = True
    site.run(20, BRICK)
    site.run(60)
    site.down = False
    assert site.run(60) == [(0, "hook", ["-brick 1"])]


def test_nothing_resolves_without_evidence():
    site, leader = Site(hook={}), Observation(node=1, leads=True)
    assert site.run(10, seen=[leader, Observation(node=2, findings=(BRICK,))]) == [(0, "hook", ["brick 1"])]
    assert site.run(60, seen=[leader], silent={2}) == site.run(60, seen=[Observation(node=2)]) == []
    site.evaluator = Evaluator()  # a new leader
    assert site.run(60) == [(20, "hook", ["-brick 1"])]


def test_both_sides_of_a_partition_converge_on_one_alert():
    site, other = Site(hook={}), Site(hook={})
    other.now += 7
    site.run(20, BRICK)
    other.run(10, BRICK)
    other.acknowledge()
    assert digest(merge(site.state, other.state, T0)) == digest(merge(other.state, site.state, T0))
    site.state = merge(site.state, other.state, T0)
    assert site.run(10, BRICK) == []
    assert [bool(alert.acknowledged) for alert in merge(other.state, site.state, T0).firing()] == [True]
    assert site.run(30) == [(5, "hook", ["-brick 1"])]


def test_alerts_and_history_are_bounded():
    site = Site()
    for turn in range(20):
        site.run(15, *(replace(BRICK, subject=f"{turn} {number}") for number in range(40)))
        assert len(site.state.firing()) == SUBJECTS_MAX + 1
        assert OTHERS in {alert.subject for alert in site.state.firing()}
    assert len(site.state.alerts) == HISTORY_MAX + SUBJECTS_MAX + 1


@pytest.mark.parametrize(
    ("make", "fields", "message"),
    [
        (rule, {"health": "DWFS_BRICK_MISING"}, "did you mean DWFS_BRICK_MISSING"),
        (rule, {"metric": "dwfs_volume_avail_bytes"}, f"did you mean {FREE}"),
        (rule, {"metric": READ, "when": "> 1", "label": ("outcome=eror",)}, "did you mean error"),
        (rule, {"metric": FREE, "when": "> 1", "rate": "1m"}, "needs a counter"),
        (rule, {"metric": FREE, "when": "> 5 min"}, "not a size"),
        (rule, {"metric": FREE, "when": "> nan"}, "finite"),
        (rule, {"name": BRICK.code, "metric": FREE}, "cannot be changed"),
        (rule, {}, "either"),
        (receiver, {"url": "https://me:secret@localhost/"}, "--auth-file"),
        (receiver, {"url": "http://localhost:99999/secret"}, "must be"),
        (receiver, {"url": "smtp://localhost", "to": ("a@example.com\nBcc: b@example.com",)}, "not a mail address"),
        (receiver, {"url": "smtp+plain://localhost", "to": ("a@example.com",), "auth_file": "/a"}, "without TLS"),
        (receiver, {"rule": ("DWFS_BRIK_*",)}, "unknown rule"),
    ],
)
def test_bad_input_is_refused_with_its_cause(make, fields, message):
    with pytest.raises(Refusal, match=message) as raised:
        make(**fields)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("url", ["https://h/secret", "https://h?secret", "h/secret", "https://u:secret@h/a@b/secret"])
def test_the_audit_log_records_only_the_host(url):
    assert "secret" not in str(recorded_arguments(ReceiverAddRequest(name=url, url=url)))


def test_tls_is_verified_and_text_cannot_add_mail_headers(tmp_path):
    tls, ca = server_tls(tmp_path)
    subject = "é\r\nBcc: x@example.com =?utf-8?q?=0D=0ACc:_y@example.com?="
    alert = Alert(rule="mine", subject=subject, started=T0, updated=T0, severity="info", text="a\r\n.\r\nb")
    notice = Notice(receiver="hook", volume="ab", node=1, time=T0, alerts=(alert,))
    (auth := tmp_path / "auth").write_text("ops:hunter2")

    def send(url, **fields):
        trio.run(NetworkTransport().send, receiver(url, auth_file=str(auth), **fields), notice)

    with Webhook(tls) as hook, mail_server(tls, implicit=True) as (port, mails), mail_server(None) as (plain, _):
        for url, fields in ((hook.url, {}), (f"smtps://127.0.0.1:{port}", {"to": ("ops@example.com",)})):
            with pytest.raises(Unreachable, match="certificate verify failed"):
                send(url, **fields)
            send(url, ca_file=str(ca), **fields)
        with pytest.raises(Unreachable, match="STARTTLS"):
            send(f"smtp://127.0.0.1:{plain}", **fields)
        auth.write_text("ops:wrong")
        with pytest.raises(Unreachable, match="refused the credentials"):
            send(url, ca_file=str(ca), **fields)
    assert [notice["authorization"] for notice in hook.notices] == ["ops:hunter2"]
    [mail] = mails
    assert (mail["Bcc"], mail["Cc"]) == (None, None)
    assert "a\r\n.\r\nb" in mail.get_content()


def test_the_mail_fixture_closes_and_reports_a_connection_that_is_left_open():
    with closing(smtplib.SMTP(local_hostname="test")) as client:
        with pytest.raises(AssertionError, match="did not close"), mail_server(None, grace_s=0) as (port, _):
            client.connect("127.0.0.1", port)
        assert client.sock.recv(1) == b""
    gc.collect()  # an abandoned transport would warn here


def test_prometheus_fires_the_exported_rules_at_the_same_times(tmp_path):
    rules = {
        "low-space": rule(metric=FREE, when="< 1K", duration="20s", remedy='Say "{{ .x }}" 😀.'),
        "errors": rule(metric=READ, label=("outcome!=ok",), rate="30s", when="> 1.1", duration="10s"),
        BRICK.code: rule(BRICK.code, duration="15s", severity="critical"),
    }
    bad = [False] * 10 + [True] * 2 + [False] * 8 + [True] * 14 + [False] * 12
    counts = [sum(bad[: step + 1]) * 10 for step in range(len(bad))]
    series = {
        FREE: [1000 if is_bad else 2000 for is_bad in bad],
        f'{READ}{{outcome="error"}}': counts,
        f'{READ}{{outcome="ok"}}': counts,
        f'{FINDING.name}{{code="{BRICK.code}"}}': list(map(int, bad)),
    }
    site, firing = Site(rules), []
    for step, is_bad in enumerate(bad):
        samples = (
            Sample(FREE, {}, series[FREE][step]),
            *(Sample(READ, {"outcome": o}, counts[step]) for o in ("ok", "error")),
        )
        site.run(5, seen=[Observation(node=1, leads=True, findings=(BRICK,) * is_bad, samples=samples)])
        firing.append({alert.rule for alert in site.state.firing()})
    assert set().union(*firing) == rules.keys()
    checks = [
        {
            "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
            "eval_time": f"{5 * step}s",
            # The daemon resolves one evaluation later than Prometheus.
            "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in now & firing[step + 1]],
        }
        for step, now in enumerate(firing[:-1])
    ]
    inputs = [{"series": name, "values": " ".join(map(str, values))} for name, values in series.items()]
    case = {"interval": "5s", "input_series": inputs, "promql_expr_test": checks}
    (tmp_path / "rules.yml").write_text(rules_file(BUILT_IN | rules))
    (tmp_path / "test.yml").write_text(
        json.dumps({"rule_files": ["rules.yml"], "evaluation_interval": "5s", "tests": [case]})
    )
    for arguments in (("check", "rules", "rules.yml"), ("test", "rules", "test.yml")):
        done = subprocess.run(["promtool", *arguments], cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


def test_a_percentage_refers_to_the_total_of_the_same_series():
    free, size = "dwfs_brick_free_bytes", "dwfs_brick_size_bytes"
    values = {"1": (50, 1000), "2": (50, 100), "3": (0, 0)}
    samples = tuple(
        Sample(metric, {"brick": brick}, value)
        for brick, pair in values.items()
        for metric, value in zip((free, size), pair, strict=True)
    )
    site = Site({"mine": rule(metric=free, when="< 10 %")}, hook={})
    assert site.run(5, seen=[Observation(node=1, leads=True, findings=(), samples=samples)]) == [
        (0, "hook", ["brick=1"])
    ]
    assert f"{free} / ({size} > 0) < 0.1" in rules_file(site.rules)
    assert all(METRICS[part].labels == METRICS[total].labels for part, total in TOTALS.items())
    assert rule(metric="dwfs_slo_budget_spent_ratio", when="> 90%").threshold == pytest.approx(0.9)
    with pytest.raises(Refusal, match="has no total"):
        rule(metric="dwfs_wal_size_bytes", when="> 10%")
