"""What comes from another region, in commands that the log takes: a longer one would end the daemon (invariant R10).

Rules: sizes are measured, and not estimated. Order is kept.
"""

from collections.abc import Sequence
from typing import Final, TypeVar

from dwd.model.units import KIB, MIB
from dwd.namespace.commands import encode_command

_T = TypeVar("_T")
_BYTES_MAX: Final = 1 * MIB - 64 * KIB  # the rest is for what a command has around its rows


def fitting(rows: Sequence[_T]) -> tuple[_T, ...]:
    """The first of them, as many as one command takes; at least one if there is any."""
    count = len(rows)
    while count > 1 and not _fits(rows[:count]):
        count //= 2
    return tuple(rows[:count])


def _fits(value: object) -> bool:
    return len(encode_command(value)) <= _BYTES_MAX
