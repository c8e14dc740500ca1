"""Five nodes, and three regions, under all kinds of simulated faults, through the released scripts."""

import json
import subprocess
from pathlib import Path

import pytest

pytestmark = [pytest.mark.long, pytest.mark.slow]

_RELEASED_KEYS = {
    "cluster_faults --json": "load failed examples silence_s resumed_s registers undecided uncertain replicas",
    "region_faults --nodes 1 1 1": "nodes packets healed_s merkle_roots comparisons merkle_diffs acknowledged_bytes "
    "unshipped_bytes lost_bytes conflicts",
}


@pytest.mark.parametrize("command", _RELEASED_KEYS)
def test_no_acknowledged_operation_is_lost_under_random_faults(command):
    words = f"scripts/{command} --seed 0 --minutes 0.2".split()
    result = subprocess.run(words, cwd=Path(__file__).parents[2], stdout=subprocess.PIPE, text=True, check=False)
    summary = json.loads(result.stdout)
    assert (summary["violations"], result.returncode) == ([], 0)
    assert summary["operations"]["all"]
    assert summary["faults"]
    assert {"seed", "seconds", *_RELEASED_KEYS[command].split()} <= summary.keys()
