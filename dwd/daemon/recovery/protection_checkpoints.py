"""Early checkpoints after changes to users, seals and profiles, so that `dwd recover` does not undo them."""

from typing import Final

import attrs
import msgspec
import trio

from dwd.daemon.feature import Task
from dwd.model.errors import DwError
from dwd.model.units import MIB
from dwd.operations.backup.core.document_rules import USERS
from dwd.security.audit.mount_access import AUDITED_DIRECTORIES
from dwd.servers.admin.server import BoundAdminCommand, ShowProgress
from dwd.statemachine.schema.commands import Command, Operation, Replicate, Transfer
from dwd.statemachine.schema.constraint_commands import PutConstraints
from dwd.statemachine.schema.keys import COMPLIANCE_PROFILES
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.protection_commands import PutDocument
from dwd.statemachine.schema.retention_commands import PlaceHold, Retain
from dwd.storage.metastore.sqlite_snapshot import copy_bytes
from dwd.system.host.data_dir import DataDirectory
from dwd.system.runtime.background import Attempt, run_loop
from dwd.system.runtime.waiting import Wakeup
from dwd.wire.admin.audit import DIRECTORY_ADD
from dwd.wire.admin.compliance import COMPLIANCE_ENABLE, COMPLIANCE_REVOKE
from dwd.wire.admin.reports import Report
from dwd.wire.admin.retention import RETENTION_HOLD, RETENTION_SET
from dwd.wire.admin.users import CREDENTIAL_REVOKE, USER_RM

_COMMANDS: Final = (
    *(USER_RM, CREDENTIAL_REVOKE, COMPLIANCE_REVOKE),
    *(COMPLIANCE_ENABLE, RETENTION_SET, RETENTION_HOLD, DIRECTORY_ADD),
)
_KINDS: Final = frozenset({USERS, COMPLIANCE_PROFILES, AUDITED_DIRECTORIES})
_TASK: Final = "protection-checkpoint"
_WAIT_BYTES_MAX: Final = 32 * MIB  # a command does not wait for the checkpoint of a larger state store
_WAIT_S_MAX: Final = 10.0
_DELAY_S: Final = 5.0  # changes within this time share a checkpoint
_BYTES_PER_S: Final = 1 * MIB  # bounds the average cost of the background checkpoints
_RETRY_S: Final = 60.0


def _protects(operation: Operation) -> bool:
    """Return whether a command may add a protection. Seals from another region arrive as constraints."""
    if type(operation) is Replicate:
        return any(type(entry.operation) is PutConstraints for entry in operation.entries)
    if type(operation) is Transfer:
        return bool(operation.constraints)
    return type(operation) in {Retain, PlaceHold} or (type(operation) is PutDocument and operation.kind in _KINDS)


@attrs.define(eq=False)
class ProtectionCheckpoints:
    """Takes a checkpoint before such a command returns, and soon after a change from another node or region."""

    _data_dir: DataDirectory
    _take: Task
    _changes: int = 0
    _saved: int = 0  # the changes that a checkpoint includes
    _changed: Wakeup = attrs.Factory(Wakeup)

    def applied(self, command: Command, _: Outcome) -> None:
        """Note a change that needs a checkpoint."""
        if _protects(command.operation):
            self._changes += 1
            self._changed.set()

    def wrap(self, command: BoundAdminCommand) -> BoundAdminCommand:
        """Make a command wait for its checkpoint. The change is committed either way, so run() retries a failure."""

        async def perform(arguments: msgspec.Raw, show: ShowProgress) -> Report:
            report = await command.perform(arguments, show)
            with trio.move_on_after(_WAIT_S_MAX), Attempt(_TASK):
                if await self._size() <= _WAIT_BYTES_MAX:
                    await self._save()
            return report

        return BoundAdminCommand(command.definition, perform) if command.definition in _COMMANDS else command

    async def run(self) -> None:
        """Take the checkpoints that no command waits for, until canceled."""
        await run_loop(_TASK, self._save_when_changed, retry_on=DwError, retry_s=_RETRY_S)

    async def _save_when_changed(self) -> None:
        while self._saved == self._changes:
            await self._changed.wait()
        await trio.sleep(_DELAY_S)
        await self._save()
        await trio.sleep(await self._size() / _BYTES_PER_S)

    async def _size(self) -> int:
        return await trio.to_thread.run_sync(copy_bytes, self._data_dir.store)

    async def _save(self) -> None:
        if (changes := self._changes) > self._saved:
            await self._take()
            self._saved = max(self._saved, changes)
