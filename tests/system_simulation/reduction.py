"""The search for fewer faults and commands that break the same rule."""

from collections.abc import Callable

from tests.system_simulation.plan import Plan
from tests.system_simulation.runner import Outcome


def reduce(plan: Plan, failure: Outcome, run: Callable[[Plan], Outcome]) -> tuple[Plan, Outcome]:
    """Leave out ever shorter sequences of steps, for as long as the failure remains."""
    size = len(plan.steps)
    while size:
        numbers, start = [step.number for step in plan.steps], 0
        while start < len(numbers):
            kept = numbers[:start] + numbers[start + size :]
            if (outcome := run(plan.only(kept))).rule == failure.rule:
                plan, failure, numbers = plan.only(kept), outcome, kept
            else:
                start += size
        size //= 2
    return plan, failure
