"""One volume with two regions, encryption, HIPAA, a quota, hourly snapshots, a legal hold and an audited mount."""

import errno
import os
import shutil

import pytest

from tests.cluster.remote_mounts import mount  # noqa: F401  fixture
from tests.gateway.harness import add_user
from tests.mount.sparse_cases import assert_errno
from tests.mount.volume import durably, dwd, umount, wait_until
from tests.recovery.security_settings import new_key, profiles
from tests.regions.features import RECORD, wait_until_counted

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def test_the_hold_binds_root_and_the_same_user_reads_after_the_primary_is_destroyed(sites, mount, tmp_path):  # noqa: F811
    east, west = both = [sites(name, options=(new_key(tmp_path / f"{name}.key"),)) for name in ("east", "west")]
    west.enter(east)
    for site in both:
        site.request("user replication enable")
        dwd("schedule", "add", "hourly", "--every", "1h", "--data", site.data, "--", "snapshot", "create", "--keep=24")
    east.request("audit set", "--retention-days=2190", "--yes")
    east.request("compliance enable", "hipaa", "--yes")
    add_user(east.data, "operator", 0)
    east.request("compliance grant", "operator", "--reason=setup")
    (east.mount() / "ward").mkdir()
    os.chown(east.path / "ward", 1000, 1000)
    east.request("quota set", "/ward", "--inodes", "2")
    token = add_user(east.data, "nurse", 1000, "--role=mount", "--path=/ward", "--squash").token
    east.request("compliance grant", "nurse", "--reason=care")
    durably((ward := mount(east.address, "--token", token).path) / "chart", RECORD)
    east.request("retention hold", "/ward/chart", "--name", "case")

    umount(ward)
    east.unmount()
    east.kill()
    for directory in (east.data, *east.bricks):
        shutil.rmtree(directory)
    west.request("region promote", "--force")

    wait_until_counted(west, 1)
    ward = mount(west.address, "--token", token).path
    assert (ward / "chart").read_bytes() == RECORD
    assert "/ward/chart" in str(west.request("audit ls", "--user", "nurse"))
    assert_errno(errno.EPERM, os.unlink, west.mount() / "ward/chart")
    assert_errno(errno.EPERM, os.truncate, west.path / "ward/chart", 0)
    durably(ward / "second")
    assert_errno(errno.EDQUOT, os.mkdir, ward / "third")
    snapshots = west.request("snapshot ls")["snapshots"]
    west.request("schedule run", "hourly", check=False)
    wait_until(lambda: west.request("snapshot ls")["snapshots"] != snapshots, "the schedule takes a snapshot")
    assert profiles(west) == {"hipaa"}
    assert west.request("fsck")["findings_total"] == 0
