"""Stable cuts, which let a region copy active-active realms while other regions keep writing.

Rows carry no undo information, so a copy must not contain any change that a late change could precede (ADR 36). In a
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
from dwd.statemachine.cluster.version import WITH_TURNS, all_apply_as
from dwd.statemachine.geo import commutativity, history_reset, merge, outbox, primary_change, realms
from dwd.statemachine.schema import keys, merge_rows, records, region_rows
from dwd.statemachine.schema.commands import Transfer
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import RegionRecord
from dwd.statemachine.schema.region_commands import Confirm, DeferCopy, ScheduleCopy, StableCut
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_layered import LayeredStore

REMEMBERED_MAX: Final = 32_768  # wait: changes examined for one cut, in memory and within a few seconds
_FIRST_TURN: Final = 1


# ---- the primary ----


def cut(state: State, asker: RegionId) -> tuple[State, StableCut]:
    """Return a read-only view of a snapshot with its latest changes rolled back, and a description of the cut."""
    rows = state.store.range(*keys.table(b"L"), REMEMBERED_MAX + 1)
    changes = [_RetainedChange.of(key, raw) for key, raw in rows]
    is_possible = len(changes) <= REMEMBERED_MAX and not _is_ahead_of_cursors(state)
    count = _place(state, asker, changes) if is_possible else None
    if count is None:
        return state, StableCut(state.volume.clock, state.volume.changed, None)
    stamps, store = [one.stamp for one in changes[count:]], LayeredStore(state.store)
    before = State(store)
    before.index = state.volume.changed
    merge.take_back_all(before, stamps)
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


def _place(state: State, asker: RegionId, changes: Sequence[_RetainedChange]) -> int | None:
    """Return how many of `changes` the largest valid cut includes, or None if no cut is possible now.

    The cut includes only changes that are stable when `asker` is disregarded. It must include all that were final when
    changes were last pruned, because they may have conflicted with the pruned ones.
    """
    said = (merge_rows.heard(state, one.id).stamp for one in others(state))
    final = min((stamp for stamp in said if stamp.index), default=None)  # a silent region has only just joined
    least = sum(final is None or one.stamp <= final for one in changes)
    count = len(merge.settled(state, REMEMBERED_MAX, asker))
    for first, last in reversed(list(_conflicts(changes))):
        if first < count <= last:
            count = first
    return count if count >= least else None


def _conflicts(changes: Sequence[_RetainedChange]) -> Iterator[tuple[int, int]]:
    """Yield the positions of each pair of changes that may conflict, ordered by the later change.

    The result of the later change depends on the record of the earlier one, so no cut may separate them.
    """
    places: defaultdict[RegionId, list[int]] = defaultdict(list)
    latest: dict[InodeNumber, dict[RegionId, LogIndex]] = {}  # per inode: each region's last change that affected it
    for place, one in enumerate(changes):
        bearing = _joined(latest.get(number, {}) for number in commutativity.opposed(one.touched))
        for region, index in bearing.items():
            if index > (seen := one.seen.get(region, 0)):
                its = places[region]
                yield its[bisect_right(its, seen, key=lambda at: changes[at].stamp.index)], place
        places[one.stamp.region].append(place)
        bearing[one.stamp.region] = one.stamp.index
        latest |= {number: _joined((latest.get(number, {}), bearing)) for number in one.touched}


def _joined(vectors: Iterable[dict[RegionId, LogIndex]]) -> dict[RegionId, LogIndex]:
    return dict(sorted(pair for vector in vectors for pair in vector.items()))


def _is_ahead_of_cursors(state: State) -> bool:
    """Return whether a local primary realm is itself a copy and is ahead of the cursors."""
    ours = _merging_of(state, state.volume.region)
    return any(realm in ours and index > one.applied for one in others(state) for realm, index in one.merged)


def _changed(state: State, rows: Iterable[bytes]) -> Iterable[LogIndex]:
    """Yield the change indexes of those rows that a full resync selects by index (inodes and extents)."""
    for key in rows:
        if key[:1] in b"IE" and (raw := state.store.get(key)) is not None:
            yield (records.INODE if key[:1] == b"I" else records.EXTENT).decode(raw).changed


# ---- the copying region ----


def copy_anew(state: State, op: ScheduleCopy) -> Done:
    """Schedule a fresh copy of a region's active-active realms.

    Raises:
        NamespaceRefusal: ENOENT unless it is another region and the primary of an active-active realm.
    """
    if op.region not in {one.id for one in others(state)} or not _merging_of(state, op.region):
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
    is_home = any(region_rows.realms(state)[one].root for one in _merging_of(state, state.volume.region))
    return _FIRST_TURN + (state.volume.region if is_home else 0)


def says_word(state: State) -> bool:
    """Return whether to log a Confirm for a region that is waiting for a cut, even though nothing has changed.

    That region's primary may have skipped the last Confirm during a copy of its own. The waiting region may also have a
    cursor beyond the last local outbox row, left by an unfinished full resync, which no feed lets its primary reach. A
    region that is copying sends a pledge instead.
    """
    return merge.has_merging(state) and not (merge.copied_from(state) or region_rows.is_witness(state))


def is_behind(state: State, turns: Iterable[int]) -> bool:
    """Return whether any of `turns` comes before this region's turn."""
    return any(0 < one < turn(state) for one in turns)


def put_off(state: State, op: DeferCopy) -> Done:
    """Defer or resume the copy from a region.

    Raises:
        NamespaceRefusal: ENOENT unless it is another region that stores data.
    """
    if op.region not in {one.id for one in others(state)}:
        raise NamespaceRefusal(errno.ENOENT)
    if op.is_put_off:
        state.put(keys.put_off(op.region), merge_rows.PUT_OFF.encode(merge_rows.DeferredCopyRecord(state.index)))
    else:
        state.delete(keys.put_off(op.region))
    return Done()


def lacks_ours(state: State, opening: Transfer) -> bool:
    """Return whether a primary has yet to fetch local changes to its realms.

    Until it has, its rows must not replace the local ones. This is read from its snapshot, because a region that has to
    copy from this one sends no acknowledgments.
    """
    its = _merging_of(state, opening.region)
    rows = outbox.shipped(state, dict(opening.seen).get(state.volume.region, LogIndex(0)), 0, 1 << 62)
    changes = (row for _, row in rows if row.meant is not None and not isinstance(row.operation, Confirm))
    touched = ((row.realm, *(region_rows.realm_of(state, n) for n in realms.touched(row.operation))) for row in changes)
    return not all(map(its.isdisjoint, touched))


def stranded_at(state: State, home: RegionRecord) -> list[RegionRecord]:
    """Return the removed regions for which an active-active primary last reported more changes than are here.

    Only a copy can deliver those changes.
    """
    if home.torn or not _merging_of(state, home.id):
        return []
    its = dict(merge_rows.heard(state, home.id).seen)
    return [one for one in region_rows.regions(state) if not one.is_present and its.get(one.id, 0) > one.applied]


def is_enough(state: State, opening: Transfer) -> bool:
    """Return whether a cut includes every change that cannot be delivered again.

    These are the local changes, those already received, and those of removed regions.
    """
    if opening.cut is None or opening.cut.unsettled is None:
        return False
    gone = {one.id for one in region_rows.regions(state) if not one.is_present}
    if any(region == state.volume.region or region in gone for region, _ in opening.cut.unsettled):
        return False
    upto = dict(_settled(opening))
    return all(upto.get(one.id, 0) >= _had(state, one) for one in others(state))


def _had(state: State, region: RegionRecord) -> LogIndex:
    """Return a region's last change that will not be resent: it was merged, or skipped with an earlier cut."""
    passed = max((index for _, index in region.merged), default=LogIndex(0))
    return max(merge_rows.heard(state, region.id).newest, min(passed, region.applied))


def to_ask(state: State, opening: Transfer) -> VersionVector:
    """Return the regions that must confirm that their outbox is complete after an index, with that index.

    A region retains nothing for this one until it learns that this one exists.
    """
    upto = dict(_settled(opening))
    return tuple((one.id, upto.get(one.id, LogIndex(0))) for one in others(state) if not one.applied)


def _told(op: Transfer) -> VersionVector:
    return (*op.seen, (op.region, op.upto))


def _settled(op: Transfer) -> VersionVector:
    """Return, for each region, the index up to which the cut includes its changes."""
    unsettled = dict(() if op.cut is None else op.cut.unsettled or ())
    return tuple((one, LogIndex(unsettled[one] - 1) if one in unsettled else upto) for one, upto in _told(op))


def check(state: State, op: Transfer) -> None:
    """Validate the cut of a Transfer.

    Raises:
        NamespaceRefusal: EINVAL if the cut is inconsistent.
        NamespaceRefusal: ESTALE if the copy is deferred or no longer covers the realms to be copied.
        NamespaceRefusal: ETIME if the next local change would have to be stamped far ahead of the local clock.
    """
    if op.through and op.region in merge.copied_from(state) - merge.held_up_by(state):
        raise NamespaceRefusal(errno.ESTALE, "the copy is deferred: it may lack changes that have been skipped since")
    if op.cut is None:
        return
    told = dict(_told(op))
    is_within = all(0 < first <= told.get(region, 0) for region, first in op.cut.unsettled or ())
    if not (is_within and 0 <= op.cut.steady <= op.upto):
        raise NamespaceRefusal(errno.EINVAL, "the cut is outside the source region's replication position")
    if op.cut.clock > state.time + merge.AHEAD_NS_MAX:
        raise NamespaceRefusal(errno.ETIME, f"the source region's clock is {op.cut.clock - state.time} ns ahead")
    if op.through:
        ours = {realm for realm, home in to_be_copied(state) if home == op.region}
        is_all = ours <= {one.id for one in op.realms if one.home == op.region}
        if not (is_all and op.region in merge.copied_from(state)):
            raise NamespaceRefusal(errno.ESTALE, "the source region gained or lost an active-active directory")


def to_be_copied(state: State) -> set[tuple[RealmId, RegionId]]:
    """Return (realm, primary) for each active-active realm whose rows must be copied."""
    live = (one for one in region_rows.realms(state).values() if one.merges and one.root)
    return {(one.id, one.home) for one in live if region_rows.is_copied(state, one)}


def begin(state: State, op: Transfer, told: StableCut) -> None:
    """Start a copy: drop the change history of its realms, and pledge to order local changes after the cut."""
    history_reset.forget_realms(state, _merging_of(state, op.region))
    said = merge_rows.heard(state, state.volume.region)
    pledged = tuple((region, index) for region, index in _told(op) if region != state.volume.region)
    if said.stamp.time < told.clock or any(dict(said.seen).get(region, 0) < index for region, index in pledged):
        now, state.volume.clock = state.time, max(state.volume.clock, told.clock)
        merge.confirm(state, Confirm(), pledged)
        state.time = now


def end(state: State, op: Transfer, home: RegionRecord) -> None:
    """Finish a copy once all rows have arrived.

    The primary stays partially resynced if some of its own changes are outstanding; another full resync merges them.
    """
    copied, upto = _merging_of(state, op.region), dict(_settled(op))
    region_rows.put_region(state, replace(home, merging=True, basis=((op.region, op.upto),), copied=()))
    homes, had = {one.home for one in region_rows.realms(state).values()}, primary_change.seen(state)
    if all_apply_as(state, WITH_TURNS):  # any region may have become a primary without the source knowing yet
        homes |= {one.id for one in others(state)}
    for one in [one for one in region_rows.regions(state) if one.id != state.volume.region]:
        merged = dict(one.merged) | dict.fromkeys(copied, upto.get(one.id, LogIndex(0)))
        now = replace(one, changed=state.index, merged=tuple(sorted(merged.items())))
        now = replace(now, applied=_cursor(state, now, copied))
        if one.id == op.region and now.applied >= op.upto:
            now = replace(now, torn=False, basis=(), marks=((op.upto, state.index),))
        region_rows.put_region(state, now)
        if one.id != op.region and one.id in homes and now.applied > one.applied:
            primary_change.tear(state, one.id, had)  # these rows lacked its changes to its own realms


def _cursor(state: State, region: RegionRecord, copied: set[RealmId]) -> LogIndex:
    """Return the new cursor for a region: the index up to which every active-active realm has its changes.

    Later changes are delivered again, and each realm takes those that it lacks. A removed region sends nothing more and
    must not be waited for, so its cursor is the furthest index of any realm.
    """
    merged = dict(region.merged)
    every = [one.id for one in region_rows.realms(state).values() if one.merges and one.root]
    if not region.is_present:
        return max((merged[one] if one in copied else region.applied for one in every), default=region.applied)
    if merge.copied_from(state):
        return region.applied
    return max(region.applied, min((merged.get(one, LogIndex(0)) for one in every), default=LogIndex(0)))


def others(state: State) -> list[RegionRecord]:
    """Return all other regions that store data. A cut or a reconfiguration needs their acknowledgments."""
    return [one for one in region_rows.regions(state) if one.has_data and one.id != state.volume.region]


def _merging_of(state: State, home: RegionId) -> set[RealmId]:
    return {one.id for one in region_rows.realms(state).values() if one.merges and one.home == home}
