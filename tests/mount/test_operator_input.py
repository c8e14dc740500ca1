"""Schedules, alert thresholds and keys as an operator gives them to a running, encrypted volume."""

import json
import time

import pytest

from dwd.cli.main import main
from tests.harness.s3_server import BUCKET, s3_server
from tests.mount.volume import dwd, dwfs, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]


@pytest.fixture(scope="module")
def node(unmounted):
    key = unmounted.root / "key"
    key.write_text("correct horse battery staple 12\n")
    key.chmod(0o644)
    unmounted.mount("--key-file", str(key))
    return unmounted


@pytest.fixture
def schedule(node, capsys):
    """Add a job that is not due during the test, and return the error message, if any."""

    def add(command, *options, name="job"):
        later = time.strftime("--at=%H:%M", time.gmtime(time.time() + 7200))
        main(
            [
                "schedule",
                "add",
                name,
                f"--data={node.data}",
                "--json",
                "--every=1d",
                later,
                "--replace",
                *options,
                "--",
                command,
            ]
        )
        return json.loads(capsys.readouterr().out).get("error", {}).get("message", "")

    return add


def test_a_target_is_checked_when_its_job_is_added(node, schedule):
    target = node.root / "my backups"
    for command, cause in {
        f"backup create '{target}/unmounted'": "does not exist",
        f"backup create {node.path}/backups": "on the volume itself",
        f"backup create {node.root}/key": "not a directory",
        f"backup verify '{target}'": "does not exist",
        f"drill run site --backup '{target}'": "does not exist",
        f"cve import {node.root}/all.zip": "does not exist",
        "runbook run nothing --yes": "no runbook",
        "retention set /nothing --for 1d --only-new --yes": "/nothing",
    }.items():
        assert cause in schedule(command), command
    assert "job" not in [row["name"] for row in node.request("schedule ls")["jobs"]]
    assert not schedule(f"backup create '{target}/unmounted'", "--no-check")
    assert not schedule(f"backup create '{target}'")
    assert not schedule(f"backup verify '{target}'", name="verify")  # the other job will create it
    assert not target.exists()


@pytest.mark.long
def test_a_bucket_is_checked_when_its_job_is_added(schedule, tmp_path, monkeypatch):
    with s3_server(tmp_path) as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        assert "no-such-bucket" in schedule("backup create s3://no-such-bucket/backups")
        assert not schedule(f"backup create s3://{BUCKET}/backups")


@pytest.mark.long
def test_a_percentage_of_the_capacity_raises_an_alert(node):
    for name, when in (("never", "> 101%"), ("always", "< 101%")):
        node.request("alert rule set", name, "--metric", "dwfs_volume_available_bytes", "--when", when)

    def firing():
        return {row["rule"] for row in node.request("alert ls", check=False)["alerts"]}

    wait_until(lambda: "always" in firing(), "the alert fires")
    assert "never" not in firing()


def test_each_start_warns_about_a_weak_key(node):
    path = node.path
    node.unmount()
    node.stop_daemon()
    texts = [dwd("serve", "--background", "--data", node.data).stderr, dwfs("mount", "--data", node.data, path).stderr]
    dwfs("umount", path)
    node.mount()
    for text in (*texts, (node.data / "dwd.log").read_text()):
        assert "readable by other users; run `chmod 600" in text
        assert "looks like a passphrase" in text
