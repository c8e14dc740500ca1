"""Parsing of mountinfo, and waiting for a mount's process."""

from pathlib import Path
from typing import IO

import pytest

from dwd.system.host import mountinfo
from dwfs import mounts


def test_a_mount_point_with_odd_bytes_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel escapes spaces. Of several mounts on one path, the last is on top."""
    info = tmp_path / "mountinfo"
    info.write_text(
        "20 1 8:1 / / rw - ext4 /dev/sda1 rw\n"
        "41 20 0:38 / /m\\040x rw,nosuid - fuse.other old rw\n"
        "42 20 0:39 /sub /m\\040x rw,nosuid shared:1 - fuse.dwfs /da\\040ta rw,user_id=7,group_id=8\n"
    )
    monkeypatch.setattr(mountinfo, "_MOUNTINFO", info)
    found = mounts.find_mount(Path("/m x"))
    assert found == mountinfo.MountPoint(
        "0:39", Path("/m x"), "fuse.dwfs", "/da ta", Path("/sub"), 7, 42, "rw,nosuid rw,user_id=7,group_id=8"
    )
    assert mounts.find_mount(Path("/m")) is None


@pytest.fixture(name="directory")
def make_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory of the lock files."""
    monkeypatch.setattr(mounts, "lock_path", lambda path: tmp_path / "locks" / path.name)
    return tmp_path / "locks"


def _opened(path: Path) -> IO[bytes]:
    lock = mounts.open_lock(path)
    assert lock is not None
    return lock


def test_umount_waits_for_the_process_that_holds_the_lock(directory: Path) -> None:
    """The wait times out while the lock is held. Afterward it returns at once and removes the file."""
    with mounts.hold_lock(Path("/m")), _opened(Path("/m")) as seen:
        assert not mounts.wait_until_free(seen, Path("/m"), 0.01)
    with _opened(Path("/m")) as seen:
        assert mounts.wait_until_free(seen, Path("/m"), 0.01)
    assert list(directory.iterdir()) == []
    assert mounts.open_lock(Path("/m")) is None


def test_each_mount_has_a_lock_of_its_own(directory: Path) -> None:
    """Waiting for one mount is not delayed by an earlier or later mount on the same path."""
    first = mounts.hold_lock(Path("/m"))
    with _opened(Path("/m")) as seen_first, mounts.hold_lock(Path("/m")) as second, _opened(Path("/m")) as seen_second:
        first.close()
        assert mounts.wait_until_free(seen_first, Path("/m"), 0.01)
        assert list(directory.iterdir()) == [directory / "m"]  # the second mount's lock file must survive
        assert not mounts.wait_until_free(seen_second, Path("/m"), 0.01)
        first = mounts.hold_lock(Path("/m"))
        second.close()
        assert mounts.wait_until_free(seen_second, Path("/m"), 0.01)
    first.close()
