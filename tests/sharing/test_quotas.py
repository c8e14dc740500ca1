"""Directory quotas through real mounts: exclusive, leased, and on a cluster."""

import errno
import mmap
import os
import re
import signal
import tempfile
import threading
from pathlib import Path

import pytest

from dwd.cli.admin_client import open_admin
from dwd.model.errors import DwError
from dwd.model.units import KIB, MIB
from dwd.wire.admin.quotas import QUOTA_SET, QuotaSetRequest
from tests.mount.conftest import _end, _new_volume
from tests.mount.volume import durably, dwd, dwfs, run, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def assert_refused(expected_errno, call, *arguments):
    with pytest.raises(OSError, match=os.strerror(expected_errno)):
        call(*arguments)


def fill(path, chunk=64 * KIB):
    """Write until EDQUOT, and return how many bytes were accepted."""
    descriptor, written = os.open(path, os.O_WRONLY | os.O_CREAT), 0
    try:
        while written < 64 * MIB:
            written += os.write(descriptor, b"x" * chunk)
    except OSError as error:
        if error.errno != errno.EDQUOT:
            raise
    finally:
        os.close(descriptor)
    return written


def usage(admin, directory):
    (row,) = (row for row in admin.request("quota ls")["quotas"] if row["path"] == f"/{directory.name}")
    return row["used_bytes"], row["used_inodes"]


@pytest.fixture(scope="module")
def exclusive_volume():
    """A volume with one mount. The `shared` volume has two in this module."""
    volume = _new_volume()
    volume.mount()
    yield volume
    _end([volume])


@pytest.fixture
def directory(exclusive_volume):
    path = Path(tempfile.mkdtemp(dir=exclusive_volume.path))
    yield path
    exclusive_volume.assert_fsck_clean()


def test_byte_limit_is_exact_on_one_mount_and_leaves_other_directories_alone(exclusive_volume, directory):
    (directory / "sub").mkdir()
    (directory / "sub/old").write_bytes(b"o" * MIB)
    report = exclusive_volume.request("quota set", str(directory), "--size", "4M")
    assert (report["path"], report["used_bytes"], report["used_inodes"]) == (f"/{directory.name}", MIB, 2)
    with (
        (exclusive_volume.path / "outside").open("wb", buffering=0) as outside,
        (directory / "sub/old").open("r+b", 0) as old,
    ):
        outside.write(b"before")
        assert fill(directory / "new") == 3 * MIB
        outside.write(b"after")
        os.fsync(outside.fileno())
        old.write(b"overwritten")
        os.fsync(old.fileno())
        assert_refused(errno.EDQUOT, os.pwrite, old.fileno(), b"more", MIB)
        assert_refused(errno.EDQUOT, os.posix_fallocate, old.fileno(), 0, 2 * MIB)
        with (directory / "new").open("rb") as source:
            assert_refused(errno.EDQUOT, os.copy_file_range, source.fileno(), old.fileno(), 2 * MIB, 0, MIB)
        old.truncate(2 * MIB)
        with mmap.mmap(old.fileno(), 2 * MIB) as mapping:
            mapping[MIB] = 1
            assert_refused(errno.EDQUOT, mapping.flush)
        old.write(b"sparse files can be overwritten too")
    assert (exclusive_volume.path / "outside").read_bytes() == b"beforeafter"
    space = os.statvfs(directory / "sub")
    assert (space.f_blocks * space.f_frsize, space.f_bavail) == (4 * MIB, 0)
    assert os.statvfs(exclusive_volume.path).f_bavail
    assert "DWFS_QUOTA_FULL" in str(exclusive_volume.request("health detail", check=False))
    assert f"quota /{directory.name}" in str(exclusive_volume.request("top", check=False))
    assert re.search(f"dwfs_quota_limit_bytes[^]]*/{directory.name}", str(exclusive_volume.request("metrics show")))
    os.truncate(directory / "new", 2 * MIB)
    assert fill(directory / "second") == MIB
    (directory / "new").unlink()
    assert fill(directory / "third") == 2 * MIB
    exclusive_volume.request("quota set", str(directory), "--bytes", "5M")
    with tempfile.TemporaryFile(dir=directory, buffering=0) as unnamed:
        unnamed.write(b"u" * MIB)
        assert_refused(errno.EDQUOT, unnamed.write, b"u")
    exclusive_volume.request("quota rm", str(directory))
    durably(directory / "free", b"f" * 6 * MIB)
    (directory / "free").rename(exclusive_volume.path / "free")


def test_inode_limit_boundaries_and_refusals(exclusive_volume, directory):
    exclusive_volume.request("quota set", f"/{directory.name}", "--inodes", "100")
    (directory / "sub").mkdir()
    for number in range(99):
        (directory / f"sub/{number}").touch()
    assert_refused(errno.EDQUOT, (directory / "file").touch)
    assert_refused(errno.EDQUOT, (directory / "directory").mkdir)
    assert (os.statvfs(directory).f_files, os.statvfs(directory).f_ffree) == (100, 0)
    assert_refused(errno.EXDEV, os.rename, directory / "sub/0", exclusive_volume.path / "moved")
    assert_refused(errno.EXDEV, os.link, directory / "sub/0", exclusive_volume.path / "linked")
    run("mv", directory / "sub/0", exclusive_volume.path / "moved")
    (directory / "file").touch()
    for arguments, cause in (
        (("set", directory / "sub", "--inodes", 1), "nested"),
        (("set", "/", "--inodes", 1), "nested"),
        (("set", directory / "file", "--inodes", 1), "not a directory"),
        (("set", directory, "--bytes", "lots"), "not a size"),
        (("set", directory), "give a limit"),
        (("rm", directory / "sub"), "has no quota"),
    ):
        assert cause in str(exclusive_volume.request(f"quota {arguments[0]}", *arguments[1:], check=False)), arguments


def test_a_deleted_open_file_cannot_grow_without_bound(exclusive_volume, directory):
    exclusive_volume.request("quota set", str(directory), "--bytes", "1M")
    with (directory / "file").open("wb", buffering=0) as file:
        (directory / "file").unlink()
        file.write(b"x" * MIB)
        assert_refused(errno.EDQUOT, file.write, b"x")


def test_snapshot_restore_respects_the_quota(exclusive_volume, directory):
    (directory / "file").write_bytes(b"x" * MIB)
    exclusive_volume.request("snapshot create", "before")
    exclusive_volume.request("quota set", str(directory), "--bytes", "2M")
    assert exclusive_volume.request("snapshot diff", "before")["changes_total"] == 0
    restore = ("snapshot restore", "before", f"/{directory.name}/file", "--to")
    exclusive_volume.request(*restore, f"/{directory.name}/second")
    assert "EDQUOT" in exclusive_volume.request(*restore, f"/{directory.name}/third", check=False)["problems"][0]
    assert usage(exclusive_volume, directory) == (2 * MIB, 2)
    exclusive_volume.request("snapshot rm", "before", "--yes")


def test_two_mounts_share_a_quota_and_lose_nothing(deployment, two_mounts):
    first, second = two_mounts
    for number in range(40):  # enough to take a write lease
        (second / f"small-{number}").write_bytes(b"s" * KIB)
    report = deployment.admin.request("quota set", f"/{first.name}", "--bytes", "8M", "--inodes", "80")
    assert (report["used_bytes"], report["used_inodes"]) == (40 * KIB, 40)
    written = {}
    threads = [
        threading.Thread(target=lambda path=path: written.update({path.name: fill(path)}))
        for path in (first / "first", second / "second")
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert 8 * MIB - 128 * KIB < sum(written.values()) <= 8 * MIB + MIB // 2 + 64 * KIB
    assert [len((second / "first").read_bytes()), len((first / "second").read_bytes())] == [
        written["first"],
        written["second"],
    ]
    with (second / "small-0").open("ab", buffering=0) as log:
        assert_refused(errno.EDQUOT, log.write, b"x" * 128 * KIB)
    for number in range(38):
        (first / f"more-{number}").touch()
    assert_refused(errno.EDQUOT, (first / "last").touch)
    assert usage(deployment.admin, first) == (sum(written.values()) + 40 * KIB, 80)
    assert deployment.admin.request("fsck")["findings_total"] == 0


@pytest.mark.long
def test_a_scan_resumes_after_a_crash_and_a_backup_keeps_the_quota(volumes, tmp_path):
    volume, copy = volumes(), volumes()
    top = volume.mount() / "top"
    for group in range(40):
        (top / str(group)).mkdir(parents=True)
        for number in range(1000):
            (top / f"{group}/{number}").write_bytes(b"x")
    volume.announce(".*")
    killed = volume.daemon()

    def crash(progress):
        assert 0 < progress.done < 40_040
        os.kill(killed, signal.SIGKILL)

    with open_admin(volume.data) as connection, pytest.raises(DwError):
        connection.call(QUOTA_SET, QuotaSetRequest(path="/top", inodes=40_040), crash)
    volume.wait_for_another_daemon(killed)
    wait_until(lambda: not volume.request("quota ls")["quotas"][0]["scanning"], "the scan has finished", 60)
    assert usage(volume, top) == (40_000, 40_040)
    assert_refused(errno.EDQUOT, (top / "39/more").touch)
    volume.assert_fsck_clean()
    dwd("backup", "create", tmp_path / "backup", "--data", volume.data)
    dwd("backup", "restore", tmp_path / "backup", "--data", copy.data)
    assert_refused(errno.EDQUOT, (copy.mount() / "top/39/more").touch)
    copy.assert_fsck_clean()


def test_subdir_is_the_root_of_a_mount(exclusive_volume, directory):
    (directory / "home").mkdir()
    (directory / "home/file").write_text("text")
    (directory / "secret").touch()
    exclusive_volume.request("quota set", str(directory / "home"), "--bytes", "1M")
    (exclusive_volume.root / "sub").mkdir()
    for name, cause in (("absent", "does not exist"), ("secret", "is not a directory")):
        done = dwfs(
            "mount",
            "--data",
            exclusive_volume.data,
            "-o",
            f"subdir=/{directory.name}/{name}",
            exclusive_volume.root / "sub",
            check=False,
        )
        assert (done.returncode != 0, cause in done.stderr, "Traceback" in done.stderr) == (True, True, False), done
    assert len(exclusive_volume.request("status")["mounts"]) == 1
    exclusive_volume.announce("subdir=")
    root = exclusive_volume.mount("-o", f"subdir=/{directory.name}/home", at="sub")
    assert [path.name for path in root.iterdir()] == ["file"]
    assert (root / "..").samefile(exclusive_volume.root)
    assert root.stat().st_ino == (directory / "home").stat().st_ino
    (root / "new").mkdir()
    (root / "file").rename(root / "new/file")
    assert (directory / "home/new/file").read_text() == "text"
    for _ in range(200):  # under a lease, the kernel caches the root's attributes
        root.stat()
    (directory / "home").chmod(0o711)
    assert root.stat().st_mode & 0o777 == 0o711
    assert os.statvfs(root).f_blocks * 4 * KIB == MIB
    assert fill(root / "large") == MIB - 64 * KIB
    exclusive_volume.unmount(at=1)
