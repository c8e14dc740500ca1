"""The decision to leave a peer that hangs without closing its connections (docs/internals/silent-peers.md).

Silence alone does not show that the peer is at fault: the link, the leader or this host may be slow, and reconnecting
would then only abort the work in progress. A silent peer is therefore left only for an alternative that serves.
"""

import enum
import math


class Verdict(enum.Enum):
    """The caller's next step."""

    STAY = enum.auto()
    SEARCH = enum.auto()  # keep the connection, and find out whether an alternative serves
    LEAVE = enum.auto()


class SilenceDetector:
    """The silence of one peer. Times are seconds on the caller's monotonic clock."""

    def __init__(self, now: float, search_after_s: float, give_up_after_s: float = math.inf) -> None:
        """Begin to count. After `give_up_after_s` of silence the connection is dead, even without an alternative."""
        self._search_after_s = search_after_s
        self._give_up_after_s = give_up_after_s
        self._observed_at = now
        self.search_at = now + search_after_s
        self.leave_at = now + give_up_after_s

    def record_progress(self, at: float) -> None:
        """Record that the peer was serving at this time, unless an observation at least as recent is known."""
        if at > self._observed_at:
            self._observed_at = at
            self.search_at = at + self._search_after_s
            self.leave_at = at + self._give_up_after_s

    def record_failure(self, now: float) -> None:
        """Record the peer's reply that it cannot serve. That reply is no progress, and the search begins at once."""
        self._observed_at = self.search_at = now

    def record_alternative(self, asked_at: float) -> None:
        """Record that an alternative serves. It counts only if the peer was silent at `asked_at` and ever since."""
        if asked_at >= self.search_at:
            self.leave_at = min(self.leave_at, asked_at)

    def record_no_alternative(self, now: float) -> None:
        """Record a failed search, and give the peer another full period before the next."""
        self.search_at = now + self._search_after_s

    def verdict(self, now: float) -> Verdict:
        """Return the next step."""
        if now >= self.leave_at:
            return Verdict.LEAVE
        return Verdict.SEARCH if now >= self.search_at else Verdict.STAY
