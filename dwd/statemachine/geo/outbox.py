"""The outbox: commands for other regions to apply.

A row is written by the command that applies the change locally, so it is exactly as durable as the change. Rows are
dropped oldest first, once every current region has them or when the outbox is full. A region whose cursor is below
`outbox_after` then needs a full resync.
"""

import errno
from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.limits import OUTBOX_BYTES_MAX, OUTBOX_DROPPED_MAX, OUTBOX_ROWS_MAX
from dwd.model.region import RealmId, VersionVector
from dwd.statemachine.cluster.version import WITH_PARTIAL_RESYNCS, all_apply_as
from dwd.statemachine.schema import keys, records, region_rows
from dwd.statemachine.schema.commands import Shippable
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.region_commands import Acked
from dwd.statemachine.schema.state import State

_DROPPED_PER_APPEND = 2  # rows dropped per append, so that an overfull outbox shrinks


class OutboxRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table F: a command for other regions to apply, as it was logged locally."""

    changed: LogIndex
    time: int  # ns since 1970; in an active-active realm, a reading of the hybrid clock
    realm: RealmId
    operation: Shippable
    seen: VersionVector = ()  # the local version vector; active-active realms only
    meant: tuple[InodeNumber, ...] | None = None  # the inodes its names resolved to; None: single-primary realm
    passable: bool = False  # later commands may commit without its data: see dwd.statemachine.geo.witness_quorum


OUTBOX = records.Format(OutboxRecord)


def append(
    state: State,
    operation: Shippable,
    realm: RealmId,
    seen: VersionVector = (),
    meant: tuple[InodeNumber, ...] | None = None,
    *,
    passable: bool = False,
) -> None:
    """Append the current command to the outbox."""
    time = state.time if meant is None else state.volume.clock
    raw = OUTBOX.encode(OutboxRecord(state.index, time, realm, operation, seen, meant, passable))
    state.put(keys.outbox(state.index), raw)
    volume = state.volume
    volume.outbox_rows += 1
    volume.outbox_bytes += len(raw)
    if volume.outbox_rows > OUTBOX_ROWS_MAX or volume.outbox_bytes > OUTBOX_BYTES_MAX:
        drop(state, LogIndex(_first_merging(state) - 1), _DROPPED_PER_APPEND)


def _first_merging(state: State) -> LogIndex:
    """Return the first unreplicated active-active row among the next to be dropped, or else the current index.

    No full resync could restore such a row.
    """
    for index, row in shipped(state, common(state), _DROPPED_PER_APPEND, OUTBOX_BYTES_MAX):
        if row.meant is not None:
            return index
    return state.index


def is_full(state: State) -> bool:
    """Return whether the outbox is full and its oldest row cannot be dropped for an active-active change."""
    if state.volume.outbox_rows < OUTBOX_ROWS_MAX and state.volume.outbox_bytes < OUTBOX_BYTES_MAX:
        return False
    can_drop = any(state.store.range(keys.outbox(LogIndex(0)), keys.outbox(_first_merging(state)), 1))
    return not (can_drop and all_apply_as(state, WITH_PARTIAL_RESYNCS))  # an older node would refuse


def shipped(state: State, after: LogIndex, rows_max: int, bytes_max: int) -> Iterator[tuple[LogIndex, OutboxRecord]]:
    """Yield the rows after `after` in order, within the limits, but always at least one if any exists."""
    left = bytes_max
    for key, raw in state.store.range(keys.outbox(LogIndex(after + 1)), keys.table(b"F")[1], rows_max):
        if len(raw) > left and left < bytes_max:
            return
        left -= len(raw)
        yield LogIndex(keys.number_of(key)), OUTBOX.decode(raw)


def find(state: State, index: LogIndex) -> OutboxRecord | None:
    """Return the row of a command, or None if it never had one or the row was dropped."""
    raw = state.store.get(keys.outbox(index))
    return None if raw is None else OUTBOX.decode(raw)


def last(state: State, upto: LogIndex | None = None) -> LogIndex:
    """Return the index of the latest row, optionally at or below `upto`, or 0 if there is none."""
    start, end = keys.table(b"F")
    row = state.store.last(start, end if upto is None else keys.outbox(LogIndex(upto + 1)))
    return LogIndex(0 if row is None else keys.number_of(row[0]))


def reaches_back(state: State, after: LogIndex) -> bool:
    """Return whether a region at cursor `after` can continue from the outbox without a full resync."""
    return after >= state.volume.outbox_after


def acked(state: State, op: Acked) -> Done:
    """Record a region's acknowledgment and drop rows that all regions have. The value is the number dropped."""
    known = region_rows.find_region(state, op.region)
    if known is None or not known.is_present:
        raise NamespaceRefusal(errno.ENOENT)
    if op.index > known.acked:
        region_rows.put_region(state, replace(known, changed=state.index, acked=op.index))
    return Done(value=drop(state, _unneeded(state), OUTBOX_DROPPED_MAX))


def _unneeded(state: State) -> LogIndex:
    """Return the index up to which rows can be dropped.

    Witnesses are waited for only while the outbox is less than half full, because they can continue without the rows.
    """
    volume = state.volume
    has_space = volume.outbox_rows < OUTBOX_ROWS_MAX // 2 and volume.outbox_bytes < OUTBOX_BYTES_MAX // 2
    return min(common(state), common(state, witnesses=True)) if has_space else common(state)


def common(state: State, *, witnesses: bool = False) -> LogIndex:
    """Return the index acknowledged by all other data regions, or by all witnesses; the current index if none."""
    me = state.volume.region
    others = (region for region in region_rows.regions(state) if region.is_present and region.id != me)
    return min((region.acked for region in others if region.witness == witnesses), default=state.index)


def drop(state: State, last: LogIndex, rows_max: int) -> int:
    """Drop up to `rows_max` of the oldest rows, through index `last`, and return how many were dropped."""
    volume = state.volume
    found = list(state.store.range(keys.outbox(LogIndex(0)), keys.outbox(LogIndex(last + 1)), rows_max))
    for key, raw in found:
        state.delete(key)
        volume.outbox_rows -= 1
        volume.outbox_bytes -= len(raw)
        volume.outbox_after = LogIndex(keys.number_of(key))
    return len(found)
