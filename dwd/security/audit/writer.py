"""The task that stores a node's audit events.

A log that is lost, or that contradicts its anchor, is never repaired or continued. Its files stay as they are, a new
log begins, and the old anchor reports the gap until an administrator acknowledges it.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec
import trio

from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import AuditDamaged, DwError, NotFound
from dwd.security.audit.core.checkpoints import Anchor
from dwd.security.audit.core.failures import Failures
from dwd.security.audit.core.records import Event
from dwd.security.audit.ports import AuditLog, AuditStore
from dwd.security.audit.trail import AuditTrail, Submission
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.quick_calls import QuickCalls
from dwd.wire import health

_log = logging.getLogger("dwd.audit")

_RETRY_S: Final = 1.0
_SAVE_S: Final = 1.0
_FAILURES: Final = "failures"


class AuditWriter:
    """The owner of a node's current log. No log exists until the first event."""

    def __init__(self, trail: AuditTrail, store: AuditStore, anchor_of: Callable[[str], Anchor | None]) -> None:
        self.log: AuditLog | None = None
        self.opened = trio.Event()
        self._trail, self._store, self._anchor_of = trail, store, anchor_of
        self._writing = trio.Lock()
        self._appends = QuickCalls()
        self._grown = trio.Event()

    async def wait_beyond(self, log: AuditLog | None, size: int) -> None:
        """Wait until the current log is not `log`, or has more than `size` records."""
        while self.log is log and (log is None or log.head.size <= size):
            await self._grown.wait()

    async def run(self) -> None:
        """Write events as they arrive. Those that arrive during a sync share the next one."""
        await run_loop("audit-write", self._flush_and_wait)

    async def _flush_and_wait(self) -> None:
        if not await self._flush():
            await trio.sleep(_RETRY_S)
        elif self.opened.is_set():
            await self._trail.wait_for_events()

    async def close(self) -> None:
        """Write what remains when the daemon stops. The last record also preserves the uptime."""
        if self.log is not None:
            self._trail.record(Event(kind="system", action="daemon stop"))
        if not await self._flush():
            _log.warning("the last audit events were not written: %s", self._trail.problem)
        if self._trail.logins.changed.is_set():
            await self._save_failures()

    async def abandon(self, log: AuditLog, reason: str) -> None:
        """Stop using a damaged log, and begin a new one."""
        async with self._writing:
            if self.log is log:
                self._discard_log(log.id, reason)
        await self._trail.flush()

    def _discard_log(self, log: str, reason: str) -> None:
        self.log = None
        self._trail.report(health.AUDIT_GAP, f"log {log}", f"audit log {log} was replaced by a new one: {reason}")

    async def _flush(self) -> bool:
        async with self._writing:
            with trio.CancelScope(shield=True):
                await self._write_queued()
        return not self._trail.problem

    async def _write_queued(self) -> None:
        taken: list[Submission] = []
        try:
            if not self.opened.is_set():
                await self._open()
            taken = self._trail.take()
            await self._append([event for submission in taken for event in submission.events])
        except DwError as failure:
            self._trail.problem = str(failure)
            taken += self._trail.take()
            self._trail.put_back([submission for submission in taken if submission.done is None])
            _finish(taken, failure)
            return
        self._trail.problem = ""
        _finish(taken, None)
        if count := self._trail.take_dropped():
            self._trail.record(Event(kind="system", action="gap", detail={"dropped": str(count)}))
            self._trail.report(health.AUDIT_DROPPED, "audit log", f"{self._trail.dropped} audit events were lost")

    async def _open(self) -> None:
        if current := await trio.to_thread.run_sync(self._store.current):
            try:
                log = await trio.to_thread.run_sync(self._store.open, current)
                torn = await trio.to_thread.run_sync(log.resume, self._anchor_of(current))
            except (AuditDamaged, NotFound) as damage:
                self._discard_log(current, str(damage))
            else:
                self.log = log
                if torn:
                    self._trail.record(Event(kind="system", action="torn write removed", detail={"bytes": str(torn)}))
        self.opened.set()
        self._notify_growth()

    async def _append(self, events: list[Event]) -> None:
        if not events:
            return
        if self.log is not None:
            try:
                await self._appends.run(partial(self.log.append, events))
            except AuditDamaged as damage:
                self._discard_log(self.log.id, str(damage))
        if self.log is None:
            self.log = await trio.to_thread.run_sync(self._store.create)
            await trio.to_thread.run_sync(self.log.append, events)
        self._notify_growth()

    def _notify_growth(self) -> None:
        self._grown.set()
        self._grown = trio.Event()

    async def keep_failures(self) -> None:
        """Load the counts of failed authentication, and save them when they change."""
        logins = self._trail.logins
        try:
            if (saved := await trio.to_thread.run_sync(self._store.load, _FAILURES)) is not None:
                logins.restore(msgspec.json.decode(saved, type=list[Failures]))
        except (DwError, *UNDECODABLE) as error:
            _log.warning("the counts of failed authentication start from zero: %s", error)
        await run_loop("audit-login-failures", self._save_when_changed)

    async def _save_when_changed(self) -> None:
        await self._trail.logins.changed.wait()
        await trio.sleep(_SAVE_S)
        await self._save_failures()

    async def _save_failures(self) -> None:
        logins = self._trail.logins
        logins.changed = trio.Event()
        if not self._trail.is_enabled:  # an earlier release would not recognize the directory
            return
        try:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(self._store.save, _FAILURES, msgspec.json.encode(logins.counts.all()))
        except DwError as failure:
            _log.warning("cannot save the counts of failed authentication: %s", failure)


def _finish(submissions: list[Submission], failure: DwError | None) -> None:
    for submission in submissions:
        if submission.done is not None:
            submission.failure = failure
            submission.done.set()
