"""Admission of changes while the data directory's device is full and the log lives on its reserve (ADR 66).

As the reserve shrinks, ordinary changes are refused first and deletions later. The rest is left to the changes that
cannot be refused: sessions, leases, locks, garbage collection, and what a mount has already acknowledged.
"""

from collections.abc import Callable, Iterator
from typing import Final

import attrs
import trio

from dwd.model.errors import NoSpace, StoreFailed
from dwd.model.ids import SessionId
from dwd.model.limits import LOG_RESERVE_BYTES
from dwd.model.units import MIB
from dwd.ports import LogReserve
from dwd.statemachine.schema.commands import (
    PutLocks,
    ReclaimLease,
    RemoveDirectory,
    RenewLocks,
    ReserveSpace,
    ReturnLeases,
    SetAttributes,
    ShareDirectory,
    TakeLease,
    Unlink,
)
from dwd.statemachine.schema.file_commands import ReleaseUnnamed
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.space import SpaceTracker
from dwd.storage.maintenance.quorum_space import QuorumSpace
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.aligned_ticks import next_tick
from dwd.system.runtime.background import run_loop
from dwd.wire import health, metrics_node
from dwd.wire.health import Symptom
from dwd.wire.messages import Mutate, Store
from dwd.wire.metric import Reading

_CHANGE_BYTES_MIN: Final = LOG_RESERVE_BYTES - 1 * MIB  # of the reserve, for an ordinary change
_DELETION_BYTES_MIN: Final = 2 * MIB  # for a deletion; a new log file takes half of this
_NEVER_REFUSED: Final = frozenset(
    {TakeLease, ShareDirectory, ReclaimLease, ReturnLeases, ReserveSpace, PutLocks, RenewLocks, ReleaseUnnamed}
)
_POLL_S: Final = 0.5
_RETRY_S: Final = 600.0
_REMEDY: Final = "free some space on it, and service resumes by itself"


@attrs.define(eq=False)
class LogSpace:
    """The owner of one replica's log reserve."""

    _reserve: LogReserve
    _consensus: Consensus
    _metadata: Metadata
    _space: SpaceTracker
    _quorum: QuorumSpace
    _can_move: Callable[[SessionId], bool]

    async def run(self) -> None:
        """Keep the reserve full until canceled."""
        await run_loop("log-reserve", self._refill, retry_on=StoreFailed, retry_s=_RETRY_S)

    async def _refill(self) -> None:
        if self._reserve.size < LOG_RESERVE_BYTES:
            await trio.to_thread.run_sync(self._reserve.refill)
            self._space.forget()  # bricks on the same device may have free space again
        await self._quorum.refresh()
        await next_tick(_POLL_S if self._reserve.is_short else 2 * _POLL_S)

    def check(self, session: SessionId, request: Mutate | Store) -> None:
        """Raise NoSpace if the reserve is too small for a request, unless it is the retry of a completed one."""
        if (
            self._reserve.is_short
            and self._reserve.size < _reserve_needed(request)
            and self._metadata.recalled(session, request.request) is None
            and not (self._can_move(session) and self._quorum.is_expected())
        ):
            raise NoSpace(f"the data directory's device is full; {_REMEDY}")

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a symptom while the log or the state store lacks space."""
        if self._consensus.is_stalled:
            effect = "the log cannot be written, so this node accepts no changes and does not vote"
        elif self._reserve.is_short and self._reserve.size < _DELETION_BYTES_MIN:
            effect = "all changes fail with ENOSPC"
        elif self._reserve.is_short or self._consensus.disk_problem:
            effect = "files can be read and deleted, but other changes fail with ENOSPC"
        else:
            return
        if not self._consensus.is_stalled and self._quorum.is_expected():
            effect = f"on this node's own mounts, {effect}; mounts on other hosts continue, and move if necessary"
        yield Symptom(health.METADATA_FULL, "log", f"the data directory's device is full: {effect}; {_REMEDY}")

    def readings(self) -> Iterator[Reading]:
        """Yield the size of the reserve."""
        yield Reading(metrics_node.LOG_RESERVE, {(): self._reserve.size})


def _reserve_needed(request: Mutate | Store) -> int:
    if isinstance(request, Store):
        return _CHANGE_BYTES_MIN
    operation = request.operation
    if request.stamp or type(operation) in _NEVER_REFUSED:
        return 0
    is_truncation = isinstance(operation, SetAttributes) and operation.size == 0
    is_removal = isinstance(operation, Unlink | RemoveDirectory)
    return _DELETION_BYTES_MIN if is_truncation or is_removal else _CHANGE_BYTES_MIN
