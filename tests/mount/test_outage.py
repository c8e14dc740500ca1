"""While the daemon is down or unresponsive, operations fail with EIO after a timeout, and later work again."""

import contextlib
import errno
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.harness.time_limits import HANG_S, time_limit
from tests.mount.daemon_faults import stopped, unable_to_restart
from tests.mount.volume import Volume, wait_until

pytestmark = pytest.mark.mount

_TIMEOUT_S = 2.0
_WAIT_S_MAX = _TIMEOUT_S + 4.0
MIB = 1 << 20


@pytest.fixture(name="short_timeout")
def mount_with_short_timeout(volumes: Callable[[], Volume]) -> Volume:
    """A volume mounted with a timeout of two seconds."""
    volume = volumes()
    volume.mount("-o", f"timeout={_TIMEOUT_S:.0f}")
    return volume


@contextlib.contextmanager
def _daemon_down(volume: Volume) -> Iterator[None]:
    """Kill the daemon, keep it from restarting, and wait until the mount has noticed."""
    with unable_to_restart(volume):
        wait_until(
            lambda: re.search("connection to|cannot reconnect to", "".join(volume.logs().values())),
            "the mount has noticed",
            HANG_S,
        )
        yield


_OUTAGES = {"gone": _daemon_down, "stopped": stopped}


def _outcome(action: Callable[[], object]) -> tuple[str, bool]:
    """Return the errno name of an operation, or `done`, and whether it returned in time."""
    start, result = time.monotonic(), "done"
    try:
        action()
    except OSError as error:
        result = errno.errorcode[error.errno or 0]
    return result, time.monotonic() - start < time_limit(_WAIT_S_MAX)


@pytest.mark.parametrize("outage", sorted(_OUTAGES))
def test_calls_fail_with_eio_within_the_timeout_and_the_mount_recovers(outage: str, short_timeout: Volume) -> None:
    """Only calls that need the daemon fail. Afterward all data is present and the same mount works."""
    path, content = short_timeout.path, os.urandom(2 * MIB)
    (path / "stored").write_bytes(content)
    (path / "dirty").touch()
    (path / "folder").mkdir()
    with (path / "stored").open("rb") as stored, (path / "dirty").open("r+b", buffering=0) as dirty:
        os.fsync(stored.fileno())
        with _OUTAGES[outage](short_timeout):
            dirty.write(b"written while nobody listened")
            os.posix_fadvise(stored.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            actions: list[Callable[[], object]] = [
                partial(os.fsync, dirty.fileno()),
                lambda: os.pread(stored.fileno(), 4096, MIB),
                lambda: os.statvfs(path),
            ]
            assert _outcome((path / "folder" / "unknown").stat) == ("ENOENT", True), "the mount created that directory"
            assert _outcome(lambda: os.listdir(path / "folder")) == ("done", True), "the mount has its entries cached"
            renamed = _outcome(lambda: (path / "stored").rename(path / "moved"))
            assert renamed == ("done" if outage == "stopped" else "EIO", True), "write-back needs a connected daemon"
            with ThreadPoolExecutor(len(actions)) as pool:
                assert list(pool.map(_outcome, actions)) == [("EIO", True)] * len(actions)
            assert _outcome((path / "folder" / "new").mkdir) == ("EIO", True)
        wait_until(lambda: _works(path), "it works again", time_limit(20))
        os.fsync(dirty.fileno())
        assert stored.read() == content
    assert (path / "dirty").read_bytes() == b"written while nobody listened"
    assert short_timeout.request("status")["mounts"][0]["pid"] == short_timeout.pid
    short_timeout.remount()
    assert (path / "dirty").read_bytes() == b"written while nobody listened"
    moved = path / ("moved" if (path / "moved").exists() else "stored")
    assert moved.read_bytes() == content
    short_timeout.assert_fsck_clean()


def _works(path: Path) -> bool:
    with contextlib.suppress(OSError):
        (path / "probe").write_bytes(b"")
        (path / "probe").unlink()
        return True
    return False


def test_operations_wait_for_a_short_outage(volume: Volume) -> None:
    """If the daemon is paused for two seconds, operations wait and then succeed."""
    results: list[float] = []

    def work() -> None:
        start = time.monotonic()
        (volume.path / "made").write_bytes(b"content")
        assert (volume.path / "made").stat().st_size == 7
        results.append(time.monotonic() - start)

    with stopped(volume):
        thread = threading.Thread(target=work)
        thread.start()
        time.sleep(2)
        assert not results, "it waits"
    thread.join(HANG_S)
    assert results
    assert results[0] < time_limit(10)


@pytest.mark.long
def test_many_writers_never_hang(short_timeout: Volume) -> None:
    """Writers that exceed the mount's buffer get EIO within the timeout."""
    outcomes: list[str] = []

    def write(number: int) -> None:
        try:
            with (short_timeout.path / f"file{number}").open("r+b", buffering=0) as file:
                for _ in range(40):
                    file.write(bytes(MIB))
                os.fsync(file.fileno())
        except OSError as error:
            outcomes.append(errno.errorcode[error.errno or 0])
        else:
            outcomes.append("done")

    for number in range(4):
        (short_timeout.path / f"file{number}").touch()
    short_timeout.announce(r"lost \d+ bytes of inode")
    threads = [threading.Thread(target=write, args=(number,)) for number in range(4)]
    with _daemon_down(short_timeout):
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(6 * _WAIT_S_MAX)
        assert not any(thread.is_alive() for thread in threads)
        assert outcomes == ["EIO"] * 4
    wait_until(lambda: _works(short_timeout.path), "it works again", 20)
    short_timeout.assert_fsck_clean()


@pytest.mark.long
def test_umount_while_the_daemon_restarts(volume: Volume) -> None:
    """An umount just after the daemon is killed waits for the next daemon, and loses nothing."""
    content = os.urandom(20 * MIB)
    (volume.path / "file").write_bytes(content)
    volume.kill_daemon()
    volume.unmount()
    volume.mount()
    assert (volume.path / "file").read_bytes() == content


@pytest.mark.long
def test_a_daemon_stopped_under_a_mount_is_restarted(volume: Volume) -> None:
    """`dwd stop` under a mount causes a restart, because the embedded daemon is needed while anything is mounted."""
    (volume.path / "file").write_bytes(b"content")
    volume.stop_daemon()
    (volume.path / "other").write_bytes(b"more")
    assert (volume.path / "file").read_bytes() == b"content"
    volume.daemon()
    assert len(volume.daemons) == 2
