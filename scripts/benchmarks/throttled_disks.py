"""Independent disks of a given speed: memory-backed loop devices with a kernel I/O throttle.

They model a volume whose bricks do not compete for one disk. Requires root and the cgroup v1 blkio controller. All
devices and files are removed on exit.
"""

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

_THROTTLES: Final = Path("/sys/fs/cgroup/blkio")
_MEMORY: Final = Path("/dev/shm")  # noqa: S108 - must be memory-backed; file names are unique to the run


def _run(*argv: object) -> str:
    return subprocess.run([str(word) for word in argv], check=True, capture_output=True, text=True).stdout.strip()


def can_throttle() -> bool:
    """Return whether the kernel supports per-device throttling."""
    return (_THROTTLES / "blkio.throttle.read_bps_device").exists()


@contextmanager
def throttled_disks(directory: Path, count: int, mebibytes: int, bytes_per_s: int) -> Iterator[list[Path]]:
    """Mount `count` empty ext4 file systems below `directory`, each limited to `bytes_per_s` for reads and writes."""
    with ExitStack() as stack:
        yield [stack.enter_context(_disk(directory / f"disk-{n}", mebibytes, bytes_per_s)) for n in range(count)]


@contextmanager
def _disk(path: Path, mebibytes: int, bytes_per_s: int) -> Iterator[Path]:
    image = _MEMORY / f"{path.parent.name}-{path.name}"
    with ExitStack() as stack:
        with image.open("xb") as file:
            file.truncate(mebibytes << 20)
        stack.callback(image.unlink)
        device = Path(_run("losetup", "--find", "--show", image))
        stack.callback(_run, "losetup", "--detach", device)
        _run("mkfs.ext4", "-q", "-m0", device)
        path.mkdir()
        _run("mount", device, path)
        stack.callback(_run, "umount", path)
        set_rate(path, bytes_per_s)
        stack.callback(set_rate, path, 0)
        yield path


def set_rate(disk: Path, bytes_per_s: int) -> None:
    """Set the read and write limit of a mounted disk; 0 removes it."""
    number = f"{os.major(disk.stat().st_dev)}:{os.minor(disk.stat().st_dev)}"
    for direction in ("read", "write"):
        rule = f"{number} {bytes_per_s}\n"
        (_THROTTLES / f"blkio.throttle.{direction}_bps_device").write_text(rule, encoding="ascii")
