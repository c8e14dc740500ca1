"""The stored users and, once they have been replicated, the revocations that other regions must apply."""

from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from dwd.model.errors import Refusal
from dwd.model.limits import USERS_MAX
from dwd.model.units import NS_PER_S
from dwd.model.user import User
from dwd.model.user_merge import part_ids
from dwd.ports import WallClock
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata

USERS: Final = "users"
REPLICATION: Final = "user replication settings"
_SETTINGS: Final = "settings"
_BACKLOG_MAX: Final = 10_000  # with this many revocations, nothing more is issued
_REVOCATIONS_MAX: Final = 100_000  # leaves room to revoke everything that has been issued


class _Revocation(msgspec.Struct, frozen=True):
    time: int


class _Settings(msgspec.Struct, frozen=True):
    enabled: bool


class UserStore(Documents[User]):
    """The users by key. Coroutines raise as `Documents.update` does."""

    def __init__(self, metadata: Metadata, clock: WallClock) -> None:
        super().__init__(metadata, USERS, User, USERS_MAX)
        self._clock = clock
        self._revocations = Documents(metadata, "revocations", _Revocation, _REVOCATIONS_MAX)  # named USER/PART
        self._settings = Documents(metadata, REPLICATION, _Settings, 1)

    def now(self) -> int:
        """Return the Unix time."""
        return self._clock.now_ns() // NS_PER_S

    @property
    def is_replicated(self) -> bool:
        """Whether this region exchanges users with other regions."""
        return self._settings.get(_SETTINGS) == _Settings(enabled=True)

    @property
    def was_replicated(self) -> bool:
        """Whether it ever did. It then goes on exchanging revocations."""
        return self._settings.get(_SETTINGS) is not None

    async def set_replicated(self, *, enabled: bool) -> None:
        """Start or stop the exchange of users."""
        await self._settings.update(_SETTINGS, lambda before: _Settings(enabled) if enabled or before else None)

    def revocations(self) -> dict[str, dict[str, int]]:
        """Return the time of each revocation, by user key and part id."""
        found: dict[str, dict[str, int]] = {}
        for name, revocation in self._revocations.all().items():
            key, _, part = name.partition("/")
            found.setdefault(key, {})[part] = revocation.time
        return found

    def revoked_parts(self, key: str, *copies: User | None) -> set[str]:
        """Return the ids of the revoked parts of a user's copies."""
        parts = (part for user in copies for part in part_ids(user, 0))
        return {part for part in parts if self._revocations.get(f"{key}/{part}") is not None}

    async def revoke(self, key: str, times: Mapping[str, int]) -> None:
        """Record the revocation of parts of a user."""
        for part, time in times.items():
            if self._revocations.get(name := f"{key}/{part}") is None:
                await self._put_revocation(name, _Revocation(time))

    async def forget(self, key: str, part: str) -> None:
        """Delete a revocation that all regions have applied."""
        await self._put_revocation(f"{key}/{part}", None)

    async def _put_revocation(self, name: str, revocation: _Revocation | None) -> None:
        await self._revocations.update(name, lambda _: revocation)

    def check_backlog(self) -> None:
        """Raise Refusal if no more credentials or grants may be issued."""
        if self.was_replicated and len(self._revocations.all()) >= _BACKLOG_MAX:
            raise Refusal(
                f"{_BACKLOG_MAX} revocations are less than a day old or have not reached all regions; see "
                "`dwd user replication status`, and reconnect or remove those regions"
            )

    async def update(self, name: str, change: Callable[[User | None], User | None]) -> None:
        """Change a user. What that removes is first recorded as revoked, so that no region can bring it back."""
        if self.was_replicated:
            before = self.get(name)
            removed = part_ids(before, 0) - part_ids(change(before), 0)  # a credential may only seem to have expired
            await self.revoke(name, dict.fromkeys(removed, self.now()))
        await super().update(name, change)
