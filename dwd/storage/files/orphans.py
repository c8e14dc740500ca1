"""Tracking of the orphans (unlinked inodes) that this node's mounts may still hold open.

An orphan may be held by every local session that was open when it was unlinked, until that session sends `Release` or
is closed. After a restart, it may be held by every local session in the state. Once no local session holds an orphan,
this node reports it to the leader (see `dwd.storage.files.reaper`), and repeats the report until the inode is
deleted.
"""

import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, TypeAlias

import trio

from dwd.model.errors import DwError
from dwd.model.ids import InodeNumber, SessionId
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Wakeup

_BATCH: Final = 1024  # orphans per report
_PAUSE_S: Final = 0.02  # lets a batch accumulate
_RETRY_S: Final = 5.0  # resend interval for released orphans that still exist; the leader may have changed

ReportReleasedOrphans: TypeAlias = Callable[
    [Sequence[InodeNumber]], Awaitable[None]
]  # raises DwError if there is no reachable leader


class OrphanTracker:
    """The local holders of each orphan, with a task that reports released orphans to the leader."""

    def __init__(self, metadata: Metadata, report: ReportReleasedOrphans) -> None:
        self._metadata = metadata
        self._report = report
        self._holders: dict[InodeNumber, set[SessionId]] = {}
        self._released: dict[InodeNumber, None] = {}  # ordered set of released orphans not yet known to be deleted
        self._unreported: list[InodeNumber] = []
        self._wake = Wakeup()

    def load(self, sessions: Iterable[SessionId]) -> None:
        """Assume that any open session may hold any orphan. Called at startup and after a state replacement."""
        self._holders.clear()
        self._released.clear()
        holders = list(sessions)
        for number in self._metadata.state.orphans():
            self.add(number, holders)

    def add(self, number: InodeNumber, sessions: Iterable[SessionId]) -> None:
        """Register an inode that was unlinked while these sessions were open. Known orphans are ignored."""
        if number in self._holders or number in self._released or not self._metadata.state.awaits_reaping(number):
            return
        self._holders[number] = set(sessions)
        if not self._holders[number]:
            self._free(number)

    def hold_all(self, session: SessionId) -> None:
        """Assume that a session from another node holds every orphan, including those already released here."""
        for number in self._metadata.state.orphans():
            self._released.pop(number, None)
            self._holders.setdefault(number, set()).add(session)
        self._unreported = [number for number in self._unreported if number in self._released]

    def release(self, session: SessionId, numbers: Iterable[InodeNumber]) -> None:
        """Record that a session no longer holds these orphans."""
        for number in numbers:
            holders = self._holders.get(number)
            if holders is not None:
                holders.discard(session)
                if not holders:
                    self._free(number)

    def release_all(self, session: SessionId) -> None:
        """Release all orphans of a closed session."""
        self.release(session, self.held_by(session))

    def held_by(self, session: SessionId) -> list[InodeNumber]:
        """Return the orphans that a session may hold."""
        return [number for number, holders in self._holders.items() if session in holders]

    def gone(self, numbers: Iterable[InodeNumber]) -> None:
        """Forget the orphans that were reaped. Those reaped only in part are reported again."""
        for number in numbers:
            if not self._metadata.state.awaits_reaping(number):
                self._holders.pop(number, None)
                self._released.pop(number, None)

    def report_again(self) -> None:
        """Report all released orphans again, because a new leader does not know about them."""
        self._unreported = list(self._released)
        if self._unreported:
            self._wake.set()

    def __len__(self) -> int:
        return len(self._holders) + len(self._released)

    def _free(self, number: InodeNumber) -> None:
        del self._holders[number]
        self._released[number] = None
        self._unreported.append(number)
        self._wake.set()

    async def run(self) -> None:
        """Report released orphans to the leader in batches until cancelled."""
        await run_loop("orphan-report", self._report_next)

    async def _report_next(self) -> None:
        if not await self._wake.wait(_RETRY_S if self._released else math.inf):
            self._unreported = list(self._released)
        await trio.sleep(_PAUSE_S)
        await self._report_all()

    async def _report_all(self) -> None:
        while self._unreported:
            batch, self._unreported = self._unreported[:_BATCH], self._unreported[_BATCH:]
            try:
                await self._report(batch)
            except DwError:
                return  # no leader is reachable; everything is reported again later
