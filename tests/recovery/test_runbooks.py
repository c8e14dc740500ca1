"""Runbooks against real daemons. tests/recovery/test_drills.py runs the shipped ones."""

import json
import subprocess
import sys

import pytest

from tests.mount.volume import dwd, environment, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_RUNBOOK = """
[parameters]
name = {}
password = { secret = true }

[[steps]]
run = "status"
field = "bricks"
at_least = 1

[[steps]]
run = "snapshot create {name}"

[[steps]]
name = "wait for the gate"
run = "snapshot ls"
field = "snapshots[name={password}]"
exists = true
wait = "5m"

[[steps]]
run = "snapshot rm {name}"
"""


def test_a_killed_run_resumes_at_its_first_unfinished_step(volume):
    def run(*arguments):
        return volume.request("runbook run", "mine", *arguments, check=False)

    def states(report):
        return [step["state"] for step in report["steps"]]

    def latest():
        return volume.request("runbook history")["latest"]

    def snapshots():
        return [row["name"] for row in volume.request("snapshot ls")["snapshots"]]

    file = volume.data / "runbooks/mine.toml"
    file.parent.mkdir()
    file.write_text(_RUNBOOK)
    secret = ("--set", "password=sesame")
    settings = ("--set", "name=first", *secret)
    assert states(run(*settings, "--dry-run")) == ["done", "planned", "planned", "planned"]
    assert run(*settings)["error"]["code"] == "not-confirmed"
    assert (snapshots(), list(file.parent.iterdir())) == ([], [file])

    argv = [sys.executable, "-m", "dwd", "runbook", "run", "mine", "--yes", f"--data={volume.data}", *settings]
    with subprocess.Popen(argv, env=environment()) as process:
        try:
            wait_until(lambda: (report := latest()) and states(report)[2] == "running", "the third step runs")
            assert run(*settings, "--yes")["error"]["code"] == "data-busy"
        finally:
            process.kill()
    wait_until(lambda: latest()["state"] == "interrupted", "the run has ended")

    assert "needs --set password" in run("--resume", "--yes")["error"]["message"]
    assert "another value of name" in run("--resume", "--yes", "--set", "name=other", *secret)["error"]["message"]
    file.write_text(_RUNBOOK.replace("5m", "6m"))
    assert "has changed" in run("--resume", "--yes", *secret)["error"]["message"]
    file.write_text(_RUNBOOK)
    volume.request("snapshot create", "sesame")
    report = run("--resume", "--yes", *secret)  # repeating the second step would fail
    assert (report["id"], report["state"], report["resumed"], snapshots()) == ("1", "succeeded", 1, ["sesame"])
    assert "sesame" not in (file.parent / "history/1.json").read_text()
    assert run("--resume")["error"]["code"] == "nothing-to-do"


@pytest.mark.long
def test_site_loss_resumes_after_a_failure_in_a_directory_without_a_volume(volume, tmp_path):
    def run(*arguments):
        done = dwd("runbook", "run", "site-loss", "--data", data, "--json", *arguments, check=False)
        return done.returncode, json.loads(done.stdout)

    data, target = tmp_path / "new", tmp_path / "my $backups; here"
    status, report = run("--set", f"target={target}")
    assert (status, report["state"]) == (1, "failed")
    assert "step 1 (find the backups)" in report["problems"][0]
    volume.request("backup create", target)
    try:
        assert run("--resume")[1]["state"] == "succeeded"
        assert "step 2" in run("--set", f"target={target}")[1]["problems"][0]
    finally:
        dwd("stop", "--data", data)
