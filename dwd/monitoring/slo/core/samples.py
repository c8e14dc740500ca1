"""The conversion of probes, request counts and clock readings into samples.

Each sample covers the time since the previous one, so no second is counted twice. Durations come from the steady clock;
the wall clock only says where in the history a sample belongs.
"""

from enum import IntEnum
from typing import Final

import attrs
import msgspec

from dwd.model.units import DAY_S
from dwd.wire.admin.slo import Tally

PROBE_S: Final = 5.0
REQUESTS_MIN: Final = 20  # an interval's failures are weighed against at least this many requests
_LATE_S_MAX: Final = 1.0  # a probe that is later than this shows that the daemon was frozen
_REBOOT_S_MAX: Final = 62 * DAY_S  # a longer gap across a reboot is more likely to be a wrong clock


class Cause(IntEnum):
    """Why time counts as downtime. The values are stored."""

    NONE = 0
    STOPPED = 1
    FROZEN = 2
    STARTING = 3
    NO_LEADER = 4
    NO_STORAGE = 5
    ERRORS = 6


CAUSES: Final = {
    Cause.STOPPED: "the daemon was not running",
    Cause.FROZEN: "the daemon was frozen or its machine was suspended",
    Cause.STARTING: "the daemon was starting",
    Cause.NO_LEADER: "the cluster had no leader",
    Cause.NO_STORAGE: "the bricks, the bucket or the database were unavailable",
    Cause.ERRORS: "requests failed",
}


class Moment(msgspec.Struct, frozen=True, array_like=True):
    """A reading of both clocks. Steady times are comparable if `boot` is the same."""

    wall: float
    steady: float
    boot: int


@attrs.frozen
class Traffic:
    """The requests of one probe interval."""

    requests: int = 0
    failed: int = 0
    timed: int = 0
    slow: int = 0


@attrs.frozen
class Sample:
    """The `tally.observed_s` seconds before `end`."""

    end: Moment
    tally: Tally
    cause: Cause


def after_restart(last: Moment | None, now: Moment) -> Sample:
    """Return the downtime since the last sample of an earlier process. It is empty if the time is unknown."""
    gap = 0.0
    if last is not None and last.boot == now.boot and last.steady <= now.steady:
        gap = now.steady - last.steady
    elif last is not None and 0 < now.wall - last.wall <= _REBOOT_S_MAX:
        gap = now.wall - last.wall
    return Sample(now, Tally(gap, gap), Cause.STOPPED)


def after_probe(last: Moment, now: Moment, probe: Cause, traffic: Traffic, *, was_down: bool) -> list[Sample]:
    """Return the samples since `last`. `probe` is why the node cannot serve, or NONE.

    Failures that are reported just after an outage (`was_down`) belong to it, and add no downtime.
    """
    elapsed = max(0.0, now.steady - last.steady)
    late = elapsed - PROBE_S if elapsed > PROBE_S + _LATE_S_MAX else 0.0
    span, down, cause = elapsed - late, 0.0, probe
    if probe is not Cause.NONE:
        down = span
    elif traffic.failed and not was_down and not late:
        down, cause = span * min(1.0, traffic.failed / max(traffic.requests, REQUESTS_MIN)), Cause.ERRORS
    tally = Tally(span, down, traffic.requests, traffic.failed, traffic.timed, traffic.slow)
    if not late:
        return [Sample(now, tally, cause)]
    due = Moment(now.wall - late, now.steady - late, now.boot)
    return [Sample(due, tally, cause), Sample(now, Tally(late, late), Cause.FROZEN)]
