"""Processes that ask one thing each of a mount, when they are told to: how it ended, how long it took, who was killed.

As a program (`python -S asking.py FOLDER WHAT`) it opens what it needs in FOLDER, says `ready`, waits for a line, asks,
and says what came of it. What it writes is known (`filling`), so that it can be compared when all is well again.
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
_WRITTEN_MIB = 96  # more than a mount holds back
_SIGNALLED_AFTER_S = 1.5
_READS_MAX = 15


def filling(seed: int, count: int) -> bytes:
    """Bytes that are not easily had by mistake."""
    return bytes((seed * 31 + at * 7 + (at >> 8)) & 255 for at in range(4096)) * (count // 4096)


def prepare(folder: Path) -> None:
    """What an asker needs: a stored file, one to write to, a folder with a name in it."""
    folder.mkdir()
    with (folder / "stored").open("wb") as file:
        file.write(filling(1, 2 * MIB))
        file.flush()
        os.fsync(file.fileno())
    (folder / "dirty").touch()
    (folder / "below").mkdir()
    (folder / "below" / "name").touch()


def _read(descriptor: int, at: int) -> None:
    assert os.pread(descriptor, 4096, at) == filling(1, 2 * MIB)[at : at + 4096]


def _calls(folder: str, what: str) -> list[Callable[[], object]]:
    """Open what it needs; what is then to be called, one after the other."""
    if what in {"write", "fsync"}:
        descriptor = os.open(f"{folder}/dirty", os.O_WRONLY)
        if what == "fsync":
            return [partial(os.pwrite, descriptor, filling(3, 4096), 0), partial(os.fsync, descriptor)]
        block = filling(2, MIB)
        return [partial(os.pwrite, descriptor, block, number * MIB) for number in range(_WRITTEN_MIB)]
    if what == "read":
        descriptor = os.open(f"{folder}/stored", os.O_RDONLY)
        forget = partial(os.posix_fadvise, descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        return [forget, *(partial(_read, descriptor, at) for at in range(0, 2 * MIB, MIB // 2))]
    if what == "readdir":
        return [partial(os.listdir, f"{folder}/below")]
    if what == "rename":
        return [partial(os.rename, f"{folder}/stored", f"{folder}/moved")]
    return [partial(os.stat, f"{folder}/below/unknown")]


def main(folder: str, what: str) -> None:
    """Be an asker; the time that is told is that of the longest call, for each has the bound for itself."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # whoever began the tests may have it ignored
    calls = _calls(folder, what)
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
            outcome = "done" if what == "stat" else "ENOENT"
        except OSError as error:
            outcome = errno.errorcode[error.errno or 0]
        longest = max(longest, time.monotonic() - began)
        if outcome != "done":
            break
    sys.stdout.write(f"{outcome} {longest:.3f} {written}\n")
    sys.stdout.flush()


class Asker:
    """One of them, as the test sees it. A context: it is gone at the end."""

    def __init__(self, folder: Path, what: str, killed_by: signal.Signals | None = None) -> None:
        self.folder, self.what, self.killed_by = folder, what, killed_by
        argv = [sys.executable, "-S", __file__, str(folder), what]
        self._process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self._began = self._signalled = 0.0
        self.written = 0  # bytes that it was told are taken

    def wait_until_ready(self) -> None:
        """It has opened what it needs."""
        assert self._process.stdout is not None
        assert self._process.stdout.readline() == b"ready\n", self.what

    def go(self) -> None:
        """Let it ask."""
        assert self._process.stdin is not None
        self._began = time.monotonic()
        self._process.stdin.write(b"\n")
        self._process.stdin.flush()

    def signal(self) -> None:
        """Send what it is killed by."""
        assert self.killed_by is not None
        self._signalled = time.monotonic()
        self._process.send_signal(self.killed_by)

    def end(self, seconds: float) -> tuple[str, float]:
        """What came of it, and how long its longest call took, or its end from the signal on; `hangs`: it has none."""
        try:
            said, _ = self._process.communicate(timeout=seconds)
        except subprocess.TimeoutExpired:
            return "hangs", seconds
        words = said.split()
        if words:
            self.written = int(words[2])
            return words[0].decode(), float(words[1])
        return "killed", time.monotonic() - self._signalled

    def leave(self) -> None:
        """No more of it; also if it hangs: then it ends with the mount."""
        if self._process.poll() is None:
            self._process.kill()


def askers(root: Path, name: str) -> list[Asker]:
    """One for each kind that waits, one that is killed by SIGKILL, and one by SIGINT; all ready."""
    made = []
    for sent in (None, signal.SIGKILL, signal.SIGINT):
        for what in KINDS:
            folder = root / f"{name}-{what}-{sent.name if sent else 'waits'}"
            prepare(folder)
            made.append(Asker(folder, what, sent))
    for asker in made:
        asker.wait_until_ready()
    return made


def ask(asking: Sequence[Asker]) -> None:
    """Let all of them ask, and send the signals a while later."""
    for asker in asking:
        asker.go()
    time.sleep(_SIGNALLED_AFTER_S)
    for asker in asking:
        if asker.killed_by is not None:
            asker.signal()


def wrong(asking: Iterable[Asker], *, kept: bool = True) -> list[str]:
    """Files that are neither what they were nor what they were to be: the mount lived, so no byte may be lost.

    Unless the daemon has refused to take it (`kept` is false): then what was there before must be.
    """
    found = []
    for asker in asking:
        written = _read_when_it_can_be(asker.folder / "dirty")
        stored = asker.folder / ("moved" if (asker.folder / "moved").exists() else "stored")
        if _read_when_it_can_be(stored) != filling(1, 2 * MIB):
            found.append(str(stored))
        if kept and written != _expected(asker.what, max(len(written), asker.written)):
            found.append(f"{asker.folder / 'dirty'}: {len(written)} bytes")
    return found


def _read_when_it_can_be(path: Path) -> bytes:
    """Until what was written meanwhile is stored, a mount that waits a few seconds only may say EIO."""
    for _ in range(_READS_MAX):
        try:
            return path.read_bytes()
        except OSError as error:
            if error.errno != errno.EIO:
                raise
    return path.read_bytes()


def _expected(what: str, count: int) -> bytes:
    if what == "write":
        return (filling(2, MIB) * _WRITTEN_MIB)[:count]
    return filling(3, 4096) if what == "fsync" and count else b""


if __name__ == "__main__":
    main(*sys.argv[1:])
