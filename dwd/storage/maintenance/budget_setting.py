"""The limits of `dwd heal set`: one replicated setting, or before cluster version 8, a file on each node."""

from collections.abc import Callable
from typing import Final

import trio

from dwd.codec.budget import Budget
from dwd.model.cluster_version import BRICK_INDEX
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.protection_commands import PutDocument
from dwd.storage.maintenance.throttle import BackgroundThrottle
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.shield import finishing

_KIND: Final = "background limits"
_NAME: Final = "cluster"


class BudgetSetting:
    """The source of a throttle's limits. A node's file applies until the cluster has a setting."""

    def __init__(self, metadata: Metadata, throttle: BackgroundThrottle, write_file: Callable[[Budget], None]) -> None:
        self._state = metadata.state
        self._documents = Documents(metadata, _KIND, Budget, 1)
        self._throttle = throttle
        self._write_file = write_file  # blocks
        self._changing = trio.Lock()
        self.adopt()

    def adopt(self) -> None:
        """Apply the cluster's setting, if there is one."""
        self._throttle.budget = self._documents.get(_NAME) or self._throttle.budget

    def applied(self, command: Command, _: Outcome) -> None:
        """Follow a change that any node has made."""
        if type(command.operation) is PutDocument and command.operation.kind == _KIND:
            self.adopt()

    async def change(self, changed: Callable[[Budget], Budget]) -> None:
        """Change the limits durably. Raises StoreFailed, or Unreachable without a leader."""
        if self._state.version >= BRICK_INDEX:
            await self._documents.update(_NAME, lambda stored: changed(stored or self._throttle.budget))
            self.adopt()
            return
        async with self._changing, finishing():
            budget = changed(self._throttle.budget)
            await trio.to_thread.run_sync(self._write_file, budget)
            self._throttle.budget = budget
