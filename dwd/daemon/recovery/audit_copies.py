"""The reading of audit logs for a backup, and their restoration as read-only logs. Signing keys are never copied."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import attrs
import msgspec
import trio
from msgspec.structs import replace

from dwd.codec.encryption import SecretKey
from dwd.daemon.peering import Peering
from dwd.model.errors import AuditDamaged, CorruptStore, DwError
from dwd.model.ids import LogIndex, NodeId
from dwd.model.units import KIB
from dwd.operations.backup.core.document_rules import ANCHORS, parse_key
from dwd.operations.backup.core.objects import Row
from dwd.operations.backup.io.audit_rows import BLOCKS, HEADERS
from dwd.security.audit.anchors import anchor_documents
from dwd.security.audit.core.checkpoints import RESTORED, Anchor
from dwd.security.audit.io.directory import AuditDirectory
from dwd.security.audit.io.log_files import LogFiles
from dwd.security.audit.trail import AuditTrail
from dwd.statemachine.schema import keys, records
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.metadata.metadata import Metadata
from dwd.system.host.data_dir import AUDIT, DataDirectory
from dwd.wire.admin import backup as wire
from dwd.wire.admin.protocol import decode_report

_PAGE_BYTES: Final = 256 * KIB
_LIST_S_MAX: Final = 15.0


class AuditSource:
    """The daemon's side of dwd.operations.backup.io.audit_rows. Its methods raise DwError."""

    def __init__(
        self,
        data_dir: DataDirectory,
        locations: BrickLocations,
        volume_key: SecretKey | None,
        peering: Peering,
        metadata: Metadata,
        trail: AuditTrail,
    ) -> None:
        self._peering = peering
        self._metadata = metadata
        self._trail = trail
        self._node = locations.identity.node
        self._directory = AuditDirectory(data_dir.path / AUDIT, "", volume_key)
        self._anchors = anchor_documents(metadata)

    async def of_cluster(self) -> wire.AuditLogsReport:
        """List the logs of all nodes, and those that are unavailable."""
        if not self._trail.is_enabled:
            return wire.AuditLogsReport()
        members = {self._node, *(node.id for node in self._metadata.state.nodes() if node.is_present)}
        reports = {self._node: await self.of_node()}

        async def query(node: NodeId) -> None:
            try:
                with trio.fail_after(_LIST_S_MAX):
                    raw = await self._call(node, wire.AUDIT_LOGS.name, wire.AuditLogsRequest())
                reports[node] = decode_report(wire.AUDIT_LOGS, raw)
            except (DwError, trio.TooSlowError) as error:
                cause = str(error) or "it did not respond"
                reports[node] = wire.AuditLogsReport(omitted=(f"the audit logs of node {node}: {cause}",))

        async with trio.open_nursery() as nursery:
            for node in members - {self._node}:
                nursery.start_soon(query, node)
        departed = (
            f"audit log {log}: its node has left the cluster"
            for log, anchor in self._anchors.all().items()
            if anchor.node not in members and anchor.acknowledged in {"", RESTORED}
        )
        return wire.AuditLogsReport(
            logs=tuple(log for node in sorted(reports) for log in reports[node].logs),
            omitted=(*(problem for report in reports.values() for problem in report.omitted), *departed),
        )

    async def of_node(self) -> wire.AuditLogsReport:
        """List this node's logs."""
        await self._trail.flush()
        anchors = {log: anchor for log, anchor in self._anchors.all().items() if anchor.node == self._node}
        logs, omitted = [], []
        for log in sorted({*anchors, await trio.to_thread.run_sync(self._directory.current)} - {""}):
            try:
                logs.append(await trio.to_thread.run_sync(self._header, log, anchors.get(log)))
            except DwError as error:
                if log not in anchors or anchors[log].acknowledged in {"", RESTORED}:  # otherwise a known loss
                    omitted.append(f"audit log {log}: {error}")
        return wire.AuditLogsReport(logs=tuple(logs), omitted=tuple(omitted))

    def _header(self, name: str, anchor: Anchor | None) -> wire.AuditLogHeader:
        log = self._directory.open(name)
        log.load()
        return wire.AuditLogHeader(
            node=self._node,
            log=name,
            origin=log.origin,
            size=log.head.size,
            files=tuple(start for start in log.starts() if start < log.head.size),
            anchor=msgspec.json.encode(anchor or Anchor(node=self._node, public_key=log.public_key, head=log.head)),
        )

    async def blocks(self, request: wire.AuditBlocksRequest) -> wire.AuditBlocksReport:
        """Return the next blocks of a file on any node."""
        if request.node == self._node:
            return await trio.to_thread.run_sync(self._read, request)
        return decode_report(wire.AUDIT_BLOCKS, await self._call(NodeId(request.node), wire.AUDIT_BLOCKS.name, request))

    def _read(self, request: wire.AuditBlocksRequest) -> wire.AuditBlocksReport:
        blocks = []
        for end, block in self._directory.open(request.log).blocks(request.file, request.offset):
            blocks.append(msgspec.msgpack.encode(block))
            if block.head.size >= request.size:  # a later block may be partly written
                break
            if end - request.offset >= _PAGE_BYTES:
                return wire.AuditBlocksReport(blocks=tuple(blocks), next_offset=end)
        return wire.AuditBlocksReport(blocks=tuple(blocks))

    async def _call(self, node: NodeId, command: str, request: msgspec.Struct) -> msgspec.Raw:
        others = self._peering.others
        return msgspec.Raw(await others.run_on_node(node, command, msgspec.msgpack.encode(request)))


@attrs.define(eq=False)
class AuditRestorer:
    """The writer of a backup's audit logs into a new data directory. Its methods block."""

    _data: Path
    _node: NodeId
    _key: SecretKey | None
    logs: dict[str, tuple[LogFiles, Anchor]] = attrs.Factory(dict)
    warnings: list[str] = attrs.Factory(list)

    def add(self, key: bytes, value: bytes) -> None:
        """Store a row if it belongs to an audit log. Raises DwError, UNDECODABLE."""
        kind, name = parse_key(key)
        if kind == HEADERS:
            header = msgspec.msgpack.decode(value, type=wire.AuditLogHeader)
            anchor = msgspec.json.decode(header.anchor, type=Anchor)
            copy = AuditDirectory(self._data / AUDIT, "", self._key).create_copy(header.origin, anchor.public_key)
            self.logs[copy.id] = (copy, anchor)
        elif kind == BLOCKS:
            log, _, file = name.rpartition("/")[0].partition("/")
            if log not in self.logs or not file.isdecimal():
                raise CorruptStore("the backup has a block that belongs to no audit log")
            self.logs[log][0].copy_block(int(file), value)

    def finish(self) -> Iterator[Row]:
        """Make the logs durable, verify them, and yield the rows of their anchors."""
        for name, (log, original) in self.logs.items():
            anchor = replace(original, node=self._node, acknowledged=original.acknowledged or RESTORED)
            log.sync_copy()
            try:
                log.load()
                log.verify(anchor, lambda _: None)
                anchor = replace(anchor, head=log.head)
            except AuditDamaged as damage:
                self.warnings.append(f"audit log {name} was damaged or incomplete when it was backed up: {damage}")
            record = records.DocumentRecord(LogIndex(1), msgspec.json.encode(anchor))
            yield keys.document(ANCHORS, name), records.DOCUMENT.encode(record)
