"""Two mounts with disk caches in one directory. The cache serves their reads and never returns wrong data."""

import os
import shutil
import stat
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from dwd.model.units import MIB
from tests.harness.time_limits import time_limit
from tests.mount.volume import Volume, wait_until

pytestmark = pytest.mark.mount

_SIZE: Final = 4 * MIB
_LENGTH: Final = MIB + 12_345


@pytest.fixture(scope="module")
def cached(unmounted: Volume) -> Iterator[Volume]:
    """Two mounts with no memory cache, and with noatime so that reads create no new revisions."""
    unmounted.data.mkdir()
    (unmounted.data / "dwd.toml").write_text("metrics_interval_s = 0.5\n")
    directory = unmounted.root / "cache"
    unmounted.mount("-o", "noatime", "--cache-memory", "0", "--cache-dir", str(directory), "--cache-size", "4M")
    unmounted.mount("-o", f"noatime,sync,cache_memory=0,cache_dir={directory},cache_size=4M", at="second")
    yield unmounted
    assert not unmounted.complaints()


def _cache_file(volume: Volume, mount: int = 0) -> Path:
    """Return the /proc path of a mount's cache file."""
    links = Path(f"/proc/{volume.mounts[mount].pid}/fd").iterdir()
    found, *_ = (link for link in links if os.path.realpath(link).startswith(f"{volume.root}/cache/"))
    return found


def _read(path: Path) -> bytes:
    """Read a file, bypassing the page cache."""
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return file.read()


def _make_cached_file(volume: Volume, name: str, mount: int = 0) -> tuple[Path, bytes]:
    """Create a file, and wait until a mount has all of it in its disk cache."""
    content, path = os.urandom(_LENGTH), volume.mounts[mount].path / name
    (volume.mounts[1].path / name).write_bytes(content)

    wait_until(partial(_is_cache_hit, volume, path, content), "the file is in the disk cache", time_limit(20))
    assert content[:16] not in _cache_file(volume, mount).read_bytes()
    return path, content


def _is_cache_hit(volume: Volume, path: Path, content: bytes) -> bool:
    """Return whether a read leaves the daemon's count of file bytes read unchanged. The count excludes sockets."""

    def read_by_daemon() -> int:
        return int(Path(f"/proc/{volume.daemon()}/io").read_text(encoding="ascii").split()[1])

    before = read_by_daemon()
    assert _read(path) == content
    return read_by_daemon() - before < 4096


def _disk_hits(volume: Volume) -> float:
    series = volume.request("metrics show")["series"]
    (hits,) = (row["value"] for row in series if row["labels"] == {"cache": "disk", "result": "hit"})
    return float(hits)


def test_a_repeated_read_is_served_from_the_disk_cache(cached: Volume) -> None:
    """Each mount has its own cache file, which no other user can open."""
    for mount in (0, 1):
        path, content = _make_cached_file(cached, f"again{mount}", mount)
        wait_until(partial(_is_cache_hit, cached, path, content), "it is a hit", time_limit(20))
        assert stat.S_IMODE(_cache_file(cached, mount).stat().st_mode) == 0o600
    assert stat.S_IMODE((cached.root / "cache").stat().st_mode) == 0o700
    wait_until(lambda: _disk_hits(cached) > 0, "the metrics count the hits", time_limit(20))


def test_a_write_by_another_mount_invalidates_the_cache(cached: Volume) -> None:
    """The size and mtime of the file are unchanged."""
    path, content = _make_cached_file(cached, "changed")
    other, before = cached.mounts[1].path / path.name, path.stat()
    with other.open("r+b") as file:
        file.write(b"new")
    os.utime(other, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert _read(path) == b"new" + content[3:]


@pytest.mark.parametrize("damage", ["flipped", "cut"])
def test_a_corrupt_cache_entry_is_a_miss_and_is_cached_again(cached: Volume, damage: str) -> None:
    path, content = _make_cached_file(cached, damage)
    raw = bytearray(_cache_file(cached).read_bytes())
    for at in range(1000, len(raw), 50_000):
        raw[at] ^= 1
    _cache_file(cached).write_bytes(raw if damage == "flipped" else b"")
    assert not _is_cache_hit(cached, path, content)
    wait_until(partial(_is_cache_hit, cached, path, content), "it is a hit again", time_limit(20))


def test_the_cache_evicts_the_oldest_data_to_stay_within_its_size(cached: Volume) -> None:
    files = [_make_cached_file(cached, f"many{number}") for number in range(6)]
    cache_stat = _cache_file(cached).stat()
    assert _SIZE - MIB < cache_stat.st_size <= _SIZE
    assert not _is_cache_hit(cached, *files[0])


def test_caching_continues_after_the_cache_directory_is_deleted(cached: Volume) -> None:
    shutil.rmtree(cached.root / "cache")
    wait_until(partial(_is_cache_hit, cached, *_make_cached_file(cached, "deleted")), "it is a hit", time_limit(20))
