"""The handlers of the `dwd audit` commands. Each raises UpgradeBlocked if the cluster version has no audit log."""

import secrets
from collections.abc import Awaitable, Callable
from typing import Final

import attrs
import msgspec
import trio
from msgspec.structs import asdict, replace

from dwd.model.errors import BadRequest, DwError, NameTaken, NotFound, Refusal
from dwd.model.ids import NodeId
from dwd.model.units import KIB
from dwd.security.audit.anchors import Anchors, row_of
from dwd.security.audit.core import selection
from dwd.security.audit.core.checkpoints import RESTORED, Head
from dwd.security.audit.core.records import Record, decode_record
from dwd.security.audit.core.settings import AuditSettings, Sink, check_sink
from dwd.security.audit.forwarder import Forwarder
from dwd.security.audit.ports import AuditLog, AuditStore
from dwd.security.audit.trail import SETTINGS, AuditTrail
from dwd.security.audit.writer import AuditWriter
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin import audit as wire
from dwd.wire.admin.protocol import Progress, decode_report

_LISTED_BYTES_MAX: Final = 512 * KIB


@attrs.define(eq=False, kw_only=True)
class AuditCommands:
    """The audit commands of one node."""

    node: int
    metadata: Metadata
    trail: AuditTrail
    store: AuditStore
    writer: AuditWriter
    anchors: Anchors
    forwarder: Forwarder
    call_node: Callable[[NodeId, str, bytes], Awaitable[bytes]]
    _earlier: AuditLog | None = None  # the earlier log that was read last

    async def status(self) -> wire.AuditStatusReport:
        """Return the settings and the anchors in this node's state."""
        self.trail.require()
        log, gaps = self.writer.log, {row.log: row for row in self.anchors.gaps() if self.writer.opened.is_set()}
        return wire.AuditStatusReport(
            **asdict(self.trail.settings),
            log="" if log is None else log.id,
            records=0 if log is None else log.head.size,
            dropped=self.trail.dropped,
            problem=self.trail.problem or self.anchors.problem,
            logs=tuple(gaps.get(name) or row_of(name, anchor) for name, anchor in self.anchors.documents.all().items()),
        )

    async def _log(self, name: str) -> AuditLog | None:
        self.trail.require()
        await self.trail.flush()
        if not name or (self.writer.log is not None and self.writer.log.id == name):
            return self.writer.log
        if self._earlier is None or self._earlier.id != name:
            log = await trio.to_thread.run_sync(self.store.open, name)
            await trio.to_thread.run_sync(log.load)
            self._earlier = log
        return self._earlier

    async def list_records(self, request: wire.AuditListRequest) -> wire.AuditListReport:
        """Return the newest records that match, or the first from `request.start` on."""
        selects = selection.selector(request, self.trail.now_ms())
        if (log := await self._log(request.log)) is None:
            return wire.AuditListReport(log="", records=(), more=False)
        starts, size = await trio.to_thread.run_sync(log.starts), log.head.size
        spans = [
            (max(start, request.start or 0), min(end, size))
            for start, end in zip(starts, [*starts[1:], size], strict=False)
        ]
        order = -1 if request.start is None else 1
        rows: list[wire.AuditRow] = []
        remaining_bytes = _LISTED_BYTES_MAX
        for start, end in spans[::order]:
            for record in (await trio.to_thread.run_sync(_selected, log, start, end, selects))[::order]:
                row = selection.row_of(record)
                if (
                    len(rows) >= request.limit
                    or (remaining_bytes := remaining_bytes - len(msgspec.msgpack.encode(row))) < 0
                ):
                    return wire.AuditListReport(log=log.id, records=tuple(rows[::order]), more=True)
                rows.append(row)
        return wire.AuditListReport(log=log.id, records=tuple(rows[::order]), more=False)

    async def verify_node(self, show: Callable[[Progress], None]) -> wire.AuditVerifyReport:
        """Verify the logs of this node."""
        rows = await self.anchors.verify(lambda done, total: show(Progress(done, total, "records", "")))
        rows = [await self._verify_restored(row) if row.problem == RESTORED else row for row in rows]
        return wire.AuditVerifyReport(logs=tuple(rows))

    async def _verify_restored(self, row: wire.LogRow) -> wire.LogRow:
        anchor = self.anchors.documents.get(row.log)
        try:
            log = await trio.to_thread.run_sync(self.store.open, row.log)
            await trio.to_thread.run_sync(log.load)
            await trio.to_thread.run_sync(log.verify, anchor, lambda _: trio.from_thread.check_cancelled())
        except DwError as damage:
            return replace(row, state="damaged", problem=str(damage))
        return replace(row, state="ok", problem="")

    async def verify(
        self, request: wire.AuditVerifyRequest, show: Callable[[Progress], None]
    ) -> wire.AuditVerifyReport:
        """Have every node verify its logs, and account for every anchor."""
        self.trail.require()
        if request.export or request.key:
            raise BadRequest("--key requires an export, which only the `dwd` command can verify")
        members = self._members()
        rows: list[wire.LogRow] = []

        async def check(node: int) -> None:
            try:
                if node == self.node:
                    report = await self.verify_node(show)
                else:
                    raw = await self.call_node(NodeId(node), wire.VERIFY_NODE.name, msgspec.msgpack.encode({}))
                    report = decode_report(wire.VERIFY_NODE, msgspec.Raw(raw))
                rows.extend(report.logs)
            except DwError as failure:
                rows.append(wire.LogRow(node=node, log="", state="unreachable", problem=f"not verified: {failure}"))

        before = self.anchors.documents.all()
        async with trio.open_nursery() as nursery:
            for node in members:
                nursery.start_soon(check, node)
        listed, silent = {row.log for row in rows}, {row.node for row in rows if not row.log}
        for name, anchor in before.items():
            if name not in listed and anchor.node not in silent:
                problem = "its node did not report it" if anchor.node in members else "its node has left the cluster"
                row = row_of(name, anchor)
                rows.append(row if anchor.acknowledged else replace(row, state="missing", problem=problem))
        return wire.AuditVerifyReport(logs=tuple(sorted(rows, key=lambda row: row.node)))

    def _members(self) -> set[int]:
        return {self.node, *(node.id for node in self.metadata.state.nodes() if node.is_present)}

    async def acknowledge(self, request: wire.AuditAcknowledgeRequest) -> wire.AuditVerifyReport:
        """Accept the loss of a log."""
        await self.trail.record_durably()
        row = await self.anchors.acknowledge(request.log, request.reason, self._members())
        return wire.AuditVerifyReport(logs=(row,))

    async def begin_export(self, request: wire.AuditExportRequest) -> wire.ExportHeader:
        """Return the checkpoint of a log, which is anchored first if the cluster can commit."""
        await self._log(request.log)
        await self.anchors.try_anchor()
        if (log := await self._log(request.log)) is None or not log.head.size:
            raise NotFound("this audit log has no records")
        anchor, head = self.anchors.documents.get(log.id), log.head
        anchored = Head() if anchor is None else anchor.head
        return wire.ExportHeader(
            node=self.node,
            origin=log.origin,
            public_key=log.public_key if anchor is None else anchor.public_key,
            first=log.first,
            subtrees=await trio.to_thread.run_sync(log.subtrees),
            **asdict(head),
            anchor_first=0 if anchor is None else anchor.first,
            anchor_size=anchored.size,
            anchor_root=anchored.root,
        )

    async def read(self, request: wire.AuditReadRequest) -> wire.AuditReadReport:
        """Return the next records of an export."""
        log = await self._log(request.log)
        records = () if log is None else await trio.to_thread.run_sync(log.read, request.start)
        return wire.AuditReadReport(records=tuple(records))

    async def failures(self) -> wire.AuditFailuresReport:
        """Return the counts of failed authentication."""
        self.trail.require()
        return wire.AuditFailuresReport(failures=self.trail.logins.rows())

    async def configure(self, request: wire.AuditSetRequest) -> wire.AuditSettingsReport:
        """Change the settings, unless a policy refuses."""
        self.trail.require()
        given = {name: value for name in AuditSettings.__struct_fields__ if (value := getattr(request, name))}
        if not given:
            raise Refusal("give --retention-days or --mass-deletion; `dwd audit status` shows the settings")

        def change(_: AuditSettings | None) -> AuditSettings:
            after = replace(self.trail.settings, **given)
            self.trail.check_change(after)
            return after

        await self.metadata.refresh()
        settings = change(self.trail.settings)
        if not request.dry_run:
            await self.trail.setting_documents.update(SETTINGS, change)
            self.anchors.prune_now.set()
        return wire.AuditSettingsReport(**asdict(settings), dry_run=request.dry_run)

    async def add_sink(self, request: wire.SinkAddRequest) -> wire.SinksReport:
        """Add a sink, unless a policy refuses."""
        self.trail.require()
        fields = asdict(request)
        name, sink = fields.pop("name"), Sink(id=secrets.token_hex(8), **fields)
        check_sink(name, sink)
        await trio.to_thread.run_sync(self.forwarder.connector.check, sink)

        def create(before: Sink | None) -> Sink:
            if before is not None:
                raise NameTaken(f"sink {name!r} already exists; remove it first")
            self.trail.check_change(sink)
            return sink

        await self.metadata.refresh()
        await self.trail.sink_documents.update(name, create)
        return wire.SinksReport(sinks=(self.forwarder.row(name, sink),))

    async def list_sinks(self) -> wire.SinksReport:
        """Return the sinks in this node's state."""
        self.trail.require()
        return wire.SinksReport(sinks=self.forwarder.rows())

    async def remove_sink(self, request: wire.SinkRemoveRequest) -> wire.SinksReport:
        """Remove a sink."""
        self.trail.require()
        await self.metadata.refresh()
        if (sink := self.trail.sinks.get(request.name)) is None:
            raise NotFound(f"no sink is named {request.name[:64]!r}; `dwd audit sink ls` lists them")
        row = self.forwarder.row(request.name, sink)
        if not request.dry_run:
            await self.trail.sink_documents.update(request.name, lambda _: None)
        return wire.SinksReport(sinks=(row,), dry_run=request.dry_run)


def _selected(log: AuditLog, start: int, end: int, selects: Callable[[Record], bool]) -> list[Record]:
    found: list[Record] = []
    while start < end:
        lines = log.read(start)[: end - start]
        found += filter(selects, map(decode_record, lines))
        start += len(lines)
    return found
