"""Which requests and failures a hard mount waits out. Pure.

A repetition keeps its request number, as after a reconnect, so the daemon applies it at most once.
"""

from typing import Final

from dwd.model.errors import (
    BrickFault,
    DatabaseUnavailable,
    DataBusy,
    DwError,
    Fault,
    NotLeader,
    Overloaded,
    SegmentLost,
    Unreachable,
)
from dwd.model.outages import NO_DATABASE, NO_LEADER, PRIMARY_REELECTED, PRIMARY_REPLACED, UNREADABLE_NOW
from dwd.model.region import DATA_UNCONFIRMED
from dwd.statemachine.schema.commands import TakeLease
from dwd.wire import messages as wire
from dwfs.client.replies import DaemonFault

_WITHOUT_EFFECT: Final = frozenset({Overloaded.code, BrickFault.code, NotLeader.code, DatabaseUnavailable.code})
_NEVER_CONFIRMED: Final = (DATA_UNCONFIRMED, PRIMARY_REPLACED, PRIMARY_REELECTED)
_OPTIONAL: Final = (
    wire.Renew,
    wire.MapReads,
    wire.ReportReads,
    wire.ReadLocated,
    wire.ReadNeighbors,
    wire.ReadHashes,
    wire.ReadTree,
)
_PAUSE_S_MIN: Final = 0.25
_PAUSE_S_MAX: Final = 5.0
_PAUSE_FRACTION: Final = 0.25  # of the time for which the request has waited


class NumbersOutdated(Fault):
    """A batch has had no effect, and must be sent under new request numbers."""


def is_optional(request: wire.Request) -> bool:
    """Return whether a request only serves the caches, so that its failure reaches no application."""
    return isinstance(request, _OPTIONAL) or (
        isinstance(request, wire.Mutate) and isinstance(request.operation, TakeLease)
    )


def is_repeated(request: wire.Request, failed: wire.Failed) -> bool:
    """Return whether a request has failed because of an outage, and may safely be sent again."""
    if is_optional(request) or (isinstance(request, wire.Mutate) and request.stamp):  # write-back must keep its order
        return False
    if failed.code == SegmentLost.code:
        return UNREADABLE_NOW in failed.message
    if failed.code != Unreachable.code:
        return failed.code in _WITHOUT_EFFECT
    if isinstance(request, wire.Mutate) or (isinstance(request, wire.Store) and request.append):
        # Any other cause involves regions, and a new primary may have the change but not its outcome.
        return failed.message.startswith((NO_LEADER, NO_DATABASE))
    return not any(phrase in failed.message for phrase in _NEVER_CONFIRMED)


def may_connect_later(error: DwError) -> bool:
    """Return whether an attempt to connect has failed because of an outage."""
    if isinstance(error, DaemonFault):
        return error.reported == Unreachable.code or error.reported in _WITHOUT_EFFECT
    return isinstance(error, Fault) or error.code == DataBusy.code


def pause_s(waited_s: float) -> float:
    """Return the delay before the next attempt. Each one may carry a segment of data."""
    return min(max(waited_s * _PAUSE_FRACTION, _PAUSE_S_MIN), _PAUSE_S_MAX)
