"""Apply a mutation to a copy of the code, and see who catches it: the simulator, or the core's own tests."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import attrs

from tests.simulation.mutation import Edit, Mutation

ROOT: Final = Path(__file__).resolve().parents[2]
SEEDS_FIRST: Final = 40  # most bugs need fewer; what these do not show, the core's own tests often do, and sooner
SEEDS: Final = 600
MINUTES: Final = 2.0
_RUN_S_MAX: Final = 600.0  # of one that hangs: code that is wrong may do that too
_TESTS: Final = ("tests/unit/raft", "tests/unit/codec/test_wal_frame.py")
_COPIED: Final = ("dwd", "tests/golden", "tests/harness", "tests/simulation", "tests/unit/raft", "tests/unit/codec")
_MISSPELT: Final = ("AttributeError", "NameError", "TypeError")
_FILES: Final = ("pyproject.toml", "tests/conftest.py")
_NOT_FOUND: Final = 4  # of a test that was named: pytest's exit status
_LINES: Final = Path(__file__).with_name("caught.txt").read_text(encoding="utf-8").splitlines()
CAUGHT: Final = dict(line.split(" | ") for line in _LINES if not line.startswith("#"))


@attrs.frozen
class Catch:
    """Who caught a mutation; nobody, if `by` is empty."""

    by: str
    seeds: int  # that the simulator needed, from seed 0 on; 0: it was not the simulator

    @property
    def place(self) -> str:
        """As caught.txt has it."""
        return str(self.seeds - 1) if self.seeds else self.by


def catch(mutation: Mutation, folder: Path) -> Catch:
    """Put the bug into a copy below `folder`, and run what should catch it."""
    copy(folder)
    mutate(mutation, folder)
    return _remembered(mutation, folder) or _searched(folder)


def _remembered(mutation: Mutation, folder: Path) -> Catch | None:
    """Let who caught it last try first: to search for somebody takes ten times as long."""
    place = CAUGHT.get(mutation.name, "")
    if place.isdecimal():
        return _simulated(folder, range(int(place), int(place) + 1))
    return _tested(folder, place) if place else None


def _searched(folder: Path) -> Catch:
    return (
        _simulated(folder, range(SEEDS_FIRST))
        or _tested(folder, *_TESTS)
        or _simulated(folder, range(SEEDS))
        or Catch("", 0)
    )


def copy(folder: Path) -> None:
    """The core and what tests it."""
    for name in _COPIED:
        shutil.copytree(ROOT / name, folder / name)  # with what is compiled: of all that is not changed it is good
    for name in _FILES:
        shutil.copy(ROOT / name, folder / name)


def mutate(mutation: Mutation, folder: Path) -> None:
    """Replace the text."""
    for edit in mutation.edits:
        path = place(edit, folder)
        path.write_text(path.read_text().replace(edit.old, edit.new))


def place(edit: Edit, folder: Path) -> Path:
    """The file that has the text, which must be there once."""
    where = folder / edit.path
    paths = sorted(where.glob("*.py")) if where.is_dir() else [where]
    found = [path for path in paths for _ in range(path.read_text().count(edit.old))]
    assert len(found) == 1, f"{len(found)} times in {edit.path}: {edit.old!r}"
    return found[0]


def _simulated(folder: Path, seeds: range) -> Catch | None:
    """Live through seeds until one fails."""
    arguments = (
        "-m",
        "tests.simulation.cli",
        "--first",
        "--json",
        "--seeds",
        f"{seeds.start}..{seeds.stop - 1}",
        "--minutes",
        str(MINUTES),
    )
    run = _python(folder, *arguments)
    reports = [json.loads(line) for line in run.stdout.splitlines() if '"failure"' in line]
    if run.returncode == 0:
        return None
    assert reports, f"the mutated code cannot even be loaded: {run.stderr}"
    by = reports[-1]["failure"].split(":")[0]
    assert by not in _MISSPELT, f"it is the patch that fails, not the bug: {reports[-1]['failure']}"
    return Catch(f"simulator: {by}", reports[-1]["seed"] + 1)


def _tested(folder: Path, *tests: str) -> Catch | None:
    """Run tests until one fails."""
    run = _python(folder, "-m", "pytest", "-q", "-x", "--timeout=200", "-p", "no:cacheprovider", *tests)
    failed = [line for line in run.stdout.splitlines() if line.startswith("FAILED ")]
    if run.returncode in {0, _NOT_FOUND}:
        return None
    assert run.returncode == 1, f"the tests cannot be run: {run.stdout}"
    assert failed, f"no test is named that failed: {run.stdout}"
    return Catch(failed[0].removeprefix("FAILED ").partition(" - ")[0], 0)


def _python(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": str(folder), "PYTHONDONTWRITEBYTECODE": "1"}
    command = (sys.executable, *arguments)
    return subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, check=False, timeout=_RUN_S_MAX
    )


def row(mutation: Mutation, caught: Catch) -> str:
    """A line of the table in docs/development/testing.md."""
    by = caught.by.rpartition("/")[2] or "NOBODY"
    return f"| {mutation.name} | {mutation.source} | {by} | {caught.seeds or '—'} |"
