"""Compliance profiles on real daemons, gateways and mounts."""

import json
import os
import socket
import time
import urllib.parse

import attrs
import msgspec
import pytest
from botocore.exceptions import ClientError

from dwd.cluster import users
from dwd.codec.frame import FrameReader, encode_header
from dwd.security.compliance.core import controls
from dwd.security.compliance.enforcement import Enabled
from dwd.system.host.data_dir import MOUNT_SOCKET
from dwd.system.host.unix_socket import connect
from dwd.wire.admin.compliance import EvidenceRow
from dwd.wire.clients import ClientKind, kind_of
from dwd.wire.messages import PROTOCOL_VERSION, Hello, decode_reply, encode_message
from tests.gateway.harness import Gateway, User, add_user, self_signed, url_of
from tests.harness.ports import free_port
from tests.mount.conftest import _end, _new_volume
from tests.mount.volume import ROOT, Volume, dwd, dwfs, wait_until
from tests.security.advisories import advisory
from tests.security.audit.harness import codes, records
from tests.security.compliance.profiles import SECRET, enable, new_key, refusal, refused_mount, serve, unmet

pytestmark = [pytest.mark.mount, pytest.mark.slow]
MARKUP = "<script>alert(1)</script>"


def assessed(node, profile):
    return {
        control["id"]: control["status"]
        for control in node.request("compliance report", profile, check=False)["controls"]
    }


@pytest.fixture
def port():
    """A local port that this test holds, and that refuses connections."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()[1]


@attrs.frozen
class Clinic:
    volume: Volume
    gateway: Gateway
    doctor: User  # has a grant
    root: User  # uid 0 and the admin role, without a grant


@pytest.fixture(scope="module")
def clinic():
    volume, gateway = _new_volume(), None
    try:
        serve(volume, "--key-file", new_key(volume.root))
        certificate, key = self_signed(volume.root)
        tls = ("--tls-cert", certificate, "--tls-key", key)
        gateway = Gateway(volume.data, volume.root / "gateway.log", *tls, ca=certificate)
        doctor, root = add_user(volume.data, "doctor", 0), add_user(volume.data, "root", 0, "--role", "admin")
        gateway.s3(root).create_bucket(Bucket="ward")
        gateway.s3(root).put_object(Bucket="ward", Key="chart", Body=SECRET)
        volume.request("snapshot create", "before")
        volume.request("compliance grant", "doctor", "--reason", MARKUP)
        enable(volume, "hipaa")
        yield Clinic(volume, gateway, doctor, root)
        volume.assert_fsck_clean()
    finally:
        try:
            if gateway is not None:
                gateway.stop()
        finally:
            _end([volume])


def rest_reads(gateway, user):
    chart, form = url_of("/ward/chart"), urllib.parse.urlencode({"token": user.token})
    return [
        gateway.request(user, "GET", chart),
        gateway.request(user, "HEAD", chart),
        gateway.request(user, "GET", url_of("/ward")),
        gateway.request(user, "GET", chart + "?snapshot=before"),
        gateway.request(None, "POST", "/ui/download/ward/chart", form),
    ]


def s3_reads(gateway, user):
    s3 = gateway.s3(user)
    return [
        lambda: b"".join(s3.get_object(Bucket="ward", Key="chart")["Body"]),
        lambda: s3.head_object(Bucket="ward", Key="chart"),
        lambda: s3.list_objects_v2(Bucket="ward"),
        s3.list_buckets,
        lambda: s3.copy_object(Bucket="ward", Key="copy", CopySource="ward/chart"),
    ]


def test_enable_lists_every_unmet_prerequisite_and_changes_nothing(volumes, gateways, port):
    volume = serve(volumes())
    gateways(volume.data)
    volume.mount()
    add_user(volume.data, "forever", 1, "--expires", "never")
    add_user(volume.data, "long", 2, "--expires", "100d")
    volume.request("audit sink add", "plain", f"tcp://127.0.0.1:{port}")
    rows = unmet(volume, "hipaa")
    expected = ["audit-retention", "credentials", "credentials", "encryption", "transport", "transport"]
    assert sorted(row["requirement"] for row in rows) == expected
    message = refusal(volume, "compliance enable", "hipaa", "--yes")
    assert all(row["problem"] in message and row["remedy"] in message for row in rows)
    assert not any(row["enabled"] for row in volume.request("compliance status")["profiles"])
    assert {row["requirement"] for row in unmet(volume, "soc2")} == {"credentials", "encryption", "transport"}
    report = volume.request("compliance report", "iso27001", check=False)
    assert (report["enabled"], report["status"]) == (False, "fail")


def test_root_cannot_read_without_a_grant(clinic):
    assert [reply.status for reply in rest_reads(clinic.gateway, clinic.root)] == [403] * 5
    for read in s3_reads(clinic.gateway, clinic.root):
        with pytest.raises(ClientError, match=r"AccessDenied|403"):
            read()
    assert clinic.gateway.request(clinic.root, "GET", "/v1/admin/status").status == 200


def test_every_read_is_recorded_before_the_reply(clinic):
    replies = rest_reads(clinic.gateway, clinic.doctor)
    assert [reply.status for reply in replies] == [200] * 5
    assert replies[0].body == replies[3].body == replies[4].body == SECRET
    for read in s3_reads(clinic.gateway, clinic.doctor):
        read()
    found = [record for record in records(clinic.volume, "--user", "doctor") if "authorized" in str(record["detail"])]
    chart = "/ward/chart"
    assert [record["path"] for record in found[-10:]] == [chart, chart, "/ward", *[chart] * 4, "/ward", "/", chart]
    assert [record["action"] for record in found[-6:-4]] == ["download", "get_object"]


def test_a_grant_ends_when_it_is_revoked_or_expires_or_its_user_is_removed(clinic):
    volume = clinic.volume

    def status():
        return clinic.gateway.request(nurse, "GET", url_of("/ward/chart")).status

    nurse = add_user(volume.data, "nurse", 0)
    volume.request("compliance grant", "nurse", "--reason", "shift")
    assert status() == 200
    volume.request("compliance revoke", "nurse")
    assert status() == 403
    (grant,) = volume.request("compliance grant", "nurse", "--reason", "shift", "--expires", "2s")["grants"]
    assert status() == 200
    time.sleep(max(0, grant["expires"] - time.time()))
    assert status() == 403
    volume.request("user rm", "nurse", "--yes")
    nurse = add_user(volume.data, "nurse", 0)
    assert "has no grant" in refusal(volume, "compliance revoke", "nurse")


@pytest.mark.parametrize(
    "command",
    [
        ("audit set", "--retention-days", "2189", "--yes"),
        ("audit sink add", "plain", "tcp://127.0.0.1:{port}"),
        ("audit sink add", "plain", "http://127.0.0.1:{port}/"),
        ("user add", "forever", "--uid", "5", "--expires", "never"),
        ("user credential add", "doctor", "--expires", "91d"),
        ("snapshot diff", "before"),
    ],
)
def test_violations_are_refused(clinic, command, port):
    assert "compliance profile hipaa" in refusal(clinic.volume, *(argument.format(port=port) for argument in command))


def test_plaintext_gateways_are_refused(clinic):
    volume = clinic.volume
    done = dwfs("gateway", "--data", volume.data, "--listen", f"127.0.0.1:{free_port()}", check=False)
    assert done.returncode
    assert "refuses this gateway without TLS" in done.stderr
    assert "gateway without TLS" in {record["action"] for record in records(volume, "--failed")}


def test_a_gateway_of_an_earlier_release_is_refused(clinic):
    hello = Hello(PROTOCOL_VERSION, os.urandom(16), "gateway rest=https://localhost:1", 1, (), version=3)
    body, reader = encode_message(hello), FrameReader()
    with connect(clinic.volume.data, MOUNT_SOCKET, 10) as connection:
        connection.sendall(encode_header(0, len(body), 0) + body)
        (frame,) = reader.received(connection.recv_into(reader.space()))
    assert "refuses this gateway of an earlier release" in decode_reply(frame.body).message


def test_reports_assess_controls_in_json_html_and_oscal(clinic, tmp_path):
    from trestle.oscal.assessment_results import AssessmentResults  # noqa: PLC0415  # slow to import

    volume = clinic.volume
    assert assessed(volume, "hipaa")["164.308(a)(7)(ii)(A)"] == "fail"
    volume.request("backup create", tmp_path / "backups")
    auditor = add_user(volume.data, "auditor", 7, "--role", "auditor")
    assert clinic.gateway.request(auditor, "GET", "/v1/admin/compliance/status").status == 200
    assert clinic.gateway.request(clinic.doctor, "GET", "/v1/admin/compliance/status").status == 403
    assert clinic.gateway.request(auditor, "POST", "/v1/admin/compliance/grant", b"{}").status == 403
    report = clinic.gateway.request(auditor, "GET", "/v1/admin/compliance/report?profile=hipaa").json
    statuses = {control["id"]: control["status"] for control in report["controls"]}
    assert {
        statuses[control_id] for control_id in ("164.312(a)(1)", "164.312(b)", "164.312(e)(1)", "164.308(a)(7)(ii)(A)")
    } == {"pass"}
    assert (statuses["164.308(a)(7)(ii)(D)"], statuses["164.310"]) == ("unknown", "manual")
    assert (statuses["164.308(a)(1)(ii)(B)"], statuses["164.308(a)(8)"]) == ("unknown", "unknown")
    volume.request("cve scan", check=False)  # it has no advisories
    volume.request("security audit", "--fail-on", "low", check=False)
    after = {
        control["id"]: control["status"]
        for control in volume.request("compliance report", "hipaa", check=False)["controls"]
    }
    assert (after["164.308(a)(1)(ii)(B)"], after["164.308(a)(8)"]) == ("fail", "fail")
    assert len([library for library in report["libraries"] if library["fips_provider"] != "unknown"]) == 4
    assert {"Data connections", "Read tickets"} <= {algorithm["use"] for algorithm in report["algorithms"]}
    page = dwd("compliance", "report", "hipaa", "--format", "html", "--data", volume.data, check=False).stdout
    assert page.startswith("<!doctype html>")
    assert "&lt;script&gt;" in page
    assert "<script" not in page
    assert ("`" in page, f"<dt>Failed</dt><dd>{list(after.values()).count('fail')}</dd>" in page) == (False, True)
    assert "compliant" not in page.lower()
    volume.request("compliance report", "hipaa", "--format", "oscal", "--output", tmp_path / "ar.json", check=False)
    (result,) = AssessmentResults.oscal_read(tmp_path / "ar.json").results
    assert len(result.findings) == len(statuses)
    volume.request("compliance report", "soc2", "--output", tmp_path / "soc2.json", check=False)
    assert not json.loads((tmp_path / "soc2.json").read_text())["enabled"]
    assert "hipaa profile" in json.dumps(volume.request("top"))


@pytest.mark.long
def test_lenient_thresholds_do_not_make_evidence_pass(volumes, tmp_path):
    volume = serve(volumes())  # it is not encrypted, which fails a rule of high severity
    (source := tmp_path / "advisory.json").write_text(
        json.dumps(advisory("GHSA-test", "trio", database_specific={"severity": "HIGH"}))
    )
    volume.request("cve import", source)
    assert volume.request("cve scan", "--fail-on", "critical")["outcome"] == "passed"
    assert volume.request("security audit", "--fail-on", "critical", "--skip", "installed-files")["outcome"] == "passed"
    statuses = assessed(volume, "soc2")
    assert (statuses["CC4.1"], statuses["CC7.1"]) == ("fail", "fail")


@pytest.mark.long
def test_a_restored_volume_stays_protected_until_the_profile_is_disabled(clinic, volumes, tmp_path, port):
    restored, key = volumes(), clinic.volume.root / "root.key"
    clinic.volume.request("backup create", tmp_path / "backups")
    restored.request("backup restore", tmp_path / "backups", "--key-file", key)
    (token := tmp_path / "token").touch(0o600)
    token.write_text("t" * 40)
    settings = f'metrics_listen = "0.0.0.0:{free_port()}"\nmetrics_token_file = "{token}"\n'
    settings += f'trace_endpoint = "http://0.0.0.0:{port}/v1/traces"\ntrace_rate = 0.0\n'
    (restored.data / "dwd.toml").write_text(settings)
    restored.announce("cannot serve metrics|metrics are not served|compliance profile")
    serve(restored)
    assert "DWFS_METRICS_UNSERVED" in codes(restored)
    assert "cannot export traces: the compliance profile" in (restored.data / "dwd.log").read_text()
    assert restored.request("audit status")["retention_days"] == 2190
    with pytest.raises(PermissionError):
        (restored.mount() / "ward/chart").read_bytes()
    restored.request("compliance disable", "hipaa", "--reason", "moved elsewhere", "--yes")
    assert "DWFS_COMPLIANCE_DISABLED" in codes(restored)
    assert "moved elsewhere" in str(records(restored, "--action", "compliance disable"))
    assert (restored.path / "ward/chart").read_bytes() == SECRET


@pytest.mark.long
@pytest.mark.parametrize("scenario", ["site", "node"])
def test_drills_run_under_a_profile(clinic, tmp_path, scenario):
    options = ()
    if scenario == "site":
        clinic.volume.request("backup create", tmp_path / "backups")
        options = ("--backup", tmp_path / "backups")
    assert clinic.volume.request("drill run", scenario, *options)["outcome"] == "scratch-only"  # it has one node


@pytest.mark.long
def test_reads_fail_and_drift_is_reported_while_the_audit_log_cannot_be_written(clinic):
    volume = clinic.volume
    volume.announce("audit log|profile hipaa")
    log, moved_log = volume.data / "audit", volume.root / "audit-aside"
    log.rename(moved_log)
    log.touch()
    try:
        reply = clinic.gateway.request(clinic.doctor, "GET", url_of("/ward/chart"))
        assert (reply.status, SECRET in reply.body) == (503, False)
        assert "DWFS_COMPLIANCE_DRIFT" in codes(volume)
        assert assessed(volume, "hipaa")["164.312(b)"] == "fail"
        assert "error" in volume.request("compliance disable", "hipaa", "--reason", "unseen", "--yes", check=False)
    finally:
        log.unlink()
        moved_log.rename(log)
    wait_until(lambda: "DWFS_COMPLIANCE_DRIFT" not in codes(volume), "the log is written again")


@pytest.mark.long
def test_a_profile_covers_every_node_across_restarts(clusters, tmp_path):
    cluster, key = clusters(), new_key(tmp_path)
    first, second = cluster.machine(), cluster.machine()
    first.init("--key-file", key)
    first.serve()
    second.join(first.token(), "--key-file", key)
    second.serve()
    first.request("audit set", "--retention-days", "2190", "--yes")
    second.mount()
    assert not unmet(first, "hipaa")
    enable(first, "soc2")
    second.unmount()
    enable(first, "hipaa")
    second.stop()
    assert {row["requirement"] for row in first.request("compliance status", check=False)["unmet"]} == {"nodes"}
    second.serve()
    wait_until(lambda: "error" not in second.request("user ls", check=False), "the node has a leader", 60)
    with pytest.raises(PermissionError):
        os.listdir(second.mount())
    (token := tmp_path / "token").touch(0o600)
    token.write_text(second.request("user add", "m", "--uid", "0", "--role", "mount")["token"])
    remote = ("--server", second.address, "--token-file", token)
    assert "require a grant" in refused_mount(None, tmp_path / "mnt", *remote)


def test_stored_documents_keep_their_encoding():
    profile, user = (ROOT / "tests/golden/documents_v4_compliance.txt").read_bytes().splitlines()
    assert msgspec.json.encode(Enabled(1_800_000_000)) == profile
    stored = msgspec.json.decode(user, type=users.User)
    assert (stored.grant, msgspec.json.encode(stored)) == (users.Grant(2, 3, "ward"), user)
    assert b"grant" not in msgspec.json.encode(users.User(stored.identity, 1))


def test_only_a_local_current_gateway_is_classified_as_a_gateway():
    label = "gateway rest=https://localhost:1"
    assert kind_of(label, 4, is_remote=False) is ClientKind.GATEWAY
    assert kind_of(label, 3, is_remote=False) is ClientKind.OLD_GATEWAY
    assert {kind_of(client_label, 4, is_remote=True) for client_label in (label, "drill")} == {ClientKind.MOUNT}
    assert kind_of(f"/{label}", 4, is_remote=False) is ClientKind.MOUNT


@pytest.mark.parametrize("profile", controls.CONTROLS)
def test_missing_evidence_is_never_a_pass(profile):
    only = [EvidenceRow(name="profile", status="pass", collected=0, detail="")]
    assert {row.status for row in controls.assess(profile, only)} == {"unknown", "manual"}


def test_sql_through_a_gateway_needs_a_grant_of_that_user(clinic):
    analyst, query = (
        add_user(clinic.volume.data, "analyst", 9, "--role", "auditor"),
        '{"query": "SELECT path FROM files"}',
    )
    clinic.volume.request("compliance grant", "analyst", "--reason", "review")
    assert b"/ward/chart" in clinic.gateway.request(analyst, "POST", "/v1/sql", query).body
    reply = clinic.gateway.request(clinic.root, "POST", "/v1/sql", query)
    assert (reply.status, reply.json["code"]) == (403, "not-permitted")
