"""`dwfs umount`: take a mount away, and wait until its process has flushed everything and ended."""

import contextlib
import shlex
import subprocess
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import IO, Final

from dwd.model.errors import Fault, Refusal
from dwfs.aborting import abort_if_killed
from dwfs.mounts import TYPES, MountPoint, NotMounted, find_mount, open_lock, processes_that_see, wait_until_free

_FLUSH_S_MAX: Final = 330.0  # what app gives the last flush, and a little
_ELSEWHERE_S: Final = 10.0  # that a flush may take before anybody looks for another reason: it begins after a second
_NAMED_MAX: Final = 3
_LOSS_BYTES_MAX: Final = 1024
_BUSY_S_MAX: Final = 1.0
_BUSY_PAUSE_S: Final = 0.05


class MountBusy(Refusal):
    """Somebody uses the mount."""

    code = "mount-busy"


class StillFlushing(Fault):
    """It is unmounted, and its process has not sent everything yet."""

    code = "still-flushing"


class HeldElsewhere(Fault):
    """It is unmounted here, but not in another mount namespace, so its process cannot end."""

    code = "held-elsewhere"


class WritesLost(Fault):
    """It is unmounted, and not all that was written to it is known to be safe."""

    code = "writes-lost"


def unmount(mountpoint: Path, *, lazy: bool) -> None:
    """Unmount, and wait until what was written is safe.

    Raises:
        NotMounted, MountBusy, StillFlushing, HeldElsewhere, WritesLost: with what to do.
    """
    mount = find_mount(mountpoint)
    if mount is None or mount.type not in TYPES:
        what = "nothing is mounted there" if mount is None else f"a file system of type {mount.type} is mounted there"
        raise NotMounted(f"{mountpoint}: {what}; `findmnt -t fuse.dwfs` lists the mounts of dwfs")
    abort_if_killed(mount)
    lock = open_lock(mountpoint)  # now: as soon as it is unmounted, somebody may mount there again
    with lock or contextlib.nullcontext():
        _while_busy(partial(_fusermount, mountpoint, lazy=lazy))
        if not lazy and lock is not None:
            _wait(lock, mount)
            if loss := lock.read(_LOSS_BYTES_MAX).decode(errors="replace"):
                raise WritesLost(f"{mountpoint} is unmounted, but {loss}; see dwfs.log in {mount.source}")


def _wait(lock: IO[bytes], mount: MountPoint) -> None:
    """Until its process has ended. A copy of the mount in another namespace (a container's) keeps it from that."""
    if wait_until_free(lock, mount.path, _ELSEWHERE_S):
        return
    holders = processes_that_see(mount.device)
    if holders:
        raise HeldElsewhere(
            f"{mount.path} is unmounted here, but other mount namespaces still have it: those of {_named(holders)}. "
            "Its process goes on, sends what was written, and ends when it is unmounted there or they have ended"
        )
    if not wait_until_free(lock, mount.path, _FLUSH_S_MAX - _ELSEWHERE_S):
        raise StillFlushing(
            f"{mount.path} is unmounted, but its process still sends data after {_FLUSH_S_MAX:.0f} s; "
            f"see dwfs.log in the data folder ({mount.source})"
        )


def _named(processes: Sequence[tuple[int, str]]) -> str:
    first = ", ".join(f"process {pid} ({name})" for pid, name in processes[:_NAMED_MAX])
    more = len(processes) - _NAMED_MAX
    return f"{first} and {more} more" if more > 0 else first


def _while_busy(attempt: Callable[[], None]) -> None:
    """Try for a moment: somebody's `df`, or what watches disks, holds each mount while it looks at it."""
    deadline = time.monotonic() + _BUSY_S_MAX
    while True:
        try:
            return attempt()
        except MountBusy:
            if time.monotonic() >= deadline:
                raise
            time.sleep(_BUSY_PAUSE_S)


def _fusermount(mountpoint: Path, *, lazy: bool) -> None:
    options = ["-u", "-z"] if lazy else ["-u"]
    try:
        done = subprocess.run(  # noqa: S603
            ["fusermount3", *options, "--", str(mountpoint)],  # noqa: S607
            capture_output=True,
            check=False,
        )
    except OSError as error:
        raise Fault(f"fusermount3 could not be run: {error.strerror}; install the package fuse3") from error
    if done.returncode:
        said = done.stderr.decode(errors="replace").strip()
        if "busy" in said.lower():
            raise MountBusy(
                f"{mountpoint} is in use: `fuser -vm {shlex.quote(str(mountpoint))}` shows by whom; or add --lazy"
            )
        raise Fault(f"{mountpoint} was not unmounted: {said or f'fusermount3 ended with {done.returncode}'}")
