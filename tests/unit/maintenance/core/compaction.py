"""Plans of what is packed anew, made in one go."""

from collections.abc import Generator
from typing import TypeVar

from dwd.maintenance.core.compaction_plan import CompactionPlan, planning_compaction, planning_inline
from dwd.model.ids import SegmentId
from dwd.model.protection import Protection
from dwd.statemachine.schema.state import State

_Plan = TypeVar("_Plan")


def plan_compaction(state: State, after: SegmentId, default: Protection) -> tuple[CompactionPlan, SegmentId]:
    """What planning_compaction() comes to while nothing else happens."""
    return _in_one_go(planning_compaction(state, after, default))


def plan_inline(state: State, default: Protection) -> CompactionPlan:
    """What planning_inline() comes to while nothing else happens."""
    return _in_one_go(planning_inline(state, default))


def _in_one_go(planning: Generator[None, None, _Plan]) -> _Plan:
    while True:
        try:
            next(planning)
        except StopIteration as end:
            plan: _Plan = end.value
            return plan
