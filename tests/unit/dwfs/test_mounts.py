"""What mountinfo says, and waiting for a mount's process."""

from pathlib import Path
from typing import IO

import pytest

from dwd.host import mountinfo
from dwfs import mounts


def test_a_mount_point_with_odd_bytes_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel escapes spaces; the last of several mounts at one place is the one on top."""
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


@pytest.fixture(name="folder")
def make_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where the locks are."""
    monkeypatch.setattr(mounts, "_lock_path", lambda path: tmp_path / "locks" / path.name)
    return tmp_path / "locks"


def _opened(path: Path) -> IO[bytes]:
    lock = mounts.open_lock(path)
    assert lock is not None
    return lock


def test_umount_waits_for_the_process_that_holds_the_lock(folder: Path) -> None:
    """While the lock is held the wait ends at its bound; then at once, and the file goes."""
    with mounts.hold_lock(Path("/m")), _opened(Path("/m")) as seen:
        assert not mounts.wait_until_free(seen, Path("/m"), 0.01)
    with _opened(Path("/m")) as seen:
        assert mounts.wait_until_free(seen, Path("/m"), 0.01)
    assert list(folder.iterdir()) == []
    assert mounts.open_lock(Path("/m")) is None


def test_each_mount_has_a_lock_of_its_own(folder: Path) -> None:
    """Who waits for one is not held up by another at the same place, before it or behind it."""
    first = mounts.hold_lock(Path("/m"))
    with _opened(Path("/m")) as seen_first, mounts.hold_lock(Path("/m")) as second, _opened(Path("/m")) as seen_second:
        first.close()
        assert mounts.wait_until_free(seen_first, Path("/m"), 0.01)
        assert list(folder.iterdir()) == [folder / "m"]  # of the second, which is not to lose it
        assert not mounts.wait_until_free(seen_second, Path("/m"), 0.01)
        first = mounts.hold_lock(Path("/m"))
        second.close()
        assert mounts.wait_until_free(seen_second, Path("/m"), 0.01)
    first.close()
