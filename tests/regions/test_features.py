"""Snapshots, retention, quotas, file operations and buckets in a volume with regions."""

import errno
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from dwd.model.units import MIB
from tests.cluster.conftest import clusters  # noqa: F401  fixture
from tests.external.conftest import proxy, s3  # noqa: F401  fixtures
from tests.harness.external import new_prefix
from tests.harness.s3_proxy import s3_error
from tests.mount.sparse_cases import PUNCH, assert_errno, fallocate, link_descriptor
from tests.mount.volume import durably, dwd, run, wait_until
from tests.regions import short_outbox
from tests.regions.features import RECORD, wait_until_counted
from tests.regions.sites import wait_until_same

# ruff: noqa: F811 - the imported fixtures
pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def enable_features(site):
    for name in ("records", "team"):
        (site.path / name).mkdir()
        durably(site.path / name / "file", RECORD)
    site.request("retention hold", "/records/file", "--name", "case", "--reason", "litigation")
    site.request("quota set", "/team", "--inodes", "2")
    site.request("snapshot create", "first")


def assert_enforced(site):
    assert_errno(errno.EPERM, os.unlink, site.path / "records/file")
    assert_errno(errno.EPERM, os.rename, site.path / "records", site.path / "moved")
    assert (site.path / "records/file").read_bytes() == RECORD
    assert [hold["reason"] for hold in site.request("retention show")["holds"]] == ["litigation"]
    wait_until_counted(site, 1)
    durably(site.path / "team/second")
    assert_errno(errno.EDQUOT, os.mkdir, site.path / "team/third")
    assert site.request("fsck")["findings_total"] == 0


@pytest.mark.parametrize(("region_is_first", "is_forced"), [(True, True), (False, False)])
def test_features_enabled_in_either_order_survive_a_promotion(sites, region_is_first, is_forced):
    east, west = sites("east"), sites("west")
    east.mount()
    if region_is_first:
        west.enter(east)
    enable_features(east)
    if not region_is_first:
        west.enter(east)
    wait_until_same(east.path, west.mount())
    wait_until_counted(west, 1)
    dwd("schedule", "add", "hourly", "--every", "1h", "--data", west.data, "--", "snapshot", "create", "--expire", "1d")
    wait_until(lambda: west.request("snapshot ls")["snapshots"], "the job has run")
    assert "east is its primary" in str(west.request("quota rm", "/team", check=False))
    assert "east is its primary" in str(west.request("retention release", "/", "--name", "case", "--yes", check=False))
    if is_forced:
        east.unmount()
        east.kill()
    west.request("region promote", *(["--force"] if is_forced else []))
    durably(west.path / "team/file", b"overwritten")
    west.request(
        "snapshot restore", west.request("snapshot ls")["snapshots"][0]["name"], "/team/file", "--to", "/restored"
    )
    assert (west.path / "restored").read_bytes() == RECORD
    assert_enforced(west)


def test_features_survive_an_outbox_overflow(sites):
    east, west = sites("east", module=short_outbox.__name__), sites("west")
    west.enter(east)
    east.mount()
    enable_features(east)
    wait_until_counted(west, 1)
    west.request("snapshot create", "replica")
    west.stop()
    with os.fdopen(os.open(east.path, os.O_TMPFILE | os.O_RDWR), "wb", buffering=0) as unnamed:
        unnamed.write(RECORD)
        fallocate(unnamed.fileno(), PUNCH, 5, 5)
        for number in range(2 * short_outbox.ROWS):
            durably(east.path / "team/file", b"%d" % number)
        west.serve()
        wait_until_same(east.path, west.mount())
        link_descriptor(unnamed.fileno(), east.path / "linked")
    wait_until_same(east.path, west.path)
    assert "no longer reaches back" in west.log
    west.request("region promote")
    assert_enforced(west)
    west.unmount()
    assert (west.mount("-o", "snapshot=replica") / "team/file").read_bytes() == RECORD


def test_an_unconfirmed_seal_is_not_acknowledged_and_is_exported_before_it_is_lost(two):
    east, west = two
    durably(east.mount() / "file", RECORD)
    wait_until_same(east.path, west.mount())
    for site in two:
        site.wire.sever()
    with ThreadPoolExecutor() as pool:
        hold = pool.submit(east.request, "retention hold", "/file", check=False)
        wait_until(lambda: east.request("retention show")["sealed_files"], "the primary has sealed the file")
        west.request("region promote", "--force")
        (west.path / "file").unlink()
        for site in two:
            site.wire.repair()
        assert "has not confirmed" in hold.result()["error"]["message"]
    wait_until(lambda: not east.request("retention show")["sealed_files"], "the resync has removed the file")
    assert [path.read_bytes() for path in east.data.glob("unshipped/*/file")] == [RECORD]
    assert "sealed file export" in str(east.request("audit ls"))


def test_the_primary_ends_a_period_in_all_realms_and_regions(two):
    east, west = two
    (east.mount() / "outer/inner").mkdir(parents=True)
    east.request("geo level", "/outer/inner", "quorum")
    for name in ("outer/file", "outer/inner/file"):
        durably(east.path / name)
    assert east.request("retention set", "/outer", "--for", "2s", "--yes")["files"] == 2
    east.request("retention hold", "/outer/inner/file")
    wait_until(lambda: not west.request("retention show")["retained"], "the periods have ended")
    assert west.request("retention show")["sealed_files"] == 1
    east.request("region remove", west.name, "--force", "--yes")
    assert_errno(errno.EPERM, os.rename, east.path / "outer", east.path / "moved")
    assert [site.request("fsck")["findings_total"] for site in two] == [0, 0]


def test_forwarded_changes_keep_the_quota_and_may_allocate(two):
    east, west = two
    east.mount()
    enable_features(east)
    east.request("geo writes", "/", "forward")
    durably(east.path / "marker")
    wait_until_same(east.path, west.mount())
    run("fallocate", "-l", "5", west.path / "marker")
    assert (east.path / "marker").stat().st_size == 5
    assert_enforced(west)


def test_a_bucket_outage_only_delays_replication(proxy, clusters):
    cluster = clusters()
    east, west = cluster.machine(), cluster.machine()
    urls = [new_prefix(), new_prefix()]
    for node, url in zip(cluster.machines, urls, strict=True):
        dwd(
            "init",
            "--data",
            node.data,
            "--name",
            node.name,
            "--region",
            node.name,
            "--listen",
            node.address,
            "--brick",
            url,
        )
        node.serve()
    west.request("region add", "--token", east.request("region token create")["token"])
    durably(east.mount() / "first", RECORD)
    wait_until_same(east.path, west.mount())
    for url in urls:
        west.request("region pause", east.name)
        for _ in range(2):  # the first version is garbage before it is shipped
            durably(east.path / "file", os.urandom(MIB))
        for cached in list(east.data.glob("cache/*")):
            cached.unlink()
        failed, prefix = [], url.rstrip("/").rpartition("/")[2]

        def fail(request, failed=failed, prefix=prefix):
            return failed.append(request) or s3_error(403, "AccessDenied") if prefix in request.path else None

        proxy.fault = fail
        west.request("region resume", east.name)
        wait_until(lambda failed=failed: len(failed) > 1, "replication has met the outage")
        proxy.fault = lambda _: None
        wait_until_same(east.path, west.path, 90)
    assert "no longer exists" not in east.log
    assert west.request("fsck")["findings_total"] == 0
