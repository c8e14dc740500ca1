"""Drills of a region failover, a takeover and a recovery from the bucket, on copies of a regulated volume."""

import json
import os
import subprocess
import sys

import pytest

from dwd.operations.backup.io.scratch_storage import ScratchStorage, remove_recorded
from tests.external.databases import database, options, postgres  # noqa: F401  fixtures
from tests.gateway.harness import add_user
from tests.harness.external import keys_below
from tests.harness.postgres import PASSWORD, query
from tests.harness.s3_server import BUCKET
from tests.mount.volume import durably, dwd, environment, wait_until
from tests.recovery.commands import drill, scratch  # noqa: F401  fixture
from tests.recovery.security_settings import new_key
from tests.regions.conftest import sites, two  # noqa: F401  fixtures

# ruff: noqa: F811 - the imported fixtures
pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]

_SIZE = 1 << 20


@pytest.fixture
def clinic(options, volumes, tmp_path):
    """An encrypted HIPAA volume in a bucket and PostgreSQL, with a full quota, a legal hold and a snapshot."""
    volume, key = volumes(), new_key(tmp_path / "key")
    volume.request("serve", "--background", *options, key)
    volume.request("audit set", "--retention-days=2190", "--yes")
    volume.request("compliance enable", "hipaa", "--yes")
    add_user(volume.data, "operator", os.getuid())
    volume.request("compliance grant", "operator", "--reason=setup")
    (volume.mount() / "ward").mkdir()
    durably(volume.path / "ward/chart", os.urandom(_SIZE))
    volume.request("snapshot create", "before")
    durably(volume.path / "ward/chart", os.urandom(_SIZE))
    volume.request("quota set", "/", "--inodes", "2", "--bytes", "1M")
    volume.request("retention hold", "/", "--name", "case")
    return volume


def stored(database):
    """Return the owners and logs in the database, and the objects of drills."""
    return (
        query(database, "SELECT volume, brick, token FROM dwfs_volumes"),
        query(database, "SELECT DISTINCT volume FROM dwfs_log"),
        [key for key in keys_below(f"s3://{BUCKET}") if "dwd-drill-" in key],
    )


@pytest.mark.parametrize(
    ("scenario", "risks"),
    [("region", ["no other region"]), ("takeover", ["no standby"]), ("bucket", [])],
)
def test_a_scheduled_drill_recovers_a_copy_and_leaves_the_volume_alone(clinic, database, scratch, scenario, risks):
    before, daemon = stored(database), clinic.daemon()
    command = ("drill", "run", scenario, "--rpo=1h", "--scratch", scratch)
    dwd("schedule", "add", "drill", "--data", clinic.data, "--every", "1d", "--", *command)
    wait_until(lambda: clinic.request("schedule history", "drill")["runs"], "the drill has run", 120)
    report = clinic.request("drill report", scenario, check=False)
    assert (report["problems"], report["outcome"]) == ([], "scratch-only" if risks else "passed")
    assert all(part in risk for part, risk in zip(risks, report["volume_risks"], strict=True))
    assert (report["validation"]["valid"], report["validation"]["data_bytes"]) == (True, _SIZE)
    assert report["writes_acknowledged"] - report["writes_lost"] >= 10
    assert report["rto_seconds"] > 0
    if scenario == "bucket":
        assert report["writes_lost"] > 0
        assert report["rpo_seconds"] >= report["volume_rpo_seconds"] > 0
    if scenario == "takeover":
        assert (report["writes_lost"], report["rpo_seconds"]) == (0, 0)
    assert PASSWORD not in json.dumps(report)
    series = clinic.request("metrics show")["series"]
    assert {row["metric"]: row["value"] for row in series if row["labels"].get("scenario") == scenario} == {
        f"dwfs_drill_{name}": report[name] for name in ("rpo_seconds", "rto_seconds")
    }
    assert f"{scenario} drill" in {row["subject"] for row in clinic.request("top")["data_protection"]}
    clinic.request("quota rm", "/")
    durably(clinic.path / "after", os.urandom(_SIZE))
    assert (stored(database), clinic.daemon()) == (before, daemon)
    clinic.assert_fsck_clean()


def test_the_storage_of_the_real_volume_is_neither_used_nor_removed(options, url, database, volumes, scratch):
    volume = volumes()
    volume.request("serve", "--background", *options)
    before = stored(database)
    for arguments, cause in (
        (("bucket", f"--bucket={url}/below"), "inside"),
        (("bucket", "--bucket=/directory"), "s3://BUCKET/PREFIX"),
        (("takeover", f"--database={database}"), "password"),
        (("takeover", "--database=embedded"), "--database must"),
        (("region", f"--bucket={url}"), "applies only"),
    ):
        message = volume.request("drill run", *arguments, "--scratch", scratch, check=False)["error"]["message"]
        assert (cause in message, PASSWORD in message) == (True, False), message
    for prefix in (url, f"s3://{BUCKET}/dwd-drill-0123456789ab"):
        ScratchStorage(prefix, "").record(volume.data, bytes.fromhex(volume.request("status")["volume"]))
        assert len(list(remove_recorded(volume.data))) == 1
    assert stored(database) == before
    assert "superblock" in keys_below(url)


def test_an_interrupted_drill_removes_its_storage_and_that_of_a_killed_drill(clinic, database, scratch):
    before = stored(database)
    arguments = ["drill", "run", "takeover", "--json", f"--data={clinic.data}", f"--scratch={scratch}"]
    for count, stop in ((2, subprocess.Popen.kill), (3, subprocess.Popen.terminate)):
        with subprocess.Popen([sys.executable, "-m", "dwd", *arguments], env=environment()) as process:
            wait_until(lambda count=count: len(stored(database)[0]) == count, "the copy is registered", 90)
            stop(process)
    assert clinic.request("drill report", check=False)["problems"] == ["the drill was interrupted"]
    assert stored(database) == before


def test_the_region_drill_passes_for_a_replicated_volume(two, scratch):
    primary, _ = two
    durably(primary.mount() / "file", os.urandom(_SIZE))
    wait_until(lambda: primary.rows()["away"].state == "active", "the replica is active")
    report = drill(primary, scratch, "region", "--strict")
    assert (report["problems"], report["outcome"]) == ([], "passed")
    assert report["rpo_seconds"] >= report["volume_rpo_seconds"]
    assert (set(primary.rows()), primary.request("geo ls")["realms"][0]["home"]) == ({"home", "away"}, "home")


def test_a_volume_on_disks_can_rehearse_on_the_given_servers(url, database, volume, scratch, monkeypatch):
    (volume.path / "mirrored").mkdir()
    volume.request("protect", "/mirrored", "Replica3")
    durably(volume.path / "mirrored/file", os.urandom(20 * _SIZE))
    assert "--bucket" in volume.request("drill run", "bucket", check=False)["error"]["message"]
    monkeypatch.setenv("PGPASSWORD", PASSWORD)
    monkeypatch.setenv("DWFS_METADATA", database)  # the scratch daemons must ignore it
    report = drill(volume, scratch, "takeover", "--bucket", url, "--database", database.replace(f":{PASSWORD}", ""))
    assert (report["problems"], report["writes_lost"]) == ([], 0)
    assert "not in PostgreSQL" in report["volume_risks"][0]
    assert stored(database) == ([], [], [])
