"""Calendar months in UTC."""

import calendar
import re
from datetime import UTC, datetime
from typing import Final

import attrs

from dwd.model.errors import Refusal
from dwd.model.units import DAY_S

_MONTH: Final = re.compile(r"([2-9][0-9]{3})-(0[1-9]|1[0-2])")


@attrs.frozen
class Month:
    """A month, with its first second in Unix time."""

    name: str
    start: int
    days: int

    @property
    def end(self) -> int:
        """The first second of the next month."""
        return self.start + self.days * DAY_S

    def dates(self) -> dict[str, int]:
        """Return the first second of each day, by date."""
        return {f"{self.name}-{day + 1:02}": self.start + day * DAY_S for day in range(self.days)}


def parse_month(text: str) -> Month:
    """Parse YYYY-MM. Raises Refusal."""
    if (match := _MONTH.fullmatch(text)) is None:
        raise Refusal(f"invalid month {text[:40]!r}: expected YYYY-MM, such as 2028-02")
    return _month(int(match[1]), int(match[2]))


def month_of(time: float) -> Month:
    """Return the month that contains a Unix time."""
    date = datetime.fromtimestamp(time, UTC)
    return _month(date.year, date.month)


def _month(year: int, month: int) -> Month:
    return Month(f"{year}-{month:02}", calendar.timegm((year, month, 1, 0, 0, 0)), calendar.monthrange(year, month)[1])
