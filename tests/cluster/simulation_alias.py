"""The options of `scripts/cluster_faults` and `scripts/region_faults`, translated for `scripts/simulate`."""

import argparse
import secrets
import subprocess
import sys
from itertools import count, islice

from tests.system_simulation.plan import choose

_SEEDS_PER_MINUTE = 200  # more than any machine runs
_SEEDS_MAX = 10_000  # that fit in one argument


def simulation_parser(name: str, description: str, minutes: int) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog=name, description=description)
    add = parser.add_argument
    add("--minutes", type=float, default=minutes, metavar="M", help=f"start no seed after this real time ({minutes})")
    add("--seed", type=int, metavar="S", help="run the seeds from S on that choose this deployment (default: random)")
    add("--json", action="store_true", help="print one JSON object for each seed")
    return parser


def simulate(topology: str, options: argparse.Namespace, sizes: tuple[int, ...] | None = None) -> int:
    """Run the seeds that choose a topology and perhaps its region sizes, and return the exit status."""
    plans = map(choose, count(secrets.randbelow(1 << 32) if options.seed is None else options.seed))
    seeds = (str(plan.seed) for plan in plans if plan.topology == topology and sizes in {None, plan.region_sizes})
    chosen = ",".join(islice(seeds, min(max(1, int(options.minutes * _SEEDS_PER_MINUTE)), _SEEDS_MAX)))
    words = ["--topology", topology, "--seeds", chosen, "--minutes", str(options.minutes), *["--json"] * options.json]
    return subprocess.call([sys.executable, "-m", "tests.system_simulation.cli", *words])
