"""A volume whose only brick is a bucket."""

import os
import shutil

import pytest

from tests.harness.external import keys_below
from tests.mount.native_reads import native_share, uncached, until_native
from tests.mount.volume import durably, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def test_files_are_stored_in_the_bucket(url, volumes):
    volume, data = volumes(), os.urandom(20 << 20)
    (volume.mount("--brick", url) / "f").write_bytes(data)
    volume.unmount()
    volume.stop_daemon()
    assert len(keys_below(url, "shards/")) >= 3
    assert not (volume.data / "bricks").exists()
    assert (volume.mount() / "f").read_bytes() == data
    volume.assert_fsck_clean()


def test_hits_in_the_bucket_cache_are_answered_in_c_and_a_miss_goes_to_the_bucket(url, volumes):
    volume, data = volumes(), os.urandom(20 << 20)
    durably(volume.mount("--brick", url) / "f", data)
    assert (volume.remount() / "f").read_bytes() == data
    cache = volume.data / "cache"
    wait_until(lambda: sum(path.stat().st_blocks * 512 for path in cache.glob("*")) >= len(data), "all is cached")
    assert native_share(volume.path, "f", data) >= 0.95
    with uncached(volume.path / "f") as pread:
        until_native(volume.path, pread)
        shutil.rmtree(cache)
        assert pread(0, 1 << 20) == data[: 1 << 20]
