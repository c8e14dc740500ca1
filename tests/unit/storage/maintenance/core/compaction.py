"""Compaction planners that run to completion in one call."""

from collections.abc import Generator
from typing import TypeVar

from dwd.model.ids import SegmentId
from dwd.model.protection import Protection
from dwd.statemachine.schema.commands import Relocate
from dwd.statemachine.schema.state import State
from dwd.storage.maintenance.core.compaction_plan import CompactionPlan, planning_compaction, planning_inline
from tests.unit.statemachine.volume import Volume

_Plan = TypeVar("_Plan")


def plan_compaction(state: State, after: SegmentId, default: Protection) -> tuple[CompactionPlan, SegmentId]:
    """Return the result of planning_compaction() without concurrent changes."""
    return _run_to_completion(planning_compaction(state, after, default))


def plan_inline(state: State, default: Protection) -> CompactionPlan:
    """Return the result of planning_inline() without concurrent changes."""
    return _run_to_completion(planning_inline(state, default))


def _run_to_completion(planning: Generator[None, None, _Plan]) -> _Plan:
    while True:
        try:
            next(planning)
        except StopIteration as end:
            plan: _Plan = end.value
            return plan


def perform(volume: Volume, plan: CompactionPlan) -> int:
    """Execute a plan like the compactor, and return the number of extents moved."""
    payload, relocations = b"", []
    for move in plan.moves:
        relocations.append(move.relocation(len(payload)))
        extent = move.extent
        raw = extent.data if extent.inline else volume.written[extent.segment][extent.at : extent.at + extent.length]
        payload += raw
    assert len(payload) == plan.bytes
    return volume.do(Relocate(volume.segment(payload, plan.protection), tuple(relocations))).value
