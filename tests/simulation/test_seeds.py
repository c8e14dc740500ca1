"""Simulation seeds: past failures, a fixed set, and new ones on every long run."""

import os
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.harness.sizes import size
from tests.simulation.simulation import Report, simulate

_HERE = Path(__file__).resolve().parent
_SECONDS = float(os.environ.get("DWFS_TEST_SIM_S", "60"))
_TRACED = size(2, 10)  # seeds
_REGRESSION_SEEDS = [
    int(line.split()[0]) for line in (_HERE / "seeds.txt").read_text().splitlines() if line[:1].isdigit()
]
_FAULTS = (
    "clock jump",
    "full disk",
    "kill",
    "partition",
    "pause",
    "power cut",
    "recovery",
    "rot",
    "rotten snapshot",
    "sync error",
    "transfer",
    "wipe",
)
_PATHS = (
    "follower's lease read",
    "follower's read round",
    "lease read",
    "nap",
    "read round",
    "snapshot installed",
    "snapshot taken",
)


def assert_passed(reports: list[Report]) -> None:
    """Assert that no seed failed, and show how to reproduce any that did."""
    failed = [f"scripts/sim --seeds {report.seed} --trace  # {report.failure}" for report in reports if report.failure]
    assert not failed, "\n".join(failed)


@pytest.mark.parametrize("seed", _REGRESSION_SEEDS)
def test_a_seed_that_once_failed_passes(seed: int) -> None:
    assert_passed([simulate(seed)])


def test_fixed_seeds_keep_safety_and_liveness() -> None:
    assert_passed([simulate(seed) for seed in range(4)])


@pytest.mark.slow
def test_seeds_cover_every_fault_and_read_path() -> None:
    """Each seed has every fault, and all read paths and changes during partitions occur.

    Without this coverage, passing seeds would prove little.
    """
    reports = [simulate(seed) for seed in range(size(20, 80))]
    assert_passed(reports)
    happened = sum((Counter(report.happened) for report in reports), Counter[str]())
    assert set(happened) >= {*_FAULTS, *_PATHS}
    assert [(report.seed, report.lacking) for report in reports if report.lacking] == []
    assert sum(report.changes_while_cut > 1 for report in reports) >= len(reports) // 10
    assert sum(report.terms > 3 for report in reports) > len(reports) // 2
    assert all(report.answered > 0 for report in reports)
    assert sum(report.undecided for report in reports) <= len(reports) // 20


@pytest.mark.long
@pytest.mark.slow
def test_new_seeds_pass(capsys: pytest.CaptureFixture[str]) -> None:
    """Run new seeds for DWFS_TEST_SIM_S seconds (60), and print their range so that they can be repeated."""
    first = time.time_ns() // 1_000_000_000 * 1_000
    deadline = time.monotonic() + _SECONDS
    reports: list[Report] = []
    while time.monotonic() < deadline:
        reports.append(simulate(first + len(reports)))
    with capsys.disabled():  # otherwise the range is shown only on failure
        sys.stdout.write(f"\nscripts/sim --seeds {first}..{reports[-1].seed}\n")
    assert_passed(reports)


@pytest.mark.slow
def test_a_seed_reproduces_its_trace() -> None:
    """The trace is the same in another process, regardless of PYTHONHASHSEED."""
    traces: list[bytes] = []
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        command = (sys.executable, "-m", "tests.simulation.cli", "--seeds", f"5..{4 + _TRACED}", "--trace")
        run = subprocess.run(command, cwd=_HERE.parents[1], env=environment, capture_output=True, check=True)
        traces.append(run.stdout)
    assert traces[0] == traces[1]
    assert traces[0].count(b"\n") > 1_000 * _TRACED
