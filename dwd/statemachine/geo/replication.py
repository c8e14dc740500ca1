"""Application of commands shipped by another region: in order, with their times and numbers, exactly once.

The cursor advances in the same step that applies the commands, so duplicates are ignored. A shipped command succeeded
on its primary and is applied here to the same rows, so it can fail only for an unlinked inode that was already reaped
locally. Any other failure means that the regions have diverged, which triggers a full resync of everything. A command
that changes something its region is not, or is no longer, the primary of is skipped.
"""

import errno
from collections.abc import Callable
from typing import Final

import attrs
from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber, LogIndex, SegmentId, inode_bucket
from dwd.model.inode import Inode
from dwd.model.limits import REPLICATED_MAX
from dwd.model.region import NO_REGION, RealmId, RegionId, region_bucket
from dwd.statemachine.cluster.epochs import check_epoch
from dwd.statemachine.cluster.version import WITH_PARTIAL_RESYNCS, all_apply_as
from dwd.statemachine.geo import hybrid_clock, merge, primary_change, realms, witness_log
from dwd.statemachine.geo.shipping import Dispatch
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import (
    LeaveWhiteout,
    MakeNode,
    RemoveXattr,
    Replicate,
    SetAttributes,
    SetXattr,
    Shippable,
    Shipped,
    StoreData,
)
from dwd.statemachine.schema.file_commands import (
    Allocate,
    MakeUnnamed,
)
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import RegionRecord
from dwd.statemachine.schema.region_commands import PutRealm
from dwd.statemachine.schema.state import State

_CREATING: Final = (MakeNode, MakeUnnamed, LeaveWhiteout)
_MARKS_MAX: Final = 32  # cursor marks per region; older ones are spaced further apart


@attrs.define(eq=False)
class _BatchEffects:
    """The changes made so far by one Replicate."""

    inodes: dict[InodeNumber, Inode] = attrs.field(factory=dict)
    orphans: list[InodeNumber] = attrs.field(factory=list)
    reached: dict[RealmId, LogIndex] = attrs.field(factory=dict)


def replicate(state: State, op: Replicate, dispatch: Dispatch) -> Done:
    """Apply a batch if it starts at the local cursor. The outcome's value is the resulting cursor.

    The cursor may stop before the end of the batch. This happens when a realm has a new primary that had more or less
    of the old primary's changes than this region, so that a full resync is needed.
    """
    origin = region_rows.find_region(state, op.region)
    if origin is None or not origin.is_present or op.region == state.volume.region:
        raise NamespaceRefusal(errno.ENOENT)
    if region_rows.is_witness(state):
        return witness_log.keep(state, origin, op)
    if (origin.partially_resynced and not _only_merges(state, op)) or op.after != origin.applied or op.upto <= op.after:
        return Done(value=origin.applied)
    _check(state, op)
    effects, now = _BatchEffects(), state.time
    cursor, state.origin = op.upto, op.region
    merged: list[Shipped] = []  # consecutive active-active changes waiting to be merged
    for entry in op.entries:
        if entry.meant is not None:
            if merge.awaited(state, op.region, entry):
                cursor = LogIndex(entry.index - 1)
                break
            merged.append(entry)
            continue
        _merge(state, op.region, merged, dispatch, effects)
        state.time = entry.time
        if isinstance(entry.operation, PutRealm):
            if not primary_change.apply_realm_update(state, entry.index, entry.operation):
                cursor = entry.index
                break
        elif not _apply(state, op.region, entry, dispatch, effects):
            primary_change.tear(
                state, op.region, primary_change.seen(state) if _may_be_from_lost_realm(state, origin, entry) else ()
            )
            cursor = entry.index
            break
    _merge(state, op.region, merged, dispatch, effects)
    times = (entry.time for entry in op.entries if entry.time <= now + hybrid_clock.AHEAD_NS_MAX)
    state.volume.clock = max(state.volume.clock, *times, 0)
    state.time, state.origin = now, NO_REGION
    _advance_cursor(state, op.region, cursor, effects)
    return Done(tuple(effects.inodes.values()), tuple(effects.orphans), cursor)


def _only_merges(state: State, op: Replicate) -> bool:
    """Return whether a batch may accompany a full resync, because it has only active-active changes."""
    can_merge = merge.has_merging(state) and not merge.blocking_primaries(state)
    return can_merge and all(entry.meant is not None for entry in op.entries)


def _merge(state: State, origin: RegionId, entries: list[Shipped], dispatch: Dispatch, effects: _BatchEffects) -> None:
    """Merge the collected active-active changes and clear the list."""
    merged = merge.merge(state, origin, entries, dispatch)
    effects.inodes.update(merged.inodes)
    effects.orphans += merged.orphans
    effects.reached.update(merged.reached)
    entries.clear()


def _check(state: State, op: Replicate) -> None:
    """Validate the entire batch before any of it is applied."""
    if len(op.entries) > REPLICATED_MAX:
        raise NamespaceRefusal(errno.EINVAL)
    last, bucket = op.after, region_bucket(op.region)
    segments: set[SegmentId] = set()
    for entry in op.entries:
        operation = entry.operation
        if not last < entry.index <= op.upto:
            raise NamespaceRefusal(errno.EINVAL)
        last = entry.index
        if entry.meant is not None and hybrid_clock.is_ahead(state, entry.time):
            raise NamespaceRefusal(errno.ETIME, "the source region's clock is more than a minute ahead")
        if isinstance(operation, _CREATING) and inode_bucket(operation.number) != bucket:
            raise NamespaceRefusal(errno.EINVAL)
        if isinstance(operation, PutRealm) and operation.primary != op.region:
            raise NamespaceRefusal(errno.EINVAL)  # only a realm's primary may update it
        if isinstance(operation, StoreData) and operation.segment is not None:
            check_epoch(state, operation.segment)
            if operation.segment.id in segments or state.names_segment(operation.segment.id):
                raise NamespaceRefusal(errno.EEXIST)
            segments.add(operation.segment.id)


def _apply(state: State, origin: RegionId, entry: Shipped, dispatch: Dispatch, effects: _BatchEffects) -> bool:
    """Apply one command, and return whether it had the same result as on its primary."""
    operation = _permitted_part(state, origin, entry)
    if operation is None:
        return True
    if isinstance(operation, _CREATING) and state.find_inode(operation.number) is not None:
        return False
    try:
        done = dispatch(state, operation)
    except NamespaceRefusal:
        return _targets_orphan(state, operation)
    effects.inodes.update((inode.number, inode) for inode in done.inodes)
    effects.orphans += done.orphans
    for inode in done.inodes:
        effects.reached[inode.realm] = entry.index
    return True


def _may_be_from_lost_realm(state: State, origin: RegionRecord, entry: Shipped) -> bool:
    """Return whether a failed command may be a leftover from a realm that its region lost, not a divergence.

    A command does not name its realm, and an inode that is absent locally has none.
    """
    has_lost = any(realm.former == origin.id != realm.primary for realm in region_rows.realms(state).values())
    is_absent = None in map(state.find_inode, realms.touched(entry.operation))
    return is_absent and (has_lost or bool(origin.passed)) and all_apply_as(state, WITH_PARTIAL_RESYNCS)


def _targets_orphan(state: State, operation: Shippable) -> bool:
    """Return whether an operation changes an unlinked file, which exists only in regions where it is open."""
    if not isinstance(operation, SetAttributes | SetXattr | RemoveXattr | Allocate):
        return False
    inode = state.find_inode(operation.number)
    return inode is None or not region_rows.is_replicated(state, inode)


def _permitted_part(state: State, origin: RegionId, entry: Shipped) -> Shippable | None:
    """Return the part of a command that its region may apply, or None. A StoreData is filtered by file."""
    operation, is_primary = entry.operation, _is_primary(state, origin, entry.index)
    if isinstance(operation, StoreData):
        return replace(operation, files=tuple(file for file in operation.files if is_primary(file.number)))
    return operation if all(map(is_primary, realms.touched(operation))) else None


def _is_primary(state: State, origin: RegionId, index: LogIndex) -> Callable[[InodeNumber], bool]:
    """Return a predicate for the inodes that `origin` may change at `index` and that lack this change."""

    def may_change(number: InodeNumber) -> bool:
        realm = region_rows.realms(state).get(region_rows.realm_of(state, number))
        return realm is not None and realm.primary == origin and index > realm.reached

    return may_change


def _advance_cursor(state: State, region: RegionId, cursor: LogIndex, effects: _BatchEffects) -> None:
    """Advance the cursor."""
    for number, index in effects.reached.items():
        realm = region_rows.realms(state)[number]
        region_rows.put_realm(state, replace(realm, changed=state.index, reached=max(index, realm.reached)))
    origin = region_rows.find_region(state, region)
    if origin is not None:
        marks = _thinned((*origin.marks, (cursor, state.index)))
        region_rows.put_region(state, replace(origin, changed=state.index, applied=cursor, marks=marks))


def _thinned(marks: tuple[tuple[LogIndex, LogIndex], ...]) -> tuple[tuple[LogIndex, LogIndex], ...]:
    """Drop every other mark in the older half when there are too many."""
    if len(marks) <= _MARKS_MAX:
        return marks
    half = len(marks) // 2
    return (*marks[:half:2], *marks[half:])
