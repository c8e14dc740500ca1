"""The call by which a group process has its node's root daemon check the directories above a partition."""

from pathlib import Path
from typing import Final

import trio

from dwd.model.errors import NamespaceRefusal
from dwd.model.partition_ids import ROOT_GROUP
from dwd.model.scope import Scope
from dwd.partitions.groups import call_admin
from dwd.servers.mount.scope_guard import ScopeGuard
from dwd.servers.mount.services import MountServices
from dwd.statemachine.schema.store_snapshot import snapshot_state
from dwd.system.host.data_dir import ADMIN_SOCKET
from dwd.system.net.group_sockets import connect_local
from dwd.wire.admin.partitions import PARTITION_ACCESS, PartitionAccessReport, PartitionAccessRequest

_CALLS_MAX: Final = 4  # of one group process at a time


async def check_for_group(services: MountServices, request: PartitionAccessRequest) -> PartitionAccessReport:
    """Answer in the root group. Raises Unreachable or Overloaded."""
    await services.metadata.refresh()
    live = services.metadata.state
    paths = ScopeGuard(request.scope, live, services.links, services.partitions).paths
    try:
        await paths.check_above(snapshot_state(live, request.snapshot) if request.snapshot else live, request.partition)
    except NamespaceRefusal:
        return PartitionAccessReport(is_open=False)
    return PartitionAccessReport(is_open=True)


class RootDirectories:
    """The side of the group process."""

    def __init__(self, group_directory: Path) -> None:
        self._socket = group_directory.parent.parent / ADMIN_SOCKET
        self._calls = trio.Semaphore(_CALLS_MAX)

    async def is_open(self, scope: Scope, partition: int, snapshot: int) -> bool:
        """See `PartitionAccess.is_open`."""
        request = PartitionAccessRequest(scope=scope, partition=partition, snapshot=snapshot)
        async with self._calls:
            stream = connect_local(self._socket, "the node's daemon")
            return (await call_admin(stream, ROOT_GROUP, PARTITION_ACCESS, request)).is_open
