"""The mount under trouble: nothing waits past its bound, all who wait can be killed, and when it is over all is right.

Whoever is in trouble is asked everything at once: stat, read, write, fsync, readdir, rename; a third of those who ask
are killed by SIGKILL, a third interrupted by SIGINT, and a third wait. The rows printed are those of
docs/development/testing.md.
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

from tests.mount import troubles
from tests.mount.asking import Asker, ask, askers, prepare, wrong
from tests.mount.suffering import KILLED_S_MAX, SLACK_S, suffer
from tests.mount.troubles import Trouble, can_limit_memory
from tests.mount.volume import Volume, dwfs, environment, run, wait_until, wait_until_ended

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_TIMEOUT_S: Final = 4.0
_AWAY: Final = {"EIO"}
_WAITED_FOR: Final = {"done"}
_LOST: Final = (
    r"bytes of inode (\d+), which has no open handle to report the error to: (?:No space left|Input/output error)"
)
_ASKED: Final[list[Asker]] = []  # of the volume that all troubles share

CASES: Final[dict[str, tuple[Trouble, set[str]]]] = {
    "stopped": (troubles.stopped, _AWAY),
    "kept away": (troubles.kept_away, _AWAY),
    "slow": (troubles.slow, _WAITED_FOR | _AWAY),
    "restarting": (troubles.restarting, _WAITED_FOR | _AWAY),
    "without memory": (troubles.without_memory, _WAITED_FOR | _AWAY),
    "out of memory": (troubles.out_of_memory, _WAITED_FOR | _AWAY),
}
_LONG: Final = {"kept away", "slow", "out of memory"}  # variants of the other three


@pytest.fixture(name="impatient")
def mount_impatiently(volumes: Callable[[], Volume]) -> Volume:
    """A mount that waits a few seconds."""
    volume = volumes()
    volume.mount("-o", f"timeout={_TIMEOUT_S:.0f}")
    return volume


@pytest.fixture(scope="module", name="lasting")
def mount_for_all_troubles(unmounted: Volume) -> Volume:
    """One mount for one trouble after the other: it must outlive them all, and have every byte in the end."""
    unmounted.mount("-o", f"timeout={_TIMEOUT_S:.0f}")
    return unmounted


@pytest.fixture
def asking(lasting: Volume) -> Iterator[list[Asker]]:
    """All of them, ready."""
    made = askers(lasting.path, f"a{len(_ASKED)}")
    _ASKED.extend(made)
    yield made
    for asker in made:
        asker.leave()
    assert lasting.complaints() == []


def _works(volume: Volume) -> bool:
    try:
        (volume.path / "probe").write_bytes(b"")
        (volume.path / "probe").unlink()
    except OSError:
        return False
    return True


@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=[pytest.mark.long] if case in _LONG else []) for case in CASES]
)
def test_nothing_hangs_and_all_is_right_again(case: str, lasting: Volume, asking: list[Asker]) -> None:
    """Each waits its bound at most, and ends with what it asked for or EIO; the killed are gone within seconds."""
    if case == "out of memory" and not can_limit_memory():
        pytest.skip("needs groups of processes with a bound of memory, and root for them")
    trouble, allowed = CASES[case]
    if "memory" in case:
        lasting.announce(r"ERROR|Traceback|Exception ignored")  # what ends for want of it says so
    with trouble(lasting):
        suffer(case, asking, allowed, _TIMEOUT_S)
    wait_until(lambda: _works(lasting), "it works again", 20)
    assert wrong(asking) == []
    assert lasting.ask("status")["mounts"][0]["pid"] == lasting.pid, "it is the same mount"


def test_no_trouble_has_cost_a_byte(lasting: Volume) -> None:
    """Of those above, through a fresh mount. They may be asked again for being late; this is not."""
    lasting.remount("-o", "timeout=60")
    assert wrong(_ASKED) == []
    lasting.assert_sound()


def test_it_is_the_signal_that_ends_a_wait(volume: Volume) -> None:
    """With a bound of 30 s no call ends by itself meanwhile: who has no signal is answered when the daemon is back."""
    asking = askers(volume.path, "a")
    with troubles.stopped(volume):
        ask(asking)
        ends = {(one.what, one.killed_by): one.end(KILLED_S_MAX + SLACK_S) for one in asking if one.killed_by}
    assert {outcome for (what, _), (outcome, _) in ends.items() if what in {"write", "fsync"}} == {"killed"}
    assert max(seconds for _, seconds in ends.values()) < KILLED_S_MAX + SLACK_S
    assert {one.end(30)[0] for one in asking if not one.killed_by} == {"done"}
    assert wrong(asking) == []


@pytest.fixture
def disk(volumes: Callable[[], Volume]) -> Iterator[tuple[Volume, Path]]:
    """A mount all of whose bricks lie on a disk that can go bad, and the file that says how bad it is."""
    volume = volumes()
    for name in ("folder", "disk"):
        (volume.root / name).mkdir()
    argv = [sys.executable, "-m", "tests.mount.bad_disk", "folder", "disk", "fault"]  # no name of ours in them
    with subprocess.Popen(argv, cwd=volume.root, env=environment()) as bad:
        wait_until((volume.root / "disk").is_mount, "the disk is mounted", 20)
        volume.devices.append(volume.root / "disk")
        bricks = [word for number in range(6) for word in ("--brick", str(volume.root / "disk" / f"brick{number}"))]
        volume.mount("-o", f"timeout={_TIMEOUT_S:.0f}", "--protection", "4+2", "--metadata-mirrors", "0", *bricks)
        yield volume, volume.root / "fault"
        (volume.root / "fault").unlink(missing_ok=True)
        volume.unmount()
        volume.stop_daemon()
        run("umount", volume.devices.pop())
        bad.wait(20)


def _says_lost(path: Path) -> bool:
    """Whether fsync, or close after it, says that bytes of a file could not be stored."""
    try:
        with path.open("r+b") as file:
            os.fsync(file.fileno())
    except OSError:
        return True
    return False


@pytest.mark.parametrize("how", [pytest.param("hang", marks=pytest.mark.long), "eio"])
def test_bricks_of_which_none_can_be_read(how: str, disk: tuple[Volume, Path]) -> None:
    """Each read takes 30 s, or fails: EIO for who reads, the rest works; then every byte is there.

    The kernel asks twice, for more than is wanted and then for what is: a read waits for two bounds. Bricks that fail
    are trusted with nothing new; where none is left a writer is told of the fault, or that there is no room. One that
    was killed, or had closed the file, hears nothing: then fsync tells who opens it next, once, and the log says it.
    """
    volume, fault = disk
    asking = askers(volume.path, "a")
    volume.announce("brick|shard|segment")
    if how == "eio":
        volume.announce(_LOST)
    fault.write_text(how)
    allowed = _WAITED_FOR | _AWAY | ({"ENOSPC"} if how == "eio" else set())
    suffer(f"all bricks: {how}", asking, allowed, 2 * _TIMEOUT_S)
    fault.unlink()
    wait_until(lambda: _works(volume), "it works again", 20)
    assert wrong(asking, kept=how == "hang") == []
    files = [asker.folder / "dirty" for asker in asking]
    told = {path.stat().st_ino for path in files if _says_lost(path)}
    assert {int(number) for log in volume.logs().values() for number in re.findall(_LOST, log)} <= told
    wait_until(lambda: not any(_says_lost(path) for path in files), "all has been told", 20)


def _all_fail(volume: Volume, call: Callable[[int], object], arguments: Sequence[int]) -> float:
    """Seconds until calls that are made at once, of a daemon that is stopped, have all ended with EIO."""
    with ThreadPoolExecutor(len(arguments)) as pool, troubles.stopped(volume):
        began = time.monotonic()
        calls = [pool.submit(call, argument) for argument in arguments]
        assert {getattr(one.exception(60), "errno", None) for one in calls} == {errno.EIO}
        return time.monotonic() - began


def test_many_more_than_the_mount_has_workers_for(impatient: Volume) -> None:
    """Pyfuse3 serves 99 requests at once: those behind them do not wait for one bound after the other.

    Nor does the kernel let lookups in one directory wait for each other. A fresh mount knows none of its names.
    """
    folder = impatient.path / "folder"
    folder.mkdir()
    for number in range(250):
        (folder / f"{number}").touch()
    impatient.remount("-o", f"timeout={_TIMEOUT_S:.0f}")
    folder.stat()
    took = _all_fail(impatient, lambda number: (folder / f"{number}").stat(), range(250))
    sys.stdout.write(
        f"| 250 lookups in one directory, stopped | {_TIMEOUT_S + 4 + SLACK_S:.0f} s | {took:.1f} s | | 0 |\n"
    )
    assert took < _TIMEOUT_S + 2 * 2 + SLACK_S
    wait_until(lambda: _works(impatient), "it works again", 20)


def _append_durably(descriptor: int) -> None:
    os.write(descriptor, b"b")
    os.fsync(descriptor)


def test_many_who_want_one_file_durable(impatient: Volume) -> None:
    """The kernel lets one at a time ask for it: those behind him do not wait for one bound after the other."""
    (impatient.path / "shared").write_bytes(b"a")
    with ExitStack() as files:
        opened = [files.enter_context((impatient.path / "shared").open("ab")).fileno() for _ in range(12)]
        took = _all_fail(impatient, _append_durably, opened)
    sys.stdout.write(f"| 12 fsyncs of one file, stopped | {_TIMEOUT_S + 5 + SLACK_S:.0f} s | {took:.1f} s | | 0 |\n")
    assert took < _TIMEOUT_S + 5 + SLACK_S
    wait_until(lambda: _works(impatient), "it works again", 20)
    assert (impatient.path / "shared").read_bytes() == b"a" + 12 * b"b"


def test_signals_of_other_kinds_and_of_others(volume: Volume) -> None:
    """A timer that a program has set ends its call; a program that writes to what its parent opened can be killed."""
    script = (
        "import os, signal, sys\n"
        "def ring(*_): raise TimeoutError\n"
        "signal.signal(signal.SIGALRM, ring)\n"
        "signal.alarm(1)\n"
        "try: os.statvfs(sys.argv[1])\n"
        "except TimeoutError: print('rung')\n"
    )
    with (volume.path / "out").open("wb") as out, troubles.stopped(volume):
        argv = ["dd", "if=/dev/zero", "bs=1M", "count=1", "conv=fsync"]
        with subprocess.Popen(argv, stdout=out, stderr=subprocess.DEVNULL) as heir:
            began = time.monotonic()
            assert run(sys.executable, "-S", "-c", script, volume.path).stdout == "rung\n"
            assert heir.poll() is None, "it waits for the daemon"
            heir.kill()
            assert heir.wait(KILLED_S_MAX + SLACK_S) == -signal.SIGKILL
        assert time.monotonic() - began < 20, "the bound is 30 s"


@pytest.mark.parametrize("how", [("umount", "-l"), ("fusermount3", "-u", "-z"), ("dwfs", "umount", "--lazy")])
def test_a_lazy_umount_waits_for_nobody(how: tuple[str, ...], impatient: Volume) -> None:
    """With a daemon that answers nothing and a call in the air; what was written arrives when the daemon is back."""
    if how[0] == "umount" and os.getuid() != 0:
        pytest.skip("only root unmounts by umount(8)")
    impatient.announce(r"fuse_release\(\): fuse_reply_\* failed")  # the last close ends the connection it is told by
    prepare(impatient.path / "folder")
    (impatient.path / "kept").write_bytes(b"written before the trouble")
    path, mount = impatient.path, impatient.mounts[0]
    asker = Asker(path / "folder", "fsync", signal.SIGKILL)
    asker.wait_until_ready()
    with troubles.stopped(impatient):
        asker.go()
        time.sleep(0.5)
        began = time.monotonic()
        run(*([sys.executable, "-m"] if how[0] == "dwfs" else []), *how, path)
        took = time.monotonic() - began
        assert not path.is_mount()
        asker.signal()
        assert asker.end(2 * _TIMEOUT_S)[0] in {"killed", "EIO"}
    sys.stdout.write(f"| {' '.join(how)}, stopped | | {took:.1f} s | | 0 |\n")
    assert took < 4 * SLACK_S, "which is what it takes to begin a program of ours on a busy machine"
    wait_until_ended(mount.pid, 30)
    impatient.mounts.clear()
    assert (impatient.mount() / "kept").read_bytes() == b"written before the trouble"


def _heed_sigint() -> None:
    """Whoever began the tests may have it ignored."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def test_umount_waits_for_what_was_written_and_can_be_interrupted(impatient: Volume) -> None:
    """It does not lose it, nor hang: SIGINT ends the command, and the process that flushes ends once it is done."""
    (impatient.path / "kept").write_bytes(b"written before the trouble")
    mount = impatient.mounts[0]
    argv = [sys.executable, "-m", "dwfs", "umount", str(mount.path)]
    with troubles.stopped(impatient):
        umount = subprocess.Popen(argv, env=environment(), stderr=subprocess.DEVNULL, preexec_fn=_heed_sigint)  # noqa: PLW1509
        wait_until(lambda: not mount.path.is_mount(), "it is unmounted", 20)
        with pytest.raises(subprocess.TimeoutExpired):
            umount.wait(1)
        umount.send_signal(signal.SIGINT)
        assert umount.wait(KILLED_S_MAX + SLACK_S) != 0
    wait_until_ended(mount.pid, 30)
    impatient.mounts.clear()
    assert (impatient.mount() / "kept").read_bytes() == b"written before the trouble"
    dwfs("umount", mount.path)
    wait_until_ended(impatient.pid, 10)
    impatient.mounts.clear()
