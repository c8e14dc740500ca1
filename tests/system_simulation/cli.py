"""`scripts/simulate`: run seeds, and print how to replay and reduce each one that fails."""

import argparse
import itertools
import json
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from typing import NoReturn

from tests.system_simulation import runner
from tests.system_simulation.plan import KINDS, TOPOLOGIES, Plan, choose
from tests.system_simulation.reduction import reduce
from tests.system_simulation.reverts import REVERTS, can_notice, revert

_clock, _random_bytes = time.monotonic, os.urandom  # the real ones, which the simulated machine replaces
_STORY_LINES = 150
_MISSES_MAX = 20_000  # seeds, after which a selection counts as impossible


def _ranges(text: str) -> list[range]:
    """Parse a list such as 1,4..7, which includes both ends."""
    parts = (part.partition("..") for part in text.split(",") if part.strip())
    with suppress(ValueError):
        if all(ranges := [range(int(first), int(last if dots else first) + 1) for first, dots, last in parts]):
            return ranges
    raise argparse.ArgumentTypeError(f"{text!r} is not a list of numbers and ascending ranges, such as 1,4..7")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="scripts/simulate", description="Simulate the whole system from seeds.")
    add = parser.add_argument
    add("--seeds", type=_ranges, metavar="A..B", help="the seeds to run (default: new ones, for --minutes)")
    add("--minutes", type=float, metavar="M", help="start no seed after this much real time")
    add("--topology", choices=TOPOLOGIES, help="run only the seeds that choose this deployment")
    add("--with", dest="kind", choices=KINDS, metavar="KIND", help="only the seeds that choose this fault or command")
    add("--steps", type=_ranges, metavar="N,N", help="keep only these faults and commands of the plan")
    add("--reduce", action="store_true", help="after a failure, search for fewer steps that break the same rule")
    add("--trace", action="store_true", help="print the whole history, with every call and log message")
    add("--plan", action="store_true", help="print what the seeds choose, and run nothing")
    add("--first", action="store_true", help="stop at the first failure")
    add("--revert", choices=REVERTS, help="undo an earlier fix in memory, and run only the seeds that can notice")
    add("--jobs", type=int, default=len(os.sched_getaffinity(0)), metavar="N", help="seeds to run at once")
    add("--json", action="store_true", help="print one JSON object for each seed")
    return parser


def _run_of(plan: Plan) -> tuple[int, runner.Script]:
    from tests.system_simulation.simulation import simulate

    return plan.seed, partial(simulate, plan)


def _replay_command(plan: Plan, reverted: str | None) -> str:
    words = ["scripts/simulate", "--seeds", str(plan.seed)]
    if plan.steps != choose(plan.seed).steps:
        words += ["--steps", ",".join(str(step.number) for step in plan.steps) or "''"]
    return " ".join([*words, *(["--revert", reverted] if reverted else ())])


def _report(plan: Plan, outcome: runner.Outcome, options: argparse.Namespace) -> None:
    replay = _replay_command(plan, options.revert)
    if options.json:
        fields = {name: value for name, value in vars(outcome).items() if name != "lines"}
        history = outcome.story(with_details=options.trace).splitlines()
        print(json.dumps({**fields, "topology": plan.topology, "replay": replay, "history": history}), flush=True)
        return
    if options.trace or outcome.rule:
        lines = outcome.story(with_details=options.trace).splitlines()
        print(plan, *(lines if options.trace else lines[-_STORY_LINES:]), sep="\n")
    times = f"{outcome.simulated_s:.0f} s in {outcome.real_s:.1f} s"
    verdict = "FAILED" if outcome.rule else "passed"
    print(f"seed {plan.seed} ({plan.topology}): {verdict}, {times}, trace {outcome.digest}")
    if outcome.rule:
        print(f"  {outcome.rule}: {outcome.violation}\n  replay: {replay} --trace\n  reduce: {replay} --reduce")
    sys.stdout.flush()


def _is_selected(plan: Plan, options: argparse.Namespace) -> bool:
    return options.topology in {None, plan.topology} and options.kind in {None, *(step.kind for step in plan.steps)}


def _plans(options: argparse.Namespace, refuse: Callable[[str], NoReturn]) -> Iterator[Plan]:
    deadline, misses, has_matched = _clock() + 60 * (options.minutes or float("inf")), 0, False
    for plan in map(choose, itertools.chain(*options.seeds or [itertools.count(int.from_bytes(_random_bytes(4)))])):
        if ((has_matched or misses) and _clock() > deadline) or (misses > _MISSES_MAX and not has_matched):
            break
        if options.revert and not can_notice(plan, options.revert):
            continue
        if not _is_selected(plan, options):
            misses += 1
            continue
        if any(numbers[0] < 0 or numbers[-1] >= len(plan.steps) for numbers in options.steps or ()):
            refuse(f"--steps: seed {plan.seed} has only the steps 0..{len(plan.steps) - 1}")
        has_matched = True
        yield plan if options.steps is None else plan.only(list(itertools.chain(*options.steps)))
    if not has_matched:
        refuse("none of the seeds matches --topology, --with and --revert")


def main(arguments: list[str] | None = None) -> int:
    parser = _parser()
    options = parser.parse_args(arguments)
    if options.jobs < 1 or not (options.minutes is None or options.minutes > 0):
        parser.error("--jobs and --minutes must be greater than 0")
    if not (options.seeds or options.minutes):
        parser.error("give --seeds or --minutes")
    plans = _plans(options, parser.error)
    if options.plan:
        for plan in itertools.islice(plans, None if options.seeds else 1):
            print(json.dumps(asdict(plan)) if options.json else f"{plan}\n")
        return 0
    if options.revert:
        revert(options.revert)
    runner.prepare()
    return _run(plans, options)


def _run(plans: Iterator[Plan], options: argparse.Namespace) -> int:
    started, passed, failed, reached = {}, 0, [], Counter()
    for outcome in runner.run_all((_run_of(started.setdefault(plan.seed, plan)) for plan in plans), options.jobs):
        if outcome.rule == runner.UNSUPPORTED:
            print(f"scripts/simulate: {outcome.violation}", file=sys.stderr)
            return 3
        plan = started[outcome.seed]
        reached.update(outcome.reached)
        passed += not outcome.rule
        if outcome.rule and options.reduce:
            _report(*reduce(plan, outcome, lambda smaller: runner.run(*_run_of(smaller))), options)
        else:
            _report(plan, outcome, options)
        if outcome.rule:
            failed.append(plan.seed)
            if options.first:
                break
    if not options.json:
        print("reached:", ", ".join(f"{name} {count}" for name, count in sorted(reached.items())))
        print(f"{passed} seeds passed, {len(failed)} failed", *sorted(failed))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
