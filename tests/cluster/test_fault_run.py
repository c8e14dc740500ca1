"""Five nodes, and three regions, under all kinds of simulated faults, through the released scripts."""

import json
import subprocess
from pathlib import Path

import pytest

pytestmark = [pytest.mark.long, pytest.mark.slow]


@pytest.mark.parametrize(
    ("command", "topology"), [("cluster_faults --json", "five"), ("region_faults --nodes 1 1 1", "regions")]
)
def test_no_acknowledged_operation_is_lost_under_random_faults(command, topology):
    words = f"scripts/{command} --seed 0 --minutes 1".split()
    result = subprocess.run(words, cwd=Path(__file__).parents[2], stdout=subprocess.PIPE, text=True, check=False)
    runs = [json.loads(line) for line in result.stdout.splitlines()]
    assert [(run["replay"], run["violation"]) for run in runs if run["rule"]] == []
    assert ({run["topology"] for run in runs}, result.returncode) == ({topology}, 0)
