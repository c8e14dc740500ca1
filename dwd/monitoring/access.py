"""Health findings, metrics and the dashboard row for users and client-only mounts."""

from collections.abc import Callable, Iterator
from typing import Final

import attrs

from dwd.cluster.users import Users
from dwd.model.user import User
from dwd.monitoring.rejections import Rejections
from dwd.wire import health
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading
from dwd.wire.metrics_node import REMOTE_MOUNTS, USERS

_NOTICE_S: Final = 7 * 86_400


@attrs.frozen
class AccessMonitor:
    """The reports of one node."""

    _users: Users
    _rejections: Rejections
    _remote_mounts: Callable[[], int]

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding for each user that is about to lose access."""
        for name in self._expiring(self._users.stored()):
            text = f"the last credential of user {name} expires within 7 days"
            yield Symptom(health.CREDENTIAL_EXPIRING, f"user {name}", text)

    def readings(self) -> Iterator[Reading]:
        """Yield the metrics."""
        yield from self._rejections.readings()
        yield Reading(USERS, {(): len(self._users.stored())})
        yield Reading(REMOTE_MOUNTS, {(): self._remote_mounts()})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield the dashboard row, if there are users."""
        if users := self._users.stored():
            expiring = len(self._expiring(users))
            detail = f"{len(users)} in total, {expiring} expiring; remote mounts on this node: {self._remote_mounts()}"
            yield ProtectionRow(subject="users", ok=not expiring, last_success=None, detail=detail)

    def _expiring(self, users: list[User]) -> list[str]:
        now = self._users.now()
        return [user.identity.name for user in users if is_expiring(user, now)]


def is_expiring(user: User, now: float) -> bool:
    """Return whether all of a user's credentials expire soon. Those issued for under two weeks are meant to."""
    valid = [credential for credential in user.credentials if credential.is_valid(now)]
    lifetimes = [credential.expires - credential.created for credential in valid if credential.expires is not None]
    return (
        not any(credential.is_valid(now + _NOTICE_S) for credential in valid)
        and max(lifetimes, default=0) >= 2 * _NOTICE_S
    )
