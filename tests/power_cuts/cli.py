"""scripts/power_cuts: cut the power of a recorded dwd at every moment, and start a node over each thing it may leave.

Prints the rows of the table in docs/development/testing.md. Exit status: 0 nothing was lost, 1 something was, 2 bad
usage, 3 this machine cannot do it.
"""

import argparse
import shutil
import sys
import time
from collections.abc import Iterable, Sequence
from functools import partial

from tests.power_cuts.acts import ACTS
from tests.power_cuts.lives import LIVES
from tests.power_cuts.running import Job, life_outcome, pairs, performed_outcome, together, triples
from tests.power_cuts.trial import Outcome

_SHOWN = 20


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command."""
    options = _parser().parse_args(arguments)
    if shutil.which("cc") is None:
        sys.stderr.write("a C compiler is needed: apt-get install gcc\n")
        return 3
    deadline = time.monotonic() + options.minutes * 60
    sys.stdout.write("| what | sequences | moments | images | restarts | losses |\n|---|---|---|---|---|---|\n")
    lost = 0
    for seed in range(options.seeds[0], options.seeds[1] + 1):
        for what, jobs in _kinds(options, seed):
            if time.monotonic() < deadline:
                lost += _run(f"{what}, seed {seed}", jobs, deadline)
    return 1 if lost else 0


def _kinds(options: argparse.Namespace, seed: int) -> Iterable[tuple[str, Iterable[Job]]]:
    if options.triples:
        yield "triples", triples(seed)
        return
    yield "pairs", pairs(seed)
    for name in LIVES:
        yield name, [partial(life_outcome, name, seed, options.restarts)]
    for name in ACTS:
        yield f"act: {name}", [partial(performed_outcome, name, seed, options.restarts)]


def _run(what: str, jobs: Iterable[Job], deadline: float) -> int:
    outcome = together(jobs, deadline)
    sys.stdout.write(f"| {what} | {_row(outcome)} |\n")
    for loss in outcome.losses[:_SHOWN]:
        sys.stdout.write(f"    after {loss.after}: kept {sorted(loss.choice.kept)} {loss.choice.tear}: {loss.what}\n")
    sys.stdout.flush()
    return len(outcome.losses)


def _row(outcome: Outcome) -> str:
    counts = (outcome.sequences, outcome.moments, outcome.images, outcome.restarts, len(outcome.losses))
    return " | ".join(f"{count:,}" for count in counts)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="scripts/power_cuts", description=__doc__)
    parser.add_argument("--seeds", type=_range, default=(0, 0), metavar="A..B", help="what is drawn, one by one (0..0)")
    parser.add_argument("--minutes", type=float, default=10.0, metavar="M", help="nothing is begun afterwards (10)")
    parser.add_argument("--triples", action="store_true", help="sequences of three, in an order drawn by the seed")
    parser.add_argument("--restarts", type=int, default=400, metavar="N", help="of a life or an act, at most (400)")
    return parser


def _range(text: str) -> tuple[int, int]:
    first, _, last = text.partition("..")
    return int(first), int(last or first)


if __name__ == "__main__":
    sys.exit(main())
