"""Drills on scratch copies of a real volume."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import closing

import pytest

from dwd.cli.drills import run
from dwd.model.errors import NoSpace
from dwd.operations.backup.io.bounded import scratch_database
from dwd.operations.backup.io.expected_content import ExpectedContent
from dwd.operations.backup.io.repository import no_progress, open_repository
from dwd.operations.backup.io.volume_client import VolumeClient
from dwd.wire.admin.drills import DrillRunRequest
from tests.harness.sizes import sampled
from tests.mount.volume import durably, dwd, environment, processes_naming, wait_until
from tests.recovery.commands import drill, scratch

__all__ = ["scratch"]

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_CONTENT = os.urandom(3 << 20)


@pytest.fixture(scope="module")
def source(shared):
    (shared.path / "directory").mkdir()
    durably(shared.path / "directory/large", _CONTENT)
    durably(shared.path / "small", b"small")
    os.link(shared.path / "small", shared.path / "directory/link")
    os.symlink("small", shared.path / "symlink")
    os.setxattr(shared.path / "small", "user.color", b"blue")
    return shared


def assert_recovered(report):
    assert report["validation"] == {
        "valid": True, "entries": 5, "data_bytes": len(_CONTENT) + 5, "differences": 0, "fsck_errors": 0,
    }, report  # fmt: skip
    assert report["rto_seconds"] > 0
    assert {step["state"] for step in report["steps"]} <= {"done", "skipped"}


@pytest.mark.parametrize("scenario", sampled(["node-loss", "quorum", "site"], 3))
@pytest.mark.long
def test_the_scratch_copy_recovers_where_the_volume_would_not(source, scratch, scenario):
    report = drill(source, scratch, scenario, "--rpo", "1h", "--rto", "1h")
    assert (report["outcome"], report["problems"]) == ("scratch-only", [])
    (shown,) = (
        row for row in source.request("top")["data_protection"] if row["subject"] == f"{report['scenario']} drill"
    )
    assert (shown["ok"], shown["caveat"], bool(shown["last_success"])) == (True, "passed with risks", True)
    assert_recovered(report)
    assert report["writes_acknowledged"] >= 10
    if scenario == "site":
        assert report["writes_lost"] >= 10
        assert report["rpo_seconds"] > 0
    else:
        assert "only one node" in report["volume_risks"][0]
    assert "(secret)" in report["steps"][0]["command"] or scenario != "node-loss"
    assert source.request("drill report", scenario) == report


@pytest.mark.long
def test_a_scheduled_drill_reports_a_missed_target_and_leaves_the_volume_alone(source, scratch):
    def series():
        return {row["metric"]: row for row in source.request("metrics show")["series"]}

    backed_up = series().get("dwfs_backup_timestamp_seconds")
    command = ("drill", "run", "brick", "--rto", "0", "--scratch", scratch)
    dwd("schedule", "add", "drill", "--data", source.data, "--every", "1d", "--", *command)
    wait_until(lambda: source.request("schedule history", "drill")["runs"], "the drill has run", 120)
    findings = source.request("health detail", check=False)["findings"]
    source.request("schedule rm", "drill")
    assert any(finding["code"] == "DWFS_DRILL_FAILED" and "RTO" in finding["evidence"] for finding in findings), (
        findings
    )
    report = source.request("drill report", check=False)
    assert_recovered(report)
    assert (report["outcome"], report["rpo_seconds"], report["writes_lost"]) == ("failed", 0, 0)
    assert "physical disk" in report["volume_risks"][0]
    assert source.request("drill ls")["drills"][-1]["id"] == report["id"]
    assert any(name.startswith("dwfs_drill_rto_seconds") for name in series())
    assert any(row["subject"] == "brick drill" and not row["ok"] for row in source.request("top")["data_protection"])
    assert series().get("dwfs_backup_timestamp_seconds") == backed_up
    assert sorted(os.listdir(source.path)) == ["directory", "small", "symlink"]


def test_the_site_drill_measures_the_newest_backup_that_can_be_restored(source, scratch, tmp_path):
    target = tmp_path / "backups"
    intact = source.request("backup create", target)
    objects = set(target.glob("objects/*/*"))
    durably(source.path / "later", os.urandom(1 << 20))
    damaged = source.request("backup create", target)
    (source.path / "later").unlink()
    max(set(target.glob("objects/*/*")) - objects, key=lambda path: path.stat().st_size).write_bytes(b"damaged")
    before = {path: path.stat().st_mtime_ns for path in target.rglob("*")}
    wait_until(lambda: time.time() > intact["created"] + 1, "the backup has an age")

    report = drill(source, scratch, "site", "--backup", target, "--rpo", "0")
    assert_recovered(report)
    assert intact["id"] in report["copy_of"]
    assert report["rpo_seconds"] == report["started"] - intact["created"]
    assert [damaged["id"] in report["problems"][0], "RPO" in report["problems"][1]] == [True, True]
    assert {path: path.stat().st_mtime_ns for path in target.rglob("*")} == before


@pytest.mark.long
def test_a_stopped_drill_cleans_up_and_so_does_the_one_after_a_killed_drill(source, scratch):
    def begin():
        earlier = set(scratch.iterdir())
        arguments = ["drill", "run", "node", "--json", f"--data={source.data}", f"--scratch={scratch}"]
        process = subprocess.Popen([sys.executable, "-m", "dwd", *arguments], stdout=subprocess.PIPE, env=environment())

        def has_daemon():
            return any((path / "n1/mount.sock").exists() for path in set(scratch.iterdir()) - earlier)

        wait_until(has_daemon, "a scratch daemon runs", 60)
        return process

    with begin() as killed:
        killed.kill()
    (left,) = scratch.iterdir()
    assert processes_naming(left)
    with begin() as stopped:
        assert not left.exists()
        assert not processes_naming(left)
        stopped.send_signal(signal.SIGTERM)
        assert json.loads(stopped.stdout.read())["problems"] == ["the drill was interrupted"]
    assert [row["outcome"] for row in source.request("drill ls")["drills"][-2:]] == ["failed", "failed"]


@pytest.mark.long
def test_an_unsuitable_scratch_directory_is_refused(source, scratch, monkeypatch):
    for directory, cause in ((source.path, "on a dwfs mount"), (source.data / "bricks/1/x", "inside a brick")):
        assert cause in source.request("drill run", "brick", "--scratch", directory, check=False)["error"]["message"]
    usage = shutil.disk_usage(scratch)._replace(free=1 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    with pytest.raises(NoSpace, match=r"only 1\.0 MiB is free"):
        run.run_drill(source.data, DrillRunRequest(scenario="brick", scratch=str(scratch)), no_progress)


@pytest.mark.long
def test_validation_finds_each_kind_of_difference(volume, tmp_path):
    for name in ("data", "mode", "xattr", "missing", "same"):
        durably(volume.path / name, _CONTENT[:200_000])
    os.setxattr(volume.path / "xattr", "user.color", b"blue")
    volume.request("backup create", tmp_path / "backups")
    with (volume.path / "data").open("r+b") as file:
        file.write(bytes([_CONTENT[0] ^ 1]))
    (volume.path / "mode").chmod(0o400)
    os.setxattr(volume.path / "xattr", "user.color", b"pink")
    (volume.path / "missing").rename(volume.path / "extra")
    volume.unmount()
    dwd("stop", "--data", volume.data)
    dwd("serve", "--data", volume.data, "--background")

    with scratch_database() as database, open_repository(str(tmp_path / "backups")) as backups:
        expected = ExpectedContent(database)
        expected.load(backups, backups.load(backups.choose("")).manifest, no_progress)
        with closing(VolumeClient()) as client:
            client.connect(volume.data)
            differences = set(expected.compare(client, b"", no_progress).examples)
            client.leave()
    dwd("stop", "--data", volume.data)
    assert differences == {
        *(f"/{name} has different attributes" for name in ("data", "mode", "xattr")),
        "/data has different data at offset 0",
        "/xattr has a different attribute user.color",
        "/missing is missing",
        "/extra is unexpected",
    }
