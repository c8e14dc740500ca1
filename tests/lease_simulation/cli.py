"""Run the simulation for a range of seeds: `scripts/sim_leases --seeds 0..99`. Exits with 1 on a violation."""

import argparse
import sys
from collections import Counter
from functools import partial
from itertools import takewhile
from time import monotonic  # the real one, which the simulated machine replaces in `time`

from tests.system_simulation import runner


def main() -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="scripts/sim_leases", description=__doc__)
    parser.add_argument("--seeds", default="0..99", help="A..B, both included, or one")
    parser.add_argument("--seconds", type=float, default=float("inf"), help="begin no seed after so long")
    parser.add_argument("--brief", action="store_true", help="two mounts, a quarter of the steps, one fault at most")
    parser.add_argument("--story", action="store_true", help="print all that happened, and the traceback")
    arguments = parser.parse_args()
    first, _, last = arguments.seeds.partition("..")
    runner.prepare()
    from tests.lease_simulation.simulation import run_seed  # noqa: PLC0415 - it needs the simulated machine

    coverage, failed, completed, began = Counter[str](), 0, 0, monotonic()
    for seed in takewhile(
        lambda _: monotonic() - began <= arguments.seconds, range(int(first), int(last or first) + 1)
    ):
        outcome = runner.run(0, partial(run_seed, seed, is_brief=arguments.brief))
        if arguments.story:
            sys.stdout.write(f"{outcome.story(with_details=True)}\n")
        if outcome.rule:
            sys.stdout.write(f"seed {seed}: {outcome.rule}: {outcome.violation}\n")
        sys.stdout.flush()
        coverage += outcome.reached
        failed, completed = failed + bool(outcome.rule), completed + 1
    sys.stdout.write(f"reached: {', '.join(f'{count} {name}' for name, count in sorted(coverage.items()))}\n")
    sys.stdout.write(f"{completed} histories from seed {first} on, {failed} failed, in {monotonic() - began:.0f} s\n")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
