"""What a witness does with another region's commands: it keeps them, and applies none.

Rules: what it has confirmed it can give to whoever takes the place of a home that is lost, in order and without a gap.
What all regions with data have need not be kept. Bytes of segments are never here: a command that names some counts
only where these are, and so does all behind it, unless it is passable (passing.py).
"""

import errno
from collections.abc import Iterator
from itertools import pairwise, takewhile
from typing import Final

import msgspec
from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import LogIndex
from dwd.model.limits import OUTBOX_DROPPED_MAX, REPLICATED_MAX
from dwd.model.region import RegionId
from dwd.namespace import keys, realms, records, region_rows
from dwd.namespace.commands import Replicate, Shipped
from dwd.namespace.outcomes import Done
from dwd.namespace.passing import names_bytes
from dwd.namespace.records import RegionRecord
from dwd.namespace.region_commands import PutRealm
from dwd.namespace.sessions import WITH_COVERING, WITH_MISSING_BYTES, all_apply_as
from dwd.namespace.state import State

_HANDED_MAX: Final = 512  # commands at once: who takes them logs them as one
_HANDED_BYTES_MAX: Final = 1 << 20


class WitnessedRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table w: a command of another region, as it was shipped."""

    changed: LogIndex
    entry: Shipped


WITNESSED: Final = records.Format(WitnessedRecord)


def keep(state: State, origin: RegionRecord, op: Replicate) -> Done:
    """Have what came, if we are where it begins; the value is where we are then.

    Raises NamespaceRefusal(EINVAL): it is out of order.
    """
    if op.after != origin.applied or op.upto <= op.after:
        return Done(value=origin.applied)
    order = [op.after, *(entry.index for entry in op.entries)]
    if (
        len(op.entries) > REPLICATED_MAX
        or order[-1] > op.upto
        or any(later <= index for index, later in pairwise(order))
    ):
        raise NamespaceRefusal(errno.EINVAL)
    for entry in op.entries:
        if isinstance(entry.operation, PutRealm):
            _hear(state, entry.operation)
        state.put(keys.witnessed(origin.id, entry.index), WITNESSED.encode(WitnessedRecord(state.index, entry)))
    _forget(state, origin.id, op.everywhere)
    marks = tuple((index, state.index) for index in _marks(state, origin, op))
    region_rows.put_region(state, replace(origin, changed=state.index, applied=op.upto, marks=marks))
    return Done(value=op.upto)


def _marks(state: State, origin: RegionRecord, op: Replicate) -> Iterator[LogIndex]:
    """What begins() and _doubted() are from now on. An older daemon writes only the first."""
    yield max(op.everywhere, begins(origin))
    do_all_know = all_apply_as(state, WITH_COVERING)
    if do_all_know or _has_known(origin):
        yield _doubted(origin) if do_all_know and op.says_passable else op.upto


def _has_known(origin: RegionRecord) -> bool:
    """Whether all nodes here have known passable writes at some time."""
    return len(origin.marks) > 1


def _doubted(origin: RegionRecord) -> LogIndex:
    """Up to which index a command that is kept here may be passable, though it does not say so."""
    return origin.marks[1][0] if _has_known(origin) else origin.applied


def passes(state: State, origin: RegionRecord) -> bool:
    """Whether every node of a witness would hand on, and vote by, all that stands behind passable writes."""
    return all_apply_as(state, WITH_MISSING_BYTES) and _doubted(origin) <= begins(origin)


def _hear(state: State, op: PutRealm) -> None:
    """Who is the home of what, and by which epoch: all that a voter has to know of a realm."""
    known = region_rows.realms(state).get(op.id)
    if known is None or (op.epoch, op.home) >= (known.epoch, known.home):
        region_rows.put_realm(state, realms.recorded(state, op))


def _forget(state: State, origin: RegionId, upto: LogIndex) -> None:
    """Some rows at a time: there are few, unless a region was away."""
    end = keys.witnessed(origin, LogIndex(upto + 1))
    for key, _ in list(state.store.range(keys.witnessed(origin, LogIndex(0)), end, OUTBOX_DROPPED_MAX)):
        state.delete(key)


def begins(origin: RegionRecord) -> LogIndex:
    """Behind which index of a region's log a witness has every command."""
    return origin.marks[0][0] if origin.marks else LogIndex(0)


def handed_on(state: State, origin: RegionRecord, after: LogIndex) -> tuple[Shipped, ...]:
    """The next commands that may have counted by this witness, with the passable ones that stand before them."""
    page = list(kept(state, origin, after, _HANDED_MAX, _HANDED_BYTES_MAX))
    # A vote is judged by each node, and all must do alike. One that is joining takes back no word that was given.
    knows = _has_known(origin) or all_apply_as(state, WITH_MISSING_BYTES)
    run = list(takewhile(lambda one: (knows and one.passable) or not names_bytes(one.operation), page))
    goes_on = run and len(run) == len(page) and any(kept(state, origin, run[-1].index, 1, 1))
    while run and not goes_on and run[-1].passable:
        run.pop()
    return tuple(run)


def kept(state: State, origin: RegionRecord, after: LogIndex, rows_max: int, bytes_max: int) -> Iterator[Shipped]:
    """The commands behind an index, in order: at least one if there is any; none if there would be a gap."""
    if after < begins(origin):
        return
    left = bytes_max
    start, end = keys.witnessed(origin.id, LogIndex(after + 1)), keys.rows_of(b"w", origin.id)[1]
    for _, raw in state.store.range(start, end, rows_max):
        if len(raw) > left and left < bytes_max:
            return
        left -= len(raw)
        yield WITNESSED.decode(raw).entry
