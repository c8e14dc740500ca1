"""What other regions are to apply: written in the step that applied it here, dropped when all have it.

Rules: a row is as durable as the change itself, for one command makes both. Rows go from the oldest on: when every
region that is present has them, or when there are too many; a region that has less than `outbox_after` then needs a
whole sync.
"""

import errno
from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.limits import OUTBOX_BYTES_MAX, OUTBOX_DROPPED_MAX, OUTBOX_ROWS_MAX
from dwd.model.region import RealmId, Seen
from dwd.namespace import keys, records, region_rows
from dwd.namespace.commands import Shippable
from dwd.namespace.outcomes import Done
from dwd.namespace.region_commands import Acked
from dwd.namespace.sessions import WITH_MIXTURES, all_apply_as
from dwd.namespace.state import State

_DROPPED_AT_ONCE = 2  # by a command that adds one: so it shrinks when there are too many


class OutboxRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table F: a command that other regions are to apply, as it was logged here."""

    changed: LogIndex
    time: int  # ns since 1970
    realm: RealmId
    operation: Shippable
    seen: Seen = ()  # what we had of the others: only in active-active realms
    meant: tuple[InodeNumber, ...] | None = None  # where its names led; None: of a realm that has a home
    passable: bool = False  # what follows may count without its bytes: see passing.py


OUTBOX = records.Format(OutboxRecord)


def append(
    state: State,
    operation: Shippable,
    realm: RealmId,
    seen: Seen = (),
    meant: tuple[InodeNumber, ...] | None = None,
    *,
    passable: bool = False,
) -> None:
    """Have the command in hand applied by the others, too."""
    raw = OUTBOX.encode(OutboxRecord(state.index, state.time, realm, operation, seen, meant, passable))
    state.put(keys.outbox(state.index), raw)
    volume = state.volume
    volume.outbox_rows += 1
    volume.outbox_bytes += len(raw)
    if volume.outbox_rows > OUTBOX_ROWS_MAX or volume.outbox_bytes > OUTBOX_BYTES_MAX:
        drop(state, LogIndex(_first_merging(state) - 1), _DROPPED_AT_ONCE)


def _first_merging(state: State) -> LogIndex:
    """The oldest that only we have, if it is one of the next to go: no whole sync could bring it back."""
    for index, row in shipped(state, common(state), _DROPPED_AT_ONCE, OUTBOX_BYTES_MAX):
        if row.meant is not None:
            return index
    return state.index


def is_full(state: State) -> bool:
    """Whether there is no room for a change that must not be dropped, and the oldest row cannot make any."""
    if state.volume.outbox_rows < OUTBOX_ROWS_MAX and state.volume.outbox_bytes < OUTBOX_BYTES_MAX:
        return False
    can_drop = any(state.store.range(keys.outbox(LogIndex(0)), keys.outbox(_first_merging(state)), 1))
    return not (can_drop and all_apply_as(state, WITH_MIXTURES))  # an older node refuses


def shipped(state: State, after: LogIndex, rows_max: int, bytes_max: int) -> Iterator[tuple[LogIndex, OutboxRecord]]:
    """Rows behind `after`, in order: at least one if there is any, else no more than the limits allow."""
    left = bytes_max
    for key, raw in state.store.range(keys.outbox(LogIndex(after + 1)), keys.table(b"F")[1], rows_max):
        if len(raw) > left and left < bytes_max:
            return
        left -= len(raw)
        yield LogIndex(keys.number_of(key)), OUTBOX.decode(raw)


def find(state: State, index: LogIndex) -> OutboxRecord | None:
    """The row of a command; None: it has none, or none any more."""
    raw = state.store.get(keys.outbox(index))
    return None if raw is None else OUTBOX.decode(raw)


def last(state: State, upto: LogIndex | None = None) -> LogIndex:
    """The index of the latest row, of all or of those up to an index; 0: all have been dropped."""
    start, end = keys.table(b"F")
    row = state.store.last(start, end if upto is None else keys.outbox(LogIndex(upto + 1)))
    return LogIndex(0 if row is None else keys.number_of(row[0]))


def reaches_back(state: State, after: LogIndex) -> bool:
    """Whether a region that is at `after` can go on from there; else it needs a whole sync."""
    return after >= state.volume.outbox_after


def acked(state: State, op: Acked) -> Done:
    """Note how far a region is, and drop what all have; the value is how many rows went."""
    known = region_rows.find_region(state, op.region)
    if known is None or not known.is_present:
        raise NamespaceRefusal(errno.ENOENT)
    if op.index > known.acked:
        region_rows.put_region(state, replace(known, changed=state.index, acked=op.index))
    return Done(value=drop(state, _unneeded(state), OUTBOX_DROPPED_MAX))


def _unneeded(state: State) -> LogIndex:
    """What need not be kept: a witness is waited for while there is room, for it could go on without these rows."""
    volume = state.volume
    is_roomy = volume.outbox_rows < OUTBOX_ROWS_MAX // 2 and volume.outbox_bytes < OUTBOX_BYTES_MAX // 2
    return min(common(state), common(state, witnesses=True)) if is_roomy else common(state)


def common(state: State, *, witnesses: bool = False) -> LogIndex:
    """What all others that store data, or all witnesses, have of our outbox; all of it, if there are none."""
    me = state.volume.region
    others = (one for one in region_rows.regions(state) if one.is_present and one.id != me)
    return min((one.acked for one in others if one.witness == witnesses), default=state.index)


def drop(state: State, last: LogIndex, rows_max: int) -> int:
    """Let the oldest rows go, up to `last` and no more than so many; says how many went."""
    volume = state.volume
    found = list(state.store.range(keys.outbox(LogIndex(0)), keys.outbox(LogIndex(last + 1)), rows_max))
    for key, raw in found:
        state.delete(key)
        volume.outbox_rows -= 1
        volume.outbox_bytes -= len(raw)
        volume.outbox_after = LogIndex(keys.number_of(key))
    return len(found)
