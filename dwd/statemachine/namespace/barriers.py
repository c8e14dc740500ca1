"""One group's part in a write barrier (ADR 63).

This module keeps no time: the group's leader ends a barrier that is not renewed (dwd.partitions.write_barrier).
"""

import errno
from typing import assert_never

from dwd.model.cluster_version import SPANNING_FEATURES
from dwd.model.errors import NamespaceRefusal
from dwd.statemachine.namespace import leases, sessions
from dwd.statemachine.schema.commands import Command, Operation
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.statemachine.schema.partition_commands import (
    BarrierOperation,
    BeginBarrier,
    DrainForBarrier,
    EndBarrier,
    PauseForBarrier,
)
from dwd.statemachine.schema.partition_table import BARRIER, BARRIER_KEY, BarrierRecord, BarrierStage
from dwd.statemachine.schema.state import State


def perform(state: State, op: BarrierOperation) -> Done:
    """Apply a barrier command."""
    table, current = state.partitions, state.partitions.barrier
    if state.version < SPANNING_FEATURES or not table.in_use:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    match op:
        case BeginBarrier():
            if current.stage or not table.is_root:
                raise NamespaceRefusal(errno.EBUSY)
            _put(state, state.index, BarrierStage.DRAINING)
            return Done(value=state.index)
        case DrainForBarrier():
            if current.stage is not BarrierStage.DRAINING if current.id == op.id else table.is_root:
                raise NamespaceRefusal(errno.ESTALE)
            _put(state, op.id, BarrierStage.DRAINING)
            leases.recall(state, leases.in_force(state, only_writers=True))
            return Done(value=int(_can_pause(state)))
        case PauseForBarrier():
            if (current.id, current.stage) != (op.id, BarrierStage.DRAINING) or not _can_pause(state):
                raise NamespaceRefusal(errno.ESTALE)
            _put(state, op.id, BarrierStage.PAUSED)
            return Done()
        case EndBarrier():
            if current.id == op.id:
                _put(state, op.id, BarrierStage.ENDED)
            return Done(value=int((current.id, current.stage) == (op.id, BarrierStage.PAUSED)))
        case _:
            assert_never(op)


def _can_pause(state: State) -> bool:
    return not (state.partitions.has_frozen or leases.in_force(state, only_writers=True))


def _put(state: State, barrier: int, stage: BarrierStage) -> None:
    state.partitions.barrier = BarrierRecord(state.index, barrier, stage)
    state.put(BARRIER_KEY, BARRIER.encode(state.partitions.barrier))


def is_paused(state: State) -> bool:
    """Return whether the changes of mounts must wait."""
    return state.partitions.barrier.stage is BarrierStage.PAUSED


def delays(state: State, operation: Operation) -> bool:
    """Return whether a mount's operation must wait for the end of a pause."""
    return is_paused(state) and leases.changes_inodes(operation) and bool(leases.touched(state, operation))


def refusal_for(state: State, command: Command) -> Refused | None:
    """Return LEASED if a command must wait. A change that its mount has acknowledged cannot, and ends the barrier."""
    session = sessions.find_session(state, command.session)
    if session is None or session.daemon or not delays(state, command.operation):
        return None
    if not command.stamp:
        return leases.LEASED
    _put(state, state.partitions.barrier.id, BarrierStage.ENDED)
    return None
