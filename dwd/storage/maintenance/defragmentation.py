"""Defragmentation: rewriting the small extents of a file in file order, so that they become few large ones (ADR 61).

The leader learns of files from the commands that it applies. It scans the extent table when it takes over, and after
events that may have left files unnoticed. Otherwise it sleeps. The data moves as in compaction, so a concurrent change
wins, and an interruption leaves at most an unreferenced segment.
"""

import math
from typing import Final

import attrs
import trio

from dwd.model.errors import BrickFault, NoSpace
from dwd.model.ids import InodeNumber
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.protection import Protection
from dwd.statemachine.namespace.policies import effective
from dwd.statemachine.schema.commands import Command, RaiseVersion
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.protection_commands import DeleteSnapshot, DropSavedRows
from dwd.storage.files.space import SpaceTracker
from dwd.storage.maintenance.compaction import Compactor, run_time_sliced
from dwd.storage.maintenance.core.compaction_plan import CompactionPlan
from dwd.storage.maintenance.core.defragment_plan import Window, find_candidates, planning_window
from dwd.storage.maintenance.core.defragment_queue import WRITES_MIN, DefragmentQueue
from dwd.storage.maintenance.garbage_holds import GarbageHolds
from dwd.storage.maintenance.throttle import BackgroundThrottle
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.io_priority import YieldBudget
from dwd.system.runtime.waiting import Wakeup

FIRST_SCAN_S: Final = 5.0  # after becoming the leader
RESCAN_S: Final = 3600.0  # minimum interval between scans
RETRY_S: Final = 30.0  # while rewriting is not possible
_ROW_S: Final = 50e-6  # pause per row examined without result, which keeps a scan to a few percent of a core
_PAUSE_S: Final = 0.05  # likewise, per page of the extent table or check of the queue
_FAST_PAGES: Final = 32  # of a scan; later ones are slow, so that idle CPU use does not grow with the volume
_SLOW_PAGE_S: Final = 4.0
_YIELD_S: Final = 0.25
_FREE_BYTES_MIN: Final = 8 * SEGMENT_BYTES_MAX  # the old data is freed only later
_RESCAN_AFTER: Final = frozenset({DeleteSnapshot, DropSavedRows, RaiseVersion})  # more may then be moved or joined


@attrs.define
class DefragmentStatistics:
    """Totals of this node since startup, and the current backlog."""

    files_waiting: int = 0
    files_rewritten: int = 0
    extents_rewritten: int = 0
    bytes_rewritten: int = 0
    scans: int = 0  # completed


@attrs.define(eq=False)
class Defragmenter:
    """The defragmentation task."""

    _metadata: Metadata
    _compactor: Compactor
    _throttle: BackgroundThrottle
    _space: SpaceTracker
    _holds: GarbageHolds
    _default: Protection
    problem: str = attrs.field(default="", init=False)  # why rewriting is paused
    _totals: DefragmentStatistics = attrs.field(factory=DefragmentStatistics, init=False)
    _queue: DefragmentQueue | None = attrs.field(default=None, init=False)  # None unless this node is the leader
    _is_rewriting: bool = attrs.field(default=False, init=False)
    _needs_scan: bool = attrs.field(default=True, init=False)
    _wake: Wakeup = attrs.field(factory=Wakeup, init=False)

    def statistics(self) -> DefragmentStatistics:
        """Return a snapshot of the counters."""
        waiting = 0 if self._queue is None else len(self._queue.waiting)
        return attrs.evolve(self._totals, files_waiting=waiting + self._is_rewriting)

    def applied(self, command: Command, _: Outcome) -> None:
        """Note the files to which a command has added small extents."""
        state, queue = self._metadata.state, self._queue
        if queue is None:
            return
        for number in state.patched:
            if queue.written(number, state.index, trio.current_time()) or (queue.has_dropped and not self._needs_scan):
                self._needs_scan |= queue.has_dropped
                self._wake.set()
        if type(command.operation) in _RESCAN_AFTER:
            self._needs_scan = True
            self._wake.set()

    async def run(self) -> None:
        """Defragment until cancelled. Runs on the leader."""
        self._queue, self._needs_scan = DefragmentQueue(), True
        try:
            await self._work(self._queue)
        finally:
            self._queue, self.problem = None, ""

    async def _work(self, queue: DefragmentQueue) -> None:
        scan_at = trio.current_time() + FIRST_SCAN_S
        position: bytes | None = None  # of the scan in progress
        pages = 0

        async def step() -> None:
            nonlocal scan_at, position, pages
            self._wake.clear()
            is_scan_wanted = self._needs_scan or position is not None
            await self._wake.wait_until(min(queue.next_due(), scan_at if is_scan_wanted else math.inf))
            for number in queue.due(trio.current_time()):
                await self._defragment(queue, number, queue.take(number, self._index, trio.current_time()))
            if is_scan_wanted and trio.current_time() >= scan_at:
                if position is None:
                    self._needs_scan = queue.has_dropped = False
                position = await self._scan(queue, position or b"")
                self._totals.scans += position is None
                pages = 0 if position is None else pages + 1
                pause_s = RESCAN_S if position is None else _SLOW_PAGE_S if pages >= _FAST_PAGES else 0
                scan_at = trio.current_time() + pause_s
            await trio.sleep(_PAUSE_S)

        await run_loop("defragmentation", step)

    @property
    def _index(self) -> int:
        return self._metadata.state.volume.changed

    async def _scan(self, queue: DefragmentQueue, first: bytes) -> bytes | None:
        found, following = find_candidates(self._metadata.state, first)
        for number in found:
            if number not in queue.waiting:
                await self._defragment(queue, number, None)
        return following

    async def _defragment(self, queue: DefragmentQueue, number: InodeNumber, written_by: int | None) -> None:
        """Rewrite a file until it is written again, or with `written_by`, its windows that are no newer than that."""
        yield_budget = YieldBudget(self._metadata.haste)
        start: int | None = 0
        rows, before = 0, self._totals.extents_rewritten
        try:
            while start is not None and (written_by is not None or number not in queue.waiting):
                if yield_budget.should_yield(_YIELD_S):
                    await trio.sleep(_YIELD_S)
                    continue
                window = await self._rewrite_window(number, start, written_by)
                start, rows = window.following, rows + window.rows
                if self.problem:
                    queue.written(number, self._index + 1, trio.current_time(), WRITES_MIN)
                    await trio.sleep(RETRY_S)
                    break
        finally:
            self._is_rewriting, self.problem = False, ""
        rewritten = self._totals.extents_rewritten > before
        self._totals.files_rewritten += rewritten
        queue.examined(number, rows, trio.current_time(), rewritten=rewritten)

    async def _rewrite_window(self, number: InodeNumber, start: int, written_by: int | None) -> Window:
        """Rewrite one window if that is worthwhile, and wait for the budget. On failure, set `problem`."""
        state = self._metadata.state
        async with self._compactor.turn:
            window = await run_time_sliced(planning_window(state, number, start, written_by))
            plan = CompactionPlan(window.moves, effective(state, number, self._default))
            if plan.moves:
                await self._perform(plan)
        if plan.moves and not self.problem:
            self._throttle.excuse(2 * plan.bytes)
            sources = {move.extent.segment for move in plan.moves}
            await self._throttle.spend(2 * plan.bytes, plan.protection.width + len(sources))
        else:
            await trio.sleep(window.rows * _ROW_S)
        return window

    async def _perform(self, plan: CompactionPlan) -> None:
        self.problem = self._obstacle()
        if self.problem:
            return
        self._is_rewriting = True
        try:
            moved = await self._compactor.perform(plan)
        except (NoSpace, BrickFault) as failure:
            self.problem = str(failure)
        else:
            self._totals.extents_rewritten += moved
            self._totals.bytes_rewritten += plan.bytes if moved else 0

    def _obstacle(self) -> str:
        if self._holds.by_backups():
            return "a backup is running"
        return "free space is low" if self._space.space().available < _FREE_BYTES_MIN else ""
