"""fallocate, lseek, clones and O_TMPFILE on one node."""

import errno
import os
import stat
import struct
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

from dwd.model.units import MIB
from tests.harness.stopped import assert_completes_without
from tests.mount.leases import until_leased
from tests.mount.sparse_cases import CASES, PUNCH, assert_errno, data_runs, fallocate, link_descriptor
from tests.mount.volume import Volume, durably, run, wait_until

pytestmark = pytest.mark.mount

Case = Callable[[Path, Path], None]


@pytest.fixture(scope="module")
def three_mounts(unmounted: Volume) -> Volume:
    """A shared volume. The last mount is synchronous, so it takes no write leases."""
    unmounted.mount(at="a")
    unmounted.mount(at="b")
    unmounted.mount("-o", "sync", at="c")
    return unmounted


def _used(volume: Volume) -> int:
    used: int = volume.request("status")["space"]["used"]
    return used


@pytest.mark.parametrize("case", CASES)
def test_exclusive_mount(directory: Path, case: Case) -> None:
    """One mount, which caches everything."""
    case(directory, directory)


@pytest.mark.long
@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("writer", [0, 2], ids=["write-back", "sync"])
def test_shared_mounts(three_mounts: Volume, writer: int, case: Case) -> None:
    """Another mount sees each result."""
    local = Path(tempfile.mkdtemp(dir=three_mounts.mounts[writer].path))
    case(local, three_mounts.mounts[1].path / local.name)


def test_leases_are_recalled(three_mounts: Volume) -> None:
    """A clone includes data that another mount buffers under a lease, and a punch ends that mount's caching."""
    local, remote = (mount.path / "leased" for mount in three_mounts.mounts[:2])
    local.mkdir()
    content = os.urandom(MIB)
    durably(local / "source", bytes(MIB))
    with (local / "source").open("r+b") as source, (local / "clone").open("wb") as target:
        with (remote / "source").open("r+b", buffering=0) as file:
            until_leased(three_mounts.daemon(), lambda: os.pwrite(file.fileno(), b"x", 0))
            file.write(content)
        assert os.copy_file_range(source.fileno(), target.fileno(), MIB) == MIB
        until_leased(three_mounts.daemon(), (remote / "clone").stat)
        assert (remote / "clone").read_bytes() == content
        fallocate(target.fileno(), PUNCH, 0, 10)
    assert (remote / "clone").read_bytes() == bytes(10) + content[10:]
    three_mounts.assert_fsck_clean()


def test_common_cases_need_no_daemon(shared: Volume, directory: Path) -> None:
    """Seeking in a file without holes and copying a small file use only the caches."""
    with (directory / "small").open("w+b", buffering=0) as source, (directory / "copy").open("wb") as target:
        source.write(b"x" * 4096)
        assert_completes_without(shared.daemon(), lambda: data_runs(source.fileno()))
        assert_completes_without(shared.daemon(), lambda: os.copy_file_range(source.fileno(), target.fileno(), MIB, 0))


def test_privileges_are_removed(directory: Path) -> None:
    """As after a write, file capabilities are gone."""
    with (directory / "program").open("wb") as file:
        os.setxattr(file.fileno(), "security.capability", struct.pack("<5I", 0x02000000, 1, 0, 0, 0))
        fallocate(file.fileno(), 0, 0, 10)
        assert_errno(errno.ENODATA, os.getxattr, file.fileno(), "security.capability")


@pytest.mark.long
def test_closed_unnamed_file_is_deleted(volume: Volume) -> None:
    """Its space is freed. With O_EXCL it cannot be linked. Other tests' buffered data would change a shared volume."""
    directory = volume.path
    with os.fdopen(os.open(directory, os.O_TMPFILE | os.O_RDWR | os.O_EXCL), "wb", buffering=0) as file:
        file.write(os.urandom(MIB))
        os.fsync(file.fileno())
        assert _used(volume) == MIB
        assert_errno(errno.ENOENT, link_descriptor, file.fileno(), directory / "named")
    wait_until(lambda: _used(volume) == 0, "the file is reaped")


@pytest.mark.long
def test_unnamed_file_survives_a_daemon_crash(volume: Volume) -> None:
    """It is not reaped after the restart, and linking stores its buffered data."""
    with os.fdopen(os.open(volume.path, os.O_TMPFILE | os.O_RDWR, 0o600), "wb", buffering=0) as file:
        file.write(b"before ")
        os.fsync(file.fileno())
        volume.wait_for_another_daemon(volume.kill_daemon())
        volume.assert_fsck_clean()
        file.write(b"after")
        link_descriptor(file.fileno(), volume.path / "named")
        assert _used(volume) == len(b"before after")
    path = volume.remount() / "named"
    assert (path.read_bytes(), stat.S_IMODE(path.stat().st_mode)) == (b"before after", 0o600)
    volume.assert_fsck_clean()


@pytest.mark.long
def test_compaction_after_clones(volume: Volume) -> None:
    """Clones use no space, and keep their data when the segment that they share is compacted."""
    content = os.urandom(8 * MIB)
    durably(volume.path / "source", content)
    names = ("a", "b", "c")
    for name in names:
        run("cp", volume.path / "source", volume.path / name)
    assert _used(volume) == len(content)
    volume.assert_fsck_clean()
    (volume.path / "source").unlink()
    for name in names:
        with (volume.path / name).open("r+b") as file:
            fallocate(file.fileno(), PUNCH, 0, 7 * MIB)

    def segments() -> set[str]:
        return {row["segment"] for name in names for row in volume.request("where", f"/{name}")["segments"]}

    shared_segments = segments()
    wait_until(lambda: segments().isdisjoint(shared_segments), "the segment is compacted")
    assert _used(volume) == 3 * MIB
    assert {(volume.remount() / names[0]).read_bytes(), *((volume.path / name).read_bytes() for name in names)} == {
        bytes(7 * MIB) + content[7 * MIB :]
    }
    volume.assert_fsck_clean()


@pytest.mark.long
@pytest.mark.skipif(os.getuid() != 0 or not Path("/dev/loop-control").exists(), reason="needs root and loop devices")
def test_fstrim_in_an_image(directory: Path, tmp_path: Path) -> None:
    """Discards in a loop-mounted ext4 image free the image's extents and leave its files intact."""
    image, kept = directory / "image", os.urandom(MIB)
    run("truncate", "--size=64M", image)
    run("mkfs.ext4", "-q", image)
    run("mount", "-o", "loop", image, tmp_path)
    try:
        durably(tmp_path / "kept", kept)
        durably(tmp_path / "deleted", os.urandom(16 * MIB))
        (tmp_path / "deleted").unlink()
        run("sync", "--file-system", tmp_path)
        before = image.stat().st_blocks * 512
        run("fstrim", tmp_path)
        assert image.stat().st_blocks * 512 <= before - 15 * MIB
    finally:
        run("umount", tmp_path)
    run("e2fsck", "-fn", image)
    run("debugfs", "-R", f"dump /kept {tmp_path}/kept", image)
    assert (tmp_path / "kept").read_bytes() == kept
