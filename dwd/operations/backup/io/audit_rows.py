"""The audit logs of all nodes, as rows that follow the metadata in a backup.

Each log has a row for its header and then one for each block. Their keys are those of documents that no release loads
into a state store, so earlier releases can restore such a backup.
"""

from collections.abc import Callable, Iterator
from typing import Final, Protocol, TypeVar

import msgspec

from dwd.model.errors import DwError
from dwd.operations.backup.core.objects import Row
from dwd.statemachine.schema import keys
from dwd.wire.admin import backup as wire
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.reports import Report

HEADERS: Final = "audit log headers"  # named LOG
BLOCKS: Final = "audit log blocks"  # named LOG/FILE/NUMBER

_ReportT = TypeVar("_ReportT", bound=Report)


class CallDaemon(Protocol):
    """A call to the local daemon."""

    def __call__(self, command: AdminCommand[Request, _ReportT], request: Request, /) -> _ReportT:
        """Return the report. Raises DwError."""


def audit_rows(call: CallDaemon, omit: Callable[[str], None]) -> Iterator[Row]:
    """Yield the rows. A log that cannot be read must not prevent a backup of the files, so it is passed to `omit`."""
    try:
        listed = call(wire.AUDIT_LOGS, wire.AuditLogsRequest())
    except DwError as error:
        omit(f"the audit logs: {error}")
        return
    for problem in listed.omitted:
        omit(problem)
    for header in listed.logs:
        yield keys.document(HEADERS, header.log), msgspec.msgpack.encode(header)
        try:
            for file in header.files:
                for number, block in enumerate(_blocks(call, header, file)):
                    yield keys.document(BLOCKS, f"{header.log}/{file}/{number}"), block
        except DwError as error:
            omit(f"the end of audit log {header.log}: {error}")


def _blocks(call: CallDaemon, header: wire.AuditLogHeader, file: int) -> Iterator[bytes]:
    offset: int | None = 0
    while offset is not None:
        request = wire.AuditBlocksRequest(node=header.node, log=header.log, file=file, offset=offset, size=header.size)
        page = call(wire.AUDIT_BLOCKS, request)
        yield from page.blocks
        offset = page.next_offset
