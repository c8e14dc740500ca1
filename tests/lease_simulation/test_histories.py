"""Simulated lease histories satisfy the guarantees, and together they cover every event of interest."""

import os
import subprocess
import sys

import pytest

from tests.harness.sizes import sampled
from tests.lease_simulation.scripts import SCRIPTS
from tests.lease_simulation.simulation import reached_by, run_seed
from tests.simulation.mutation_runner import ROOT
from tests.system_simulation.history import HISTORY
from tests.system_simulation.scripted import simulated

_WANTED = {
    *("read leases", "write leases", "answers from cache", "write-back changes", "closes held back", "fsyncs"),
    *("RecallLeases", "ReturnLeases", "RevokeLeases", "commands that met a lease", "commands logged twice"),
    *("fenced commands", "writes lost", "writes that landed late", "kills", "renames behind bytes held back"),
    *("changes lost by a kill", "calls given up"),
    *("mounts that stood still", "nodes that stood still", "connections that stood still", "connections lost"),
    *("daemons restarted", "elections", "connections of nodes lost"),
}


@simulated
def simulate(seed, report):
    run_seed(seed, report)


@simulated
def write_story(seed, path):
    run_seed(seed, is_brief=True)
    path.write_text("\n".join(line for _, line in HISTORY.lines))


@pytest.mark.parametrize("seed", sampled(range(2, 8), 6))
@simulated
def test_guarantees_hold(seed):
    """Runs a few of the seeds of the long test."""
    run_seed(seed)
    assert HISTORY.reached["write-back changes"]


@pytest.mark.parametrize("script", sampled(SCRIPTS, 3))
@simulated
def test_guarantees_hold_in_rare_races(script):
    run_seed(2, script=script)
    assert HISTORY.reached["losses reported" if script == "conflicting_creates" else "write leases"]


@pytest.mark.slow
@pytest.mark.long
def test_guarantees_hold_and_every_event_is_covered(tmp_path):
    """A simulation that never fences a mount would prove nothing about fencing."""
    assert not _WANTED - reached_by(simulate, 20, dict.fromkeys(_WANTED, 1), tmp_path).keys()


@pytest.mark.slow
@pytest.mark.long
def test_a_seed_determines_the_history(tmp_path):
    """The history is the same in another process with a different hash seed."""
    write_story(seed=1, path=tmp_path / "story")
    command = (sys.executable, "-m", "tests.lease_simulation.cli", "--seeds", "1", "--brief", "--story")
    story = subprocess.check_output(command, cwd=ROOT, env=os.environ | {"PYTHONHASHSEED": "random"}, text=True)
    assert story.startswith((tmp_path / "story").read_text())
