"""The security audit on two real deployments: a hardened one that the tests break, and a careless one.

Each test declares the rules that it shows passing and failing, and the `checker` fixture verifies that it did.
"""

import base64
import hashlib
import http.client
import json
import os
import resource
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import attrs
import pytest
import trio

from dwd.cli import main
from dwd.model.errors import NotFound
from dwd.security.posture.audit import run_audit
from dwd.security.posture.core import facts
from dwd.security.posture.core.evaluation import evaluate
from dwd.security.posture.core.rules import RULES
from dwd.security.posture.io.files import NodeFiles
from dwd.security.posture.io.listeners import probe_process
from dwd.security.posture.io.store import latest_report
from dwd.wire.admin.audit import LogRow
from dwd.wire.admin.security import SecurityAuditRequest
from tests.gateway.harness import Gateway, add_user
from tests.harness.ports import free_port
from tests.harness.versions import create_baseline_volume
from tests.mount.conftest import _end, _new_volume, volumes  # noqa: F401  fixture
from tests.mount.volume import ROOT, durably, dwd, environment, wait_until
from tests.security.advisories import advisory
from tests.security.audit.harness import codes, records

pytestmark = [pytest.mark.mount, pytest.mark.slow]

DAY = 86_400
BY_ID = {rule.id: rule for rule in RULES}
DECLARED = set()


def covers(passing="", failing=""):
    cases = {(rule_id, "pass") for rule_id in passing.split()} | {(rule_id, "fail") for rule_id in failing.split()}
    DECLARED.update(cases)
    return pytest.mark.parametrize("declared", [cases], ids=[""])


@attrs.define
class AuditChecker:
    """Runs commands and records the statuses that a test has asserted."""

    capsys: object
    seen: set = attrs.Factory(set)

    def run(self, data, *arguments):
        status = main.main([*map(str, arguments), "--data", str(data), "--json"])
        return status, json.loads(self.capsys.readouterr().out)

    def live(self, volume, status, ids):
        _, report = self.run(volume.data, "security", "audit", "--rule", ",".join(ids.split()))
        assert {result["id"]: result["status"] for result in report["results"]} == dict.fromkeys(ids.split(), status), (
            report
        )
        self.seen |= {(rule_id, status) for rule_id in ids.split()}
        return "\n".join(result["evidence"] for result in report["results"])

    def record_grant(self, collected, status, rule, days_later=0):
        [result] = evaluate([BY_ID[rule]], {type(collected): collected}, "low", time.time() + days_later * DAY).results
        assert result.status == status, result
        self.seen.add((rule, status))


@pytest.fixture
def declared():
    return set()


@pytest.fixture
def checker(capsys, declared):
    audit_checker = AuditChecker(capsys)
    yield audit_checker
    assert declared <= audit_checker.seen


def write_private_file(path, content):
    path.write_text(content)
    path.chmod(0o600)
    return path


def certificate(directory, days):
    cert, key = directory / f"cert{days}.pem", directory / f"key{days}.pem"
    options = f"req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -days {days}".split()
    subprocess.run(["openssl", *options, "-out", cert, "-keyout", key], check=True, capture_output=True)
    return cert, key


@pytest.fixture(scope="module")
def hardened():
    volume = _new_volume()
    other_disk = next(
        directory
        for directory in ("/var/tmp", "/dev/shm")
        if Path(directory).stat().st_dev != volume.root.stat().st_dev
    )
    with tempfile.TemporaryDirectory(dir=other_disk) as key_directory:
        try:
            key = write_private_file(Path(key_directory, "key"), os.urandom(32).hex())
            (volume.root / "key").symlink_to(key)
            dwd("serve", "--data", volume.data, "--key-file", volume.root / "key", "--background")
            volume.mount()
            durably(volume.path / "file", bytes(1 << 20))
            add_user(volume.data, "admin", 0, "--role", "admin")
            volume.request("token create", "--listen", f"127.0.0.1:{free_port()}")
            yield volume
        finally:
            _end([volume])


@pytest.fixture(scope="module")
def careless():
    """An unhardened volume. Its daemon's path starts with a stub installation, which a test can damage."""
    volume = _new_volume()
    info = volume.root / "site/datawarehouse_fs-0.2.0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Name: datawarehouse-fs\nVersion: 0.2.0\n")
    (info.parent / "shipped.txt").write_text("x")
    digest = base64.urlsafe_b64encode(hashlib.sha256(b"x").digest()).decode().rstrip("=")
    (info / "RECORD").write_text(f"shipped.txt,sha256={digest},1\n")
    volume.data.mkdir(mode=0o700)
    token = write_private_file(volume.root / "token", os.urandom(24).hex())
    write_private_file(
        volume.data / "dwd.toml", f'metrics_listen = "0.0.0.0:{free_port()}"\nmetrics_token_file = "{token}"\n'
    )
    try:
        path = os.pathsep.join((str(info.parent), str(ROOT)))
        # `env` gives a real interpreter start; the harness's fork server has a fixed module path.
        command = ["env", sys.executable, "-m", "dwd", "serve", "--data", volume.data, "--background"]
        subprocess.run(command, env=environment() | {"PYTHONPATH": path}, cwd=info.parent, check=True, timeout=60)
        volume.mount("-o", "suid,dev")
        durably(volume.path / "file", bytes(1 << 20))
        yield volume
    finally:
        _end([volume])


HARDENED_PASSES = (
    "socket-permissions data-permissions brick-permissions key-permissions log-permissions encryption-enabled key-age "
    "key-location shards-encrypted certificate-expiry tls-versions client-authentication plaintext-listeners "
    "credential-expiry join-tokens excess-privilege audit-log-intact audit-retention core-dumps mount-flags "
    "installed-files clock-skew upgrade-pending mount-scopes"
)
CARELESS_FAILS = "encryption-enabled shards-encrypted plaintext-listeners mount-flags cve-scan backup-age drill-age"
MODES = {
    "socket-permissions": "data/dwd.sock",
    "data-permissions": "data/wal",
    "brick-permissions": "data/bricks/1/shards",
    "key-permissions": "key",
    "log-permissions": "data/dwd.log",
}


def test_every_rule_is_shown_passing_and_failing_and_is_documented():
    assert {(rule.id, status) for rule in RULES for status in ("pass", "fail")} == DECLARED
    assert len(BY_ID) == len(RULES)
    guide = (ROOT / "docs/guides/security-audit.md").read_text()
    assert [rule.id for rule in RULES if f"| `{rule.id}` | {rule.severity} |" not in guide] == []


@covers(passing=HARDENED_PASSES, failing=CARELESS_FAILS)
def test_a_hardened_deployment_passes_and_a_careless_one_fails(checker, hardened, careless):
    checker.live(hardened, "pass", HARDENED_PASSES)
    checker.live(careless, "fail", CARELESS_FAILS)
    checker.live(careless, "pass", "client-authentication")
    checker.live(careless, "not-applicable", "key-age key-location tls-versions clock-skew join-tokens")
    for _ in range(2):
        checker.live(hardened, "pass", "client-authentication")
        checker.live(careless, "pass", "client-authentication")
    for volume in (hardened, careless):
        assert volume.request("audit failures")["failures"] == []  # the probes must not throttle this host


@covers(failing=" ".join(MODES))
def test_loose_modes_and_foreign_owners_fail(checker, hardened):
    for rule, name in MODES.items():
        path = hardened.root / name
        before = path.stat()
        path.chmod(before.st_mode | 0o004)
        assert str(path) in checker.live(hardened, "fail", rule)
        path.chmod(before.st_mode)
        if os.geteuid() == 0:
            os.chown(path, 4321, -1)
            assert "uid 4321" in checker.live(hardened, "fail", rule)
            os.chown(path, before.st_uid, -1)


@pytest.mark.long
@covers(failing="key-location key-age")
def test_an_old_key_and_a_key_on_the_data_disk_fail(checker, hardened):
    link = hardened.root / "key"
    original = link.readlink()
    for target, status in (
        (shutil.copy(original, hardened.root / "copy"), "fail"),
        ("lost", "error"),
        (original, "pass"),
    ):
        link.unlink()
        link.symlink_to(target)
        checker.live(hardened, status, "key-location")
    checker.record_grant(NodeFiles(hardened.data, os.geteuid()).root_key(), "fail", "key-age", days_later=366)


@pytest.mark.long
@covers(failing="credential-expiry excess-privilege join-tokens audit-retention")
def test_lax_settings_fail_without_disclosing_secrets(checker, careless):
    user = add_user(careless.data, "app", 0, "--expires", "never")
    careless.request("token create", "--listen", f"127.0.0.1:{free_port()}", "--expires", "7d")
    careless.request("audit set", "--retention-days", "30", "--yes")
    evidence = checker.live(careless, "fail", "credential-expiry excess-privilege join-tokens audit-retention")
    assert "user app" in evidence
    assert not any(secret in evidence for secret in (user.token, user.secret_key, user.access_key))


@covers(failing="mount-scopes")
def test_an_unscoped_mount_token_is_listed(checker, careless):
    add_user(careless.data, "everything", 1000, "--role", "mount")
    assert "everything" in checker.live(careless, "fail", "mount-scopes")


@pytest.mark.long
@covers(failing="core-dumps installed-files")
def test_enabled_core_dumps_and_changed_installed_files_fail(checker, careless):
    pid = careless.request("status")["pid"]
    resource.prlimit(pid, resource.RLIMIT_CORE, (4096, resource.prlimit(pid, resource.RLIMIT_CORE)[1]))
    assert "the daemon" in checker.live(careless, "fail", "core-dumps")
    checker.live(careless, "pass", "installed-files")
    (careless.root / "site/shipped.txt").write_text("y")
    assert "shipped.txt has changed" in checker.live(careless, "fail", "installed-files")
    (careless.root / "site/shipped.txt").unlink()
    assert "shipped.txt is missing" in checker.live(careless, "fail", "installed-files")


@pytest.mark.long
@covers(failing="certificate-expiry")
def test_the_listeners_of_a_running_gateway_are_checked(checker, hardened, tmp_path):
    cert, key = certificate(tmp_path, 3)
    gateway = Gateway(hardened.data, tmp_path / "log", "--tls-cert", cert, "--tls-key", key, ca=cert)
    try:
        assert f"s3 listener at 127.0.0.1:{gateway.s3_port}" in checker.live(hardened, "fail", "certificate-expiry")
        assert checker.live(hardened, "pass", "tls-versions client-authentication").count("checked: 3") == 2
    finally:
        gateway.stop()
    assert hardened.request("audit failures")["failures"] == []


@pytest.mark.long
def test_metrics_that_require_a_client_certificate_pass(checker, volumes):  # noqa: F811
    volume = volumes()
    volume.announce("metrics|TLS|certificate")
    volume.data.mkdir(mode=0o700)
    dwd("serve", "--data", volume.data, "--background")
    volume.request("token create", "--listen", f"127.0.0.1:{free_port()}")
    dwd("stop", "--data", volume.data)
    write_private_file(volume.data / "dwd.toml", f'metrics_listen = "0.0.0.0:{free_port()}"\nmetrics_tls = true\n')
    dwd("serve", "--data", volume.data, "--background")
    evidence = checker.live(volume, "pass", "tls-versions client-authentication plaintext-listeners")
    assert evidence.count("checked: 2") == 3
    assert volume.request("audit failures")["failures"] == []


@contextmanager
def lax_server(directory):
    """Serve anyone over any TLS version, which the product cannot be configured to do."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_ciphers("ALL:@SECLEVEL=0")
    context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
    context.load_cert_chain(*certificate(directory, 30))

    def serve():
        with suppress(OSError):
            while True:
                connection, _ = listener.accept()
                with suppress(OSError), connection, context.wrap_socket(connection, server_side=True) as secure:
                    secure.recv(1024)
                    secure.sendall(b"HTTP/1.1 200 OK\r\n\r\n")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        (thread := threading.Thread(target=serve)).start()
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()


@covers(failing="tls-versions client-authentication")
def test_the_probes_detect_a_lax_server(checker, tmp_path):
    with lax_server(tmp_path) as port:
        for kind in ("rest", "peer"):
            found = facts.Listeners(tuple(probe_process(os.getpid(), {port: kind})))
            checker.record_grant(found, "fail", "tls-versions")
            checker.record_grant(found, "fail", "client-authentication")
        with pytest.raises(NotFound):  # only a port that the process owns is probed
            probe_process(os.getpid(), {free_port(): "rest"})


@pytest.mark.long
@covers(passing="siem-delivery", failing="siem-delivery audit-log-intact")
def test_a_dead_sink_and_a_damaged_audit_log_fail(checker, careless):
    careless.announce("sink|audit")
    with socket.create_server(("127.0.0.1", 0)) as receiver:
        careless.request("audit sink add", "soc", f"tcp://127.0.0.1:{receiver.getsockname()[1]}")
        checker.live(careless, "pass", "siem-delivery")
    wait_until(lambda: careless.request("audit sink ls")["sinks"][0]["problem"], "the sink fails")
    checker.live(careless, "fail", "siem-delivery")
    careless.request("audit sink rm", "soc", "--yes")
    file = max(
        (path for path in (careless.data / "audit").rglob("*") if path.is_file()), key=lambda path: path.stat().st_size
    )
    with file.open("r+b", buffering=0) as opened:
        before = os.pread(opened.fileno(), 4, 300)
        os.pwrite(opened.fileno(), b"evil", 300)
        checker.live(careless, "fail", "audit-log-intact")
        os.pwrite(opened.fileno(), before, 300)
    checker.record_grant(facts.AuditLogs((LogRow(node=2, log="", state="unreachable"),)), "error", "audit-log-intact")


@pytest.mark.long
@covers(passing="cve-scan cve-data-age backup-age", failing="cve-data-age")
def test_scan_and_backup_rules_pass_with_recent_data(checker, hardened, tmp_path):
    (pins := tmp_path / "advisories.json").write_text(json.dumps(advisory("GHSA-old", "absent", age_days=30)))
    hardened.announce("advisor|vulnerab")
    for status, ids in (("fail", "cve-data-age"), ("pass", "cve-scan cve-data-age")):
        checker.run(hardened.data, "cve", "import", pins)
        checker.run(hardened.data, "cve", "scan")
        checker.live(hardened, status, ids)
        pins.write_text(json.dumps(advisory("GHSA-new", "absent")))
    hardened.request("backup create", str(tmp_path / "backups"))
    checker.live(hardened, "pass", "backup-age")


@pytest.mark.long
@covers(failing="upgrade-pending")
def test_an_unfinalized_upgrade_fails(checker, volumes):  # noqa: F811
    volume = volumes()
    create_baseline_volume(volume.data)
    dwd("serve", "--data", volume.data, "--background")
    checker.live(volume, "fail", "upgrade-pending audit-log-intact")
    assert (
        "not in the audit log" in checker.run(volume.data, "security", "audit", "--rule", "key-age")[1]["warnings"][0]
    )


@pytest.mark.long
@covers(passing="drill-age", failing="clock-skew")
def test_old_drills_old_backups_and_clock_skew_fail(checker):
    times = facts.Recoverability(int(time.time()), int(time.time()))
    checker.record_grant(times, "pass", "drill-age")
    checker.record_grant(times, "fail", "drill-age", days_later=91)
    checker.record_grant(times, "fail", "backup-age", days_later=8)
    checker.record_grant(facts.Clock(has_peers=True, skew=("90 s behind",)), "fail", "clock-skew")


@pytest.mark.long
def test_a_real_drill_satisfies_the_drill_age_rule(checker, hardened):
    # on another disk, or the drill is scratch-only
    target = str((hardened.root / "key").resolve().with_name("backups"))
    hardened.request("backup create", target)
    drill = hardened.request("drill run", "site", "--backup", target)
    assert drill["outcome"] == "passed", drill["volume_risks"]
    checker.live(hardened, "pass", "drill-age")


def test_results_reach_the_exit_status_sarif_monitoring_and_scheduled_runs(checker, careless, tmp_path):
    data, sarif = careless.data, tmp_path / "audit.sarif"
    careless.announce("rules that|job")
    assert "DWFS_SECURITY_AUDIT_FAILED" not in codes(careless)
    assert checker.run(data, "security", "report")[1]["outcome"] == "never-run"
    assert checker.run(data, "security", "audit", "--rule", "drill-age")[0] == 0
    assert checker.run(data, "security", "audit", "--rule", "drill-age", "--fail-on", "low")[0] == 1
    assert "no rule 'typo'" in checker.run(data, "security", "audit", "--skip", "typo")[1]["error"]["message"]
    assert latest_report(data) is None

    status, report = checker.run(data, "security", "audit", "--skip", "key-age", "--skip", "cve-scan", "--sarif", sarif)
    assert (status, report["outcome"], report["skipped"]) == (1, "failed", ["key-age", "cve-scan"])
    assert checker.run(data, "security", "report") == (1, report)
    assert latest_report(data).outcome == "failed"
    log = json.loads(sarif.read_text())
    levels = {result["ruleId"]: result["level"] for result in log["runs"][0]["results"]}
    assert (log["version"], levels["encryption-enabled"], levels["drill-age"]) == ("2.1.0", "error", "warning")
    recorded = records(careless, "--action", "security audit result")[-1]
    assert (recorded["outcome"], "encryption-enabled" in recorded["detail"]) == ("failed", True)
    assert "DWFS_SECURITY_AUDIT_FAILED" in codes(careless)
    token, url = (careless.root / "token").read_text(), careless.request("status")["metrics"]
    with closing(http.client.HTTPConnection("127.0.0.1", urllib.parse.urlsplit(url).port, timeout=30)) as scraper:
        scraper.request("GET", "/metrics", headers={"Authorization": f"Bearer {token}"})
        assert b"\ndwfs_security_audit_ok 0" in scraper.getresponse().read()
    assert token not in json.dumps(report)

    failing = ",".join(result["id"] for result in report["results"] if result["status"] == "fail")
    job = ("security", "audit", "--skip", f"{failing},cve-scan")
    dwd("schedule", "add", "--data", data, "posture", "--every", "1d", "--", *job)
    careless.request("schedule run", "posture")
    wait_until(lambda: latest_report(data).clean, "the scheduled audit passes")
    assert "DWFS_SECURITY_AUDIT_FAILED" not in codes(careless)


def test_without_a_daemon_rules_are_errors(checker, tmp_path):
    create_baseline_volume(tmp_path / "data")
    skip = "encryption-enabled,cve-scan,installed-files"
    status, report = checker.run(tmp_path / "data", "security", "audit", "--fail-on", "critical", "--skip", skip)
    statuses = {result["id"]: result["status"] for result in report["results"]}
    assert (status, report["outcome"]) == (1, "incomplete")
    assert (statuses["key-age"], statuses["audit-log-intact"]) == ("not-applicable", "error")
    _, report = checker.run(tmp_path / "nothing", "security", "audit", "--skip", "installed-files")
    assert "pass" not in {result["status"] for result in report["results"]}
    assert len(checker.run(tmp_path, "security", "rules")[1]["rules"]) == len(RULES)


def test_a_crashing_collector_is_an_error_without_its_message():
    async def crash():
        raise ValueError("secret")

    report = trio.run(run_audit, SecurityAuditRequest(rule=("drill-age",)), {facts.Recoverability: crash}, print)
    assert (report.outcome, "secret" in report.results[0].evidence) == ("incomplete", False)
