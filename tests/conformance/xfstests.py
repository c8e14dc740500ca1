"""xfstests' generic group on dwfs: its own `check`, with our type of mount and two volumes of ours as its devices.

The suite is used through a tree of links in which four files differ, in a few places: it compares the type that the
kernel shows (`fuse.dwfs`) with the type that it was told (`fuse`), it unmounts by device, which umount(8) does not
do for a folder, and it takes names for bytes on file systems of a list only. Needs root, the users fsgqa and fsgqa2,
and /sbin/mount.fuse.dwfs of this checkout (scripts/setup).
"""

import contextlib
import json
import os
import re
import select
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final, Literal

from tests.conformance.outcomes import Outcome, Outcomes
from tests.conformance.results import Result
from tests.conformance.suites import Task
from tests.mount.volume import ROOT, Volume, dwd, run

MOUNT_HELPER: Final = Path("/sbin/mount.fuse.dwfs")
_EDITS: Final = (
    ("-e 's/fuse.ceph-fuse/ceph-fuse/'", "-e 's/fuse.ceph-fuse/ceph-fuse/' -e 's/fuse.dwfs/fuse/'"),
    ("_unmount $SCRATCH_DEV", "_unmount $SCRATCH_MNT"),
    ("_unmount $TEST_DEV", "_unmount $TEST_DIR"),
    ('_unmount "$TEST_DEV"', '_unmount "$TEST_DIR"'),
    ("ext2|ext3|ext4|f2fs|xfs|btrfs)\n\t\t# do nothing", "ext2|ext3|ext4|f2fs|xfs|btrfs|fuse)\n\t\t# do nothing"),
)
_CONFIG: Final = """\
export TEST_DEV={scratch}/test-data
export TEST_DIR={scratch}/test
export SCRATCH_DEV={scratch}/scratch-data
export SCRATCH_MNT={scratch}/scratch
export FSTYP=fuse
export FUSE_SUBTYP=.dwfs
export MOUNT_OPTIONS=-oallow_other,dev,suid
export TEST_FS_MOUNT_OPTS=-oallow_other,dev,suid
export SOAK_DURATION={seconds:.0f}
"""
_RAISING_LIMITS: Final = ("generic/394", "generic/564")  # a hard one stays low without CAP_SYS_RESOURCE
_ALIGNMENT: Final = "#!/bin/sh\necho 512\n"  # of O_DIRECT: we take any; its guess, a page, leaves tests of sectors out
_UPSETTING: Final = {"generic/650": "takes processors of the whole machine offline"}
_DEFAULT: Final = ("generic/???",)
_TEST_S_MAX: Final = 5400.0  # generic/074 has taken 78 minutes on a busy machine
_OF_CHECK: Final = "check"  # it hangs between two tests
_NAME: Final = re.compile(r"generic/\d+")
_VERDICT: Final = re.compile(r"^(generic/\d+)\s+(?:\S+ \.\.\. +)?(.*)$")


def run_xfstests(task: Task) -> Result:
    """All tests of the group `generic`, or those that are named (generic/013), but for those with an outcome."""
    assert MOUNT_HELPER.resolve().is_relative_to(ROOT), f"{MOUNT_HELPER} is of another checkout: run scripts/setup here"
    tree = task.scratch / "xfstests"
    ours = shutil.ignore_patterns(".git", "results", "local.config")
    shutil.copytree(task.folder, tree, copy_function=lambda there, here: Path(here).symlink_to(there), ignore=ours)
    _edit(tree / "common/rc", _EDITS)
    for test in _RAISING_LIMITS:
        _edit(tree / "tests" / test, [("ulimit -f", "ulimit -S -f")])
    _replace(tree / "src/min_dio_alignment", _ALIGNMENT)
    (tree / "local.config").write_text(_CONFIG.format(scratch=task.scratch, seconds=task.seconds), encoding="utf-8")
    for name in ("test", "scratch"):
        (task.scratch / name).mkdir()
    outcomes = task.outcomes
    for test, why in _UPSETTING.items():
        if test not in outcomes.by_test:
            outcomes.add(test, f"[not run] {why}")
    try:
        while not run_check(tree, task, _TEST_S_MAX):
            for name in ("test", "scratch"):
                _force_away(task.scratch / name)
    finally:
        for name in ("test", "scratch"):
            for finding in _left(task.scratch, name):
                task.say(f"{name}: {finding}")
                outcomes.find(f"{name}: {finding}")
    return counted(outcomes)


def run_check(tree: Path, task: Task, seconds: float) -> bool:
    """Run `check` on what has no outcome, or has failed on another commit.

    False if a test said nothing for so many seconds and was ended: those behind it are still to be run.
    """
    outcomes = task.outcomes
    over = {test for test, outcome in outcomes.by_test.items() if not is_due(outcome, outcomes.commit)}
    excluded = tree / "over"
    excluded.write_text("".join(f"{test}\n" for test in sorted(over)), encoding="utf-8")
    argv = ["./check", "-E", str(excluded), *(task.only or _DEFAULT)]
    with subprocess.Popen(
        argv,
        cwd=tree,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    ) as check:
        try:
            assert check.stdout is not None
            for test, said in verdicts(lines_of(check.stdout.fileno(), seconds), task.say):
                task.say(f"{test}: {said}")
                outcomes.add(test, said)
            status = check.wait(seconds)
            if status and not counted(outcomes).failed:
                outcomes.find(f"check ended with {status}, and no test had failed")
        except Hangs as hang:
            said = f"not over after {seconds:.0f} s: {'; '.join(_waiting(check.pid))}"
            task.say(f"{hang.test}: {said}")
            outcomes.add(hang.test, said)
            return hang.test == _OF_CHECK
        finally:
            if check.poll() is None:
                os.killpg(check.pid, signal.SIGKILL)
    return True


def is_due(outcome: Outcome, commit: str) -> bool:
    """Whether a test runs again: what failed does, on another commit than it failed on."""
    return _verdict(outcome.said) == "failed" and outcome.commit != commit


class Hangs(Exception):
    """`check` has said nothing for too long."""

    def __init__(self, test: str) -> None:
        super().__init__(test)
        self.test = test


def lines_of(descriptor: int, seconds: float) -> Iterator[str]:
    """What a program writes, line by line.

    Raises:
        Hangs: there was no line for so many seconds; with the test whose name the last, unfinished line begins with.
    """
    begun = b""
    deadline = time.monotonic() + seconds
    while select.select([descriptor], [], [], max(0.0, deadline - time.monotonic()))[0]:
        got = os.read(descriptor, 1 << 16)
        *lines, begun = (begun + got).split(b"\n")
        if lines:
            deadline = time.monotonic() + seconds
        yield from (line.decode(errors="replace").rstrip() for line in lines)
        if not got:
            return
    name = _NAME.match(begun.decode(errors="replace"))
    raise Hangs(name[0] if name else _OF_CHECK)


def _waiting(session: int) -> list[str]:
    """The processes of a session, and in what of the kernel each waits."""
    found = []
    for entry in Path("/proc").iterdir():
        with contextlib.suppress(OSError, IndexError):
            if entry.name.isdecimal() and os.getsid(int(entry.name)) == session:
                words = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
                name = words.split()[0].rpartition("/")[2]
                found.append(f"{name} in {(entry / 'wchan').read_text(encoding='ascii')}")
    return found


def _force_away(mountpoint: Path) -> None:
    """Take a mount away under whoever hangs in it: what is asked of it fails at once."""
    if mountpoint.is_mount():
        run("umount", "-f", "-l", mountpoint, check=False)


def _left(scratch: Path, name: str) -> list[str]:
    """Take one of the two volumes away, and say what is wrong with it."""
    if (scratch / name).is_mount():
        run("umount", scratch / name)
    data = scratch / f"{name}-data"
    if not data.exists():
        return []
    volume = Volume(scratch, data)
    report = volume.ask("fsck", check=False)
    dwd("stop", "--data", data)
    return ([] if report.get("findings_total") == 0 else [f"fsck: {json.dumps(report)}"]) + volume.complaints()


def _edit(path: Path, edits: Iterable[tuple[str, str]]) -> None:
    text = path.read_text(encoding="utf-8")
    for old, new in edits:
        assert old in text, f"this xfstests is another than we know: {old!r} is not in {path}"
        text = text.replace(old, new)
    _replace(path, text)


def _replace(link: Path, program: str) -> None:
    link.unlink()
    link.write_text(program, encoding="utf-8")
    link.chmod(0o755)


def verdicts(lines: Iterable[str], say: Callable[[str], None]) -> Iterator[tuple[str, str]]:
    """(name, what `check` says of it), as they come; what differs from what a test should say is shown only."""
    for line in lines:
        found = _VERDICT.match(line)
        if found and found[2] != "[expunged]":
            yield found[1], found[2]
        elif line.startswith("    "):
            say(line)


def _verdict(said: str) -> Literal["passed", "failed", "skipped"]:
    if said.startswith("[not run]"):
        return "skipped"
    return "passed" if re.fullmatch(r"\d+s", said.strip()) else "failed"


def counted(outcomes: Outcomes) -> Result:
    """What all outcomes so far come to, in the order of the tests' names."""
    rows = sorted((outcome.test, outcome.said) for outcome in outcomes.by_test.values())
    failed, skipped = (tuple(row for row in rows if _verdict(row[1]) == what) for what in ("failed", "skipped"))
    findings = tuple(found.finding for found in outcomes.findings)
    return Result("tests", len(rows) - len(skipped), failed, skipped, findings)
