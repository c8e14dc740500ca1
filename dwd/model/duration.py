"""Parsing of durations such as 90s, 30m, 2h and 7d."""

import re
from typing import Final

from dwd.model.errors import Refusal

_TYPED: Final = re.compile(r"([0-9]{1,9})([smhdw])", re.ASCII)
_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 7 * 86_400}
DURATION_S_MAX: Final = 365 * 86_400


def parse_duration(text: str) -> int:
    """Parse a duration into seconds. Raises Refusal if it is malformed or not between a second and a year."""
    found = _TYPED.fullmatch(text)
    seconds = int(found[1]) * _SECONDS[found[2]] if found else 0
    if not 0 < seconds <= DURATION_S_MAX:
        raise Refusal(f"{text!r} is not a valid duration; use a value such as 90s, 30m, 2h or 7d, up to one year")
    return seconds
