"""The anchoring of a node's log in the replicated log, its verification against the anchor, and its pruning."""

from collections.abc import Callable
from typing import Final

import trio
from msgspec.structs import replace

from dwd.model.errors import AuditDamaged, DwError, NotFound, Refusal, Unreachable
from dwd.model.units import DAY_S
from dwd.security.audit.core.checkpoints import Anchor, fingerprint
from dwd.security.audit.core.records import Event
from dwd.security.audit.ports import AuditLog
from dwd.security.audit.trail import AuditTrail, finding_event
from dwd.security.audit.writer import AuditWriter
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Wakeup
from dwd.wire import health
from dwd.wire.admin.audit import LogRow
from dwd.wire.health import Symptom

ANCHOR_S: Final = 5.0  # records that arrive in this time share one anchor
LOGS_MAX: Final = 1000  # at the limit, an acknowledged log is evicted for a new one
_TIMEOUT_S: Final = 10.0
_STOP_S_MAX: Final = 1.0
_PRUNE_S: Final = 3600.0


def anchor_documents(metadata: Metadata) -> Documents[Anchor]:
    """Return the anchors of all nodes, by log id."""
    return Documents(metadata, "audit anchors", Anchor, LOGS_MAX)


def row_of(log: str, anchor: Anchor) -> LogRow:
    """Return what an anchor says about its log."""
    return LogRow(
        node=anchor.node,
        log=log,
        state="acknowledged" if anchor.acknowledged else "anchored",
        records=anchor.head.size,
        pruned=anchor.first,
        anchored=anchor.head.size,
        key=fingerprint(anchor.public_key),
        problem=anchor.acknowledged,
    )


class Anchors:
    """The anchors of one node's logs."""

    def __init__(
        self,
        metadata: Metadata,
        node: int,
        trail: AuditTrail,
        writer: AuditWriter,
        *,
        needed_from: Callable[[], int | None],
    ) -> None:
        self.documents = anchor_documents(metadata)
        self.problem = ""  # why the latest attempt to anchor failed
        self.needed_from: Final = needed_from  # the first record that a sink still lacks
        self.prune_now = Wakeup()
        self._metadata, self._node, self._trail, self._writer = metadata, node, trail, writer
        self._anchoring = trio.Lock()
        self._scanning = trio.Lock()  # keeps pruning from deleting files that are being verified
        self._consistent: Anchor | None = None  # an anchor that the current log is known to extend
        self._damage: dict[str, str] = {}  # what verification found in the current log

    async def run(self) -> None:
        """Anchor the log whenever it has new records."""
        await self._writer.opened.wait()
        for symptom in self.symptoms():
            self._trail.record(finding_event(symptom.code, symptom.subject, symptom.text))
        await run_loop("audit-anchor", self._anchor_new_records)

    async def _anchor_new_records(self) -> None:
        log = self._writer.log
        anchor = None if log is None else self.documents.get(log.id)
        await self._writer.wait_beyond(log, 0 if anchor is None else anchor.head.size)
        await trio.sleep(ANCHOR_S)
        await self.try_anchor()

    async def try_anchor(self) -> None:
        """Anchor the log if the cluster can commit. A failure is left in `problem`."""
        try:
            await self.anchor()
        except DwError as failure:
            self.problem = str(failure)

    async def before_stop(self) -> None:
        """Anchor the last records, unless that would delay the stop."""
        with trio.move_on_after(_STOP_S_MAX):
            await self._trail.flush()
            log = self._writer.log
            if log is not None and ((anchor := self.documents.get(log.id)) is None or anchor.head != log.head):
                await self.try_anchor()

    async def anchor(self, first: int = 0) -> None:
        """Anchor the current head, and allow pruning before `first`. Raises DwError."""
        with trio.move_on_after(_TIMEOUT_S):
            async with self._anchoring:
                await self._metadata.refresh()
                if (log := self._writer.log) is not None and log.head.size:
                    await self._advance(log, first)
                self.problem = ""
                return
        raise Unreachable("the cluster did not commit the anchor in time")

    async def _advance(self, log: AuditLog, first: int) -> None:
        before = self.documents.get(log.id)
        if before is not None and before != self._consistent:
            try:
                await trio.to_thread.run_sync(log.check_extends, before)
            except AuditDamaged as damage:
                await self._writer.abandon(log, str(damage))
                return
        if before is None and len(anchors := self.documents.all()) >= LOGS_MAX:
            for name in [name for name, anchor in anchors.items() if anchor.acknowledged][:1]:
                await self.documents.update(name, lambda _: None)
        first = max(first, 0 if before is None else before.first)
        after = Anchor(node=self._node, public_key=log.public_key, head=log.head, first=first)
        await self.documents.update(log.id, lambda found: after if found == before else found)
        self._consistent = after

    def gaps(self) -> list[LogRow]:
        """Return this node's earlier logs."""
        current = "" if self._writer.log is None else self._writer.log.id
        rows = [
            row_of(log, anchor)
            for log, anchor in self.documents.all().items()
            if anchor.node == self._node and log != current
        ]
        lost = "the log was lost or altered, or is in another data directory"
        return [row if row.state == "acknowledged" else replace(row, state="missing", problem=lost) for row in rows]

    def symptoms(self) -> list[Symptom]:
        """Return a finding for each gap that is not acknowledged."""
        if not self._writer.opened.is_set():
            return []
        problems = {row.log: row.problem for row in self.gaps() if row.state == "missing"} | self._damage
        return [
            Symptom(health.AUDIT_GAP, f"log {log}", f"audit log {log}: {problem}") for log, problem in problems.items()
        ]

    async def verify(self, progress: Callable[[int, int], None]) -> list[LogRow]:
        """Check the current log against its anchor, and list the earlier logs. Raises DwError."""
        await self._trail.record_durably()
        await self.try_anchor()
        async with self._scanning:
            if (log := self._writer.log) is None:
                return self.gaps()
            anchor = self.documents.get(log.id)
            row = LogRow(
                node=self._node,
                log=log.id,
                state="unreachable" if self.problem else "ok",
                records=log.head.size,
                pruned=log.first,
                anchored=0 if anchor is None else anchor.head.size,
                key=fingerprint(log.public_key),
                problem=self.problem and f"the log is intact, but its anchor may be out of date: {self.problem}",
            )
            try:
                await _verify_in_thread(log, anchor, lambda done: progress(done, row.records))
                self._damage = {}
            except AuditDamaged as damage:
                row, self._damage = replace(row, state="damaged", problem=str(damage)), {log.id: str(damage)}
                self._trail.record(finding_event(health.AUDIT_GAP, f"log {log.id}", str(damage)))
        return [*self.gaps(), row]

    async def acknowledge(self, name: str, reason: str, members: set[int]) -> LogRow:
        """Accept the loss of a log of this node, or of a node that is not among `members`. Raises DwError."""
        await self._metadata.refresh()
        if (log := self._writer.log) is not None and log.id == name:
            states = {row.log: row.state for row in await self.verify(lambda *_: None)}
            if states.get(name) in {"ok", "unreachable"}:
                raise Refusal(f"audit log {name} is intact and in use, so there is nothing to acknowledge")
            await self._writer.abandon(log, "it failed verification")
        if (anchor := self.documents.get(name)) is None:
            raise NotFound(f"no audit log has the id {name[:32]!r}; `dwd audit status` lists them")
        if anchor.node != self._node and anchor.node in members:
            raise Refusal(f"audit log {name} belongs to node {anchor.node}; run this command there")
        detail = {"log": name, "records": str(anchor.head.size), "reason": reason}
        await self._trail.record_durably(Event(kind="system", action="gap acknowledged", detail=detail))
        await self.documents.update(name, lambda found: found and replace(found, acknowledged=reason))
        self._damage.pop(name, None)
        self._trail.withdraw(health.AUDIT_GAP, f"log {name}")
        return row_of(name, replace(anchor, acknowledged=reason))

    async def run_pruning(self) -> None:
        """Delete expired records every hour, and when the retention period is set."""
        await run_loop("audit-prune", self._prune_when_due, retry_on=DwError, retry_s=0)

    async def _prune_when_due(self) -> None:
        await self.prune_now.wait(_PRUNE_S)
        await self._prune()

    async def _prune(self) -> None:
        if (log := self._writer.log) is None:
            return
        await self._metadata.refresh()
        days = self._trail.settings.retention_days
        first = await trio.to_thread.run_sync(log.expired, days * DAY_S, self._trail.now_ms())
        if (needed := self.needed_from()) is not None:
            first = max(
                (start for start in await trio.to_thread.run_sync(log.starts) if start <= min(first, needed)), default=0
            )
        if first <= log.first:
            return
        detail = {"before": str(first), "retention_days": str(days)}
        await self._trail.record_durably(Event(kind="system", action="prune", detail=detail))
        if self._writer.log is log:
            await self.anchor(first)
        if (anchor := self.documents.get(log.id)) is not None:
            async with self._scanning:
                await trio.to_thread.run_sync(log.prune, anchor.first)


async def _verify_in_thread(log: AuditLog, anchor: Anchor | None, progress: Callable[[int], None]) -> None:
    shown = 0

    def advanced(done: int) -> None:
        nonlocal shown
        trio.from_thread.check_cancelled()
        if done - shown >= 50_000:  # noqa: PLR2004
            shown = done
            trio.from_thread.run_sync(progress, done)

    await trio.to_thread.run_sync(log.verify, anchor, advanced)
