"""The options and the summary of `scripts/cluster_faults` and `scripts/region_faults`, for `scripts/simulate`."""

import argparse
import json
import secrets
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from itertools import count, islice

from tests.system_simulation.plan import KINDS, choose

_SEEDS_PER_MINUTE = 200  # more than any machine runs
_SEEDS_MAX = 10_000  # that fit in one argument


def simulation_parser(name: str, description: str, minutes: int) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog=name, description=description)
    add = parser.add_argument
    add("--minutes", type=float, default=minutes, metavar="M", help=f"start no seed after this real time ({minutes})")
    add("--seed", type=int, metavar="S", help="run the seeds from S on that choose this deployment (default: random)")
    add("--json", action="store_true", help="print one JSON object")
    parser.set_defaults(seed=secrets.randbelow(1 << 32))
    return parser


def simulate(
    topology: str,
    options: argparse.Namespace,
    own_keys: Callable[[Counter[str]], dict],
    sizes: tuple[int, ...] | None = None,
) -> int:
    """Run the seeds that choose a topology and perhaps its region sizes, and return the exit status.

    `own_keys` returns the script's part of the summary, from what the seeds have reached.
    """
    plans = map(choose, count(options.seed))
    seeds = (str(plan.seed) for plan in plans if plan.topology == topology and sizes in {None, plan.region_sizes})
    chosen = ",".join(islice(seeds, min(max(1, int(options.minutes * _SEEDS_PER_MINUTE)), _SEEDS_MAX)))
    command = [sys.executable, "-m", "tests.system_simulation.cli", "--seeds", chosen]
    command += ["--minutes", str(options.minutes)] if options.minutes > 0 else []
    if not options.json:
        return subprocess.call(command)
    done = subprocess.run([*command, "--json"], stdout=subprocess.PIPE, check=False)
    if runs := [json.loads(line) for line in done.stdout.splitlines()]:
        reached = sum((Counter(run["reached"]) for run in runs), Counter())
        summary = {
            "seed": options.seed,
            "seeds": [run["seed"] for run in runs],
            "seconds": options.minutes * 60,
            "operations": {"all": reached["operations"]},
            "faults": {kind: reached[kind] for kind in KINDS if reached[kind]},
            "violations": [f"{run['rule']}: {run['violation']} ({run['replay']})" for run in runs if run["rule"]],
        }
        sys.stdout.write(f"{json.dumps(summary | own_keys(reached))}\n")
    return done.returncode
