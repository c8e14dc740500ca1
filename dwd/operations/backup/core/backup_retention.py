"""The choice of the backups that pruning keeps.

A backup's date is only as good as the clock of its host, and a jump of that clock cannot be told from an outage.
Neither may expire backups, so an interval that is negative or unusually long does not count as elapsed time.
"""

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Final

import attrs

_HOUR_S: Final = 3600
_DAY_S: Final = 86_400
_WEEKEND_S: Final = 4 * _DAY_S
_COMPARED: Final = 3  # an interval is unusual if it is more than twice as long as each of this many before it


@attrs.frozen(kw_only=True)
class KeepRules:
    """A backup is kept if any rule selects it. Calendar periods are in UTC, and count only if they have a backup."""

    last: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0
    within_s: int = 0  # measured from the newest backup, so that an outage does not expire them all

    def kept(self, created: Mapping[str, int]) -> set[str]:
        """Return the ids to keep, given each backup's time in the order in which they were taken.

        Without any rule, that is all of them.
        """
        if self == KeepRules():
            return set(created)
        return {
            *list(created)[::-1][: self.last],
            *(_within(created, self.within_s) if self.within_s else ()),
            *_last_of_periods(created, self.daily, "%Y-%j", _WEEKEND_S),
            *_last_of_periods(created, self.weekly, "%G-%V", 14 * _DAY_S),
            *_last_of_periods(created, self.monthly, "%Y-%m", 62 * _DAY_S),
        }


def _intervals(created: Mapping[str, int], usual_s: int) -> list[tuple[str, int | None]]:
    """Return each backup, latest first, with the time since the one before it, or None for a jump.

    An interval of up to `usual_s` is never unusual.
    """
    intervals: list[tuple[str, int | None]] = []
    recent: list[int] = []
    previous = next(iter(created.values()), 0)
    for backup, time in created.items():
        interval, previous = time - previous, time
        is_usual = 0 <= interval <= max(usual_s, 2 * max(recent, default=0))
        intervals.append((backup, interval if is_usual else None))
        recent = [*recent, interval][-_COMPARED:] if interval >= 0 else []
    return intervals[::-1]


def _within(created: Mapping[str, int], within_s: int) -> Iterator[str]:
    age_s = 0
    for backup, interval in _intervals(created, min(max(within_s // 8, _HOUR_S), _WEEKEND_S)):
        if age_s > within_s:
            return
        yield backup
        age_s += interval or 0


def _last_of_periods(created: Mapping[str, int], count: int, pattern: str, usual_s: int) -> Iterator[str]:
    """Yield the last backup of `count` periods. A period that begins with a jump is not counted."""
    later, is_counted = "", False
    for backup, interval in _intervals(created, usual_s):
        period = datetime.fromtimestamp(created[backup], UTC).strftime(pattern)
        if period != later:
            count -= is_counted
            if not count:
                return
            yield backup
        later, is_counted = period, interval is not None
