"""Stable cuts, which let a region copy active-active realms while other regions keep writing.

Rows carry no undo information, so a copy must not contain any change that a late change could precede (ADR 16). In a
snapshot, the primary rolls back every change that is not causally stable, and both sides of any conflict that is only
half stable. The result is the *cut*. Later changes arrive from the outboxes of their regions. The copying region
*pledges* that it has seen everything the primary had, so that changes can become stable, and makes no changes of its
own until that is true. A copy never moves a cursor backward, or beyond what another realm needs.

A copying region merges nothing, so neither its own realms nor the cuts it serves advance. Primaries therefore take
turns: while another region is ahead in the queue, a primary *defers* its copy, merges everything else, and skips the
changes that the copy will deliver.
"""

import errno
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import attrs
from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import RealmId, RegionId, Stamp, VersionVector
from dwd.statemachine.cluster.version import WITH_DEFERRED_COPIES, all_apply_as
from dwd.statemachine.geo import commutativity, history_reset, hybrid_clock, merge, outbox, primary_change, realms
from dwd.statemachine.schema import keys, merge_rows, region_rows
from dwd.statemachine.schema.commands import Transfer
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import RegionRecord
from dwd.statemachine.schema.region_commands import Confirm, DeferCopy, ScheduleCopy, StableCut
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_layered import LayeredStore

REMEMBERED_MAX: Final = 32_768  # wait: changes examined for one cut, in memory and within a few seconds
_FIRST_TURN: Final = 1


# ---- the primary ----


def cut(state: State, requester: RegionId) -> tuple[State, StableCut]:
    """Return a read-only view of a snapshot with its latest changes rolled back, and a description of the cut."""
    rows = state.store.range(*keys.table(b"L"), REMEMBERED_MAX + 1)
    changes = [_RetainedChange.of(key, raw) for key, raw in rows]
    is_possible = len(changes) <= REMEMBERED_MAX and not _is_ahead_of_cursors(state)
    count = _cut_size(state, requester, changes) if is_possible else None
    if count is None:
        return state, StableCut(state.volume.clock, state.volume.changed, None)
    stamps, store = [change.stamp for change in changes[count:]], LayeredStore(state.store)
    before = State(store)
    before.index = state.volume.changed
    merge.roll_back_latest(before, stamps)
    first = {stamp.region: stamp.index for stamp in reversed(stamps)}
    steady = min((LogIndex(index - 1) for index in _changed(state, store.hidden)), default=state.volume.changed)
    return before, StableCut(state.volume.clock, steady, tuple(sorted(first.items())))


@attrs.frozen
class _RetainedChange:
    stamp: Stamp
    seen: dict[RegionId, LogIndex]  # for its own region: its own index
    touched: tuple[InodeNumber, ...]

    @classmethod
    def of(cls, key: bytes, raw: bytes) -> "_RetainedChange":
        stamp, record = keys.stamp_of(key), merge_rows.CHANGE.decode(raw)
        return cls(stamp, dict(record.seen) | {stamp.region: stamp.index}, record.touched)


def _cut_size(state: State, requester: RegionId, changes: Sequence[_RetainedChange]) -> int | None:
    """Return how many of `changes` the largest valid cut includes, or None if no cut is possible now.

    The cut includes only changes that are stable when `requester` is disregarded. It must include all that were final
    when changes were last pruned, because they may have conflicted with the pruned ones.
    """
    reported = (merge_rows.peer_position(state, region.id).stamp for region in others(state))
    final = min((stamp for stamp in reported if stamp.index), default=None)  # a silent region has only just joined
    least = sum(final is None or change.stamp <= final for change in changes)
    count = len(merge.stable_changes(state, REMEMBERED_MAX, requester))
    for first, last in reversed(list(_conflicts(changes))):
        if first < count <= last:
            count = first
    return count if count >= least else None


def _conflicts(changes: Sequence[_RetainedChange]) -> Iterator[tuple[int, int]]:
    """Yield the positions of each pair of changes that may conflict, ordered by the later change.

    The result of the later change depends on the record of the earlier one, so no cut may separate them.
    """
    positions: defaultdict[RegionId, list[int]] = defaultdict(list)
    latest: dict[InodeNumber, dict[RegionId, LogIndex]] = {}  # per inode: each region's last change that affected it
    for position, change in enumerate(changes):
        dependencies = _merge_vectors(latest.get(number, {}) for number in commutativity.opposed(change.touched))
        for region, index in dependencies.items():
            if index > (seen := change.seen.get(region, 0)):
                region_positions = positions[region]
                yield (
                    region_positions[bisect_right(region_positions, seen, key=lambda at: changes[at].stamp.index)],
                    position,
                )
        positions[change.stamp.region].append(position)
        dependencies[change.stamp.region] = change.stamp.index
        latest |= {number: _merge_vectors((latest.get(number, {}), dependencies)) for number in change.touched}


def _merge_vectors(vectors: Iterable[dict[RegionId, LogIndex]]) -> dict[RegionId, LogIndex]:
    return dict(sorted(pair for vector in vectors for pair in vector.items()))


def _is_ahead_of_cursors(state: State) -> bool:
    """Return whether a local primary realm is itself a copy and is ahead of the cursors."""
    realms_to_copy = _active_active_realms(state, state.volume.region)
    return any(
        realm in realms_to_copy and index > region.applied for region in others(state) for realm, index in region.merged
    )


def _changed(state: State, rows: Iterable[bytes]) -> Iterable[LogIndex]:
    """Yield the change indexes of those rows that a full resync selects by index (inodes and extents)."""
    for key in rows:
        number = InodeNumber(keys.number_of(key))
        if key[:1] == b"I" and (inode := state.find_inode(number)) is not None:
            yield inode.changed
        elif key[:1] == b"E" and (extent := state.find_extent(number, keys.extent_offset(key))) is not None:
            yield extent.changed


# ---- the copying region ----


def copy_again(state: State, op: ScheduleCopy) -> Done:
    """Schedule a fresh copy of a region's active-active realms.

    Raises:
        NamespaceRefusal: ENOENT unless it is another region and the primary of an active-active realm.
    """
    if op.region not in {region.id for region in others(state)} or not _active_active_realms(state, op.region):
        raise NamespaceRefusal(errno.ENOENT)
    primary_change.copy_all(state, op.region)
    return Done()


def turn(state: State) -> int:
    """Return this region's turn to copy, or 0 if it has nothing to copy.

    The regions with the lowest turn copy while the others keep merging. Regions that are not the primary of any
    active-active realm go first: others need only their pledges, and a region that has just joined has no changes to
    continue from.
    """
    if not merge.copied_from(state) or region_rows.is_witness(state):
        return 0
    is_primary = any(
        region_rows.realms(state)[realm].root for realm in _active_active_realms(state, state.volume.region)
    )
    return _FIRST_TURN + (state.volume.region if is_primary else 0)


def should_confirm(state: State) -> bool:
    """Return whether to log a Confirm for a region that is waiting for a cut, even though nothing has changed.

    That region's primary may have skipped the last Confirm during a copy of its own. The waiting region may also have a
    cursor beyond the last local outbox row, left by an unfinished full resync, which no feed lets its primary reach. A
    region that is copying sends a pledge instead.
    """
    return merge.has_merging(state) and not (merge.copied_from(state) or region_rows.is_witness(state))


def is_behind(state: State, turns: Iterable[int]) -> bool:
    """Return whether any of `turns` comes before this region's turn."""
    return any(0 < other < turn(state) for other in turns)


def defer_copy(state: State, op: DeferCopy) -> Done:
    """Defer or resume the copy from a region.

    Raises:
        NamespaceRefusal: ENOENT unless it is another region that stores data.
    """
    if op.region not in {region.id for region in others(state)}:
        raise NamespaceRefusal(errno.ENOENT)
    if op.is_deferred:
        state.put(keys.defer_copy(op.region), merge_rows.PUT_OFF.encode(merge_rows.DeferredCopyRecord(state.index)))
    else:
        state.delete(keys.defer_copy(op.region))
    return Done()


def lacks_local_changes(state: State, opening: Transfer) -> bool:
    """Return whether a primary has yet to fetch local changes to its realms.

    Until it has, its rows must not replace the local ones. This is read from its snapshot, because a region that has to
    copy from this one sends no acknowledgments.
    """
    primary_realms = _active_active_realms(state, opening.region)
    rows = outbox.shipped(state, dict(opening.seen).get(state.volume.region, LogIndex(0)), 0, 1 << 62)
    changes = (row for _, row in rows if row.meant is not None and not isinstance(row.operation, Confirm))
    touched = ((row.realm, *(region_rows.realm_of(state, n) for n in realms.touched(row.operation))) for row in changes)
    return not all(map(primary_realms.isdisjoint, touched))


def stranded_at(state: State, primary: RegionRecord) -> list[RegionRecord]:
    """Return the removed regions for which an active-active primary last reported more changes than are here.

    Only a copy can deliver those changes.
    """
    if primary.partially_resynced or not _active_active_realms(state, primary.id):
        return []
    reported = dict(merge_rows.peer_position(state, primary.id).seen)
    return [
        region
        for region in region_rows.regions(state)
        if not region.is_present and reported.get(region.id, 0) > region.applied
    ]


def is_enough(state: State, opening: Transfer) -> bool:
    """Return whether a cut includes every change that cannot be delivered again.

    These are the local changes, those already received, and those of removed regions.
    """
    if opening.cut is None or opening.cut.unsettled is None:
        return False
    removed = {region.id for region in region_rows.regions(state) if not region.is_present}
    if any(region == state.volume.region or region in removed for region, _ in opening.cut.unsettled):
        return False
    upto = dict(_cut_position(opening))
    return all(upto.get(region.id, 0) >= _last_consumed(state, region) for region in others(state))


def _last_consumed(state: State, region: RegionRecord) -> LogIndex:
    """Return a region's last change that will not be resent: it was merged, or skipped with an earlier cut."""
    passed = max((index for _, index in region.merged), default=LogIndex(0))
    return max(merge_rows.peer_position(state, region.id).newest, min(passed, region.applied))


def regions_to_verify(state: State, opening: Transfer) -> VersionVector:
    """Return the regions that must confirm that their outbox is complete after an index, with that index.

    A region retains nothing for this one until it learns that this one exists.
    """
    upto = dict(_cut_position(opening))
    return tuple((region.id, upto.get(region.id, LogIndex(0))) for region in others(state) if not region.applied)


def _source_position(op: Transfer) -> VersionVector:
    return (*op.seen, (op.region, op.upto))


def _cut_position(op: Transfer) -> VersionVector:
    """Return, for each region, the index up to which the cut includes its changes."""
    unsettled = dict(() if op.cut is None else op.cut.unsettled or ())
    return tuple(
        (region, LogIndex(unsettled[region] - 1) if region in unsettled else upto)
        for region, upto in _source_position(op)
    )


def check(state: State, op: Transfer) -> None:
    """Validate the cut of a Transfer.

    Raises:
        NamespaceRefusal: EINVAL if the cut is inconsistent.
        NamespaceRefusal: ESTALE if the copy is deferred or no longer covers the realms to be copied.
        NamespaceRefusal: ETIME if the next local change would have to be stamped far ahead of the local clock.
    """
    if op.through and op.region in merge.copied_from(state) - merge.blocking_primaries(state):
        raise NamespaceRefusal(errno.ESTALE, "the copy is deferred: it may lack changes that have been skipped since")
    if op.cut is None:
        return
    source_position = dict(_source_position(op))
    is_within = all(0 < first <= source_position.get(region, 0) for region, first in op.cut.unsettled or ())
    if not (is_within and 0 <= op.cut.steady <= op.upto):
        raise NamespaceRefusal(errno.EINVAL, "the cut is outside the source region's replication position")
    if hybrid_clock.is_ahead(state, op.cut.clock):
        raise NamespaceRefusal(errno.ETIME, "the source region's clock is more than a minute ahead")
    if op.through:
        realms_to_copy = {realm for realm, primary in to_be_copied(state) if primary == op.region}
        is_all = realms_to_copy <= {realm.id for realm in op.realms if realm.primary == op.region}
        if not (is_all and op.region in merge.copied_from(state)):
            raise NamespaceRefusal(errno.ESTALE, "the source region gained or lost an active-active directory")


def to_be_copied(state: State) -> set[tuple[RealmId, RegionId]]:
    """Return (realm, primary) for each active-active realm whose rows must be copied."""
    live = (realm for realm in region_rows.realms(state).values() if realm.merges and realm.root)
    return {(realm.id, realm.primary) for realm in live if region_rows.is_copied(state, realm)}


def begin(state: State, op: Transfer, stable_cut: StableCut) -> None:
    """Start a copy: drop the change history of its realms, and pledge to order local changes after the cut."""
    history_reset.forget_realms(state, _active_active_realms(state, op.region))
    reported = merge_rows.peer_position(state, state.volume.region)
    pledged = tuple((region, index) for region, index in _source_position(op) if region != state.volume.region)
    if reported.stamp.time < stable_cut.clock or any(
        dict(reported.seen).get(region, 0) < index for region, index in pledged
    ):
        now, state.volume.clock = state.time, max(state.volume.clock, stable_cut.clock)
        merge.confirm(state, Confirm(), pledged)
        state.time = now


def end(state: State, op: Transfer, primary: RegionRecord) -> None:
    """Finish a copy once all rows have arrived.

    The primary stays partially resynced if some of its own changes are outstanding; another full resync merges them.
    """
    copied, upto = _active_active_realms(state, op.region), dict(_cut_position(op))
    region_rows.put_region(state, replace(primary, merging=True, basis=((op.region, op.upto),), copied=()))
    primaries, local_position = (
        {realm.primary for realm in region_rows.realms(state).values()},
        primary_change.seen(state),
    )
    if all_apply_as(state, WITH_DEFERRED_COPIES):  # any region may have become a primary without the source knowing yet
        primaries |= {region.id for region in others(state)}
    for region in [region for region in region_rows.regions(state) if region.id != state.volume.region]:
        merged = dict(region.merged) | dict.fromkeys(copied, upto.get(region.id, LogIndex(0)))
        updated = replace(region, changed=state.index, merged=tuple(sorted(merged.items())))
        updated = replace(updated, applied=_cursor(state, updated, copied))
        if region.id == op.region and updated.applied >= op.upto:
            updated = replace(updated, partially_resynced=False, basis=(), marks=((op.upto, state.index),))
        region_rows.put_region(state, updated)
        if region.id != op.region and region.id in primaries and updated.applied > region.applied:
            primary_change.tear(state, region.id, local_position)  # these rows lacked its changes to its own realms


def _cursor(state: State, region: RegionRecord, copied: set[RealmId]) -> LogIndex:
    """Return the new cursor for a region: the index up to which every active-active realm has its changes.

    Later changes are delivered again, and each realm takes those that it lacks. A removed region sends nothing more and
    must not be waited for, so its cursor is the furthest index of any realm.
    """
    merged = dict(region.merged)
    live_realms = [realm.id for realm in region_rows.realms(state).values() if realm.merges and realm.root]
    if not region.is_present:
        return max(
            (merged[realm] if realm in copied else region.applied for realm in live_realms), default=region.applied
        )
    if merge.copied_from(state):
        return region.applied
    return max(region.applied, min((merged.get(realm, LogIndex(0)) for realm in live_realms), default=LogIndex(0)))


def others(state: State) -> list[RegionRecord]:
    """Return all other regions that store data. A cut or a reconfiguration needs their acknowledgments."""
    return [region for region in region_rows.regions(state) if region.has_data and region.id != state.volume.region]


def _active_active_realms(state: State, primary: RegionId) -> set[RealmId]:
    return {realm.id for realm in region_rows.realms(state).values() if realm.merges and realm.primary == primary}
