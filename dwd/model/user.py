"""A user with its credentials and grant, as it is stored, backed up and sent to other regions."""

from collections.abc import Sequence
from typing import Final

import msgspec

from dwd.model.identity import Identity
from dwd.model.scope import Scope

CREDENTIALS_MAX: Final = 16  # per user


class Credential(msgspec.Struct, frozen=True):
    """A stored credential: a token and an S3 key pair, which expire and are revoked together."""

    access_key: str
    token_hash: bytes
    server_key: bytes
    secret_key: str  # SigV4 cannot be verified with a hash
    created: int
    expires: int | None

    def is_valid(self, now: float) -> bool:
        """Return whether the credential has not expired."""
        return self.expires is None or now < self.expires

    @property
    def lifetime(self) -> int | None:
        """The seconds from its creation to its expiry, or None if it never expires."""
        return None if self.expires is None else self.expires - self.created


class Grant(msgspec.Struct, frozen=True):
    """A user's permission to access protected data."""

    granted: int
    expires: int
    reason: str


class User(msgspec.Struct, frozen=True):
    """A stored user."""

    identity: Identity
    created: int
    credentials: tuple[Credential, ...] = ()
    grant: Grant | msgspec.UnsetType = msgspec.UNSET  # from cluster version 4; not encoded when unset
    scope: Scope | msgspec.UnsetType = msgspec.UNSET  # from cluster version 7, likewise
    path: str | msgspec.UnsetType = msgspec.UNSET  # of the scope's directory, when the user was added

    @property
    def shown_scope(self) -> str:
        """The scope in words, or "" if there is none."""
        if not isinstance(self.scope, Scope):
            return ""
        return ", ".join(
            filter(None, (self.path or "/", "read-only" * self.scope.read_only, "squash" * self.scope.squash))
        )


def without_excess(credentials: Sequence[Credential], now: float) -> tuple[Credential, ...]:
    """Drop the oldest expired credentials beyond the limit. The others stay, because the clock may be wrong."""
    expired = [credential for credential in credentials if not credential.is_valid(now)]
    dropped = expired[: max(0, len(credentials) - CREDENTIALS_MAX)]
    return tuple(credential for credential in credentials if credential not in dropped)
