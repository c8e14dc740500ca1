"""The metrics of a real volume: leases, mount caches, erasure coding and log syncs."""

import os
from collections.abc import Callable

import pytest

from tests.harness.time_limits import time_limit
from tests.mount.bricks import brick, destroy_brick
from tests.mount.volume import Volume, wait_until

pytestmark = pytest.mark.mount

_PAGE = 4096


def _metrics(volume: Volume) -> dict[str, float]:
    """Return the value or sample count of each series, keyed by its metric and label values."""
    series = volume.request("metrics show")["series"]
    return {" ".join((row["metric"], *row["labels"].values())): row["value"] or sum(row["counts"]) for row in series}


def test_counters_increase_when_their_events_occur(volumes: Callable[[], Volume]) -> None:
    volume = volumes()
    volume.data.mkdir(exist_ok=True)
    (volume.data / "dwd.toml").write_text("metrics_interval_s = 0.5\n")
    volume.announce("brick")
    file = volume.mount("--bricks", "6") / "file"
    file.write_bytes(os.urandom(1 << 20))
    volume.remount()
    before = _metrics(volume)
    assert (before["dwfs_lease_recalls_total"], before["dwfs_segment_decoding_seconds_total"]) == (0, 0)
    assert before["dwfs_segment_encoding_seconds_total"] > 0
    assert before["dwfs_wal_sync_duration_seconds"] > 0

    destroy_brick(brick(volume, 1))
    destroy_brick(brick(volume, 2))
    descriptor = os.open(file, os.O_RDONLY)
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)
    for at in range(0, 1 << 20, 8 * _PAGE):  # two pages of each 64 KiB block
        os.pread(descriptor, _PAGE, at)
    os.close(descriptor)
    volume.mount(at="second")

    def unchanged() -> list[str]:
        now = _metrics(volume)
        expected = (
            *("dwfs_lease_recalls_total", "dwfs_segment_decoding_seconds_total"),
            *("dwfs_mount_cache_lookups_total blocks hit", "dwfs_mount_cache_lookups_total blocks miss"),
            *("dwfs_mount_cache_lookups_total inodes hit", "dwfs_mount_cache_lookups_total inodes miss"),
        )
        return [name for name in expected if now[name] <= before[name]]

    wait_until(lambda: not unchanged(), "every counter has increased", time_limit(20))
