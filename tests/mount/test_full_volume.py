"""A full volume returns only ENOSPC, keeps its data intact, and regains space when files are removed."""

import errno
import hashlib
import io
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from dwd.model.limits import SEGMENT_BYTES_MAX
from tests.harness.sizes import LONG, size
from tests.mount.volume import Volume, durably, run, wait_until

pytestmark = [
    pytest.mark.mount,
    pytest.mark.slow,
    pytest.mark.skipif(os.getuid() != 0, reason="mounting a tmpfs requires root"),
]

MIB = 1 << 20


@pytest.fixture(name="small", params=[512])
def mount_small(request: pytest.FixtureRequest, volumes: Callable[[], Volume]) -> Volume:
    """A volume whose data directory and bricks are on a small tmpfs, of 512 MiB by default."""
    volume = volumes()
    volume.data.mkdir()
    run("mount", "-t", "tmpfs", "-o", f"size={request.param}m,mode=700", "dwfs-test", volume.data)
    volume.devices.append(volume.data)
    volume.mount()
    return volume


def _available(volume: Volume) -> int:
    found = os.statvfs(volume.path)
    return found.f_bavail * found.f_frsize


def _stored(volume: Volume) -> int:
    """Return the number of segments that are live, or dead with shards not yet removed."""
    segments = volume.request("status")["segments"]
    return int(segments["live"] + segments["dead"])


def _fill(path: Path) -> tuple[str, int]:
    """Write until dd fails, and return its error output and the file's size."""
    done = run("dd", "if=/dev/urandom", f"of={path}", "bs=1M", "count=2000", "conv=fsync", check=False)
    assert done.returncode == 1
    return done.stderr, path.stat().st_size


def _write_all(file: io.FileIO, content: bytes) -> None:
    """Write all of `content`. POSIX allows a short write when the volume fills, and the next one gets ENOSPC."""
    left = memoryview(content)
    while left:
        left = left[file.write(left) :]


@pytest.mark.long
def test_a_full_volume_returns_enospc_and_recovers(small: Volume) -> None:
    """Existing data is intact, rm frees space, the volume can be filled again, and fsck is clean."""
    kept = os.urandom(20 * MIB)
    initial = _available(small)
    with (small.path / "kept").open("xb", buffering=0) as file:
        assert file.write(kept) == len(kept)
        os.fsync(file.fileno())
    used = small.request("status")["space"]["used"]
    assert used == len(kept), "fsynced data counts as used space"
    empty = _available(small)
    assert empty < initial - len(kept) + SEGMENT_BYTES_MAX, "the free space, which is measured in segments, shrinks"
    assert empty > 150 * MIB
    stderr, first = _fill(small.path / "large")
    assert "No space left on device" in stderr
    assert first > 0.8 * empty
    (small.root / "source").write_bytes(os.urandom(30 * MIB))
    copied = run("cp", small.root / "source", small.path / "copy", check=False)
    assert copied.returncode == 1
    assert "No space left on device" in copied.stderr
    assert (small.path / "kept").read_bytes() == kept
    assert (small.path / "large").stat().st_size == first
    assert len((small.path / "large").read_bytes()) == first, "every byte up to the reported size is readable"
    run("rm", small.path / "large", small.path / "copy")
    wait_until(lambda: _available(small) > 0.95 * empty, "the space is reclaimed")
    stderr, second = _fill(small.path / "again")
    assert "No space left on device" in stderr
    assert second > 0.8 * empty
    (small.path / "again").unlink()
    small.assert_fsck_clean()
    small.remount()
    assert (small.path / "kept").read_bytes() == kept
    small.assert_fsck_clean()


@pytest.mark.parametrize("small", [size(256, 512)], indirect=True)
def test_files_fsynced_before_enospc_are_intact(small: Volume) -> None:
    """They read back after a daemon kill and a remount."""
    digests: dict[str, bytes] = {}
    refused: set[int | None] = set()
    for number in range(400):
        content = os.urandom(2 * MIB + number)
        try:
            with (small.path / f"{number}").open("xb", buffering=0) as file:
                _write_all(file, content)
                os.fsync(file.fileno())
        except OSError as error:
            refused.add(error.errno)
            if len(digests) + 10 < number:
                break
        else:
            digests[f"{number}"] = hashlib.sha256(content).digest()
    assert refused == {errno.ENOSPC}
    assert len(digests) > size(30, 80)
    small.wait_for_another_daemon(small.kill_daemon())
    small.remount()
    for name, digest in digests.items():
        assert hashlib.sha256((small.path / name).read_bytes()).digest() == digest
    for name in os.listdir(small.path):
        (small.path / name).unlink()
    wait_until(lambda: _stored(small) == 0, "all segments are freed")
    (small.path / "new").write_bytes(b"fits")
    small.assert_fsck_clean()


@pytest.mark.long
@pytest.mark.parametrize("small", [160], indirect=True)
def test_filling_with_small_files_returns_enospc_and_recovers(small: Volume) -> None:
    """The earlier files are intact and can be removed."""
    refused: set[int | None] = set()
    empty = _available(small)
    if not LONG:  # leave less for the small files to fill
        durably(small.path / "ballast", os.urandom(_available(small) * 2 // 3))
    count = 0
    while not refused and count < 20_000:
        path = small.path / f"d{count // 500}" / f"{count}"
        content = b"%08d" % count * 2000
        try:
            path.parent.mkdir(exist_ok=True)
            with path.open("xb", buffering=0) as file:
                file.write(content)
                if count % 50 == 0:
                    os.fsync(file.fileno())
            count += 1
        except OSError as error:
            refused.add(error.errno)
    assert refused == {errno.ENOSPC}, f"after {count} files"
    assert count > size(300, 1000)
    for number in range(0, count - 200, 37):
        content = b"%08d" % number * 2000
        assert (small.path / f"d{number // 500}" / f"{number}").read_bytes() == content
    run("find", small.path, "-mindepth", "1", "-delete")
    assert os.listdir(small.path) == []
    wait_until(lambda: small.request("status")["segments"]["live"] == 0, "no file data is left")
    wait_until(lambda: _available(small) > empty // 2, "the garbage collector has freed the space")
    for number in range(200):
        (small.path / f"again{number}").write_bytes(b"x" * 16_000)
    small.assert_fsck_clean()


@pytest.mark.long
def test_the_trash_counts_as_free_space_and_gives_up_its_oldest_files(small):
    small.request("trash set", "--days", "1")
    initial, piece = _available(small), os.urandom(20 * MIB)
    count = int(0.7 * initial / len(piece))
    for number in range(count):
        durably(small.path / str(number), piece)
        (small.path / str(number)).unlink()
    wait_until(lambda: _available(small) > 0.9 * initial, "the trash to count as free")

    durably(small.path / "new", piece * (count * 2 // 3))

    kept = [row["path"] for row in small.request("trash ls")["entries"]]
    assert (f"/{count - 1}" in kept, "/0" in kept) == (True, False)
    wait_until(lambda: "TRASH_PURGED_EARLY" in str(small.request("health", check=False)), "the warning")
    small.request("trash restore", kept[0])
    assert (small.path / str(count - 1)).read_bytes() == piece
