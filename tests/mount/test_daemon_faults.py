"""A mount during faults: no call exceeds its timeout, blocked callers can be killed, and no data is lost.

During each fault, processes call stat, read, write, fsync, readdir and rename concurrently. A third of them get
SIGKILL, a third get SIGINT, and a third wait. The tests print the rows of the table in docs/development/testing.md.
"""

import errno
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import pytest

from tests.harness.time_limits import time_limit
from tests.mount import daemon_faults
from tests.mount.daemon_faults import DaemonFault, can_limit_memory
from tests.mount.probe_assertions import KILLED_S_MAX, SLACK_S, assert_probes_finish
from tests.mount.syscall_probes import SyscallProbe, create_probes, damaged_probe_files, prepare, start_probes
from tests.mount.volume import Volume, durably, dwfs, environment, run, wait_until, wait_until_ended

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_TIMEOUT_S: Final = 4.0
_FAILS: Final = {"EIO"}
_SUCCEEDS: Final = {"done"}
_LOST: Final = (
    r"bytes of inode (\d+), which has no open handle to report the error to: (?:No space left|Input/output error)"
)

CASES: Final[dict[str, tuple[DaemonFault, set[str]]]] = {
    "stopped": (daemon_faults.stopped, _FAILS),
    "kept away": (daemon_faults.unable_to_restart, _FAILS),
    "slow": (daemon_faults.slow, _SUCCEEDS | _FAILS),
    "restarting": (daemon_faults.restarting, _SUCCEEDS | _FAILS),
    "without memory": (daemon_faults.without_memory, _SUCCEEDS | _FAILS),
    "out of memory": (daemon_faults.out_of_memory, _SUCCEEDS | _FAILS),
}


@pytest.fixture(name="short_timeout")
def mount_with_short_timeout(volumes: Callable[[], Volume]) -> Volume:
    """A volume mounted with a timeout of a few seconds."""
    volume = volumes()
    volume.mount("-o", f"timeout={_TIMEOUT_S:.0f}")
    return volume


@pytest.fixture(scope="module", name="shared_volume")
def mount_for_all_faults(unmounted: Volume) -> Volume:
    """One volume for all fault cases in turn. It must survive them all without losing data."""
    unmounted.mount("-o", f"timeout={_TIMEOUT_S:.0f}")
    return unmounted


@pytest.fixture
def probes(case: str, shared_volume: Volume) -> Iterator[list[SyscallProbe]]:
    """A full set of probes, ready to start."""
    made = create_probes(shared_volume.path, case.replace(" ", "-"))
    yield made
    for probe in made:
        probe.leave()
    assert shared_volume.complaints() == []


def _replies(volume: Volume) -> bool:
    try:
        durably(volume.path / "probe")
    except OSError:
        return False
    return True


def _works(volume: Volume) -> bool:
    try:
        (volume.path / "probe").write_bytes(b"")
        (volume.path / "probe").unlink()
    except OSError:
        return False
    return True


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=[] if case == "restarting" else [pytest.mark.long]) for case in CASES]
)
def test_no_call_hangs_during_a_fault_and_the_mount_recovers(
    case: str, shared_volume: Volume, probes: list[SyscallProbe]
) -> None:
    """Each call succeeds or fails with EIO within its timeout, killed callers exit, and no data is lost."""
    if case == "out of memory" and not can_limit_memory():
        pytest.skip("requires root and the cgroup memory controller")
    fault, allowed = CASES[case]
    if "memory" in case:
        shared_volume.announce(r"ERROR|Traceback|Exception ignored")  # a daemon that runs out of memory logs errors
    with fault(shared_volume):
        assert_probes_finish(case, probes, allowed, _TIMEOUT_S)
    wait_until(lambda: _works(shared_volume), "it works again", time_limit(20))
    assert damaged_probe_files(probes) == []
    assert shared_volume.request("status")["mounts"][0]["pid"] == shared_volume.pid, "it is the same mount"
    shared_volume.remount("-o", f"timeout={_TIMEOUT_S:.0f}")
    assert damaged_probe_files(probes) == [], "the data is in the daemon, and not only in the mount's caches"
    shared_volume.assert_fsck_clean()


def test_a_signal_interrupts_a_blocked_call(volume: Volume) -> None:
    """With a 30 s timeout no call ends by itself. Calls without a signal succeed when the daemon resumes."""
    probes = create_probes(volume.path, "a")
    with daemon_faults.stopped(volume):
        start_probes(probes)
        ends = {
            (probe.kind, probe.killed_by): probe.end(time_limit(KILLED_S_MAX + SLACK_S))
            for probe in probes
            if probe.killed_by
        }
    assert {outcome for (kind, _), (outcome, _) in ends.items() if kind in {"write", "fsync"}} == {"killed"}
    assert max(seconds for _, seconds in ends.values()) < time_limit(KILLED_S_MAX + SLACK_S)
    assert {probe.end(30)[0] for probe in probes if not probe.killed_by} == {"done"}
    assert damaged_probe_files(probes) == []


@pytest.fixture
def disk(volumes: Callable[[], Volume]) -> Iterator[tuple[Volume, Path]]:
    """A mount with all of its bricks on one faulty disk, and the file that selects the fault."""
    volume = volumes()
    for name in ("folder", "disk"):
        (volume.root / name).mkdir()
    # relative paths, so that the check for leftover processes ignores it
    argv = [
        sys.executable,
        "-m",
        "tests.mount.bad_disk",
        "folder",
        "disk",
        "fault",
    ]
    with subprocess.Popen(argv, cwd=volume.root, env=environment()) as bad:
        wait_until((volume.root / "disk").is_mount, "the disk is mounted", time_limit(20))
        volume.devices.append(volume.root / "disk")
        bricks = [
            argument for number in range(6) for argument in ("--brick", str(volume.root / "disk" / f"brick{number}"))
        ]
        volume.mount("-o", f"timeout={_TIMEOUT_S:.0f}", "--protection", "4+2", "--metadata-mirrors", "0", *bricks)
        yield volume, volume.root / "fault"
        (volume.root / "fault").unlink(missing_ok=True)
        volume.unmount()
        volume.stop_daemon()
        run("umount", volume.devices.pop())
        bad.wait(20)


def _reports_loss(path: Path) -> bool:
    """Return whether fsync, or the close after it, reports that data of the file could not be stored."""
    try:
        with path.open("r+b") as file:
            os.fsync(file.fileno())
    except OSError:
        return True
    return False


@pytest.mark.parametrize("variant", [pytest.param("hang", marks=pytest.mark.long), "eio"])
@pytest.mark.long
def test_unreadable_bricks_cause_eio_and_the_data_returns_afterward(variant: str, disk: tuple[Volume, Path]) -> None:
    """Every brick read takes 30 s or fails. Readers get EIO, other calls work, and stored data is intact later.

    The kernel sends a read twice, first with readahead and then without, which adds two seconds. Failing bricks
    get no new data; when none is left, a writer gets EIO or ENOSPC. A writer that was killed or had closed the file
    cannot get the error. In that case it is logged, and reported once by the next fsync of the file.
    """
    volume, fault = disk
    probes = create_probes(volume.path, "a")
    volume.announce("brick|shard|segment")
    if variant == "eio":
        volume.announce(_LOST)
    fault.write_text(variant)
    allowed = _SUCCEEDS | _FAILS | ({"ENOSPC"} if variant == "eio" else set())
    assert_probes_finish(f"all bricks: {variant}", probes, allowed, _TIMEOUT_S + 2)
    fault.unlink()
    wait_until(lambda: _works(volume), "it works again", time_limit(20))
    assert damaged_probe_files(probes, kept=variant == "hang") == []
    files = [probe.directory / "dirty" for probe in probes]
    reported = {path.stat().st_ino for path in files if _reports_loss(path)}
    assert {int(number) for log in volume.logs().values() for number in re.findall(_LOST, log)} <= reported
    wait_until(lambda: not any(_reports_loss(path) for path in files), "every loss has been reported", time_limit(20))


def _all_fail(volume: Volume, call: Callable[[int], object], arguments: Sequence[int]) -> float:
    """Make concurrent calls while the daemon is paused, and return the seconds until all have failed with EIO."""
    with ThreadPoolExecutor(len(arguments)) as pool, daemon_faults.stopped(volume):
        began = time.monotonic()
        calls = [pool.submit(call, argument) for argument in arguments]
        assert {getattr(future.exception(60), "errno", None) for future in calls} == {errno.EIO}
        return time.monotonic() - began


@pytest.mark.long
def test_requests_beyond_the_worker_limit_do_not_time_out_in_series(short_timeout: Volume) -> None:
    """Pyfuse3 serves 180 requests at once, and the queued ones must not each wait for a further timeout.

    The kernel does not serialize lookups in one directory either. A new mount has none of the names cached.
    """
    directory = short_timeout.path / "folder"
    directory.mkdir()
    for number in range(450):
        (directory / f"{number}").touch()
    short_timeout.remount("-o", f"timeout={_TIMEOUT_S:.0f}")
    directory.stat()
    took = _all_fail(short_timeout, lambda number: (directory / f"{number}").stat(), range(450))
    sys.stdout.write(
        f"| 450 lookups in one directory, stopped | {_TIMEOUT_S + 4 + SLACK_S:.0f} s | {took:.1f} s | | 0 |\n"
    )
    assert took < time_limit(_TIMEOUT_S + 2 * 2 + SLACK_S)
    wait_until(lambda: _works(short_timeout), "it works again", time_limit(20))


def _append_durably(descriptor: int) -> None:
    os.write(descriptor, b"b")
    os.fsync(descriptor)


@pytest.mark.long
def test_concurrent_fsyncs_of_one_file_do_not_time_out_in_series(short_timeout: Volume) -> None:
    """The kernel sends them one at a time, and the queued ones must not each wait for a further timeout."""
    (short_timeout.path / "shared").write_bytes(b"a")
    with ExitStack() as files:
        opened = [files.enter_context((short_timeout.path / "shared").open("ab")).fileno() for _ in range(12)]
        took = _all_fail(short_timeout, _append_durably, opened)
        wait_until(
            lambda: _replies(short_timeout), "the mount hears from the daemon, so that close succeeds", time_limit(20)
        )
    sys.stdout.write(f"| 12 fsyncs of one file, stopped | {_TIMEOUT_S + 5 + SLACK_S:.0f} s | {took:.1f} s | | 0 |\n")
    assert took < time_limit(_TIMEOUT_S + 5 + SLACK_S)
    wait_until(lambda: _works(short_timeout), "it works again", time_limit(20))
    assert (short_timeout.path / "shared").read_bytes() == b"a" + 12 * b"b"


@pytest.mark.long
def test_sigkill_interrupts_a_blocked_call_and_a_caught_alarm_does_not(volume: Volume) -> None:
    """The killed process writes to an inherited descriptor. The other one, like PostgreSQL, does not retry EINTR."""
    script = (
        "import ctypes, os, signal, sys\n"
        "signal.signal(signal.SIGALRM, lambda *_: None)\n"
        "signal.alarm(1)\n"
        "sys.exit(ctypes.CDLL(None).statvfs(os.fsencode(sys.argv[1]), ctypes.create_string_buffer(256)))\n"
    )
    with ExitStack() as processes:
        with (volume.path / "out").open("wb") as out, daemon_faults.stopped(volume):
            argv = ["dd", "if=/dev/zero", "bs=1M", "count=1", "conv=fsync"]
            child = processes.enter_context(subprocess.Popen(argv, stdout=out, stderr=subprocess.DEVNULL))
            timed = processes.enter_context(subprocess.Popen([sys.executable, "-S", "-c", script, volume.path]))
            with pytest.raises(subprocess.TimeoutExpired):
                timed.wait(7)
            assert child.poll() is None, "it waits for the daemon"
            child.kill()
            assert child.wait(time_limit(KILLED_S_MAX + SLACK_S)) == -signal.SIGKILL
        assert timed.wait(30) == 0


@pytest.mark.long
def test_a_close_at_a_normal_exit_waits_for_the_data(volume):
    (volume.path / "out").write_bytes(b"old")
    script = "import os, sys; f = os.open(sys.argv[1], os.O_WRONLY | os.O_TRUNC); print(flush=True); input(); "
    argv = [sys.executable, "-S", "-c", script + "os.write(f, b'new')", volume.path / "out"]
    durably(volume.path / "earlier")
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        writer.stdout.readline()
        with daemon_faults.stopped(volume):
            writer.stdin.write(b"\n")
            writer.stdin.flush()
            with pytest.raises(subprocess.TimeoutExpired):
                writer.wait(2.5)
        assert writer.wait(30) == 0
    assert (volume.path / "out").read_bytes() == b"new"


@pytest.mark.long
@pytest.mark.parametrize("variant", [("umount", "-l"), ("fusermount3", "-u", "-z"), ("dwfs", "umount", "--lazy")])
def test_a_lazy_umount_does_not_wait_for_the_daemon(variant: tuple[str, ...], short_timeout: Volume) -> None:
    """The daemon is paused with a call in flight. Buffered data is stored when it resumes."""
    if variant[0] == "umount" and os.getuid() != 0:
        pytest.skip("only root unmounts by umount(8)")
    # the last close ends the connection before the reply
    short_timeout.announce(r"fuse_release\(\): fuse_reply_\* failed")
    prepare(short_timeout.path / "folder")
    (short_timeout.path / "kept").write_bytes(b"written before the trouble")
    path, mount = short_timeout.path, short_timeout.mounts[0]
    probe = SyscallProbe(path / "folder", "fsync", signal.SIGKILL)
    probe.wait_until_ready()
    with daemon_faults.stopped(short_timeout):
        probe.release_calls()
        time.sleep(0.5)
        began = time.monotonic()
        run(*([sys.executable, "-m"] if variant[0] == "dwfs" else []), *variant, path)
        took = time.monotonic() - began
        assert not path.is_mount()
        probe.signal()
        assert probe.end(time_limit(2 * _TIMEOUT_S))[0] in {"killed", "EIO"}
    sys.stdout.write(f"| {' '.join(variant)}, stopped | | {took:.1f} s | | 0 |\n")
    assert took < time_limit(4 * SLACK_S), "this allows for program startup on a busy machine"
    wait_until_ended(mount.pid, 30)
    short_timeout.mounts.clear()
    assert (short_timeout.mount() / "kept").read_bytes() == b"written before the trouble"


def _restore_default_sigint() -> None:
    """Reset SIGINT, which the test runner may have been started to ignore."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


@pytest.mark.long
def test_umount_waits_for_buffered_data_and_can_be_interrupted(short_timeout: Volume) -> None:
    """SIGINT ends the command, and the mount process exits after it has flushed the data."""
    (short_timeout.path / "kept").write_bytes(b"written before the trouble")
    mount = short_timeout.mounts[0]
    argv = [sys.executable, "-m", "dwfs", "umount", str(mount.path)]
    with daemon_faults.stopped(short_timeout):
        umount = subprocess.Popen(
            argv,
            env=environment(),
            stderr=subprocess.DEVNULL,
            preexec_fn=_restore_default_sigint,  # noqa: PLW1509
        )
        wait_until(lambda: not mount.path.is_mount(), "it is unmounted", time_limit(20))
        with pytest.raises(subprocess.TimeoutExpired):
            umount.wait(1)
        umount.send_signal(signal.SIGINT)
        assert umount.wait(time_limit(KILLED_S_MAX + SLACK_S)) != 0
    wait_until_ended(mount.pid, 30)
    short_timeout.mounts.clear()
    assert (short_timeout.mount() / "kept").read_bytes() == b"written before the trouble"
    dwfs("umount", mount.path)
    wait_until_ended(short_timeout.pid, time_limit(10))
    short_timeout.mounts.clear()
