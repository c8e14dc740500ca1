"""How far another region is ahead, and how well it answers: figures for those who ask. Times are seconds."""

from collections import deque
from typing import Final

import attrs

from dwd.model.ids import LogIndex

_ANSWERS_MAX: Final = 4096  # drop the oldest: then more is said to lag than does
_PROBES_MAX: Final = 20  # drop the oldest


@attrs.define
class Staleness:
    """Since when we may lack something of a region, by our own clock alone."""

    since: float
    _complete: deque[tuple[LogIndex, float]] = attrs.field(factory=lambda: deque(maxlen=_ANSWERS_MAX))

    def told(self, upto: LogIndex, now: float) -> None:
        """It has said that it has nothing behind this index."""
        self._complete.append((upto, now))

    def reached(self, cursor: LogIndex) -> None:
        """All up to here is in our state."""
        while self._complete and self._complete[0][0] <= cursor:
            self.since = max(self.since, self._complete.popleft()[1])


@attrs.define
class Arrivals:
    """The changes that came from a region, and how many of them within the target."""

    target_s: float
    count: int = 0
    in_time: int = 0

    def note(self, seconds: float) -> None:
        """One has come, so long after it was made."""
        self.count += 1
        self.in_time += seconds <= self.target_s

    @property
    def share(self) -> float | None:
        """Of those in time; None: none has come."""
        return self.in_time / self.count if self.count else None


@attrs.define
class Load:
    """The bytes of one whole sync."""

    estimated: int  # by who sends them
    asked: int = 0
    come: int = 0

    @property
    def left(self) -> int:
        """About so many have not come; no fewer than are on their way."""
        return max(self.estimated, self.asked) - self.come


@attrs.define
class Probes:
    """The last questions to a region that are answered at once."""

    is_one_way: bool = False  # it has reached us between our last two tries to reach it, both in vain
    is_shut_out: bool = False  # it has said that it does not know us, and has answered nothing since
    coming: tuple[LogIndex, int] | None = None  # what it said last of a whole sync that it takes, as in AskRegions
    used: int | None = None  # bytes of files that it had at its last answer
    _has_called: bool = False  # since the last
    _took: deque[float | None] = attrs.field(factory=lambda: deque(maxlen=_PROBES_MAX))

    def note(self, seconds: float | None) -> None:
        """How long one took; None: it was not answered."""
        self.is_one_way = self._has_called and seconds is None and list(self._took)[-1:] == [None]
        self.is_shut_out = self.is_shut_out and seconds is None
        self._has_called = False
        self._took.append(seconds)

    def called(self) -> None:
        """It has asked us."""
        self._has_called = True

    @property
    def round_trip_s(self) -> float:
        """The least, for others waited for more than the link; 0: not known."""
        return min((one for one in self._took if one is not None), default=0.0)

    @property
    def loss(self) -> float:
        """The share that was not answered."""
        return self._took.count(None) / max(1, len(self._took))
