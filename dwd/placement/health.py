"""Brick health state machine, driven by the outcomes of reads and writes.

The module is pure and uses bounded memory. A brick becomes suspected on evidence (errors, or latency far above that of
its peers), becomes healthy again only after a period of good behavior, and is ejected if it stays suspected. Ejection
is permanent, so that a flapping disk does not make the volume move data back and forth. Errors that say nothing about
the brick's health, such as a single missing file or a full disk, do not count.
"""

import errno
import math
from bisect import bisect_left
from collections import deque
from collections.abc import Mapping
from enum import StrEnum
from typing import Final

import attrs

from dwd.model.errors import BrickFault, DwError, ShardMissing
from dwd.model.ids import BrickId

_BRICK_ERRNOS: Final = frozenset(
    {
        errno.EIO,
        errno.EROFS,  # the kernel remounts a corrupt file system read-only
        errno.ETIMEDOUT,
        errno.ENODEV,
        errno.ENXIO,
        errno.ENOTCONN,
        errno.ESTALE,
        errno.EUCLEAN,  # "structure needs cleaning": XFS and ext4
    }
)

ERRORS_SUSPECTED: Final = 3  # one error may be a bad sector, and two a brief cable glitch
ERRORS_WINDOW_S: Final = 60.0  # window for counting errors; a failing disk produces them in bursts
CALM_S: Final = 120.0  # error-free time needed to recover; twice the window, to avoid flapping
SUCCESSES_CALM: Final = 30  # successes needed in that time, since idleness proves nothing; probes alone supply enough
SUSPECT_S_MAX: Final = 600.0  # eject a brick suspected continuously for this long; a reboot takes less
RELAPSES_MAX: Final = 3  # eject after this many suspicions in an hour; a bad disk looks healthy while unused
RELAPSES_WINDOW_S: Final = 3600.0
FRESH_S: Final = 60.0  # older evidence does not cause ejection, so an idle brick is not penalized

LATENCY_SHARE: Final = 1 / 32  # weight of the newest sample; the mean covers about 100 operations
LATENCY_SAMPLES_LEAST: Final = 32  # samples needed before the mean is used
SLOW_FACTOR: Final = 8.0  # multiple of the peers' median; healthy disks differ by less
CALM_FACTOR: Final = 4.0  # multiple needed to recover; half of SLOW_FACTOR, to avoid flapping
SLOW_S_LEAST: Final = 0.05  # latency below this is never slow, however fast the peers are
SLOW_HOLD_S: Final = 10.0  # slowness must last this long, which outlasts a write burst
PEERS_LEAST: Final = 2  # with a single peer, there is no telling which of the two is the outlier


class BrickHealthState(StrEnum):
    """The health state of a brick."""

    HEALTHY = "healthy"
    SUSPECTED = "suspected"
    EJECTED = "ejected"


@attrs.frozen
class Health:
    """A health state, the time it was entered, and the evidence for it."""

    verdict: BrickHealthState
    since: float
    evidence: str = ""


class BrickHealth:
    """Health tracker for one brick. Times are seconds on a single monotonic clock."""

    def __init__(self, now: float) -> None:
        self._health = Health(BrickHealthState.HEALTHY, now)
        self._errors: deque[float] = deque(maxlen=ERRORS_SUSPECTED)
        self._suspected: deque[float] = deque(maxlen=RELAPSES_MAX)
        self._last_error = ""
        self._successes = 0  # since the last error
        self._samples = 0
        self._mean = 0.0
        self._slow_since: float | None = None
        self._slow_s = SLOW_S_LEAST  # slowness threshold at the last evaluation
        self._slow_began = -math.inf  # start of the last operation above that threshold
        self._evidence_at = now
        self._calm_since = now

    @property
    def health(self) -> Health:
        """The result of the last evaluation."""
        return self._health

    @property
    def latency(self) -> float | None:
        """The moving average of operation latency in seconds, or None if there are too few samples."""
        return self._mean if self._samples >= LATENCY_SAMPLES_LEAST else None

    def observe(self, now: float, seconds: float, failed: str | None) -> None:
        """Record an operation's outcome. `failed` describes the error, if it counts against the brick."""
        if failed is not None:
            self._errors.append(now)
            self._last_error = failed
            self._successes = 0
            self._calm_since = self._evidence_at = now
            return
        self._successes += 1
        self._samples += 1
        if seconds > self._slow_s:
            self._slow_began = max(self._slow_began, now - seconds)
        share = max(LATENCY_SHARE, 1 / self._samples)
        self._mean += share * (seconds - self._mean)

    def evaluate(self, now: float, peers: float | None) -> Health:
        """Evaluate the brick's health, given the median latency of its peers (None if unavailable)."""
        self._watch_latency(now, peers)
        if self._health.verdict is BrickHealthState.HEALTHY:
            evidence = self._errors_evidence(now) or self._latency_evidence(now, peers)
            if evidence:
                self._suspect(now, evidence)
        elif self._health.verdict is BrickHealthState.SUSPECTED:
            self._evaluate_suspect(now)
        return self._health

    def _suspect(self, now: float, evidence: str) -> None:
        self._calm_since = self._evidence_at = now
        self._suspected.append(now)
        self._health = Health(BrickHealthState.SUSPECTED, now, evidence)
        if len(self._suspected) == RELAPSES_MAX and now - self._suspected[0] <= RELAPSES_WINDOW_S:
            reason = f"suspected {RELAPSES_MAX} times within {now - self._suspected[0]:.0f} s, now for: {evidence}"
            self._health = Health(BrickHealthState.EJECTED, now, reason)

    def _evaluate_suspect(self, now: float) -> None:
        since = self._health.since
        if now - self._calm_since >= CALM_S and self._successes >= SUCCESSES_CALM:
            self._errors.clear()
            self._health = Health(BrickHealthState.HEALTHY, now)
        elif now - since >= SUSPECT_S_MAX and now - self._evidence_at <= FRESH_S:
            evidence = f"suspected for {now - since:.0f} s without improvement: {self._health.evidence}"
            self._health = Health(BrickHealthState.EJECTED, now, evidence)

    def _watch_latency(self, now: float, peers: float | None) -> None:
        """Update whether the brick is currently slow, with hysteresis."""
        factor = SLOW_FACTOR if self._slow_since is None else CALM_FACTOR
        latency = self.latency
        self._slow_s = max(SLOW_S_LEAST, factor * (peers or 0.0))
        if latency is None or peers is None or latency <= self._slow_s:
            self._slow_since = None
            return
        self._slow_since = now if self._slow_since is None else self._slow_since
        self._calm_since = self._evidence_at = now

    def _errors_evidence(self, now: float) -> str:
        if len(self._errors) < ERRORS_SUSPECTED or now - self._errors[0] > ERRORS_WINDOW_S:
            return ""
        return f"{ERRORS_SUSPECTED} errors within {now - self._errors[0]:.0f} s, the last: {self._last_error}"

    def _latency_evidence(self, now: float, peers: float | None) -> str:
        if self._slow_since is None or peers is None or now - self._slow_since < SLOW_HOLD_S:
            return ""
        if self._slow_began < self._slow_since:
            return ""  # a single slow episode may mean that this process was stalled
        return (
            f"{self._mean * 1000:.0f} ms per operation for {now - self._slow_since:.0f} s, "
            f"while other bricks take {peers * 1000:.1f} ms"
        )


def peer_medians(latencies: Mapping[BrickId, float | None]) -> dict[BrickId, float | None]:
    """Return, for each brick, the median latency of the others, or None if too few have a latency."""
    known = sorted(latency for latency in latencies.values() if latency is not None)

    def median_without(own: float | None) -> float | None:
        count, skipped = (len(known), len(known)) if own is None else (len(known) - 1, bisect_left(known, own))
        if count < PEERS_LEAST:
            return None
        return sum(known[index + (index >= skipped)] for index in ((count - 1) // 2, count // 2)) / 2

    return {brick: median_without(latency) for brick, latency in latencies.items()}


def against(failure: DwError | None) -> str | None:
    """Return a description of the failure if it counts against the brick's health, otherwise None."""
    if not isinstance(failure, BrickFault) or isinstance(failure, ShardMissing):
        return None
    cause = failure.__cause__
    return str(failure) if not isinstance(cause, OSError) or cause.errno in _BRICK_ERRNOS else None
