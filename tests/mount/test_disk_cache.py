"""Two mounts that keep what they read in one folder: it answers their reads, and never with a wrong byte."""

import os
import shutil
import stat
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from dwd.model.units import MIB
from tests.mount.volume import Volume, wait_until

pytestmark = pytest.mark.mount

_SIZE: Final = 4 * MIB
_LENGTH: Final = MIB + 12_345


@pytest.fixture(scope="module")
def cached(unmounted: Volume) -> Iterator[Volume]:
    """Nothing is kept in memory, and no access time makes another revision."""
    unmounted.data.mkdir()
    (unmounted.data / "dwd.toml").write_text("metrics_interval_s = 0.5\n")
    folder = unmounted.root / "cache"
    unmounted.mount("-o", "noatime", "--cache-memory", "0", "--cache-dir", str(folder), "--cache-size", "4M")
    unmounted.mount("-o", f"noatime,sync,cache_memory=0,cache_dir={folder},cache_size=4M", at="second")
    yield unmounted
    assert not unmounted.complaints()


def _cache_file(volume: Volume, mount: int = 0) -> Path:
    """It has no other name."""
    links = Path(f"/proc/{volume.mounts[mount].pid}/fd").iterdir()
    (found,) = (link for link in links if os.path.realpath(link).startswith(f"{volume.root}/cache/"))
    return found


def _read(path: Path) -> bytes:
    """Not from the kernel's pages."""
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return file.read()


def _kept(volume: Volume, name: str, mount: int = 0) -> tuple[Path, bytes]:
    """A new file, all of which a mount has in its cache."""
    content, path = os.urandom(_LENGTH), volume.mounts[mount].path / name
    (volume.mounts[1].path / name).write_bytes(content)

    wait_until(partial(_needs_no_bricks, volume, path, content), "it is on the disk", 20)
    assert content[:16] not in _cache_file(volume, mount).read_bytes()
    return path, content


def _needs_no_bricks(volume: Volume, path: Path, content: bytes) -> bool:
    """By what the daemon has read of files, which counts no socket."""

    def read_by_daemon() -> int:
        return int(Path(f"/proc/{volume.daemon()}/io").read_text(encoding="ascii").split()[1])

    before = read_by_daemon()
    assert _read(path) == content
    return read_by_daemon() - before < 4096


def _disk_hits(volume: Volume) -> float:
    series = volume.ask("metrics show")["series"]
    (hits,) = (one["value"] for one in series if one["labels"] == {"cache": "disk", "result": "hit"})
    return float(hits)


def test_what_was_read_is_read_again_without_the_daemons_bytes(cached: Volume) -> None:
    """By each of the two, from a file of its own that no other user may open."""
    for mount in (0, 1):
        path, content = _kept(cached, f"again{mount}", mount)
        wait_until(partial(_needs_no_bricks, cached, path, content), "it is a hit", 20)
        assert stat.S_IMODE(_cache_file(cached, mount).stat().st_mode) == 0o600
    assert stat.S_IMODE((cached.root / "cache").stat().st_mode) == 0o700
    wait_until(lambda: _disk_hits(cached) > 0, "hits are in the figures", 20)


def test_what_another_mount_wrote_is_read(cached: Volume) -> None:
    """Although length and time are as they were."""
    path, content = _kept(cached, "changed")
    other, was = cached.mounts[1].path / path.name, path.stat()
    with other.open("r+b") as file:
        file.write(b"new")
    os.utime(other, ns=(was.st_atime_ns, was.st_mtime_ns))
    assert _read(path) == b"new" + content[3:]


@pytest.mark.parametrize("damage", ["flipped", "cut"])
def test_damage_is_a_miss(cached: Volume, damage: str) -> None:
    """And the bytes are kept anew."""
    path, content = _kept(cached, damage)
    there = bytearray(_cache_file(cached).read_bytes())
    for at in range(1000, len(there), 50_000):
        there[at] ^= 1
    _cache_file(cached).write_bytes(there if damage == "flipped" else b"")
    assert not _needs_no_bricks(cached, path, content)
    wait_until(partial(_needs_no_bricks, cached, path, content), "it is a hit again", 20)


def test_the_budget_is_held(cached: Volume) -> None:
    """The oldest bytes go."""
    files = [_kept(cached, f"many{number}") for number in range(6)]
    held = _cache_file(cached).stat()
    assert _SIZE - MIB < held.st_size <= _SIZE
    assert not _needs_no_bricks(cached, *files[0])


def test_the_folder_may_be_deleted(cached: Volume) -> None:
    """The mount does not even notice."""
    shutil.rmtree(cached.root / "cache")
    wait_until(partial(_needs_no_bricks, cached, *_kept(cached, "deleted")), "it is a hit", 20)
