"""The recording, counting and throttling of attempts to authenticate over the network."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

import trio

from dwd.codec.access_token import user_key_of
from dwd.model.errors import BadToken, NotPermitted, NotTrusted, Overloaded, Unauthenticated
from dwd.model.throttle import ANY_PRINCIPAL, BLOCK_S, UNKNOWN_PRINCIPAL, Throttle
from dwd.security.audit.core.failures import FailureCounts, Failures
from dwd.security.audit.core.records import Event
from dwd.wire import health
from dwd.wire.admin.audit import OK, THROTTLED, WRONG_CREDENTIAL, FailureRow
from dwd.wire.health import HealthCode

_ROWS_MAX: Final = 1000


def principal_of(access_key: str | None) -> str:
    """Return the principal that an access key claims. Anything else may be a secret, and is not repeated."""
    return access_key if access_key and user_key_of(access_key) else UNKNOWN_PRINCIPAL


class LoginMonitor:
    """The authentication attempts that a node and its gateways have seen. The admin socket does not use it."""

    def __init__(
        self,
        record: Callable[[Event], None],
        report: Callable[[HealthCode, str, str], None],
        now: Callable[[], float],
        *,
        owner_of: Callable[[str], str],
    ) -> None:
        self.counts = FailureCounts()
        self.failures = 0  # since the daemon started
        self.changed = trio.Event()  # set when the counts should be saved
        self.owner_of: Final = owner_of  # the user who has an access key
        self._record, self._report, self._now = record, report, now
        self._throttle = Throttle()

    def restore(self, saved: Iterable[Failures]) -> None:
        """Continue from the counts of an earlier run."""
        self.counts = FailureCounts((*self.counts.all(), *saved))
        for count in self.counts.all():
            self._throttle.block(count.principal, count.source, count.blocked_until)

    def admit(self, via: str, principal: str, source: str) -> None:
        """Raise Overloaded if an attempt is throttled."""
        if self._throttle.refuses(principal, source, self._now()):
            self.note(via, principal, source, THROTTLED)
            raise Overloaded("too many attempts to authenticate from this address have failed; try again in a minute")

    def trust(self, principal: str, source: str) -> None:
        """Note a success that is too frequent to record, such as a metrics scrape."""
        self._throttle.trust(principal, source)

    def note(self, via: str, principal: str, source: str, outcome: str) -> None:
        """Record and count an attempt."""
        user, detail = self.owner_of(principal), {"principal": principal}
        self._record(
            Event(kind="auth", action="login", outcome=outcome, user=user, source=source, via=via, detail=detail)
        )
        if outcome == OK:
            self.trust(principal, source)
        elif outcome == WRONG_CREDENTIAL:
            self.count(principal, source)

    @contextmanager
    def attempt(self, via: str, principal: str, source: str) -> Iterator[None]:
        """Record the outcome of the authentication that the block performs."""
        with self.refusals(via, principal, source):
            yield
        self.note(via, principal, source, OK)

    @contextmanager
    def refusals(self, via: str, principal: str, source: str) -> Iterator[None]:
        """Like `attempt`, for an authentication whose success is too frequent to record."""
        try:
            yield
        except (Unauthenticated, NotTrusted, BadToken):
            self.note(via, principal, source, WRONG_CREDENTIAL)
            raise
        except NotPermitted as refusal:
            self.note(via, principal, source, refusal.code)
            raise

    def count(self, principal: str, source: str) -> None:
        """Count a wrong credential, and begin to throttle at the limit."""
        self.failures += 1
        self.changed.set()
        for count in self.counts.fail(principal, self.owner_of(principal), source, self._now()):
            self._throttle.block(count.principal, source, count.blocked_until)
            account = "any principal" if count.principal == ANY_PRINCIPAL else count.user or count.principal
            text = (
                f"{count.total} attempts to authenticate as {account} from {source} failed; throttled for "
                f"{BLOCK_S:.0f} s"
            )
            self._report(health.BRUTE_FORCE, f"{account} from {source}", text)

    def blocks(self) -> list[tuple[str, str, float]]:
        """Return each block's principal, source and remaining seconds, oldest first."""
        return self._throttle.blocks(self._now())

    def rows(self) -> tuple[FailureRow, ...]:
        """Return the most recent counts."""
        blocked = {(principal, source) for principal, source, _ in self.blocks()}
        return tuple(
            FailureRow(
                principal=failures.principal,
                user=failures.user,
                source=failures.source,
                failures=failures.total,
                last=int(failures.last),
                throttled=(failures.principal, failures.source) in blocked,
            )
            for failures in reversed(self.counts.all()[-_ROWS_MAX:])
        )
