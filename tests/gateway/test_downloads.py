"""Large downloads are read by maps."""

import os

import pytest

from dwd.model.units import MIB
from tests.cluster.remote_mounts import counters
from tests.gateway.harness import url_of
from tests.mount.volume import durably, wait_until
from tests.unit.fixtures.storage_node import flip

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def mapped_bytes(site):
    return sum(counters([site.volume], "dwfs_direct_read_bytes_total"))


def test_objects_ranges_and_snapshots_are_read_by_maps(site, home_dir):
    durably(home_dir / "file", old := os.urandom(9 * MIB + 1))
    site.volume.request("snapshot create", "old")
    durably(home_dir / "file", new := old[::-1])
    s3, url, before = site.gateway.s3(site.alice), url_of(f"{home_dir.name}/file"), mapped_bytes(site)
    assert s3.get_object(Bucket=home_dir.name, Key="file")["Body"].read() == new
    assert s3.get_object(Bucket=home_dir.name, Key="file", Range="bytes=12345-")["Body"].read() == new[12345:]
    assert site.gateway.request(site.alice, "GET", url).body == new
    assert site.gateway.request(site.alice, "GET", f"{url}?snapshot=old").body == old
    wait_until(lambda: mapped_bytes(site) - before > 3 * len(new), "all four have used maps")


def test_a_download_bypasses_a_damaged_shard(site, home_dir):
    others = set(site.volume.data.rglob("shards/*/*.0"))
    durably(home_dir / "file", content := os.urandom(3 * MIB))
    shard = max(set(site.volume.data.rglob("shards/*/*.0")) - others, key=os.path.getsize)
    intact = shard.read_bytes()
    flip(shard)
    assert site.gateway.request(site.alice, "GET", url_of(f"{home_dir.name}/file")).body == content
    wait_until(lambda: shard.exists() and shard.read_bytes() == intact, "the repair")
