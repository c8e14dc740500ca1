"""The enabled profiles, and the refusal of whatever violates them on this node."""

from collections.abc import Callable
from typing import Final

import msgspec
import trio

from dwd.cluster.users import AccessRules
from dwd.model.caller import CALLER
from dwd.model.errors import NotPermitted
from dwd.security.audit.core.arguments import recorded_arguments
from dwd.security.audit.core.records import Event
from dwd.security.audit.core.settings import AuditSettings, Sink
from dwd.security.audit.mount_access import AccessRecorder, no_grant
from dwd.security.audit.trail import AuditTrail
from dwd.security.compliance.core.rules import PROFILES, UNAUDITED_COMMANDS, Profile
from dwd.statemachine.cluster.documents import find_document
from dwd.statemachine.schema.keys import COMPLIANCE_PROFILES
from dwd.statemachine.schema.state import State
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin.command import AnyAdminCommand, Request
from dwd.wire.clients import Client, ClientKind

_REPEAT_S: Final = 60.0  # a refused client retries every second, but is recorded only this often
_REFUSED_MAX: Final = 256


class Enabled(msgspec.Struct, frozen=True, omit_defaults=True):
    """The document of an enabled profile."""

    since: int
    storage_tls: bool = False  # false if an earlier release enabled it, so that an upgrade does not stop the volume


def check_storage_tls(state: State, problem: str, remedy: str) -> None:
    """Raise NotPermitted if a connection to a database or bucket has a problem, and a profile refuses that."""
    for name, profile in PROFILES.items():
        record = find_document(state, COMPLIANCE_PROFILES, name)
        if problem and record is not None and msgspec.json.decode(record.value, type=Enabled).storage_tls:
            raise _refusal(profile, f"requires verified TLS, but {problem}; {remedy}")


def is_protected(state: State) -> bool:
    """Return whether an enabled profile requires a grant for the files."""
    return any(
        profile.protects_data and find_document(state, COMPLIANCE_PROFILES, name) for name, profile in PROFILES.items()
    )


class ProfileRules:
    """The checks that depend only on the enabled profiles. Each raises NotPermitted."""

    def __init__(self, metadata: Metadata) -> None:
        self.documents = Documents(metadata, COMPLIANCE_PROFILES, Enabled, len(PROFILES))

    def enabled(self) -> list[Profile]:
        """Return the profiles that are enabled in this node's state."""
        return [PROFILES[name] for name in self.documents.all()]

    def audit_days(self) -> int:
        """Return the shortest audit retention that the profiles allow."""
        return max((profile.audit_days for profile in self.enabled()), default=0)

    def access_rules(self) -> AccessRules:
        """Return what the gateways must enforce."""
        profiles = self.enabled()
        return AccessRules(requires_tls=bool(profiles), is_protected=any(profile.protects_data for profile in profiles))

    def check_audit(self, changed: AuditSettings | Sink) -> None:
        """Refuse short retention, or a sink without TLS."""
        for profile in self.enabled():
            if isinstance(changed, Sink) and not changed.is_encrypted:
                raise _refusal(profile, "requires a tls:// or https:// URL for a sink")
            if isinstance(changed, AuditSettings) and changed.retention_days < profile.audit_days:
                raise _refusal(profile, f"requires audit records to be kept for at least {profile.audit_days} days")

    def check_lifetime(self, seconds: int | None) -> None:
        """Refuse a credential that lasts too long."""
        for profile in self.enabled():
            if not profile.allows_lifetime(seconds):
                raise _refusal(profile, f"limits --expires to {profile.credential_days}d")

    def check_command(self, command: AnyAdminCommand) -> None:
        """Refuse an admin command that reveals protected data."""
        if command.name in UNAUDITED_COMMANDS:
            for profile in self.enabled():
                if profile.protects_data:
                    raise _refusal(
                        profile, f"refuses `{command.name}`, which exposes files without a record of each read"
                    )


class Enforcer(ProfileRules):
    """The rules, and the checks that also write to the audit log."""

    def __init__(self, metadata: Metadata, trail: AuditTrail, objection: Callable[[Client], str]) -> None:
        super().__init__(metadata)
        self._metadata, self._trail = metadata, trail
        self._objection = objection  # a further reason to refuse a client
        self._refused: dict[tuple[ClientKind, str], float] = {}

    def check_client(self, client: Client) -> None:
        """Refuse a client or endpoint, and record that."""
        for profile in self.enabled():
            if objection := profile.objection(client, self._metadata.state.version):
                self._record_refusal(client)
                raise _refusal(profile, f"refuses this {client.kind}: {objection[1]}")
        if reason := self._objection(client):
            self._record_refusal(client)
            raise NotPermitted(reason)

    async def authorize(self, recorder: AccessRecorder, command: AnyAdminCommand, request: Request) -> None:
        """If files are protected, require a grant of a command's caller, and record the command before it runs."""
        if not recorder.is_protected:
            return
        await self._metadata.refresh()
        if recorder.granted_s(caller := CALLER.get()) <= 0:
            raise NotPermitted(no_grant(caller))
        detail = {"stage": "authorized", **recorded_arguments(request)}
        await self._trail.record_durably(Event(kind="access", action=command.name, user=caller, detail=detail))

    def admitted(self, client: Client) -> None:
        """Record the session of a drill, which accesses files without a gateway."""
        if client.kind is ClientKind.DRILL and self.enabled():
            self._trail.record(Event(kind="system", action="drill session", detail={"pid": str(client.pid)}))

    def _record_refusal(self, client: Client) -> None:
        now, key = trio.current_time(), (client.kind, client.label)
        self._refused = {client_key: until for client_key, until in self._refused.items() if now < until}
        if key not in self._refused and len(self._refused) < _REFUSED_MAX:
            self._refused[key] = now + _REPEAT_S
            detail = {"client": client.label, "pid": str(client.pid)}
            self._trail.record(
                Event(
                    kind="access", action=str(client.kind), outcome=NotPermitted.code, user=client.user, detail=detail
                )
            )


def _refusal(profile: Profile, text: str) -> NotPermitted:
    return NotPermitted(f"the compliance profile {profile.name} {text}")
