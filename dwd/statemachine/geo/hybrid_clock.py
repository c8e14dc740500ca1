"""A region's hybrid logical clock, whose readings order active-active changes and never decrease (ADR 16).

A reading consists of an era and a time. After a wall clock was far ahead, the regions begin a new era, in which the
time is right again. In era 0 a reading is the time in nanoseconds. Later eras use the numbers from 2**62 on, and count
microseconds. Earlier releases take those for times after 2116 and refuse them, so they cannot diverge.
"""

from typing import Final

from dwd.model.cluster_version import CLOCK_ERAS
from dwd.model.units import NS_PER_S
from dwd.statemachine.schema.commands import Operation
from dwd.statemachine.schema.protection_commands import PutDocument
from dwd.statemachine.schema.state import State

AHEAD_NS_MAX: Final = 60 * NS_PER_S  # refuse: ETIME; a future-dated change would win every conflict until then
ERA_MAX: Final = 1023  # wait: in this era, only time corrects a clock that is ahead
_SECOND_ERA: Final = 1 << 62
_ERA_LENGTH: Final = 1 << 52
_NS_PER_US: Final = 1000
_TIME_MAX: Final = 4_400_000_000 * NS_PER_S  # in 2109, three years before the end of an era
_DOCUMENT: Final = "clock-era"


def _split(state: State, reading: int) -> tuple[int, int]:
    if reading < _SECOND_ERA or state.version < CLOCK_ERAS:
        return 0, reading
    earlier_eras, microseconds = divmod(reading - _SECOND_ERA, _ERA_LENGTH)
    return earlier_eras + 1, microseconds * _NS_PER_US


def time_of(state: State, reading: int) -> int:
    """Return the time of a reading, in ns since 1970."""
    return _split(state, reading)[1]


def current_time(state: State) -> int:
    """Return the time of the local clock, in ns since 1970."""
    return time_of(state, state.volume.clock)


def current_era(state: State) -> int:
    """Return the era of the local clock."""
    return _split(state, state.volume.clock)[0]


def next_era(state: State, now: int) -> int:
    """Return the era that the wall clock calls for: a new one if the local clock is far ahead of it."""
    return current_era(state) + (current_time(state) > now + AHEAD_NS_MAX)


def begin_era(era: int) -> PutDocument:
    """Return the command that advances the local clock to an era, unless it has reached it."""
    return PutDocument(_DOCUMENT, "latest", era.to_bytes(2, "big"), None)


def tick(state: State, operation: Operation) -> None:
    """Advance the local clock to the time of the current command, and to any era that the command begins."""
    reading = state.logged
    if state.version >= CLOCK_ERAS:
        era, reading = current_era(state), min(max(0, reading), _TIME_MAX)
        if type(operation) is PutDocument and operation.kind == _DOCUMENT:
            era = max(era, min(int.from_bytes(operation.value or b"", "big"), ERA_MAX))
        if era:
            reading = _SECOND_ERA + (era - 1) * _ERA_LENGTH + reading // _NS_PER_US
    state.volume.clock = max(state.volume.clock, reading)


def is_ahead(state: State, reading: int) -> bool:
    """Return whether another region's reading must be refused, because it would move the local clock far ahead."""
    if state.version >= CLOCK_ERAS and reading <= state.volume.clock:
        return False
    era, time = _split(state, reading)
    is_comparable = state.version >= CLOCK_ERAS and era == current_era(state)
    return time > (max(state.time, current_time(state)) if is_comparable else state.time) + AHEAD_NS_MAX
