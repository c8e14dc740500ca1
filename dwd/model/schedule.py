"""How fast bytes may go at which time of the day.

Rules: times are minutes of the day in UTC, for regions lie in many time zones. What was said last counts.
"""

import re
from typing import Final, TypeAlias

from dwd.model.errors import Refusal
from dwd.model.units import MIB, NS_PER_S

DAY_MINUTES: Final = 24 * 60
_HOUR_MINUTES: Final = 60
_NS_PER_MINUTE: Final = 60 * NS_PER_S

Schedule: TypeAlias = tuple[tuple[int, int], ...]  # (from this minute on, bytes a second or 0: no bound), sorted


def minute_of(text: str) -> int:
    """What a clock shows, HH:MM, as a minute of the day. Raises Refusal: none does."""
    if found := re.fullmatch(r"([0-9]{1,2}):([0-5][0-9])", text):
        minute = int(found[1]) * _HOUR_MINUTES + int(found[2])
        if minute < DAY_MINUTES:
            return minute
    raise Refusal(f"{text!r} is no time of the day: give HH:MM, from 00:00 to 23:59")


def shown(schedule: Schedule) -> tuple[str, ...]:
    """For a person: from when on, and MiB a second."""
    times = ((f"{minute // _HOUR_MINUTES:02}:{minute % _HOUR_MINUTES:02}", rate) for minute, rate in schedule)
    return tuple(f"{time} {rate / MIB:g}" for time, rate in times)


def rate_at(schedule: Schedule, time_ns: int) -> int:
    """Bytes a second at a time (ns since 1970); 0: no bound."""
    return _rate(schedule, time_ns // _NS_PER_MINUTE % DAY_MINUTES)


def _rate(schedule: Schedule, minute: int) -> int:
    return next((rate for begins, rate in reversed(schedule) if begins <= minute), 0)


def with_rate(schedule: Schedule, rate: int, begins: int, ends: int) -> Schedule:
    """Another rate from one minute of the day to another, over midnight if that comes first; to itself: all day."""
    changes = sorted({0, begins, ends, *(minute for minute, _ in schedule)})
    rates = [(one, rate if _is_within(one, begins, ends) else _rate(schedule, one)) for one in changes]
    found = [(minute, now) for place, (minute, now) in enumerate(rates) if not place or rates[place - 1][1] != now]
    return () if found == [(0, 0)] else tuple(found)


def _is_within(minute: int, begins: int, ends: int) -> bool:
    if begins < ends:
        return begins <= minute < ends
    return minute >= begins or minute < ends
