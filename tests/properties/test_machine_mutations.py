"""The mount state machine can fail: it catches every bug that is injected into a copy of the code."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.sizes import sampled
from tests.properties.machine_mutations import ALL
from tests.simulation.mutation import Mutation
from tests.simulation.mutation_runner import ROOT, find_target_file, mutate

_COPIED = ("dwd", "dwfs", "tests/properties", "tests/simulation", "tests/unit")
_PROGRAMS = 300  # the hardest mutation needed 138
_S_MAX = 120.0  # a backstop for mutated code that hangs despite the per-program limit
_PATCH_ERRORS = ("AttributeError", "NameError", "TypeError")


@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_mutation_applies(mutation: Mutation) -> None:
    """The text that a mutation replaces must occur exactly once, or the mutation would prove nothing."""
    for edit in mutation.edits:
        find_target_file(edit, ROOT)


@pytest.mark.slow
@pytest.mark.parametrize("mutation", sampled(ALL, every=40), ids=lambda mutation: mutation.name)
def test_mutation_is_caught(mutation: Mutation, tmp_path: Path) -> None:
    """A program with one or two mounts must fail."""
    for name in _COPIED:
        shutil.copytree(ROOT / name, tmp_path / name)  # including the bytecode, which saves time
    mutate(mutation, tmp_path)
    run = _search(tmp_path)
    assert run.returncode == 1, f"the mutation was not detected\n{run.stderr[-3000:]}"
    assert run.stdout, f"the mutated code cannot even be loaded: {run.stderr[-3000:]}"
    assert not run.stdout.split()[1].startswith(_PATCH_ERRORS), f"the patch itself is broken: {run.stdout}"


@pytest.mark.slow
@pytest.mark.long
def test_unmutated_code_passes_the_same_programs() -> None:
    run = _search(ROOT)
    assert run.returncode == 0, run.stdout


def _search(code: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "tests.properties.machine_search", str(_PROGRAMS)],
        cwd=code,
        env={**os.environ, "PYTHONPATH": str(code)},
        capture_output=True,
        text=True,
        check=False,
        timeout=_S_MAX,
    )
