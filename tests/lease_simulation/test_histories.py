"""Simulated lease histories satisfy the guarantees, and together they cover every event of interest."""

import os
import subprocess
import sys
from collections import Counter

import pytest

from tests.harness.sizes import sampled
from tests.lease_simulation.cli import format_history
from tests.lease_simulation.history import History
from tests.lease_simulation.simulation import run_seed
from tests.simulation.mutation_runner import ROOT

_SEEDS = range(40)
_SEEDS_MAX = range(400)  # a code change alters the histories, so full coverage may need more seeds
_WANTED = {
    *("read leases", "write leases", "answers from cache", "write-back changes", "closes held back", "fsyncs"),
    *("RecallLeases", "ReturnLeases", "RevokeLeases", "commands that met a lease", "commands logged twice"),
    *("fenced commands", "writes lost", "writes that landed late", "kills", "renames behind bytes held back"),
    *("losses reported", "changes lost by a kill", "calls given up"),
    *("mounts that stood still", "nodes that stood still", "connections that stood still", "connections lost"),
    *("daemons restarted", "elections", "forwards lost or doubled"),
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", sampled(range(2, 8), 3))
def test_guarantees_hold(seed: int) -> None:
    """Runs a few of the seeds of the long test."""
    run_seed(seed, History())


@pytest.mark.slow
@pytest.mark.long
def test_guarantees_hold_and_every_event_is_covered() -> None:
    """A simulation that never fences a mount would prove nothing about fencing."""
    coverage = Counter[str]()
    for seed in _SEEDS_MAX:
        if seed not in _SEEDS and not _WANTED - coverage.keys():
            break
        history = History()
        try:
            run_seed(seed, history)
        except Exception as failure:
            failure.add_note(f"scripts/sim_leases --seeds {seed} --story")
            raise
        coverage += history.reached
    assert not _WANTED - coverage.keys()


@pytest.mark.slow
def test_a_seed_determines_the_history() -> None:
    """The history is the same in another process with a different hash seed."""
    history = History()
    run_seed(1, history)
    command = (sys.executable, "-m", "tests.lease_simulation.cli", "--seeds", "1", "--story")
    other = {**os.environ, "PYTHONHASHSEED": "random"}
    assert subprocess.check_output(command, cwd=ROOT, env=other, text=True, timeout=120).startswith(
        format_history(history)
    )
