"""Live through seeds: `scripts/sim_leases --seeds 0..99`. Exit status 1 if one broke a promise."""

import argparse
import gc
import sys
import time
import traceback
from collections import Counter

from tests.lease_simulation.history import History
from tests.lease_simulation.simulation import live


def failure_of(seed: int, history: History, *, is_brief: bool = False) -> BaseException | None:
    """What went wrong first, if anything."""
    try:
        live(seed, history, is_brief=is_brief)
    except Exception as failure:  # noqa: BLE001 - a bug may raise anything, and the other seeds are still to be run
        first: BaseException = failure
        while isinstance(first, BaseExceptionGroup):
            first = first.exceptions[0]
        return first
    return None


def story(history: History) -> str:
    """All that was done and logged, in order."""
    lines = [(deed.began, f"{deed} {deed.seen}") for deed in history.deeds]
    for index, entry in enumerate(history.log, 1):
        command, came_to = entry.command, getattr(entry.outcome, "number", "done")
        lines.append(
            (entry.moment, f"log {index}: {command.session!r} {command.request} {command.operation} {came_to}")
        )
    return "".join(f"{moment} {line}\n" for moment, line in sorted(lines))


def main() -> int:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="scripts/sim_leases", description=__doc__)
    parser.add_argument("--seeds", default="0..99", help="A..B, both included, or one")
    parser.add_argument("--seconds", type=float, default=float("inf"), help="begin no seed after so long")
    parser.add_argument("--brief", action="store_true", help="two mounts, a quarter of the steps, one fault at most")
    parser.add_argument("--story", action="store_true", help="print all that happened, and the traceback")
    arguments = parser.parse_args()
    first, _, last = arguments.seeds.partition("..")
    gc.freeze()
    gc.set_threshold(100_000)  # nearly all that a history makes is garbage at its end, and little before
    reached, failed, lived, began = Counter[str](), 0, 0, time.monotonic()
    for seed in range(int(first), int(last or first) + 1):
        if time.monotonic() - began > arguments.seconds:
            break
        history = History()
        failure = failure_of(seed, history, is_brief=arguments.brief)
        if arguments.story:
            sys.stdout.write(story(history) + "".join(traceback.format_exception(failure) if failure else ()))
        if failure is not None:
            sys.stdout.write(f"seed {seed}: {type(failure).__name__}: {failure}\n")
        reached += history.reached + Counter(calls=len(history.deeds))
        failed, lived = failed + (failure is not None), lived + 1
    sys.stdout.write(f"reached: {', '.join(f'{count} {name}' for name, count in sorted(reached.items()))}\n")
    sys.stdout.write(f"{lived} histories from seed {first} on, {failed} failed, in {time.monotonic() - began:.0f} s\n")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
