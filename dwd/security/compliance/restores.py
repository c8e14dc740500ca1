"""The grant that the restoration of a protected backup requires. No daemon runs, so the backup's own grants decide."""

from collections.abc import Iterator

import msgspec

from dwd.model.errors import NotPermitted
from dwd.model.user import Grant, User
from dwd.operations.backup.core.document_rules import USERS, suspended_kind
from dwd.security.audit.core.records import Event
from dwd.security.compliance.enforcement import is_protected
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State


def authorize_restore(state: State, uid: int, now_ms: int, emergency: str, detail: dict[str, str]) -> Event | None:
    """Return the record of a restore, or None if the restored state is not protected. Raises NotPermitted."""
    if not is_protected(state):
        return None
    granted = (
        user.identity for user in _users(state) if isinstance(user.grant, Grant) and now_ms < user.grant.expires * 1000
    )
    name = next((identity.name for identity in granted if identity.uid == uid), "")
    if not (name or emergency.strip()):
        raise NotPermitted(
            f"protected files require a grant, and no user with uid {uid} has a valid one in the backup. Give one with "
            "`dwd compliance grant` and take another backup. If the volume is lost, add --emergency-access REASON, "
            "which is recorded"
        )
    detail = detail if name else {**detail, "emergency_access": emergency}
    return Event(
        kind="access", action="backup restore", user=name or f"uid:{uid}", path="/", detail=detail, time_ms=now_ms
    )


def _users(state: State) -> Iterator[User]:
    for _, raw in state.store.range(*keys.documents(suspended_kind(USERS))):
        yield msgspec.json.decode(records.DOCUMENT.decode(raw).value, type=User)
