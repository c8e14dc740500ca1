"""Users, settings, audit logs and protections through a restore and a recovery, on real daemons."""

import os
import shutil

import pytest

from dwd.cli import backup_source
from tests.gateway.harness import add_user
from tests.harness.ports import free_port
from tests.mount.volume import durably, wait_until
from tests.recovery.commands import backup, command, recover
from tests.recovery.security_settings import accepts, new_key, profiles

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def suspended(node):
    return {(row["kind"], row["name"]) for row in node.request("suspended ls")["items"]}


@pytest.fixture
def started(clusters):
    def start(*options):
        node = clusters().machine()
        node.init(*options)
        node.serve()
        return node

    return start


@pytest.fixture
def restored(clusters):
    def restore(target, *options):
        node = clusters().machine()
        report = backup(node.data, "restore", target, *options)
        node.serve()
        return node, report

    return restore


def test_settings_are_restored_suspended_and_secrets_need_encryption(started, restored, tmp_path):
    node, key = started(), new_key(tmp_path / "key")
    ann = add_user(node.data, "ann", 1000)
    leaked = node.request("user credential add", "ann")
    node.request("schedule add", "hourly", "--every=1h", "--", "snapshot", "create", "hourly", "--keep=2")
    node.request("alert rule set", "many", "--metric=dwfs_users", "--when=> 50")
    node.request("alert receiver add", "hook", f"http://127.0.0.1:{free_port()}/secret")
    node.request("audit sink add", "siem", f"tcp://127.0.0.1:{free_port()}")
    assert not backup(node.data, "create", tmp_path / "sealed", key)["omitted"]
    assert len(backup(node.data, "create", tmp_path / "plain")["omitted"]) == 2

    copy, report = restored(tmp_path / "sealed", key)
    assert "dwd suspended resume" in str(report["review"])
    assert suspended(copy) == {("user", "ann"), ("schedule", "hourly"), ("receiver", "hook"), ("sink", "siem")}
    assert "'many'" in str(copy.request("alert rules"))
    assert "hourly" not in str(copy.request("schedule ls"))
    wait_until(lambda: "DWFS_SETTINGS_SUSPENDED" in copy.health_codes(), "the finding is raised")
    copy.request("suspended resume", "all", "--dry-run")
    assert "--revoke" in str(copy.request("suspended resume", "all", "--revoke=DWX", "--yes", check=False))
    assert not accepts(copy, ann.token)
    copy.request("suspended rm", "sink", "siem", "--yes")
    copy.request("suspended resume", "all", "--revoke", leaked["access_key"], "--yes")
    assert (accepts(copy, ann.token), accepts(copy, leaked["token"]), suspended(copy)) == (True, False, set())
    assert "hook" in str(copy.request("alert receiver ls"))
    copy.request("schedule run", "hourly")
    wait_until(lambda: any(run["ok"] for run in copy.request("schedule history", "hourly")["runs"]), "the job runs")

    copy, report = restored(tmp_path / "plain")
    assert "credentials" in str(report["omitted"])
    assert suspended(copy) == {("user", "ann"), ("schedule", "hourly"), ("sink", "siem")}
    copy.request("suspended resume", "user", "ann", "--yes")
    assert not copy.request("user credential ls", "ann")["credentials"]


def test_the_audit_logs_of_all_nodes_verify_after_a_restore(three_nodes, restored, tmp_path):
    first, second, third = three_nodes.machines
    wait_until(lambda: "users" in second.request("user ls", check=False), "the node serves")
    add_user(second.data, "ann", 1000)
    for _ in range(1200):  # several pages of blocks
        second.request("user ls")
    log = second.request("audit ls")["log"]
    third.stop()
    (omitted,) = backup(first.data, "create", tmp_path / "first", key := new_key(tmp_path / "key"))["omitted"]
    assert "audit logs of node 3" in omitted
    copy, _ = restored(tmp_path / "first", key)
    backup(copy.data, "create", tmp_path / "second")
    backup(copy.data, "export", tmp_path / "second", tmp_path / "second.tar")
    copy, report = restored(tmp_path / "second.tar", key)
    assert log in report["audit_logs"]
    assert {row["state"] for row in copy.request("audit verify")["logs"]} == {"ok"}
    assert "user add" in str(copy.request("audit ls", "--log", log, "--action=user add"))
    copy.request("audit export", tmp_path / "export", "--log", log)
    (file,) = (copy.data / "audit" / log).glob("*.log")
    assert b"user add" not in file.read_bytes()
    assert file.stat().st_size > 256 << 10
    file.write_bytes(file.read_bytes()[:-1])
    assert "damaged" in {row["state"] for row in copy.request("audit verify", check=False)["logs"]}


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_an_unencrypted_volume_has_an_incremental_encrypted_backup(
    started, restored, tmp_path, monkeypatch, compression
):
    node, key, target = started("--compression", compression), new_key(tmp_path / "key"), tmp_path / "target"
    content = os.urandom(20 << 20) + b"text" * 100_000
    durably(node.mount() / "diagnosis", content)
    backup(node.data, "create", target, key)
    objects = sorted(target.glob("objects/*/*"), key=lambda path: path.stat().st_size)
    assert not any(plain in path.read_bytes() for path in objects for plain in (content[:32], b"diagnosis"))
    read, original = [], backup_source._SegmentSource.read
    monkeypatch.setattr(backup_source._SegmentSource, "read", lambda *given: read.extend(given[1]) or original(*given))
    assert command("backup", "create", "--data", node.data, target, key)["sent_bytes"] < 100_000
    assert not read
    assert "are encrypted" in command("backup", "create", "--data", node.data, target)["error"]["message"]
    for wrong in ((), (new_key(tmp_path / "other"),)):
        assert command("backup", "restore", "--data", tmp_path / "new", target, *wrong)["error"]["code"] == "wrong-key"

    objects[-1].write_bytes(b"damaged")
    assert backup(node.data, "verify", target, key, status=1)["affected_files"] == ["/diagnosis"]
    backup(node.data, "create", target, key)
    assert len(backup(node.data, "verify", target)["verified"]) == 3
    backup(node.data, "prune", target, "--keep-last=1", "--yes")
    copy, _ = restored(target, key)
    assert (copy.mount() / "diagnosis").read_bytes() == content
    assert "omit --key-file" in str(command("backup", "create", "--data", copy.data, tmp_path / "again", key))
    node.request("drill run", "site", "--backup", target, key)


def test_an_older_backup_gets_later_revocations_and_profiles(started, restored, tmp_path):
    node, target = started(key := new_key(tmp_path / "key")), tmp_path / "target"
    durably(node.mount() / "evidence")
    ann, _ = add_user(node.data, "ann", 1000), add_user(node.data, "bob", 1001)
    older = backup(node.data, "create", target)["id"]
    node.request("user credential revoke", ann.access_key, "--yes")
    node.request("user rm", "bob", "--yes")
    node.request("retention hold", "/evidence", "--name=case")
    node.request("compliance enable", "soc2", "--yes")
    backup(node.data, "create", target)
    copy, report = restored(target, key, "--backup", older)
    assert "1 restored files lack the retention or legal hold" in str(report["review"])
    assert (profiles(copy), suspended(copy)) == ({"soc2"}, {("user", "ann")})
    copy.request("suspended resume", "all", "--yes")
    assert not accepts(copy, ann.token)


def test_recovery_from_a_checkpoint_keeps_revocations_seals_and_profiles(started, tmp_path):
    node = started(new_key(tmp_path / "key"))
    durably(node.mount() / "evidence")
    node.unmount()
    ann, bob = add_user(node.data, "ann", 1000), add_user(node.data, "bob", 1001)

    def lose_metadata(*options):
        node.kill()
        for directory in ("wal", "store"):
            shutil.rmtree(node.data / directory)
        report = recover(node.data, *options)
        assert report["source"].startswith("checkpoint")
        assert "any revocation" in str(report["warnings"])
        node.serve()

    node.request("user credential revoke", ann.access_key, "--yes")
    lose_metadata()
    assert (accepts(node, ann.token), accepts(node, bob.token)) == (False, True)
    node.request("retention hold", "/evidence", "--name=case")
    lose_metadata()
    node.request("compliance enable", "soc2", "--yes")
    lose_metadata("--suspend-users")
    assert (profiles(node), accepts(node, bob.token)) == ({"soc2"}, False)
    node.request("suspended resume", "user", "--yes")
    assert accepts(node, bob.token)
    with pytest.raises(PermissionError):
        (node.mount() / "evidence").unlink()
