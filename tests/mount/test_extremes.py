"""Extreme values in kernel requests: each gets a result or an errno, and the mount keeps working."""

import ctypes
import errno
import os
import struct
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.harness.time_limits import HANG_S

pytestmark = pytest.mark.mount

TIB = 1 << 40
NS = 1_000_000_000
_INT64_MIN, _INT64_MAX = -(1 << 63), (1 << 63) - 1
_AT_FDCWD = -100


def _set_times(path: Path, seconds: int, nanoseconds: int) -> None:
    """Call utimensat directly, because os.utime rejects values that the system call accepts."""
    times = struct.pack("4q", seconds, nanoseconds, seconds, nanoseconds)
    libc = ctypes.CDLL(None, use_errno=True)
    assert libc.utimensat(_AT_FDCWD, os.fsencode(path), times, 0) == 0, os.strerror(ctypes.get_errno())


@pytest.mark.parametrize(
    ("seconds", "nanoseconds", "expected"),
    [
        (0, 0, 0),
        (-1, 5, -NS + 5),
        (-(1 << 32), 1, -(1 << 32) * NS + 1),
        (1 << 33, 999_999_999, (1 << 33) * NS + 999_999_999),
        (1 << 62, 1, _INT64_MAX),
        (_INT64_MAX, 999_999_999, _INT64_MAX),
        (-(1 << 62), 1, _INT64_MIN),
        (_INT64_MIN, 0, _INT64_MIN),
    ],
)
def test_extreme_timestamps_are_stored_or_clamped(
    seconds: int, nanoseconds: int, expected: int, directory: Path
) -> None:
    """Times before 1970 are kept, and those out of range become the nearest valid time."""
    path = directory / "file"
    path.touch()
    _set_times(path, seconds, nanoseconds)
    assert (path.stat().st_atime_ns, path.stat().st_mtime_ns) == (expected, expected)


def test_a_write_resets_a_future_mtime_to_the_current_time(directory: Path) -> None:
    path = directory / "file"
    path.touch()
    os.utime(path, ns=(4_000_000_000 * NS, 4_000_000_000 * NS))
    path.write_bytes(b"content")
    assert abs(path.stat().st_mtime_ns - time.time_ns()) < HANG_S * NS


@pytest.mark.parametrize("offset", [16 * TIB, 1 << 62, _INT64_MAX - 4096])
def test_offsets_beyond_the_maximum_file_size_are_refused(offset: int, directory: Path) -> None:
    """A read returns nothing, a write or truncate fails with EFBIG, and the file is unchanged."""
    path = directory / "file"
    path.write_bytes(b"content")
    with path.open("r+b", buffering=0) as file:
        assert os.pread(file.fileno(), 10, offset) == b""
        with pytest.raises(OSError, match="File too large"):
            os.pwrite(file.fileno(), b"x", offset)
        if offset > 16 * TIB:
            with pytest.raises(OSError, match="File too large"):
                os.truncate(file.fileno(), offset)
    assert path.read_bytes() == b"content"


def test_the_last_byte_of_a_16_tib_file_can_be_written_and_read(directory: Path) -> None:
    path = directory / "file"
    with path.open("w+b", buffering=0) as file:
        assert os.pwrite(file.fileno(), b"x", 16 * TIB - 1) == 1
        assert os.pread(file.fileno(), 10, 16 * TIB - 2) == b"\0x"
    assert path.stat().st_size == 16 * TIB


def test_names_and_xattrs_work_up_to_their_length_limits(directory: Path) -> None:
    """One byte more fails with the errno that POSIX specifies."""
    path = directory / ("n" * 255)
    path.touch()
    os.symlink("t" * 4095, directory / "link")
    assert len(os.readlink(directory / "link")) == 4095
    os.setxattr(path, "user." + "x" * 250, b"v" * 65_536)
    assert len(os.getxattr(path, "user." + "x" * 250)) == 65_536
    for number, action in (
        (errno.ENAMETOOLONG, (directory / ("n" * 256)).touch),
        (errno.ERANGE, lambda: os.setxattr(path, "user." + "x" * 251, b"")),
        (errno.E2BIG, lambda: os.setxattr(path, "user.value", b"v" * 65_537)),
        (errno.ENODATA, lambda: os.getxattr(path, "user.none")),
    ):
        _assert_errno(number, action)


def test_the_largest_user_group_and_device_ids_are_stored(directory: Path) -> None:
    path = directory / "file"
    path.touch()
    os.chown(path, (1 << 32) - 2, (1 << 32) - 2)
    assert (path.stat().st_uid, path.stat().st_gid) == ((1 << 32) - 2, (1 << 32) - 2)
    os.mknod(directory / "device", 0o020600, os.makedev(4095, (1 << 20) - 1))
    assert (directory / "device").stat().st_rdev == os.makedev(4095, (1 << 20) - 1)


def _assert_errno(number: int, action: Callable[[], object]) -> None:
    with pytest.raises(OSError, match="Errno") as raised:
        action()
    assert raised.value.errno == number
