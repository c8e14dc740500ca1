"""A node's tallies by minute and by hour, and its worst incidents by month.

Entries are dropped by count and in order of creation, never by age, so a wrong clock cannot expire the history.
"""

from collections.abc import Iterable, Iterator
from typing import Final, TypeVar

import msgspec

from dwd.model.units import DAY_S
from dwd.monitoring.slo.core.months import Month, month_of
from dwd.monitoring.slo.core.objectives import Settings
from dwd.monitoring.slo.core.samples import Cause, Moment, Sample
from dwd.wire.admin.slo import Tally
from dwd.wire.burn_rates import WINDOWS_S

MINUTES_MAX: Final = 400
HOURS_MAX: Final = 430 * 24  # 14 months
INCIDENTS_MAX: Final = 20  # per month, besides the latest
_MONTHS_MAX: Final = 24
_MINUTE_S: Final = 60
_HOUR_S: Final = 3600
_BY_MINUTE_S_MAX: Final = 6 * _HOUR_S  # longer windows are summed by hour
_QUIET_S: Final = 60  # without downtime for this long, an incident is over

_Key = TypeVar("_Key")
_Value = TypeVar("_Value")


class Incident(msgspec.Struct, array_like=True):
    """A run of downtime within one month."""

    start: float
    end: float
    down_s: dict[Cause, float]

    @property
    def total_s(self) -> float:
        """The downtime of all causes."""
        return sum(self.down_s.values())


class History(msgspec.Struct, kw_only=True):
    """Everything that a node stores. Tallies are keyed by the number of the minute or hour since 1970."""

    last: Moment | None = None  # the end of the latest sample
    minutes: dict[int, Tally] = {}
    hours: dict[int, Tally] = {}
    incidents: dict[str, list[Incident]] = {}
    settings: Settings | None = None  # only if they were set while the cluster version had no documents

    def add(self, sample: Sample) -> None:
        """Record a sample."""
        self.last, end, span = sample.end, sample.end.wall, sample.tally.observed_s
        for width, tallies, limit in ((_MINUTE_S, self.minutes, MINUTES_MAX), (_HOUR_S, self.hours, HOURS_MAX)):
            for key, since, until in _pieces(max(0.0, end - min(span, width * limit)), end, width):
                part = scaled(sample.tally, (until - since) / span)
                tallies[key] = total((tallies.get(key, Tally()), part))
                if part.down_s and width == _HOUR_S:
                    self._note_incident(since, until, part.down_s, sample.cause)
            _trim(tallies, limit)

    def _note_incident(self, start: float, end: float, down_s: float, cause: Cause) -> None:
        known = self.incidents.setdefault(month_of(start).name, [])
        if not known or abs(start - known[-1].end) > _QUIET_S:
            known[:] = sorted(known, key=lambda incident: -incident.total_s)[:INCIDENTS_MAX]
            known.append(Incident(start, end, {}))
        latest = known[-1]
        latest.end = max(latest.end, end)
        latest.down_s[cause] = latest.down_s.get(cause, 0.0) + down_s
        _trim(self.incidents, _MONTHS_MAX)

    def windows(self, now: float) -> dict[str, Tally]:
        """Return the tally of each rolling window. The oldest minute or hour counts in proportion."""
        return {name: self._window(now, length) for name, length in WINDOWS_S.items()}

    def _window(self, now: float, length: int) -> Tally:
        width, tallies = (_MINUTE_S, self.minutes) if length <= _BY_MINUTE_S_MAX else (_HOUR_S, self.hours)
        first, outside = divmod(now - length, width)
        oldest = scaled(tallies.get(int(first), Tally()), 1 - outside / width)
        return total((oldest, *_within(tallies, int(first) + 1, int(now // width) + 1)))

    def days(self, month: Month) -> dict[str, Tally]:
        """Return the tally of each day of a month, by date."""
        return {
            date: total(_within(self.hours, start // _HOUR_S, (start + DAY_S) // _HOUR_S))
            for date, start in month.dates().items()
        }


def total(tallies: Iterable[Tally]) -> Tally:
    """Return the sum of tallies."""
    return Tally(*map(sum, zip(*map(msgspec.structs.astuple, tallies), strict=True)))


def scaled(tally: Tally, share: float) -> Tally:
    """Return a share of a tally."""
    return Tally(*(value * share for value in msgspec.structs.astuple(tally)))


def _within(tallies: dict[int, Tally], first: int, end: int) -> Iterator[Tally]:
    return filter(None, map(tallies.get, range(first, end)))


def _pieces(start: float, end: float, width: int) -> Iterator[tuple[int, float, float]]:
    """Split a period at the multiples of `width`."""
    while start < end:
        key = int(start // width)
        until = min(end, (key + 1) * width)
        yield key, start, until
        start = until


def _trim(entries: dict[_Key, _Value], limit: int) -> None:
    while len(entries) > limit:
        del entries[next(iter(entries))]
