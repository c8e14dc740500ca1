"""The parser for sizes, rates and durations in options, mount options and configuration files.

A setting that is stored as a number has a `Unit`. A bare number is in that unit, and any other value is converted to
it. Protection modes are parsed by dwd.model.protection, and `~` is expanded by dwd.system.host.user_files.
"""

import enum
import re
from contextlib import suppress
from fractions import Fraction
from typing import Final

from dwd.model.errors import Refusal
from dwd.model.units import MIB
from dwd.model.validation import excerpt

SIZE_MAX: Final = (1 << 63) - 1
DURATION_S_MAX: Final = 365 * 86_400
_CHARACTERS_MAX: Final = 100
_NUMBER: Final = r"([0-9]{1,19}(?:\.[0-9]{1,9})?|\.[0-9]{1,9})"
_SIZE: Final = re.compile(rf"{_NUMBER} ?(?:([KMGTP])(iB?|B)?|B)?", re.ASCII | re.IGNORECASE)
_PREFIXES: Final = "KMGTP"
_BITS: Final = re.compile(r"(?:[KMGTP]i?b|(?i:bits?|bps))$")
_PERIOD: Final = re.compile(rf"{_NUMBER} ?([A-Za-z]+) ?", re.ASCII)
_SECONDS: Final = {
    name: Fraction(seconds)
    for names, seconds in (
        ("ms", "1/1000"),
        ("s sec secs second seconds", "1"),
        ("m min mins minute minutes", "60"),
        ("h hr hrs hour hours", "3600"),
        ("d day days", "86400"),
        ("w week weeks", "604800"),
    )
    for name in names.split()
}


class Unit(enum.StrEnum):
    """The unit of a bare number."""

    MEBIBYTES = "MiB"
    BYTES_PER_S = "bytes per second"
    MEBIBYTES_PER_S = "MiB per second"
    MILLISECONDS = "milliseconds"
    SECONDS = "seconds"
    HOURS = "hours"
    DAYS = "days"


def parse_size(text: str) -> int:
    """Parse a size into bytes. As in GNU tools, G and GiB are 2**30 bytes, and GB is 10**9. Raises Refusal."""
    return _bytes(text, _normalized(text), "a size; use a value such as 4096, 50M, 1.5G, 1GB or 10 GiB")


def parse_rate(text: str) -> int:
    """Parse a size, optionally followed by /s, into bytes per second. Raises Refusal."""
    size = _normalized(text).removesuffix("/s")
    if _BITS.search(size):
        raise Refusal(f"{excerpt(text)} looks like bits per second; give the rate in bytes, such as 50M/s or 50MB/s")
    return _bytes(text, size, "a rate; use a value such as 50M, 50M/s or 1.5 GB/s")


def parse_duration(text: str) -> int:
    """Parse a duration, which must have a unit, into whole seconds from one second to a year. Raises Refusal."""
    seconds = _seconds(text)
    if not 0 < seconds <= DURATION_S_MAX or seconds.denominator != 1:
        raise Refusal(f"{excerpt(text)} is not a valid duration; use whole seconds, from one second up to one year")
    return int(seconds)


def parse_number(text: str, unit: Unit) -> float:
    """Parse a value into a number of `unit`. The caller checks the range. Raises Refusal."""
    with suppress(ValueError):
        return float(text)
    return float(_converted(text, unit))


def parse_whole_number(text: str, unit: Unit) -> int:
    """Like parse_number(), but refuse a value that is not a whole number of `unit`.

    A size is instead rounded down to mebibytes, but never to 0, because a decimal size such as 20GB is rarely whole.
    """
    with suppress(ValueError):
        return int(text)
    number = _converted(text, unit)
    if number.denominator != 1 and not (unit is Unit.MEBIBYTES and number > 1):
        raise Refusal(f"{excerpt(text)} is not a whole number of {unit}")
    return int(number)


def _converted(text: str, unit: Unit) -> Fraction:
    if re.fullmatch(_NUMBER, _normalized(text)):
        return Fraction(_normalized(text))
    match unit:
        case Unit.MEBIBYTES:
            return Fraction(parse_size(text), MIB)
        case Unit.BYTES_PER_S | Unit.MEBIBYTES_PER_S:
            return Fraction(parse_rate(text), 1 if unit is Unit.BYTES_PER_S else MIB)
        case _:
            return _seconds(text) / _SECONDS["ms" if unit is Unit.MILLISECONDS else unit]


def _normalized(text: str) -> str:
    """Reduce whitespace, including the no-break spaces of pasted text, to single inner spaces."""
    if len(text) > _CHARACTERS_MAX:
        raise Refusal(f"{excerpt(text)} is too long for a number")
    return " ".join(text.split())


def _bytes(original: str, text: str, expected: str) -> int:
    found = _SIZE.fullmatch(text)
    if found is None:
        raise Refusal(f"{excerpt(original)} is not {expected}")
    base = 1000 if (found[3] or "").upper() == "B" else 1024
    size: Fraction = Fraction(found[1]) * base ** (_PREFIXES.index(found[2].upper()) + 1 if found[2] else 0)
    if size > SIZE_MAX:
        raise Refusal(f"{excerpt(original)} is too large")
    if 0 < size < 1 or (not found[2] and size.denominator != 1):  # 0 often means unlimited, so never round to it
        raise Refusal(f"{excerpt(original)} is not a whole number of bytes; add a unit such as M or G")
    return int(size)


def _seconds(original: str) -> Fraction:
    text = _normalized(original)
    parts = _PERIOD.findall(text)
    if not parts or _PERIOD.sub("", text) or any(name.lower() not in _SECONDS for _, name in parts):
        raise Refusal(f"{excerpt(original)} is not a valid duration; use a value such as 90s, 30m, 1.5h, 2h30m or 7d")
    if any(name == "M" for _, name in parts):
        raise Refusal(f"{excerpt(original)} could mean minutes or months; use m for minutes, or d for days")
    return sum((Fraction(number) * _SECONDS[name.lower()] for number, name in parts), Fraction())
