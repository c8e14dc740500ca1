"""The audit log and security monitoring of a real daemon, gateway and mount."""

import http.client
import json
import re
import shutil
import subprocess
import sys
import time
import urllib.parse
from contextlib import closing

import attrs
import pytest
import trio
from botocore.exceptions import ClientError

from dwd.model.errors import Unreachable, UpgradeBlocked
from dwd.security.audit.io import log_files
from dwd.security.audit.io.directory import AuditDirectory
from dwd.system.host.admin_client import AdminClient
from dwd.wire.admin.audit import GatewayEvent
from dwfs.gateway import auditor
from tests.gateway.harness import add_user, url_of
from tests.harness.ports import free_port
from tests.harness.time_limits import time_limit
from tests.harness.versions import create_baseline_volume
from tests.mount.volume import dwd, environment, wait_until
from tests.security.audit.harness import codes, current_log, events, records, run_guide_script, serve, states

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def summary(node, *filters):
    return [(record["user"], record["action"], record["path"], record["outcome"]) for record in records(node, *filters)]


def status_from(source, gateway, token):
    connection = http.client.HTTPConnection("127.0.0.1", gateway.port, timeout=30, source_address=(source, 0))
    try:
        connection.request("GET", "/v1/user", headers={"Authorization": f"Bearer {token}"})
        return connection.getresponse().status
    finally:
        connection.close()


def corrupt_token(token):
    return token[:-4] + ("aaaa" if token[-4:] != "aaaa" else "bbbb")


def with_auditor(data, work):
    async def main():
        client = auditor.Auditor(AdminClient(data))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.run)
            try:
                await work(client)
            except (Unreachable, UpgradeBlocked) as error:
                return error
            finally:
                nursery.cancel_scope.cancel()
        return None

    return trio.run(main)


def event(path):
    return GatewayEvent(auditor.now_ms(), "access", "rest", "read", "ok", path=path)


def test_requests_and_commands_are_recorded_without_secrets(site):
    gateway, volume, s3 = site.gateway, site.volume, site.gateway.s3(site.root)
    s3.create_bucket(Bucket="trail")
    assert gateway.request(site.root, "PUT", url_of(b"trail/a\xff\n"), b"x").status == 201
    assert gateway.request(site.root, "POST", url_of(b"trail/a\xff\n") + "?op=rename&to=/trail/b").status == 204
    assert gateway.request(site.bob, "DELETE", url_of("trail/b")).status == 403
    s3.copy_object(Bucket="trail", Key="c", CopySource="trail/b")
    s3.delete_objects(Bucket="trail", Delete={"Objects": [{"Key": "c"}]})
    with pytest.raises(ClientError):
        gateway.s3(attrs.evolve(site.alice, secret_key="wrong")).get_object(Bucket="trail", Key="b")
    assert gateway.request(None, "GET", url_of("trail/b")).status == 401
    expected = [
        ("root", "create_bucket", "/trail", "ok"),
        ("root", "write", "/trail/a\\xff\\x0a", "ok"),
        ("root", "rename", "/trail/a\\xff\\x0a", "ok"),
        ("bob", "delete", "/trail/b", "EACCES"),
        ("root", "copy_object", "/trail/b", "ok"),
        ("root", "delete_object", "/trail/c", "ok"),
        ("root", "delete_objects", "/trail", "ok"),
        ("", "get", "/trail/b", "SignatureDoesNotMatch"),
        ("", "read", "/trail/b", "unauthenticated"),
    ]
    wait_until(lambda: len(records(volume, "--path", "/trail")) >= len(expected), "the batch has arrived")
    assert summary(volume, "--path", "/trail") == expected
    assert summary(volume, "--user", "bob", "--failed", "--source", "127.0.0.1", "--since", "1h") == expected[3:4]
    assert summary(volume, "--until", "2001-01-01") == []
    assert summary(volume, "--kind", "auth") == [
        ("alice", "login", "", "unauthenticated"),
        ("", "login", "", "no-credential"),
    ]
    first = volume.request("audit ls", "--action", "user add", "--start", "0", "--limit", "1")
    assert first["more"]
    assert json.loads(first["records"][0]["detail"]).items() >= {"name": "root", "role": "admin", "uid": "0"}.items()
    assert not records(volume, "--action", "status")
    assert "DWFS_PRIVILEGE_CHANGED" in codes(volume)
    stored = b"".join(file.read_bytes() for file in (volume.data / "audit").rglob("*.log"))
    assert not [
        user for user in (site.root, site.alice) if user.token.encode() in stored or user.secret_key.encode() in stored
    ]


def test_the_longest_request_is_recorded(site):
    name = b"/".join([b"\xff" * 255] * 17)
    site.gateway.request(site.bob, "POST", url_of(name) + "?op=copy&to=" + "y" * 2000)
    wait_until(lambda: records(site.volume, "--user", "bob", "--path", "\\xff" * 255), "the request is recorded")


def test_only_auditors_and_administrators_read_the_log(site):
    users = {role: add_user(site.volume.data, role, 2000, "--role", role) for role in ("auditor", "viewer", "operator")}

    def statuses(method, command, body=None):
        return [site.gateway.request(user, method, f"/v1/admin/{command}", body).status for user in users.values()]

    for command in ("audit/ls", "audit/verify", "audit/failures"):
        assert statuses("GET", command) == [200, 403, 403]
    assert statuses("GET", "status") == statuses("GET", "audit/status") == [200, 200, 200]
    assert statuses("POST", "audit/set?yes=true", b'{"retention_days": 1}') == [403, 403, 403]
    assert site.gateway.request(users["auditor"], "POST", "/v1/admin/scrub/start").status == 403
    assert site.gateway.request(users["auditor"], "GET", "/v1/admin/audit/verify?export=/tmp").status == 400
    assert ("auditor", "audit ls", "", "ok") in summary(site.volume, "--kind", "admin")


def test_an_export_verifies_offline_and_with_the_script_of_the_guide(site, tmp_path):
    (row,) = site.volume.request("audit export", tmp_path / "export")["logs"]
    export, file = tmp_path / "export", tmp_path / "export/records.jsonl"
    assert row["key"] == site.volume.request("audit status")["logs"][0]["key"]
    done = run_guide_script(export)
    assert (done.returncode, row["key"].removeprefix("SHA256:") in done.stdout) == (0, True), done

    def exit_code(key=row["key"]):
        return dwd("audit", "verify", export, "--key", key, "--data", tmp_path / "none", check=False).returncode

    assert (exit_code(), exit_code("SHA256:" + "0" * 64)) == (0, 1)
    lines = file.read_bytes().splitlines(keepends=True)
    for changed in ([lines[0].replace(b'"ok"', b'"no"'), *lines[1:]], lines[1:], lines[::-1], lines[:-1]):
        file.write_bytes(b"".join(changed))
        assert (exit_code(), run_guide_script(export).returncode) == (1, 1)


def test_mass_deletion_through_a_mount_is_a_finding(site):
    site.volume.request("audit set", "--mass-deletion", "30", "--yes")
    (directory := site.volume.path / "many").mkdir()
    for number in range(40):
        (directory / str(number)).touch()
    site.volume.request("snapshot create", "before")  # the mount has now sent the files
    assert "DWFS_MASS_DELETION" not in codes(site.volume)
    shutil.rmtree(directory)
    wait_until(lambda: "DWFS_MASS_DELETION" in codes(site.volume), "the deletion is reported")
    assert len(records(site.volume, "--action", "DWFS_MASS_DELETION")) == 1


def test_dashboard_logins_are_recorded(site):
    link = urllib.parse.urlsplit(site.volume.request("ui")["address"])
    for token in ("wrong", link.fragment.rpartition("=")[2]):
        site.gateway.request(None, "POST", "/ui/login", headers={"x-dwfs-login": token}, port=link.port)
    logins = [
        (record["source"], record["outcome"])
        for record in records(site.volume, "--kind", "auth")
        if record["via"] == "dashboard"
    ]
    assert logins == [("127.0.0.1", "unauthenticated"), ("127.0.0.1", "ok")]


@pytest.mark.long
def test_a_full_gateway_queue_leaves_a_counted_gap(site, monkeypatch):
    monkeypatch.setattr(auditor, "QUEUED_BYTES_MAX", 2000)

    async def flood(client):
        for _ in range(100):
            client.record(event(b"/flood"))
        await trio.sleep(0.5)
        await client.record_durably(event(b"/durable"))

    assert with_auditor(site.volume.data, flood) is None
    assert any(b"/durable" in file.read_bytes() for file in (site.volume.data / "audit").rglob("*.log"))
    (gap,) = records(site.volume, "--action", "gap")
    assert int(json.loads(gap["detail"])["dropped"]) + len(records(site.volume, "--path", "/flood")) in {100, 101}
    assert "DWFS_AUDIT_DROPPED" in codes(site.volume)


@pytest.mark.long
def test_brute_force_is_throttled_across_restarts_without_blocking_other_users(volumes, gateways):
    volume = serve(volumes())
    gateway, alice, bob = (
        gateways(volume.data),
        add_user(volume.data, "alice", 1000),
        add_user(volume.data, "bob", 1001),
    )
    seen = [status_from("127.0.0.2", gateway, corrupt_token(alice.token)) for _ in range(25)]
    assert (set(seen[:20]), seen[-1]) == ({401}, 429)
    assert [status_from(source, gateway, alice.token) for source in ("127.0.0.2", "127.0.0.3")] == [429, 200]
    assert status_from("127.0.0.2", gateway, bob.token) == 200
    sprayed = [
        alice.token.replace(alice.access_key, alice.access_key[:-2] + a + b)
        for a in "ABCDEFGHIJKL"
        for b in "ABCDEFGHIJ"
    ]
    assert [status_from("127.0.0.3", gateway, token) for token in sprayed][-1] == 429
    assert [status_from("127.0.0.3", gateway, user.token) for user in (alice, bob)] == [200, 429]
    assert "DWFS_BRUTE_FORCE" in codes(volume)
    assert len(records(volume, "--action", "DWFS_BRUTE_FORCE")) == 2
    gateway.stop()
    volume.stop_daemon()
    (row,) = [
        row
        for row in serve(volume).request("audit failures")["failures"]
        if row["user"] == "alice" and row["source"] == "127.0.0.2"
    ]
    assert (row["failures"] >= 20, row["throttled"]) == (True, True)
    new_gateway = gateways(volume.data)
    wait_until(
        lambda: status_from("127.0.0.2", new_gateway, alice.token) == 429,
        "the new gateway has the blocks",
        time_limit(5),
    )


@pytest.mark.long
def test_downloads_of_the_file_browser_are_throttled(volumes, gateways):
    volume = serve(volumes())
    gateway, alice = gateways(volume.data), add_user(volume.data, "alice", 1000)

    def download(token):
        return gateway.request(None, "POST", "/ui/download/missing", urllib.parse.urlencode({"token": token})).status

    assert download(alice.token) == 404
    seen = [download(corrupt_token(alice.token)) for _ in range(25)]
    assert (set(seen[:20]), seen[-1], download(alice.token)) == ({401}, 429, 429)
    assert "alice" in {row["user"] for row in volume.request("audit failures")["failures"]}


@pytest.mark.long
def test_secrets_of_scheduled_commands_are_not_shown_or_recorded(volumes):
    volume = serve(volumes())
    jobs = {
        "drill": ("drill", "run", "brick", "--key-command", "echo hunter2"),
        "runbook": ("runbook", "run", "node-loss", "--set", "token=hunter2", "--set", "key_command=echo hunter2"),
    }
    later = time.strftime("%H:%M", time.gmtime(time.time() + 7200))
    for name, job in jobs.items():
        dwd("schedule", "add", name, "--every", "1d", "--at", later, "--data", volume.data, "--", *job)
    for shown in (volume.request("schedule ls"), volume.request("top"), records(volume)):
        assert "--key-command=(redacted)" in str(shown)
        assert "hunter2" not in str(shown)


def test_crashes_raise_no_alarm_but_tampering_and_loss_do(volumes):
    volume = serve(volumes())
    volume.request("status")
    assert not (volume.data / "audit").exists()  # an idle volume writes nothing
    add_user(volume.data, "alice", 1000)
    volume.kill_daemon()
    with next((volume.data / "audit").rglob("*.log")).open("ab") as file:
        file.write(b"\x40\0\0\0torn")
    assert [record["action"] for record in records(serve(volume))] == ["user add", "torn write removed"]
    assert (states(volume), codes(volume) & {"DWFS_AUDIT_GAP"}) == (["ok"], set())
    log = volume.request("audit status")["log"]
    assert "intact" in volume.request("audit acknowledge", log, "--reason", "none", check=False)["error"]["message"]

    def rewrite_with_the_key():
        for file in (volume.data / "audit" / log).glob("*.log"):
            file.unlink()
        current_log(volume.data).append(events(50))

    for tamper in (rewrite_with_the_key, lambda: shutil.rmtree(volume.data / "audit")):
        log = volume.request("audit status")["log"]
        volume.stop_daemon()
        tamper()
        assert "missing" in states(serve(volume))
        assert "DWFS_AUDIT_GAP" in codes(volume)
        assert dwd("audit", "verify", "--data", volume.data, check=False).returncode == 1
        volume.request("audit acknowledge", log, "--reason", "a test")
        assert set(states(volume)) == {"acknowledged", "ok"}
        assert "DWFS_AUDIT_GAP" not in codes(volume)
        assert records(volume, "--action", "gap acknowledged")

    log = volume.request("audit status")["log"]
    file = next((volume.data / "audit" / log).glob("*.log"))
    file.write_bytes(file.read_bytes().replace(b"a test", b"a joke"))  # while the daemon runs
    assert "damaged" in states(volume)
    volume.request("audit acknowledge", log, "--reason", "another test")
    assert states(volume) == ["acknowledged"] * 3 + ["ok"]


@pytest.mark.long
def test_expired_records_are_pruned_and_the_rest_still_verifies(volumes, tmp_path):
    volume = serve(volumes())
    volume.kill_daemon()  # `dwd stop` would be the first record
    log, now_ms = AuditDirectory(volume.data / "audit", "dwfs/00/1", None).create(), time.time_ns() // 1_000_000
    for age in (5, 4, 1, 0):
        log._uptime_offset = (5 - age) * log_files.FILE_S - time.monotonic()
        log.append(events(7, now_ms - age * 86_400_000))
    serve(volume).request("audit set", "--retention-days", "3", "--yes")
    wait_until(lambda: len(log.starts()) == 2, "two files are pruned")
    assert volume.request("audit verify")["logs"][0]["pruned"] == 14
    assert volume.request("audit ls", "--start", "0")["records"][0]["seq"] == 14
    volume.request("audit export", tmp_path / "export")
    assert "14 were pruned" in run_guide_script(tmp_path / "export").stdout
    min((volume.data / "audit").rglob("*.log")).unlink()
    assert "before their retention" in volume.request("audit verify", check=False)["logs"][0]["problem"]


@pytest.mark.long
def test_an_older_cluster_version_has_no_audit_log(volumes, monkeypatch):
    volume = volumes()
    create_baseline_volume(volume.data)
    serve(volume)
    for arguments in (("audit ls",), ("audit verify",), ("user add", "eve", "--uid", "1", "--role", "auditor")):
        assert "version 4; run `dwd upgrade finalize`" in volume.request(*arguments, check=False)["error"]["message"]
    assert isinstance(with_auditor(volume.data, lambda client: client.record_durably(event(b"/f"))), UpgradeBlocked)
    assert not (volume.data / "audit").exists()
    volume.request("upgrade finalize", "--yes")
    assert records(volume)[0]["action"] == "upgrade finalize"
    volume.stop_daemon()
    monkeypatch.setattr(auditor, "_DURABLE_S_MAX", 0.2)
    assert isinstance(with_auditor(volume.data, lambda client: client.record_durably(event(b"/f"))), Unreachable)


_WITH_POLICY_AND_FULL_DISK = """
import os, runpy, sys
from dwd.security.audit.io import log_files
from dwd.security.audit.trail import AuditTrail
from dwd.model.errors import Refusal, StoreFailed

def policy(change):
    if getattr(change, "retention_days", 365) < 365 or not getattr(change, "is_encrypted", True):
        raise Refusal("the profile forbids it")

def init(self, *arguments, original=AuditTrail.__init__, **hooks):
    original(self, *arguments, **hooks | {"check_change": policy})

def write(self, data, original=log_files.LogFiles._write):
    original(self, data)
    if os.path.exists(os.environ["FAILING"]):
        raise StoreFailed("the sync failed")

AuditTrail.__init__, log_files.LogFiles._write = init, write
runpy.run_module("dwd", run_name="__main__")
"""


@pytest.mark.long
def test_policies_refuse_settings_and_a_failing_disk_loses_nothing(volumes, monkeypatch):
    volume = volumes()
    failing, command = (
        volume.root / "failing",
        [sys.executable, "-c", _WITH_POLICY_AND_FULL_DISK, "serve", "--data", volume.data],
    )
    with subprocess.Popen(command, env={**environment(), "FAILING": str(failing)}) as daemon:
        try:
            wait_until(volume.find_daemon, "the daemon serves")
            for arguments in (
                ("audit set", "--retention-days", "7", "--yes"),
                ("audit sink add", "s", "tcp://127.0.0.1:1"),
            ):
                assert volume.request(*arguments, check=False)["error"]["message"] == "the profile forbids it"
            failing.touch()
            add_user(volume.data, "alice", 1000)
            assert "DWFS_AUDIT_FAILING" in codes(volume)
            monkeypatch.setattr(auditor, "_DURABLE_S_MAX", 0.2)
            refusal = with_auditor(volume.data, lambda client: client.record_durably(event(b"/f")))
            assert isinstance(refusal, Unreachable)
            failing.unlink()
            wait_until(lambda: "DWFS_AUDIT_FAILING" not in codes(volume), "the log is written again")
            assert (len(records(volume, "--action", "user add")), states(volume)) == (1, ["ok"])
        finally:
            daemon.terminate()


@pytest.mark.long
def test_wrong_metrics_tokens_are_recorded_and_throttled(volumes):
    volume, port = volumes(), free_port()
    (token := volume.root / "token").touch(0o600)
    token.write_text("t" * 32)
    volume.data.mkdir(0o700)
    (volume.data / "dwd.toml").write_text(f'metrics_listen = "127.0.0.1:{port}"\nmetrics_token_file = "{token}"\n')
    serve(volume)

    def scrape(source, given):
        with closing(http.client.HTTPConnection("127.0.0.1", port, source_address=(source, 0))) as connection:
            connection.request("GET", "/metrics", headers={"Authorization": f"Bearer {given}"})
            response = connection.getresponse()
            return response.status, response.read()

    assert [scrape("127.0.0.2", "guess")[0] for _ in range(21)] == [401] * 20 + [429]
    assert re.search(rb"dwfs_auth_failures_total\S* 20", scrape("127.0.0.1", "t" * 32)[1])
    assert {(record["via"], record["source"]) for record in records(volume, "--kind", "auth")} == {
        ("metrics", "127.0.0.2")
    }
