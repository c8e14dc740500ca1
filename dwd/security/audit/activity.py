"""The recording of admin commands and gateway events, and the findings for privilege changes and mass deletion."""

import os
from collections import Counter
from typing import Final

from msgspec.structs import replace

from dwd.cluster.users import Users
from dwd.model.escaping import shown_text
from dwd.model.identity import Role
from dwd.model.ids import SessionId
from dwd.model.throttle import UNKNOWN_PRINCIPAL
from dwd.model.units import NS_PER_S
from dwd.security.audit.core.arguments import recorded_arguments
from dwd.security.audit.core.records import Event, event_of
from dwd.security.audit.trail import AuditTrail
from dwd.statemachine.schema.commands import Command, RemoveDirectory, RemoveDirectoryBy, Unlink, UnlinkBy
from dwd.statemachine.schema.file_commands import ReplaceEntry
from dwd.statemachine.schema.outcomes import Done, Outcome
from dwd.storage.metadata.metadata import Metadata
from dwd.wire import health
from dwd.wire.admin.audit import (
    OK,
    WRONG_CREDENTIAL,
    AuditSetRequest,
    AuditSubmitReport,
    AuditSubmitRequest,
    DirectoryRemoveRequest,
    SinkRemoveRequest,
)
from dwd.wire.admin.command import AuditClass, Request
from dwd.wire.admin.protocol import AuditRecord
from dwd.wire.admin.users import CredentialAddRequest, UserAddRequest, UserRemoveRequest

DELETION_WINDOW_S: Final = 300
_BLOCKS_MAX: Final = 256  # in a reply to a gateway
_REMOVALS: Final = frozenset({Unlink, UnlinkBy, RemoveDirectory, RemoveDirectoryBy, ReplaceEntry})


class ActivityMonitor:
    """The observer of what users do through one node."""

    def __init__(self, trail: AuditTrail, metadata: Metadata, users: Users, node: int) -> None:
        self._trail, self._metadata, self._users, self._node = trail, metadata, users, node
        self._started_ns = (trail.now_ms() - 1000) * 1_000_000
        self._window = 0
        self._threshold = 0
        self._deleted, self._deleted_before = Counter[SessionId](), Counter[SessionId]()
        self._reported: set[SessionId] = set()

    def command(self, record: AuditRecord, request: Request | None) -> None:
        """Record an admin command, unless it is permitted polling."""
        if record.audit is AuditClass.NONE and record.outcome != "not-permitted":
            return
        actor = record.user or f"uid:{record.uid}"
        arguments = {} if request is None else recorded_arguments(request)
        detail = {"caller_uid": str(record.uid), "caller_pid": str(record.pid), **arguments}
        delegate = "dashboard" if record.pid == os.getpid() else "rest"  # the daemon calls itself for its console
        via = delegate if record.user else "admin-socket"
        self._trail.record(
            Event(kind="admin", action=record.command, outcome=record.outcome, user=actor, via=via, detail=detail)
        )
        if record.outcome == OK and not arguments.get("dry_run") and (change := self._privilege_change(request)):
            self._trail.report(health.PRIVILEGE_CHANGED, change, f"{actor} {change}")

    async def flush(self) -> None:
        """Wait briefly until the recorded commands are durable."""
        await self._trail.flush()

    def _privilege_change(self, request: Request | None) -> str:
        match request:
            case UserAddRequest(name=name, role=role, uid=uid) if Role(role) is not Role.USER or not uid:
                return f"added user {name} with role {role} and uid {uid}"
            case CredentialAddRequest(name=name):
                found = (user.identity for user in self._users.stored() if user.identity.name == name)
                is_privileged = (
                    any(identity.role is not Role.USER or not identity.uid for identity in found)
                    or name in self._users.grants()
                )
                return f"issued a credential to privileged user {name}" if is_privileged else ""
            case UserRemoveRequest(name=name):
                return f"removed user {name}"
            case SinkRemoveRequest(name=name):
                return f"removed audit sink {name}"
            case AuditSetRequest() | DirectoryRemoveRequest():
                return "changed the audit settings"
            case _:
                return ""

    async def submit(self, request: AuditSubmitRequest) -> AuditSubmitReport:
        """Record a gateway's events durably, and count its failed authentication. Raises DwError."""
        logins, is_enabled = self._trail.logins, self._trail.is_enabled
        events = [self._with_owner(event_of(sent)) for sent in request.events]
        if is_enabled and events:
            await self._trail.record_durably(*events)
        if is_enabled and request.dropped:
            self._trail.count_dropped(request.dropped)
        for event in events:
            if event.kind == "auth" and event.outcome == WRONG_CREDENTIAL:
                logins.count(event.detail.get("principal", UNKNOWN_PRINCIPAL), event.source)
        return AuditSubmitReport(recorded=is_enabled, blocks=tuple(logins.blocks()[-_BLOCKS_MAX:]))

    def _with_owner(self, event: Event) -> Event:
        if event.kind != "auth":
            return event
        return replace(event, user=self._trail.logins.owner_of(event.detail.get("principal", "")))

    def applied(self, command: Command, outcome: Outcome) -> None:
        """Count a deletion. Commands that are replayed at startup were counted by an earlier run."""
        operation = command.operation
        if type(operation) not in _REMOVALS or not isinstance(outcome, Done) or command.time < self._started_ns:
            return
        if isinstance(operation, ReplaceEntry) and operation.number:
            return
        window, elapsed = divmod(command.time / NS_PER_S / DELETION_WINDOW_S, 1)
        if int(window) != self._window:
            self._deleted_before = self._deleted if int(window) == self._window + 1 else Counter()
            self._window, self._deleted, self._reported = int(window), Counter(), set()
            self.settings_changed()
        session = command.session
        self._deleted[session] += 1
        count = self._deleted[session] + round(self._deleted_before[session] * (1 - elapsed))  # a sliding window
        if count >= self._threshold and session not in self._reported:
            self._reported.add(session)
            self._report_deletion(session, count)

    def settings_changed(self) -> None:
        """Read the threshold for mass deletion again."""
        self._threshold = self._trail.settings.mass_deletion

    def _report_deletion(self, session: SessionId, count: int) -> None:
        for found, record in self._metadata.state.sessions():
            if found == session and not record.daemon and record.node in {0, self._node}:
                client = shown_text(record.label)
                text = f"the client at {client} deleted {count} entries within {DELETION_WINDOW_S // 60} minutes"
                self._trail.report(health.MASS_DELETION, client, text)
