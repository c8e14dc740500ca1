"""Wiring of audited mounts. A group process has no audit log or users, so it calls its node's root daemon."""

import errno
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

import trio

from dwd.daemon.feature import Feature
from dwd.model.errors import NamespaceRefusal, Refusal
from dwd.model.escaping import shown_name
from dwd.model.ids import InodeNumber
from dwd.model.mount_audit import FileAccess
from dwd.monitoring.sources import MonitoringSource
from dwd.partitions.groups import Groups, call_admin
from dwd.partitions.paths import locate
from dwd.security.audit.directories import DirectoryCommands
from dwd.security.audit.mount_access import AUDITED_DIRECTORIES, AccessRecorder
from dwd.security.audit.trail import AuditTrail
from dwd.security.compliance.survey import Survey
from dwd.servers.admin.server import bind
from dwd.statemachine.namespace.locate import resolve
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.keys import COMPLIANCE_PROFILES
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.protection_commands import PutDocument
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.files.mounts import Mounts
from dwd.storage.metadata.metadata import Metadata
from dwd.system.host.data_dir import ADMIN_SOCKET
from dwd.system.net.group_sockets import connect_local
from dwd.system.runtime.background import run_periodic
from dwd.wire.admin import audit as wire
from dwd.wire.admin.quotas import QUOTA_BOUNDARY, BoundaryRequest
from dwd.wire.admin.users import CREDENTIAL_CACHE_S

_RULES: Final = frozenset({AUDITED_DIRECTORIES, COMPLIANCE_PROFILES, "users"})
_CALLS_MAX: Final = 8  # of one group process at a time


def connect(
    consensus: Consensus,
    metadata: Metadata,
    mounts: Mounts,
    trail: AuditTrail,
    groups: Groups,
    recorder: AccessRecorder,
    survey: Survey,
) -> Feature:
    """Return the feature's commands, tasks and reports."""
    gate = mounts.gate
    commands = DirectoryCommands(
        metadata=metadata,
        trail=trail,
        recorder=recorder,
        find_directory=partial(_find_directory, metadata, mounts, groups),
        obstacles=survey.unauditable,
    )

    def reload(*_: object) -> None:
        recorder.reload()
        gate.enforce()

    def applied(command: Command, _: Outcome) -> None:
        if isinstance(command.operation, PutDocument) and command.operation.kind in _RULES:
            reload()

    def end_expired_grants() -> None:
        if recorder.is_protected:
            gate.enforce()

    consensus.on_applied.append(applied)
    consensus.on_replaced.append(reload)
    reload()
    return Feature(
        commands=(
            bind(wire.DIRECTORY_ADD, lambda request, _: commands.add(request)),
            bind(wire.DIRECTORY_LS, lambda _, __: commands.show()),
            bind(wire.DIRECTORY_RM, lambda request, _: commands.remove(request)),
            bind(wire.AUDIT_ACCESS, lambda request, _: _record_for_group(recorder, request)),
        ),
        monitoring=MonitoringSource(recorder.symptoms, recorder.readings, recorder.rows),
        tasks=(partial(run_periodic, "grant-expiry", CREDENTIAL_CACHE_S, end_expired_grants),),
    )


async def _find_directory(metadata: Metadata, mounts: Mounts, groups: Groups, path: bytes) -> InodeNumber:
    await mounts.flush()
    if (location := locate(metadata.state, path)).group:
        request = BoundaryRequest(path=shown_name(location.path))
        return (await groups.run_command(location.group, QUOTA_BOUNDARY, request)).directory
    if not (inode := resolve(metadata.state, path)).is_directory:
        raise Refusal(f"{shown_name(path)} is not a directory")
    return inode.number


async def _record_for_group(recorder: AccessRecorder, request: wire.AccessRequest) -> wire.AccessReport:
    try:
        return wire.AccessReport(valid_s=await recorder.record([request.access]))
    except NamespaceRefusal:
        return wire.AccessReport(valid_s=0)


class RootRecorder:
    """A group process's access to the audit log of its node."""

    def __init__(self, group_directory: Path) -> None:
        self._socket = group_directory.parent.parent / ADMIN_SOCKET
        self._calls = trio.Semaphore(_CALLS_MAX)

    async def record(self, accesses: Sequence[FileAccess]) -> float:
        """See `AccessRecorder.record`."""
        return min([await self._record_one(access) for access in accesses])

    async def _record_one(self, access: FileAccess) -> float:
        async with self._calls:
            stream = connect_local(self._socket, "the node's daemon")
            report = await call_admin(stream, 0, wire.AUDIT_ACCESS, wire.AccessRequest(access=access))
        if report.valid_s <= 0:
            raise NamespaceRefusal(errno.EACCES, "protected files require a grant")
        return report.valid_s
