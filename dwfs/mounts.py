"""What the kernel says is mounted where, and which process serves it.

The process of a mount keeps a lock on a file that is named after its mount point, so that `dwfs
umount` can wait until everything is flushed: umount(2) itself does not. Each has a file of its own, which takes
the name from the last one: that may be of a mount that was taken away with --lazy, and is in use for as long as
it likes. So who unmounts opens the file before, and waits for that one. If something was lost, the process leaves
a sentence about it in the file.
"""

import contextlib
import fcntl
import hashlib
import os
import re
import shlex
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final

import attrs

from dwd.model.errors import BadConfig, Refusal
from dwfs.procfs import read_process_file

TYPES: Final = frozenset({"fuse.dwfs", "fuse"})  # of file systems that may be ours
_MOUNTINFO: Final = Path("/proc/self/mountinfo")
_POLL_S: Final = 0.02
_USER: Final = re.compile(r"\buser_id=(\d+)")
_ESCAPED: Final = re.compile(r"\\([0-7]{3})")


class NotMounted(Refusal):
    """There is no mount of ours at a path."""

    code = "not-mounted"


class CannotMount(Refusal):
    """The mount point or this machine is not fit for a mount."""

    code = "cannot-mount"


@attrs.frozen
class MountPoint:
    """One line of mountinfo."""

    device: str  # major:minor
    path: Path
    type: str
    source: str
    root: Path = Path("/")  # what of the file system lies there: a bind mount may have a folder of it
    user: int = 0  # who mounted it


def list_mounts(mountinfo: Path | None = None) -> list[MountPoint]:
    """All mounts that a process sees, this one unless another's file is named; a later one lies over an earlier one.

    The kernel escapes spaces and line ends; what else Python takes for one (CR, U+2028, U+00A0) is part of a name.
    """
    text = (mountinfo or _MOUNTINFO).read_bytes().decode("utf-8", "surrogateescape")
    return [_parse(line) for line in text.split("\n") if line]


def find_mount(path: Path) -> MountPoint | None:
    """What is mounted at a path, which is not looked into: it may be dead."""
    found = [mount for mount in list_mounts() if mount.path == path]
    return found[-1] if found else None


def processes_that_see(device: str) -> list[tuple[int, str]]:
    """One process, by number and name, of each mount namespace in which a device is mounted; those we may look at."""
    found: dict[str, tuple[int, str]] = {}
    for folder in Path("/proc").iterdir():
        if not folder.name.isdigit():
            continue
        with contextlib.suppress(OSError):  # it has ended, or is another user's
            namespace = os.readlink(folder / "ns" / "mnt")
            if namespace not in found and any(mount.device == device for mount in list_mounts(folder / "mountinfo")):
                name = read_process_file(folder.name, "comm").strip()
                found[namespace] = int(folder.name), name
    return list(found.values())


def check_not_taken(path: Path, mounted: MountPoint | None) -> None:
    """See that nothing of our kind is mounted there. Raises CannotMount."""
    if mounted is not None and mounted.type.startswith("fuse"):
        raise CannotMount(
            f"{path} is mounted already ({mounted.type}, {mounted.source}); "
            f"unmount it first: dwfs umount {shlex.quote(str(path))}"
        )


def claim(path: Path) -> int:
    """Keep others from mounting at a free place until the descriptor that this returns is closed.

    The lock is on the directory that the mount will cover, so that any user's process finds it.

    Raises:
        CannotMount: somebody has mounted there meanwhile, or is about to.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        raise CannotMount(f"{path} cannot be opened: {error.strerror}") from error
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        check_not_taken(path, find_mount(path))
    except BlockingIOError:
        os.close(descriptor)
        raise CannotMount(f"another process is about to mount at {path}, or has locked it; look again") from None
    except CannotMount:
        os.close(descriptor)
        raise
    return descriptor


def device_of_mount(path: Path) -> str:
    """The device number of what is mounted at a path; empty when nothing is."""
    mount = find_mount(path)
    return mount.device if mount else ""


def hold_lock(path: Path) -> IO[bytes]:
    """Say that this process serves a mount point, for as long as the file is open.

    Raises:
        BadConfig: the lock's folder cannot be made.
    """
    lock = _lock_path(path)
    try:
        lock.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with _held(lock.parent):
            lock.unlink(missing_ok=True)
            file = lock.open("xb")
            fcntl.flock(file, fcntl.LOCK_SH)
    except OSError as error:
        raise BadConfig(f"{lock}: cannot be made: {error.strerror}") from error
    return file


def open_lock(path: Path) -> IO[bytes] | None:
    """The file of the process that serves a mount point now; None when none says that it does."""
    try:
        return _lock_path(path).open("rb")
    except OSError:
        return None


def wait_until_free(lock: IO[bytes], path: Path, seconds: float) -> bool:
    """Wait until the process that holds the lock of a mount point has ended; False if it has not."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() >= deadline:
                return False
            time.sleep(_POLL_S)
            continue
        _forget(lock, _lock_path(path))
        return True


def _forget(lock: IO[bytes], path: Path) -> None:
    """Take the file away, unless the name is that of another mount by now."""
    with contextlib.suppress(FileNotFoundError), _held(path.parent):
        if os.path.samestat(os.fstat(lock.fileno()), path.stat()):
            path.unlink()


@contextlib.contextmanager
def _held(folder: Path) -> Iterator[None]:
    """For a moment nobody else changes which file has which name."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _lock_path(path: Path) -> Path:
    folder = Path("/run/dwfs") if os.getuid() == 0 else _user_folder()
    return folder / (hashlib.sha256(os.fsencode(path)).hexdigest()[:32] + ".lock")


def _user_folder() -> Path:
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    return Path(runtime) / "dwfs" if runtime else Path.home() / ".cache/dwfs"


def _parse(line: str) -> MountPoint:
    """Fields up to " - ", then type, source and options."""
    before, _, after = line.partition(" - ")
    fields, rest = before.split(" "), after.split(" ")
    user = _USER.search(rest[2])
    return MountPoint(
        fields[2],
        Path(_unescaped(fields[4])),
        rest[0],
        _unescaped(rest[1]),
        Path(_unescaped(fields[3])),
        int(user[1]) if user else 0,
    )


def _unescaped(text: str) -> str:
    return _ESCAPED.sub(lambda match: chr(int(match[1], 8)), text)
