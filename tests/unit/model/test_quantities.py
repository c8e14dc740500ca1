"""Sizes, rates and durations as people type them."""

from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from random import Random

import pytest

from dwd.model.errors import Refusal
from dwd.model.protection import Protection, parse_protection
from dwd.model.quantities import (
    DURATION_S_MAX,
    SIZE_MAX,
    Unit,
    parse_duration,
    parse_number,
    parse_rate,
    parse_size,
    parse_whole_number,
)

_ACCEPTED: dict[Callable[[str], object], dict[str, object]] = {
    parse_size: {"0": 0, "1GB": 10**9, "1.5G": 3 << 29, "10 GiB": 10 << 30, "10\xa0GiB": 10 << 30, "512m": 512 << 20},
    parse_rate: {"50": 50, "50M": 50 << 20, "50M/s": 50 << 20, "1.5 GB/s": 1_500_000_000, "50mb/s": 50_000_000},
    parse_duration: {"30s": 30, "1h": 3600, "1.5h": 5400, "2h30m": 9000, " 2 hours\n": 7200, "365d": DURATION_S_MAX},
    parse_protection: {"rs:4+2": Protection(4, 2), "RS:8 + 4": Protection(8, 4)},
}
_REFUSED: dict[Callable[[str], object], tuple[str, ...]] = {
    parse_size: ("", "G", "-1", "0.5", "1,5G", "1 2", "0.0001K", "9999999P", "50M/s", "1" * 60_000),
    parse_rate: ("100Mb/s", "100Mbps", "1Gbit/s", "50M/h", "/s"),
    parse_duration: ("", "2", "h", "0s", "-1h", "366d", "1e3s", "\u0662h", "1M", "1h30", "500ms", "1y", "1.2.3h"),
    parse_protection: ("rs:", "rs:4", "rs:raid6"),
}


def test_accepted_and_refused_values() -> None:
    """Nothing ambiguous is guessed, and an error quotes only the beginning of a long value."""
    for parse, cases in _ACCEPTED.items():
        assert {text: parse(text) for text in cases} == cases
        for text in _REFUSED[parse]:
            with pytest.raises(Refusal, match=r"^.{,200}$"):
                parse(text)


@pytest.mark.parametrize("unit", Unit)
def test_a_bare_number_is_in_the_unit_of_its_setting(unit: Unit) -> None:
    """Everything that int() and float() accept keeps its value."""
    assert [parse_whole_number(text, unit) for text in ("50", "1_000", "+7", " 0 ")] == [50, 1000, 7, 0]
    assert [parse_number(text, unit) for text in ("0.25", "1e3", "5.")] == [0.25, 1000, 5]


def test_values_with_a_suffix_are_converted_to_the_settings_unit() -> None:
    """A whole number is never rounded."""
    assert parse_number("512K/s", Unit.MEBIBYTES_PER_S) == 0.5
    assert parse_number("1.5s", Unit.MILLISECONDS) == 1500
    assert parse_whole_number("2w", Unit.DAYS) == 14
    assert parse_whole_number("1G", Unit.MEBIBYTES) == 1024
    for text, unit in (("36h", Unit.DAYS), ("0.5", Unit.BYTES_PER_S), ("1MB", Unit.MEBIBYTES)):
        with pytest.raises(Refusal, match="not a whole number"):
            parse_whole_number(text, unit)


def test_fuzz() -> None:
    """Any text gives a value in range or a Refusal, and a well-formed size has its exact value."""
    rng = Random(29)
    pieces = (*"0159..  smhdwKMGPiBbe-+_\0\n\udcff\u0662\xb2", "/s", "ms", "iB", "9" * 19, "nan", "inf")
    for _ in range(5000):
        text = "".join(rng.choices(pieces, k=rng.randrange(6)))
        for parse, least, most in (
            (parse_size, 0, SIZE_MAX),
            (parse_rate, 0, SIZE_MAX),
            (parse_duration, 1, DURATION_S_MAX),
        ):
            with suppress(Refusal):
                assert least <= parse(text) <= most, text
        for convert in (parse_number, parse_whole_number):
            with suppress(Refusal):
                convert(text, rng.choice(list(Unit)))
        number, power = Decimal(rng.randrange(1, 10**6)) / 1000, rng.randrange(1, 5)
        suffix, base = rng.choice((("", 1024), ("iB", 1024), ("B", 1000)))
        assert parse_size(f"{number} {'KMGT'[power - 1]}{suffix}") == int(number * base**power)
