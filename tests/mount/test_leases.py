"""Two mounts of one volume under leases: each works by itself, and still sees at once what the other did."""

import errno
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from tests.mount.volume import Volume, run, wait_until, wait_until_ended

pytestmark = pytest.mark.mount

_NAMES = count()


def figure(volume: Volume, name: str) -> int:
    """Of the daemon."""
    value: int = volume.ask("statistics")["values"][name]
    return value


@contextmanager
def stopped(pid: int, seconds_max: float | None = None) -> Iterator[None]:
    """A process that stands still; for so long at most."""
    os.kill(pid, signal.SIGSTOP)
    timer = None if seconds_max is None else threading.Timer(seconds_max, os.kill, (pid, signal.SIGCONT))
    if timer is not None:
        timer.start()
    try:
        yield
    finally:
        if timer is not None:
            timer.cancel()
        os.kill(pid, signal.SIGCONT)


def needs_no_daemon(daemon: int, work: Callable[[], object]) -> bool:
    """Whether it is done while the daemon stands still."""
    began = time.monotonic()
    with stopped(daemon, 0.3):
        work()
    return time.monotonic() - began < 0.25


def until_leased(daemon: int, work: Callable[[], object]) -> None:
    """Do it until the mount does it by itself."""

    def is_leased() -> bool:
        for _ in range(10):
            work()
            time.sleep(0.01)
        return needs_no_daemon(daemon, work)

    wait_until(is_leased, "the mount works by itself")


def write_next(folder: Path) -> Path:
    """A new file that holds its own name."""
    path = folder / f"{next(_NAMES):06}"
    path.write_text(path.name)
    return path


def whole(folder: Path) -> list[str]:
    """The names in a folder of such files."""
    names = sorted(os.listdir(folder))
    assert [(folder / name).read_text() for name in names] == names
    return names


@pytest.fixture(name="pair", scope="module")
def mount_twice(shared: Volume) -> tuple[Path, Path]:
    """Both mounts."""
    return shared.path, shared.mount(at="second")


@pytest.fixture(name="folders")
def in_a_folder(pair: tuple[Path, Path], folder: Path) -> tuple[Path, Path]:
    """An empty folder, as each has it."""
    return pair[0] / folder.name, pair[1] / folder.name


def test_what_is_held_back_is_seen_at_once(shared: Volume, folders: tuple[Path, Path]) -> None:
    """Names and bytes, by name and in a listing, whoever of the two has the lease."""
    for here, there in (folders, folders[::-1]):
        until_leased(shared.daemon(), partial(write_next, here))
        last = write_next(here)
        assert (there / last.name).read_text() == last.name
        assert whole(there) == whole(here)


_CHANGES: dict[str, Callable[[Path], object]] = {
    "bytes": lambda path: path.write_bytes(b"other"),
    "length": lambda path: os.truncate(path, 2),
    "mode": lambda path: path.chmod(0o600),
    "xattr": lambda path: os.setxattr(path, "user.x", b"2"),
    "link": lambda path: os.link(path, path.with_name("absent")),
    "replaced": lambda path: write_next(path.parent).rename(path),
}


def _looked_at(folder: Path, held: int) -> object:
    path = folder / "file"
    facts = [(one.st_ino, one.st_mode, one.st_nlink, one.st_size) for one in (path.stat(), os.fstat(held))]
    names = sorted(os.listdir(folder)), (folder / "absent").exists()
    return facts, names, path.read_bytes(), os.pread(held, 9, 0), os.getxattr(held, "user.x")


@pytest.mark.parametrize("change", _CHANGES)
def test_what_is_cached_is_never_old(shared: Volume, folders: tuple[Path, Path], change: str) -> None:
    """Not in dwfs and not in the kernel: by path, and through a descriptor that was open before."""
    here, there = folders
    (there / "file").write_bytes(b"first")
    os.setxattr(there / "file", "user.x", b"1")
    with (here / "file").open("rb") as ours, (there / "file").open("rb") as theirs:
        look = partial(_looked_at, here, ours.fileno())
        until_leased(shared.daemon(), look)
        before = look()
        _CHANGES[change](there / "file")
        assert before != look() == _looked_at(there, theirs.fileno())


def test_what_was_closed_and_then_removed_is_there_for_who_has_it_open(
    shared: Volume, folders: tuple[Path, Path]
) -> None:
    """Alone on a volume such bytes would never be sent."""
    here, there = folders
    (there / "file").write_bytes(b"old")
    with (there / "file").open("rb", buffering=0) as held:
        until_leased(shared.daemon(), partial(_overwrite, here / "file", b"new"))
        _overwrite(here / "file", b"end")
        (here / "file").unlink()
        assert held.read() == b"end"


def _overwrite(path: Path, content: bytes) -> None:
    with path.open("r+b") as file:
        file.write(content)


def test_who_work_apart_recall_nothing(shared: Volume, folders: tuple[Path, Path]) -> None:
    """Each in a directory of its own."""
    own = [folder / f"own{number}" for number, folder in enumerate(folders)]
    for folder in own:
        folder.mkdir()
    recalls = figure(shared, "leases.recalls")
    until_leased(shared.daemon(), lambda: [write_next(folder) for folder in own])
    assert figure(shared, "leases.recalls") - recalls <= 1  # of the folder above, if the first had taken it by then


def _at_work(volume: Volume) -> tuple[Path, Path]:
    """The first of two mounts has a write lease on a folder: that, as each has it."""
    there = volume.mount(at="second") / "d"
    here = volume.path / "d"
    here.mkdir()
    until_leased(volume.daemon(), partial(write_next, here))
    return here, there


def test_a_lease_outlives_the_daemon(volume: Volume) -> None:
    """Whoever comes back first: what the holder had closed and not sent is seen."""
    here, there = _at_work(volume)
    last = write_next(here)
    with stopped(volume.pid, 3.0):
        volume.kill_daemon()
        assert (there / last.name).read_text() == last.name
    assert whole(there) == whole(here)
    volume.assert_sound()


def test_a_holder_that_is_killed_loses_the_end_of_what_it_did(volume: Volume) -> None:
    """Nothing that was synced, and no name before one that stays; the other waits seconds."""
    here, there = _at_work(volume)
    with (synced := write_next(here)).open() as file:
        os.fsync(file.fileno())
    later = [write_next(here).name for _ in range(100)]
    killed = volume.mounts.pop(0)
    os.kill(killed.pid, signal.SIGKILL)
    wait_until_ended(killed.pid)
    run("umount", "--lazy", killed.path)
    volume.announce("did not return lease")
    began = time.monotonic()
    left = [name for name in sorted(os.listdir(there)) if name > synced.name]
    assert time.monotonic() - began < 8
    assert left == later[: len(left)]
    assert (there / synced.name).read_text() == synced.name
    volume.assert_sound()


@pytest.mark.slow
def test_a_holder_that_stands_still_is_fenced_and_goes_on(volume: Volume) -> None:
    """Its late bytes do not land on what the other has written since, it is told so; its others are kept."""
    here, there = _at_work(volume)
    volume.announce("did not return lease")
    with (here / "file").open("wb", buffering=0) as file:
        os.fsync(file.fileno())
        file.write(b"late bytes")
        spared = write_next(here)
        os.statvfs(here)  # behind it: its name is with the daemon, and its bytes are not
        with stopped(volume.pid):
            (there / "file").write_bytes(b"newer")
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            os.fsync(file.fileno())
    assert (here / "file").read_bytes() == (there / "file").read_bytes() == b"newer"
    assert (there / spared.name).read_text() == spared.name
    assert (there / (last := write_next(here)).name).read_text() == last.name
    volume.assert_sound()
