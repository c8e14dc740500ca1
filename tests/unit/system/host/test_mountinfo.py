"""Translation of paths on mounts to paths in the volume, using mountinfo in the kernel's format."""

import os
from pathlib import Path

import pytest

from dwd.model.errors import Refusal
from dwd.storage.bricks.io.free_space import measure_space
from dwd.system.host.mounted_paths import find_on_mount
from dwd.system.host.mountinfo import parse_mounts

MOUNTINFO = rb"""22 1 8:1 / / rw - ext4 /dev/sda1 rw
40 22 0:50 / /absent/photos rw - fuse.dwfs /var/lib/dwfs rw
41 22 0:51 / /absent/other rw - fuse.dwfs /else rw
42 40 0:52 / /absent/photos/usb rw - ext4 /dev/sdb1 rw
43 22 0:50 /2026 /absent/this\040year rw - fuse.dwfs /var/lib/dwfs rw
44 22 0:53 / /absent/over rw - fuse.dwfs /var/lib/dwfs rw
45 44 0:54 / /absent/over rw - tmpfs none rw
46 22 0:55 / /absent/above/below rw - fuse.dwfs /else rw
47 22 0:50 /top /absent/above rw - fuse.dwfs /var/lib/dwfs rw
"""


def place(typed: bytes | str, mountinfo: bytes = MOUNTINFO) -> bytes | None:
    """Return the path from the root of the mounted file system."""
    found = find_on_mount(os.fsdecode(typed), parse_mounts(mountinfo))
    return None if found is None else os.fsencode(found[0].root / found[1].relative_to(found[0].path))


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        (b"/absent/photos", b"/"),
        (b"/absent/photos/", b"/"),
        (b"/absent/photos/a/b", b"/a/b"),
        (b"/absent/photos/a/../b", b"/b"),
        (b"/absent/photos/\xff", b"/\xff"),
        (b"/absent/photosynthesis", None),
        (b"/absent/above/below/a", b"/top/below/a"),  # the deeper mount is hidden
        (b"/absent/this year/may", b"/2026/may"),  # a bind mount of a subdirectory
        (b"/absent/over/a", None),  # hidden by a later mount
        (b"/etc/passwd", None),
    ],
)
def test_a_path_is_resolved_by_the_longest_mount_point(typed: bytes, expected: bytes | None) -> None:
    """Of two mounts at the same point, the later one applies."""
    assert place(typed) == expected


def test_symlinks_are_followed_except_in_the_last_component(tmp_path: Path) -> None:
    """A symlink that leads into the mount is resolved. A final symlink on the mount refers to the link itself."""
    mounted = tmp_path / "mnt"
    mounted.mkdir()
    (tmp_path / "way").symlink_to(mounted)
    (mounted / "link").symlink_to("/etc")
    line = b"40 22 0:50 / " + str(mounted).encode() + b" rw - fuse.dwfs data rw\n"
    assert place(f"{tmp_path}/way/link", line) == b"/link"
    assert place(f"{tmp_path}/way", line) == b"/"
    (mounted / "deep").symlink_to("a/b")
    assert place(f"{mounted}/deep/", line) == b"/a/b"
    assert place(f"{mounted}/deep/..", line) == b"/a"
    (mounted / "loop").symlink_to("loop")
    for name, cause in (("link", "out of the mount"), ("loop", "too many levels")):
        with pytest.raises(Refusal, match=cause):
            place(f"{mounted}/{name}/a", line)


@pytest.mark.parametrize("typed", ["/absent/photos/..", "/absent/photos/usb/a"])
def test_a_path_that_leaves_a_mount_is_refused(typed: str) -> None:
    """Taken from the volume's root, it would name an unrelated directory."""
    with pytest.raises(Refusal, match="out of the mount"):
        place(typed)


def test_a_missing_directory_reports_the_space_of_its_ancestor(tmp_path: Path) -> None:
    """That is the file system on which it would be created."""
    space = measure_space(tmp_path / "a/b/c")
    assert space.total >= space.free > 0
    assert space.device == tmp_path.stat().st_dev
