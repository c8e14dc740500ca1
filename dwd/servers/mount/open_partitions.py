"""The partitions that a squashed connection may reach. Only the root group has the directories above them."""

import errno
from typing import Final

import trio

from dwd.model.errors import NamespaceRefusal
from dwd.model.scope import Scope
from dwd.storage.files.partition_access import PartitionAccess

_VALID_S: Final = 1.0


class OpenPartitions:
    """The root group's answers for one connection. Refusals are not kept, so opening a directory has no delay."""

    def __init__(self, scope: Scope, access: PartitionAccess) -> None:
        self.snapshot = 0  # the volume id of the one that the connection reads
        self._scope, self._access = scope, access
        self._valid_until: dict[int, float] = {}  # bounded by PARTITIONS_END
        self._asking = trio.Lock()

    def contains(self, partition: int, *, allows_expired: bool = False) -> bool:
        """Return whether the latest answer allows access."""
        until = self._valid_until.get(partition)
        return until is not None and (allows_expired or trio.current_time() < until)

    async def confirm(self, partition: int) -> None:
        """Ask unless an answer is valid. Raises NamespaceRefusal(EACCES), or another DwError if there is no answer."""
        async with self._asking:
            if self.contains(partition):
                return
            if not await self._access.is_open(self._scope, partition, self.snapshot):
                self._valid_until.pop(partition, None)
                raise NamespaceRefusal(errno.EACCES, "a directory above its partition is closed to the token's user")
            self._valid_until[partition] = trio.current_time() + _VALID_S
