"""Byte and time units, and integer rounding helpers."""

from typing import Final

KIB: Final = 1 << 10
MIB: Final = 1 << 20
GIB: Final = 1 << 30
TIB: Final = 1 << 40

NS_PER_S: Final = 1_000_000_000
DAY_S: Final = 86_400


def div_ceil(dividend: int, divisor: int) -> int:
    """Divide and round up."""
    return -(-dividend // divisor)


def round_up(value: int, multiple: int) -> int:
    """Return the smallest multiple of `multiple` that is at least `value`."""
    return div_ceil(value, multiple) * multiple
