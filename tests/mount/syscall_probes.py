"""Processes that each make one kind of system call on a mount, on command, and report the outcome and duration.

Run as a program (`python -S syscall_probes.py DIRECTORY KIND`), a probe opens its files in DIRECTORY, prints `ready`,
waits for a line, makes its calls and prints the result. It writes known data (`pattern_bytes`), which can be verified
after the fault ends.
"""

import errno
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

MIB = 1 << 20
KINDS = ("stat", "read", "write", "fsync", "readdir", "rename")
_WRITTEN_MIB = 96  # more than a mount buffers
_SIGNALLED_AFTER_S = 1.5
_READS_MAX = 15


def pattern_bytes(seed: int, count: int) -> bytes:
    """Return deterministic bytes that are unlikely to occur by accident."""
    return bytes((seed * 31 + at * 7 + (at >> 8)) & 255 for at in range(4096)) * (count // 4096)


def prepare(directory: Path) -> None:
    """Create the files of one probe: a stored file, a file to write, and a directory with one entry."""
    directory.mkdir()
    with (directory / "stored").open("wb") as file:
        file.write(pattern_bytes(1, 2 * MIB))
        file.flush()
        os.fsync(file.fileno())
    (directory / "dirty").touch()
    (directory / "below").mkdir()
    (directory / "below" / "name").touch()


def _read(descriptor: int, at: int) -> None:
    assert os.pread(descriptor, 4096, at) == pattern_bytes(1, 2 * MIB)[at : at + 4096]


def _calls(directory: str, kind: str) -> list[Callable[[], object]]:
    """Open the files for this kind of probe, and return the calls to make in order."""
    if kind in {"write", "fsync"}:
        descriptor = os.open(f"{directory}/dirty", os.O_WRONLY)
        if kind == "fsync":
            return [partial(os.pwrite, descriptor, pattern_bytes(3, 4096), 0), partial(os.fsync, descriptor)]
        block = pattern_bytes(2, MIB)
        return [partial(os.pwrite, descriptor, block, number * MIB) for number in range(_WRITTEN_MIB)]
    if kind == "read":
        descriptor = os.open(f"{directory}/stored", os.O_RDONLY)
        drop_cache = partial(os.posix_fadvise, descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        return [drop_cache, *(partial(_read, descriptor, at) for at in range(0, 2 * MIB, MIB // 2))]
    if kind == "readdir":
        return [partial(os.listdir, f"{directory}/below")]
    if kind == "rename":
        return [partial(os.rename, f"{directory}/stored", f"{directory}/moved")]
    return [partial(os.stat, f"{directory}/below/unknown")]


def main(directory: str, kind: str) -> None:
    """Run a probe. It reports the duration of its longest call, because the timeout applies to each call."""
    # the test runner may have been started with SIGINT ignored
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    calls = _calls(directory, kind)
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    sys.stdin.readline()
    outcome, longest, written = "done", 0.0, 0
    for call in calls:
        began = time.monotonic()
        try:
            count = call()
            written += count if isinstance(count, int) else 0
        except FileNotFoundError:
            outcome = "done" if kind == "stat" else "ENOENT"
        except OSError as error:
            outcome = errno.errorcode[error.errno or 0]
        longest = max(longest, time.monotonic() - began)
        if outcome != "done":
            break
    sys.stdout.write(f"{outcome} {longest:.3f} {written}\n")
    sys.stdout.flush()


class SyscallProbe:
    """The test's handle on one probe process."""

    def __init__(self, directory: Path, kind: str, killed_by: signal.Signals | None = None) -> None:
        self.directory, self.kind, self.killed_by = directory, kind, killed_by
        argv = [sys.executable, "-S", __file__, str(directory), kind]
        self._process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self._began = self._signalled = 0.0
        self.written = 0  # bytes that write() accepted

    def wait_until_ready(self) -> None:
        """Wait until the probe has opened its files."""
        assert self._process.stdout is not None
        assert self._process.stdout.readline() == b"ready\n", self.kind

    def release_calls(self) -> None:
        """Let the probe make its calls."""
        assert self._process.stdin is not None
        self._began = time.monotonic()
        self._process.stdin.write(b"\n")
        self._process.stdin.flush()

    def signal(self) -> None:
        """Send the signal that should kill the probe."""
        assert self.killed_by is not None
        self._signalled = time.monotonic()
        self._process.send_signal(self.killed_by)

    def end(self, seconds: float) -> tuple[str, float]:
        """Return the outcome, which is `hangs` on timeout, and a duration.

        The duration is that of the longest call, or the time since the signal if the probe was killed.
        """
        try:
            output, _ = self._process.communicate(timeout=seconds)
        except subprocess.TimeoutExpired:
            return "hangs", seconds
        fields = output.split()
        if fields:
            self.written = int(fields[2])
            return fields[0].decode(), float(fields[1])
        return "killed", time.monotonic() - self._signalled

    def leave(self) -> None:
        """Kill the probe. One that is stuck in the kernel exits when the mount does."""
        if self._process.poll() is None:
            self._process.kill()


def create_probes(root: Path, name: str) -> list[SyscallProbe]:
    """Return three ready probes of each kind: one that waits, one for SIGKILL and one for SIGINT."""
    made = []
    for kill_signal in (None, signal.SIGKILL, signal.SIGINT):
        for kind in KINDS:
            directory = root / f"{name}-{kind}-{kill_signal.name if kill_signal else 'waits'}"
            prepare(directory)
            made.append(SyscallProbe(directory, kind, kill_signal))
    for probe in made:
        probe.wait_until_ready()
    return made


def start_probes(probes: Sequence[SyscallProbe]) -> None:
    """Start the calls of all probes, and send the signals shortly afterward."""
    for probe in probes:
        probe.release_calls()
    time.sleep(_SIGNALLED_AFTER_S)
    for probe in probes:
        if probe.killed_by is not None:
            probe.signal()


def damaged_probe_files(probes: Iterable[SyscallProbe], *, kept: bool = True) -> list[str]:
    """Return the files with unexpected content. The mount stayed up, so no data may be lost.

    If the daemon refused the writes (`kept` is false), only the data that was stored earlier is checked.
    """
    found = []
    for probe in probes:
        written = _read_with_retries(probe.directory / "dirty")
        stored = probe.directory / ("moved" if (probe.directory / "moved").exists() else "stored")
        if _read_with_retries(stored) != pattern_bytes(1, 2 * MIB):
            found.append(str(stored))
        if kept and written != _expected(probe.kind, max(len(written), probe.written)):
            found.append(f"{probe.directory / 'dirty'}: {len(written)} bytes")
    return found


def _read_with_retries(path: Path) -> bytes:
    """Read a file, retrying on EIO, which a mount with a short timeout may return until its backlog is stored."""
    for _ in range(_READS_MAX):
        try:
            return path.read_bytes()
        except OSError as error:
            if error.errno != errno.EIO:
                raise
    return path.read_bytes()


def _expected(kind: str, count: int) -> bytes:
    if kind == "write":
        return (pattern_bytes(2, MIB) * _WRITTEN_MIB)[:count]
    return pattern_bytes(3, 4096) if kind == "fsync" and count else b""


if __name__ == "__main__":
    main(*sys.argv[1:])
