"""The machine can fail: every bug that is put into a copy of the code, it catches."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.sizes import sampled
from tests.properties.machine_mutations import ALL
from tests.simulation.mutating import ROOT, mutate, place
from tests.simulation.mutation import Mutation

_COPIED = ("dwd", "dwfs", "tests/properties", "tests/simulation", "tests/unit")
_PROGRAMS = 300  # the most that one needed is 138
_S_MAX = 120.0  # code that is wrong may hang: a program ends itself, and this is for what does not
_MISSPELT = ("AttributeError", "NameError", "TypeError")


@pytest.mark.parametrize("mutation", ALL, ids=lambda mutation: mutation.name)
def test_mutation_applies(mutation: Mutation) -> None:
    """The text that a mutation replaces is in the code, once: else it would prove nothing."""
    for edit in mutation.edits:
        place(edit, ROOT)


@pytest.mark.slow
@pytest.mark.parametrize("mutation", sampled(ALL, every=12), ids=lambda mutation: mutation.name)
def test_mutation_is_caught(mutation: Mutation, tmp_path: Path) -> None:
    """With one mount, or with two."""
    for name in _COPIED:
        shutil.copytree(ROOT / name, tmp_path / name)  # with what Python has compiled, which is quicker
    mutate(mutation, tmp_path)
    run = _search(tmp_path)
    assert run.returncode == 1, f"nobody noticed\n{run.stderr[-3000:]}"
    assert run.stdout, f"the mutated code cannot even be loaded: {run.stderr[-3000:]}"
    assert not run.stdout.split()[1].startswith(_MISSPELT), f"it is the patch that fails, not the bug: {run.stdout}"


@pytest.mark.slow
@pytest.mark.long
def test_nothing_is_caught_where_nothing_is_wrong() -> None:
    """By the very programs that catch them."""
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
