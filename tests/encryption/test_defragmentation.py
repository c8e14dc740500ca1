"""Defragmentation through real mounts: on each kind of storage, across a kill, in a cluster and with regions."""

import os
import random
from pathlib import Path

import pytest

from tests.mount.volume import wait_until
from tests.regions.sites import wait_until_same

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_PAGE = 4096
_SIZE = 4 << 20


def _fragment(path: Path, size: int = _SIZE) -> bytes:
    rng = random.Random(1)
    content = bytearray(rng.randbytes(size))
    with path.open("wb", buffering=0) as file:
        file.write(content)
        for count, offset in enumerate(rng.sample(range(0, size, _PAGE), size // _PAGE // 3)):
            if not count % 50:
                os.fsync(file.fileno())
            content[offset : offset + _PAGE] = page = rng.randbytes(_PAGE)
            os.pwrite(file.fileno(), page, offset)
        os.fsync(file.fileno())
    return bytes(content)


def _read_cold(path: Path) -> bytes:
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return file.read()


def _wait_for_extents(node, extents_max: int) -> None:
    def is_done() -> bool:
        where = node.request("where", "/file")
        return not where["inline"] and 0 < sum(row["extents"] for row in where["segments"]) <= extents_max

    wait_until(is_done, "the file is rewritten", 60)


def _check_rewrite(volume, *options) -> None:
    path = volume.mount(*options) / "file"
    content, before = _fragment(path), path.stat()
    assert _read_cold(path) == content
    _wait_for_extents(volume, 1)
    assert _read_cold(path) == content
    assert (path.stat().st_mtime_ns, path.stat().st_ctime_ns) == (before.st_mtime_ns, before.st_ctime_ns)
    assert volume.request("statistics")["values"]["defragmentation.bytes_rewritten"] == _SIZE
    volume.assert_fsck_clean()


def test_an_encrypted_file_is_rewritten_and_its_old_shards_are_removed(volumes, key):
    volume = volumes()
    _check_rewrite(volume, "--key-file", key)
    wait_until(lambda: len(list(volume.data.glob("bricks/*/shards/*/*"))) == 6, "only one segment is left")


@pytest.mark.long
def test_a_file_in_a_bucket_is_rewritten(volumes, url):
    _check_rewrite(volumes(), "--brick", url)


@pytest.mark.long
def test_a_rewrite_resumes_after_the_daemon_is_killed(volumes):
    volume = volumes()
    path = volume.mount() / "file"
    content = _fragment(path, 12 * _SIZE)
    volume.request("heal set", "--rate", "8M")
    wait_until(lambda: volume.request("statistics")["values"]["defragmentation.bytes_rewritten"], "the rewrite begins")
    volume.wait_for_another_daemon(volume.kill_daemon())
    assert _read_cold(path) == content
    _wait_for_extents(volume, 12)
    assert volume.request("statistics")["values"]["defragmentation.bytes_rewritten"]
    assert _read_cold(path) == content
    volume.assert_fsck_clean()


@pytest.mark.long
def test_the_leader_rewrites_a_file_written_through_a_follower(clusters):
    cluster = clusters()
    first, second = cluster.machine(), cluster.machine()
    first.init()
    first.serve()
    second.join(first.token())
    second.serve()
    path = second.mount() / "file"
    content = _fragment(path)
    _wait_for_extents(first, 1)
    assert _read_cold(path) == content


@pytest.mark.long
def test_each_region_rewrites_its_own_copy(sites):
    primary, replica = sites("primary"), sites("replica")
    replica.enter(primary)
    paths = [site.mount() for site in (primary, replica)]
    content = _fragment(paths[0] / "file")
    wait_until_same(*paths)
    for site, path in zip((primary, replica), paths, strict=True):
        _wait_for_extents(site, 1)
        assert _read_cold(path / "file") == content
