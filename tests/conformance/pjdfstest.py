"""pjdfstest on dwfs: what POSIX says about each call, assertion by assertion. Needs root.

It is FreeBSD's, and leaves out elsewhere the files that want a second file system (EROFS, EXDEV, EBUSY, ENOSPC, EMLINK)
or a running program (ETXTBSY). Nothing forces that, so a copy of it is edited, and memory_disk.sh gives it a second
volume of ours. What an assertion expects is never edited.
"""

import re
import shutil
import sys
from pathlib import Path
from typing import Final

from dwd.files.space import METADATA_FLOOR_BYTES
from dwd.model.limits import LINKS_MAX
from dwd.model.units import KIB
from tests.conformance.results import Result
from tests.conformance.suites import Task, outcome

_RUN_S_MAX: Final = 3600.0
_UNTIL_IT_RUNS: Final = "while [ /proc/$!/exe -ef /proc/$$/exe ]; do :; done"  # the suite races its own exec
_EDITS: Final = (
    ("misc.sh", 'echo "1..1"\n\techo "ok 1"', 'echo "1..0 # SKIP"'),  # it counts a file that does not run as passed
    ("misc.sh", "\t\tEXT4)", "\t\tEXT4|FUSE.DWFS)"),  # it knows by name which file systems stamp what is renamed
    ("link/05.t", "`${fstest} pathconf ${n0} _PC_LINK_MAX`", str(LINKS_MAX)),  # glibc says 127 of all that is FUSE
    ("posix_fallocate/00.t", "require posix_fallocate", ""),  # glibc does it by writing
    *((name, "3 &", f"3 &\n{_UNTIL_IT_RUNS}") for name in ("open/20.t", "truncate/11.t", "ftruncate/11.t")),
)
_ON_BSD_ONLY: Final = re.compile(r'^\[ .* = "FreeBSD(:UFS)?" \] \|\| quick_exit$', re.MULTILINE)
_NOT_OF_LINUX: Final = re.compile(r"chflags|O_SHLOCK|prependacl|birthtime|EROFS rename")


def run_pjdfstest(task: Task) -> Result:
    """All its files, or those that are named (link/05.t, rename)."""
    tree = task.scratch / "pjdfstest"
    shutil.copytree(task.folder, tree, ignore=shutil.ignore_patterns(".git"))
    tests = tree / "tests"
    _edit(tests)
    argv = ["prove", "-r", "--failures", *([tests / name for name in task.only] or [tests])]
    disks = {"DISKS": str(task.scratch), "PYTHON": sys.executable, "RESERVE_KIB": str(METADATA_FLOOR_BYTES // KIB)}
    status, said = outcome(argv, task.place, _RUN_S_MAX, **disks)
    for line in re.findall(r"^not ok .*", said, re.MULTILINE):
        task.say(line)
    skipped = [(name, _lacking(tests / name)) for name in re.findall(r"/(\w+/\d+\.t) \.+ skipped", said)]
    counted = re.search(r"^Files=\d+, Tests=(\d+)", said, re.MULTILINE)
    failed = re.findall(r"/(\w+/\d+\.t) +\((Wstat: .*)\)", said)
    if status and not failed:
        failed = [("prove", f"status {status}: {said[-300:]}")]
    return Result("assertions", int(counted[1]) if counted else 0, tuple(failed), tuple(skipped))


def _edit(tests: Path) -> None:
    for name, old, new in _EDITS:
        text = (tests / name).read_text(encoding="utf-8")
        assert text.count(old) == 1, f"this pjdfstest is another than we know: {old!r} in {name}"
        (tests / name).write_text(text.replace(old, new), encoding="utf-8")
    shutil.copy(Path(__file__).with_name("memory_disk.sh"), tests)
    for script in tests.glob("*/*.t"):
        if not _lacking(script):
            text = _ON_BSD_ONLY.sub(". ${dir}/../memory_disk.sh", script.read_text(encoding="utf-8"))
            script.write_text(text, encoding="utf-8")


def _lacking(script: Path) -> str:
    """What a file of it uses that cannot be had here; empty: nothing."""
    found = _NOT_OF_LINUX.search(script.read_text(encoding="utf-8"))
    return f"uses {found[0]}" if found else ""
