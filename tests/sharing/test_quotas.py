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


def refused(number, call, *arguments):
    with pytest.raises(OSError, match=os.strerror(number)):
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
    (row,) = (row for row in admin.ask("quota ls")["quotas"] if row["path"] == f"/{directory.name}")
    return row["used_bytes"], row["used_inodes"]


@pytest.fixture(scope="module")
def alone():
    """A volume with one mount. The one of `shared` has two in this module."""
    made = _new_volume()
    made.mount()
    yield made
    _end([made])


@pytest.fixture
def directory(alone):
    made = Path(tempfile.mkdtemp(dir=alone.path))
    yield made
    alone.assert_sound()


def test_byte_limit_is_exact_on_one_mount_and_leaves_other_directories_alone(alone, directory):
    (directory / "sub").mkdir()
    (directory / "sub/old").write_bytes(b"o" * MIB)
    report = alone.ask("quota set", str(directory), "--size", "4M")
    assert (report["path"], report["used_bytes"], report["used_inodes"]) == (f"/{directory.name}", MIB, 2)
    with (alone.path / "outside").open("wb", buffering=0) as outside, (directory / "sub/old").open("r+b", 0) as old:
        outside.write(b"before")
        assert fill(directory / "new") == 3 * MIB
        outside.write(b"after")
        os.fsync(outside.fileno())
        old.write(b"overwritten")
        os.fsync(old.fileno())
        refused(errno.EDQUOT, os.pwrite, old.fileno(), b"more", MIB)
        refused(errno.EDQUOT, os.posix_fallocate, old.fileno(), 0, 2 * MIB)
        with (directory / "new").open("rb") as source:
            refused(errno.EDQUOT, os.copy_file_range, source.fileno(), old.fileno(), 2 * MIB, 0, MIB)
        old.truncate(2 * MIB)
        with mmap.mmap(old.fileno(), 2 * MIB) as mapping:
            mapping[MIB] = 1
            refused(errno.EDQUOT, mapping.flush)
        old.write(b"sparse files can be overwritten too")
    assert (alone.path / "outside").read_bytes() == b"beforeafter"
    space = os.statvfs(directory / "sub")
    assert (space.f_blocks * space.f_frsize, space.f_bavail) == (4 * MIB, 0)
    assert os.statvfs(alone.path).f_bavail
    assert "DWFS_QUOTA_FULL" in str(alone.ask("health detail", check=False))
    assert f"quota /{directory.name}" in str(alone.ask("top", check=False))
    assert re.search(f"dwfs_quota_limit_bytes[^]]*/{directory.name}", str(alone.ask("metrics show")))
    os.truncate(directory / "new", 2 * MIB)
    assert fill(directory / "second") == MIB
    (directory / "new").unlink()
    assert fill(directory / "third") == 2 * MIB
    alone.ask("quota set", str(directory), "--bytes", "5M")
    with tempfile.TemporaryFile(dir=directory, buffering=0) as unnamed:
        unnamed.write(b"u" * MIB)
        refused(errno.EDQUOT, unnamed.write, b"u")
    alone.ask("quota rm", str(directory))
    durably(directory / "free", b"f" * 6 * MIB)
    (directory / "free").rename(alone.path / "free")


def test_inode_limit_boundaries_and_refusals(alone, directory):
    alone.ask("quota set", f"/{directory.name}", "--inodes", "100")
    (directory / "sub").mkdir()
    for number in range(99):
        (directory / f"sub/{number}").touch()
    refused(errno.EDQUOT, (directory / "file").touch)
    refused(errno.EDQUOT, (directory / "directory").mkdir)
    assert (os.statvfs(directory).f_files, os.statvfs(directory).f_ffree) == (100, 0)
    refused(errno.EXDEV, os.rename, directory / "sub/0", alone.path / "moved")
    refused(errno.EXDEV, os.link, directory / "sub/0", alone.path / "linked")
    run("mv", directory / "sub/0", alone.path / "moved")
    (directory / "file").touch()
    for arguments, cause in (
        (("set", directory / "sub", "--inodes", 1), "nested"),
        (("set", "/", "--inodes", 1), "nested"),
        (("set", directory / "file", "--inodes", 1), "not a directory"),
        (("set", directory, "--bytes", "lots"), "not a size"),
        (("set", directory), "give a limit"),
        (("rm", directory / "sub"), "has no quota"),
    ):
        assert cause in str(alone.ask(f"quota {arguments[0]}", *arguments[1:], check=False)), arguments
    assert "with quotas" in str(alone.ask("region token create", check=False))


def test_a_deleted_open_file_cannot_grow_without_bound(alone, directory):
    alone.ask("quota set", str(directory), "--bytes", "1M")
    with (directory / "file").open("wb", buffering=0) as file:
        (directory / "file").unlink()
        file.write(b"x" * MIB)
        refused(errno.EDQUOT, file.write, b"x")


def test_snapshot_restore_respects_the_quota(alone, directory):
    (directory / "file").write_bytes(b"x" * MIB)
    alone.ask("snapshot create", "before")
    alone.ask("quota set", str(directory), "--bytes", "2M")
    assert alone.ask("snapshot diff", "before")["changes_total"] == 0
    restore = ("snapshot restore", "before", f"/{directory.name}/file", "--to")
    alone.ask(*restore, f"/{directory.name}/second")
    assert "EDQUOT" in alone.ask(*restore, f"/{directory.name}/third", check=False)["problems"][0]
    assert usage(alone, directory) == (2 * MIB, 2)
    alone.ask("snapshot rm", "before", "--yes")


def test_two_mounts_share_a_quota_and_lose_nothing(deployment, both):
    first, second = both
    for number in range(40):  # enough to take a write lease
        (second / f"small-{number}").write_bytes(b"s" * KIB)
    report = deployment.admin.ask("quota set", f"/{first.name}", "--bytes", "8M", "--inodes", "80")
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
        refused(errno.EDQUOT, log.write, b"x" * 128 * KIB)
    for number in range(38):
        (first / f"more-{number}").touch()
    refused(errno.EDQUOT, (first / "last").touch)
    assert usage(deployment.admin, first) == (sum(written.values()) + 40 * KIB, 80)
    assert deployment.admin.ask("fsck")["findings_total"] == 0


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
    wait_until(lambda: not volume.ask("quota ls")["quotas"][0]["scanning"], "the scan has finished", 60)
    assert usage(volume, top) == (40_000, 40_040)
    refused(errno.EDQUOT, (top / "39/more").touch)
    volume.assert_sound()
    dwd("backup", "create", tmp_path / "backup", "--data", volume.data)
    dwd("backup", "restore", tmp_path / "backup", "--data", copy.data)
    refused(errno.EDQUOT, (copy.mount() / "top/39/more").touch)
    copy.assert_sound()


def test_subdir_is_the_root_of_a_mount(alone, directory):
    (directory / "home").mkdir()
    (directory / "home/file").write_text("text")
    (directory / "secret").touch()
    alone.ask("quota set", str(directory / "home"), "--bytes", "1M")
    (alone.root / "sub").mkdir()
    for name, cause in (("absent", "does not exist"), ("secret", "is not a directory")):
        done = dwfs(
            "mount", "--data", alone.data, "-o", f"subdir=/{directory.name}/{name}", alone.root / "sub", check=False
        )
        assert (done.returncode != 0, cause in done.stderr, "Traceback" in done.stderr) == (True, True, False), done
    assert len(alone.ask("status")["mounts"]) == 1
    alone.announce("subdir=")
    root = alone.mount("-o", f"subdir=/{directory.name}/home", at="sub")
    assert [path.name for path in root.iterdir()] == ["file"]
    assert (root / "..").samefile(alone.root)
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
    alone.unmount(at=1)
