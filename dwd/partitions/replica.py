"""The handler of the root group's requests in one replica of any group."""

from collections.abc import Awaitable, Callable
from typing import assert_never

import attrs

from dwd.model.ids import NodeId
from dwd.partitions.core import export, features
from dwd.partitions.ports import GroupLog
from dwd.partitions.replica_files import ReplicaFiles
from dwd.wire import group_messages as wire


@attrs.frozen
class ReplicaService:
    """A replica's side of moves and of supervision."""

    _log: GroupLog
    _report: Callable[[], wire.ReplicaReport]
    _transfer_to: Callable[[NodeId], Awaitable[bool]]
    files: ReplicaFiles
    _counters: Callable[[], wire.Counters]
    _page_rows: int = export.PAGE_ROWS

    async def handle(self, request: wire.GroupRequest) -> wire.GroupReply:  # noqa: C901, PLR0911, PLR0912
        """Perform a request. Raises DwError."""
        log = self._log
        match request:
            case wire.Inspect():
                return self._report()
            case wire.Apply(operation=operation):
                done = await log.perform(operation)
                await log.barrier()
                return wire.Applied(done.value)
            case wire.FindPartition():
                await log.refresh()
                return export.find(log.state, request.partition)
            case wire.BeginExport():
                await log.refresh()
                return export.begin(log.state, request.partition, request.attempt)
            case wire.ExportRows():
                return export.rows_from(log.state, request.partition, request.attempt, request.start, self._page_rows)
            case wire.ExportChanges():
                if request.frozen:
                    await log.refresh()
                return export.take_changes(log.state, request.partition, request.attempt, self._page_rows)
            case wire.FinishExport():
                return export.finish(log.state, request.partition, request.attempt)
            case wire.TransferLeadership():
                return wire.Applied(int(await self._transfer_to(request.node)))
            case wire.ReadFeatures():
                await log.refresh()
                return features.describe(log.state, request.partitions)
            case wire.ReadRows() | wire.ReadSnapshotData() | wire.ChangeFiles():
                return await self.files.handle(request)
            case wire.ReadCounters():
                return self._counters()
            case _:
                assert_never(request)
