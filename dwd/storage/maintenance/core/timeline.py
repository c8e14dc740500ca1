"""The periods in which time was measured, from which the age of a wall-clock timestamp is derived (ADR 73).

A span ends when the wall clock jumps, the daemon stops or the leader changes. The time between spans counts for
nothing, so an age is a lower bound whatever the wall clock has done. Times are in nanoseconds.
"""

from itertools import pairwise
from typing import Final

import msgspec

from dwd.model.units import NS_PER_S

UNSAVED_NS_MAX: Final = 3600 * NS_PER_S  # a span may have lasted this much longer than its stored copy says
SPANS_MAX: Final = 256  # beyond this, old spans are merged
JUMP_NS_MIN: Final = 60 * NS_PER_S  # smaller steps are not reported
_STEP_NS_MAX: Final = NS_PER_S  # a larger step of the wall clock begins a new span
_DOWNTIME_NS_MAX: Final = 30 * 86_400 * NS_PER_S  # a longer gap is reported as a jump
_RECENT_SPANS: Final = 16


class Span(msgspec.Struct, frozen=True, array_like=True):
    """A period of measured time. At the wall-clock time T, at most T - `first` of it had passed."""

    first: int
    last: int
    measured: int

    def joined(self, later: "Span") -> "Span":
        """Return one span that gives no timestamp a greater age than the two do."""
        first = min(self.first, later.first - self.measured)
        return Span(first, max(self.last, later.last), self.measured + later.measured)

    @property
    def uncertainty(self) -> int:
        """The part of its wall-clock range that was not measured."""
        return self.last - self.first - self.measured


class Timeline(msgspec.Struct, frozen=True):
    """The spans, in the order in which they were measured."""

    spans: tuple[Span, ...] = ()

    def resumed(self, now: int) -> "Timeline":
        """Return the timeline with an empty span that begins at the wall-clock time `now`."""
        spans = [*self.spans, Span(now, now, 0)]
        if len(spans) > SPANS_MAX:
            at = min(range(SPANS_MAX // 2), key=lambda at: spans[at].joined(spans[at + 1]).uncertainty)
            spans[at : at + 2] = [spans[at].joined(spans[at + 1])]
        return Timeline(tuple(spans))

    def advanced(self, now: int, elapsed: int) -> "Timeline":
        """Return a resumed timeline after `elapsed` has been measured, and the wall clock has reached `now`."""
        span = self.spans[-1]
        if abs(now - elapsed - span.last) > _STEP_NS_MAX:
            return self.resumed(now - elapsed).advanced(now, elapsed)
        return Timeline((*self.spans[:-1], Span(span.first, span.last + elapsed, span.measured + elapsed)))

    def age(self, timestamp: int) -> int:
        """Return the time that has been measured since the wall clock last showed `timestamp`."""
        later, since_skipped = 0, None
        for at, span in reversed(list(enumerate(self.spans))):
            if span.first - _STEP_NS_MAX <= timestamp <= span.last + UNSAVED_NS_MAX:
                return later + max(0, span.measured - max(0, timestamp - span.first))
            later += span.measured
            if since_skipped is None and timestamp < span.first and (not at or self.spans[at - 1].last < timestamp):
                since_skipped = later
        return since_skipped or 0

    def after_jumps(self) -> list[int]:
        """Return the start of each recent span that is far from a neighbor. Later timestamps may be older."""
        pairs = (pair for pair in pairwise(self.spans) if abs(pair[1].first - pair[0].last) > _DOWNTIME_NS_MAX)
        return [span.first for pair in pairs for span in pair][-_RECENT_SPANS:]

    def jump_to(self, now: int) -> int:
        """Return how far the wall clock has moved since the last span, or 0 if a restart or correction explains it."""
        gaps = [now - span.last for span in self.spans[-_RECENT_SPANS:]]
        return 0 if not gaps or any(-JUMP_NS_MIN <= gap <= _DOWNTIME_NS_MAX for gap in gaps) else gaps[-1]
