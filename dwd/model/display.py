"""Sizes and durations as people read them."""

from typing import Final

from dwd.model.units import DAY_S, KIB

_BYTE_UNITS: Final = ("B", "KiB", "MiB", "GiB", "TiB", "PiB")
_MINUTE_S: Final = 60
_HOUR_S: Final = 3600


def shown_bytes(value: float) -> str:
    """Format a byte count with a suitable binary unit."""
    for unit in _BYTE_UNITS[:-1]:
        if abs(value) < KIB:
            return f"{value:.0f} {unit}" if unit == "B" else f"{value:.1f} {unit}"
        value /= KIB
    return f"{value:.1f} {_BYTE_UNITS[-1]}"


def shown_duration(seconds: float) -> str:
    """Format a duration in its two largest units."""
    whole = int(seconds)
    if whole < _MINUTE_S:
        return f"{seconds:.1f} s"
    if whole < _HOUR_S:
        return f"{whole // _MINUTE_S} min {whole % _MINUTE_S} s"
    if whole < DAY_S:
        return f"{whole // _HOUR_S} h {whole % _HOUR_S // _MINUTE_S} min"
    return f"{whole // DAY_S} d {whole % DAY_S // _HOUR_S} h"
