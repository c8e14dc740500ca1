"""The suites, by name: what each needs in its folder, and how it is run on a mount. None of them was written here.

Rule: a suite's own verdict decides. What it did not run is counted and named, never taken for passed.
"""

import re
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import attrs

from tests.conformance.outcomes import Outcomes
from tests.conformance.results import Result
from tests.mount.volume import environment

_LTP_TEST_S_MAX: Final = 900.0
_LTP_SKIPPED: Final = 32  # TCONF
_LTP_ELSEWHERE: Final[Mapping[str, str]] = {
    **dict.fromkeys(("read_all_dev", "read_all_proc", "read_all_sys", "proc01"), "reads other file systems than ours"),
    **dict.fromkeys(("binfmt_misc01", "binfmt_misc02"), "is about the kernel's table of interpreters"),
}
_TOLD_CHARACTERS: Final = 300
_FSSTRESS_FAULT: Final = re.compile(  # EIO, ECONNABORTED, ENOTCONN, ESTALE, EUCLEAN: nothing that it does deserves them
    r"^(\d+/\d+): (.*(?<!length)(?<!total) -?(?:5|103|107|116|117))$", re.MULTILINE
)
_FSX_WAYS: Final[Mapping[str, tuple[str, ...]]] = {
    "plain": (),
    "without mmap": ("-R", "-W"),
    "cache invalidated": ("-f",),
    "closed and opened": ("-c", "20"),
    "O_DIRECT": ("-Z", "-R", "-W", "-r", "4096", "-w", "4096", "-t", "4096"),
    "AIO": ("-A",),
    "synchronized": ("-y",),
}


@attrs.frozen
class Task:
    """What is asked of a suite: a place on a fresh mount, the suite's folder, which of its tests, and how much."""

    place: Path
    folder: Path
    scratch: Path  # not on the mount
    only: tuple[str, ...]
    seconds: float  # of each stressor
    seed: int
    say: Callable[[str], None]
    outcomes: Outcomes  # of the suite that can go on with a run: xfstests
    data: Path | None = None  # the data directory of the mount's daemon


@attrs.frozen
class Suite:
    """One suite: `needs` must be there below its folder, else `build` says how they are made."""

    needs: tuple[str, ...]
    build: str
    run: Callable[[Task], Result]


def outcome(argv: Sequence[object], cwd: Path, seconds: float, **more: str) -> tuple[int, str]:
    """Run one program to its end; its status (124 when it had to be ended) and all that it said."""
    words = [str(word) for word in argv]
    try:
        done = subprocess.run(
            words,
            check=False,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=cwd,
            timeout=seconds,
            text=True,
            errors="replace",
            env=environment() | more,
        )
    except subprocess.TimeoutExpired as late:
        return 124, f"not over after {seconds:.0f} s: {late.output!r:.{_TOLD_CHARACTERS}}"
    return done.returncode, done.stdout


def _told(status: int, said: str) -> str:
    return f"status {status}: {' '.join(said.split())[-_TOLD_CHARACTERS:]}"


def run_fsx(task: Task) -> Result:
    """Of xfstests: random operations on one file against a copy of it in memory, until one differs."""
    failed: list[tuple[str, str]] = []
    count = 0
    for way, options in _FSX_WAYS.items():
        if task.only and way not in task.only:
            continue
        task.say(f"fsx, {way}: seed {task.seed}, {task.seconds:.0f} s")
        file = task.place / f"fsx-{way.replace(' ', '-')}"
        argv = [
            task.folder / "ltp/fsx",
            *options,
            "-q",
            "-S",
            task.seed,
            f"--duration={task.seconds:.0f}",
            "-P",
            task.scratch,
        ]
        status, said = outcome([*argv, file], task.place, task.seconds * 3 + 120)
        count += 1
        if status:
            failed.append((way, _told(status, said)))
    return Result("ways of working", count, tuple(failed))


def run_fsstress(task: Task) -> Result:
    """Of xfstests: eight processes that do everything at once; it heeds no errno, so we do. Fsck looks afterwards."""
    argv = [
        task.folder / "ltp/fsstress",
        "-d",
        task.place,
        "-p",
        8,
        "-s",
        task.seed,
        f"--duration={task.seconds:.0f}",
        "-v",
    ]
    status, said = outcome(argv, task.scratch, task.seconds * 3 + 120)
    operations = len(re.findall(r"^\d+/\d+: ", said, re.MULTILINE))
    failed = [("fsstress", _told(status, said))] if status else _FSSTRESS_FAULT.findall(said)
    return Result("operations", operations, tuple(failed))


def run_ltp(task: Task) -> Result:
    """Of the Linux Test Project: the group `fs`, each line of runtest/fs in a folder on the mount."""
    lines = (task.folder / "runtest/fs").read_text(encoding="utf-8").splitlines()
    tests = [line.split(None, 1) for line in lines if line.strip() and not line.startswith("#")]
    failed: list[tuple[str, str]] = []
    skipped: list[tuple[str, str]] = []
    count = 0
    for name, command in tests:
        if task.only and name not in task.only:
            continue
        if name in _LTP_ELSEWHERE:
            skipped.append((name, _LTP_ELSEWHERE[name]))
            continue
        task.say(f"{name}: {command}")
        there = task.place / name
        there.mkdir()
        path = f"{task.folder}/testcases/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        status, said = outcome(
            ["sh", "-c", command], there, _LTP_TEST_S_MAX, TMPDIR=str(there), LTPROOT=str(task.folder), PATH=path
        )
        if status == _LTP_SKIPPED:
            skipped.append((name, _told(status, said)))
            continue
        count += 1
        if status:
            failed.append((name, _told(status, said)))
    return Result("tests", count, tuple(failed), tuple(skipped))


def stressors(cwd: Path) -> list[str]:
    """Those that stress-ng counts as stressors of file systems."""
    _, classes = outcome(["stress-ng", "--class", "filesystem?"], cwd, 60)
    return classes.rpartition(":")[2].split()


def run_stress_ng(task: Task) -> Result:
    """Debian's stress-ng: its stressors of file systems, one after the other, each verifying what it does."""
    names = [name for name in stressors(task.scratch) if not task.only or name in task.only]
    failed: list[tuple[str, str]] = []
    skipped: list[tuple[str, str]] = []
    for name in names:
        task.say(f"stress-ng {name}")
        argv = ["stress-ng", f"--{name}", 2, "--verify", "--timeout", f"{task.seconds:.0f}s", "--temp-path", task.place]
        status, said = outcome(argv, task.scratch, task.seconds * 4 + 120)
        if re.search(r"\bskipped: [1-9]|not implemented|skipping stress|No stress workers invoked", said):
            skipped.append((name, _told(status, said)))
        elif status:
            failed.append((name, _told(status, said)))
    return Result("stressors", len(names) - len(skipped), tuple(failed), tuple(skipped))


def run_dbench(task: Task) -> Result:
    """Debian's dbench: what a file server's clients do, recorded, by four of them."""
    argv = ["dbench", "-D", task.place, "-t", f"{task.seconds:.0f}", 4]
    status, said = outcome(argv, task.scratch, task.seconds * 3 + 120)
    operations = sum(int(row) for row in re.findall(r"^ \w+ +(\d+) +[\d.]+ +[\d.]+$", said, re.MULTILINE))
    return Result("operations", operations, ((("dbench", _told(status, said)),) if status else ()))


def run_fio(task: Task) -> Result:
    """Debian's fio: writes of several kinds, then each block read again and its checksum compared."""
    failed: list[tuple[str, str]] = []
    kinds = [(way, direct) for way in ("write", "randwrite", "randrw") for direct in (0, 1)]
    for way, direct in kinds:
        task.say(f"fio {way}, direct={direct}")
        argv = [
            "fio",
            f"--name={way}{direct}",
            f"--directory={task.place}",
            f"--rw={way}",
            f"--direct={direct}",
            "--size=64M",
        ]
        argv += [
            "--bsrange=4k-256k",
            "--ioengine=psync",
            "--numjobs=2",
            "--verify=xxhash",
            "--do_verify=1",
            "--verify_fatal=1",
        ]
        status, said = outcome([*argv, "--randseed", task.seed, "--fsync=64"], task.scratch, 900)
        if status or "verify: bad" in said:
            failed.append((f"{way} direct={direct}", _told(status, said)))
    return Result("jobs", len(kinds), tuple(failed))
