"""Authentication of tokens and S3 access keys, and the request limits of each user."""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final

import trio

from dwd.model.bounded_map import BoundedMap
from dwd.model.errors import Unauthenticated, Unreachable
from dwd.model.identity import Identity
from dwd.model.validation import InvalidInput, Reason
from dwd.system.host.admin_client import AdminClient
from dwd.wire.admin.protocol import Failed
from dwd.wire.admin.users import CREDENTIAL_LOOKUP, CredentialReport, CredentialRequest
from dwfs.engine.leases import boot_clock
from dwfs.gateway.core.rate_limit import RateLimit

REQUESTS_MAX: Final = 512  # in progress for one user
FAILURES_PER_S: Final = 200  # unknown credentials from one address
_CREDENTIALS_MAX: Final = 4096  # cached; the oldest is dropped
_CREDENTIAL_CHARACTERS_MAX: Final = 256
_RESTART_S: Final = 20.0  # how long a lookup waits for a restart or a takeover
_RETRY_S: Final = 0.1


class Authenticator:
    """Looks up credentials at the daemon, and caches each result for as long as revocation waits."""

    def __init__(self, admin: AdminClient, rate_limit: int) -> None:
        self._admin = admin
        # Each report is kept with the end of its validity.
        self._known: BoundedMap[CredentialRequest, tuple[CredentialReport, float]] = BoundedMap(_CREDENTIALS_MAX)
        self._failures = RateLimit(FAILURES_PER_S)
        self._rate = RateLimit(rate_limit)
        self._running = Counter[str]()

    async def lookup(self, credential: CredentialRequest, client: str) -> CredentialReport:
        """Return the owner of a credential. Raises Unauthenticated, Unreachable, or InvalidInput if rate limited."""
        now, known = boot_clock(), self._known.get(credential)
        if known is not None and now < known[1]:
            return known[0]
        if known is None and not self._failures.allows(client, now):
            raise InvalidInput(Reason.RATE, "too many requests from this address had unknown credentials")
        text = credential.token or credential.access_key
        if not (0 < len(text) <= _CREDENTIAL_CHARACTERS_MAX and text.isascii() and text.isprintable()):
            raise Unauthenticated("the credential is malformed")
        reply = await _across_restart(lambda: self._admin.call(CREDENTIAL_LOOKUP, credential))
        self._known.pop(credential, None)
        if isinstance(reply, Failed):
            if reply.code != Unauthenticated.code:
                raise Unreachable(f"the credential cannot be checked: {reply.message}")
            self._failures.count(client, now)
            raise Unauthenticated(reply.message)
        self._known[credential] = (reply, now + reply.valid_s)
        return reply

    @contextmanager
    def admit(self, user: Identity, *, is_link: bool = False) -> Iterator[None]:
        """Count a request against a user's limits while it runs. Raises InvalidInput beyond them.

        A user's presigned links have limits of their own, because anyone may hold them.
        """
        now, name = trio.current_time(), f"links of {user.name}" if is_link else user.name
        if not self._rate.allows(name, now):
            raise InvalidInput(Reason.RATE, f"a user may make {self._rate.per_s:.0f} requests per second")
        if self._running[name] >= REQUESTS_MAX:
            raise InvalidInput(Reason.RATE, f"a user may have {REQUESTS_MAX} requests in progress")
        self._rate.count(name, now)
        self._running[name] += 1
        try:
            yield
        finally:
            self._running[name] -= 1
            if not self._running[name]:
                del self._running[name]


async def _across_restart(call: Callable[[], Awaitable[CredentialReport | Failed]]) -> CredentialReport | Failed:
    deadline = trio.current_time() + _RESTART_S
    while True:
        try:
            reply = await call()
            if not (isinstance(reply, Failed) and reply.code == Unreachable.code) or trio.current_time() >= deadline:
                return reply
        except Unreachable:
            if trio.current_time() >= deadline:
                raise
        await trio.sleep(_RETRY_S)
