"""A region copies the rows of active-active realms while others write: it gets what is settled, and then changes.

Rules: rows do not say how to take a change back, so none may be in a copy that a late one could go before (ADR 36).
The home takes back, in a snapshot, all that is not settled and both sides of a conflict that is settled by half: that
is the *cut*. The changes behind it come from the outboxes of their regions. Who copies *pledges* that it has seen all
that the home had, so that things get settled, and makes no change until that is true. A copy moves no cursor back,
and none beyond what another realm needs.

Who copies merges nothing, so its own realms get no further, nor do the cuts that it gives. Therefore homes take turns:
while another region is before it, a home *puts its copy off*, merges all else, and passes by what the copy will bring.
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
from dwd.model.region import RealmId, RegionId, Seen, Stamp
from dwd.namespace import (
    entangling,
    forgetting,
    keys,
    merge_rows,
    merging,
    outbox,
    realms,
    records,
    region_rows,
    taking_over,
)
from dwd.namespace.commands import Transfer
from dwd.namespace.outcomes import Done
from dwd.namespace.records import RegionRecord
from dwd.namespace.region_commands import Confirm, CopyAnew, Cut, PutOffCopy
from dwd.namespace.sessions import WITH_TURNS, all_apply_as
from dwd.namespace.state import State
from dwd.namespace.store_layered import LayeredStore

REMEMBERED_MAX: Final = 32_768  # wait: changes that are looked at for one cut, in memory and within some seconds
_FIRST_TURN: Final = 1


# ---- the home ----


def cut(state: State, asker: RegionId) -> tuple[State, Cut]:
    """A snapshot without its last changes, and which those are. It is only to be read."""
    rows = state.store.range(*keys.table(b"L"), REMEMBERED_MAX + 1)
    changes = [_Remembered.of(key, raw) for key, raw in rows]
    is_possible = len(changes) <= REMEMBERED_MAX and not _is_ahead_of_cursors(state)
    count = _place(state, asker, changes) if is_possible else None
    if count is None:
        return state, Cut(state.volume.clock, state.volume.changed, None)
    stamps, store = [one.stamp for one in changes[count:]], LayeredStore(state.store)
    before = State(store)
    before.index = state.volume.changed
    merging.take_back_all(before, stamps)
    first = {stamp.region: stamp.index for stamp in reversed(stamps)}
    steady = min((LogIndex(index - 1) for index in _changed(state, store.hidden)), default=state.volume.changed)
    return before, Cut(state.volume.clock, steady, tuple(sorted(first.items())))


@attrs.frozen
class _Remembered:
    stamp: Stamp
    seen: dict[RegionId, LogIndex]  # of its own region: itself
    touched: tuple[InodeNumber, ...]

    @classmethod
    def of(cls, key: bytes, raw: bytes) -> "_Remembered":
        stamp, record = keys.stamp_of(key), merge_rows.CHANGE.decode(raw)
        return cls(stamp, dict(record.seen) | {stamp.region: stamp.index}, record.touched)


def _place(state: State, asker: RegionId, changes: Sequence[_Remembered]) -> int | None:
    """How many of them are in the cut, as many as can be; None: there is no place for one now.

    Not more than are settled but for who asks; and all that were final when the last ones were forgotten, for they
    may have been taken by surprise by those.
    """
    said = (merge_rows.heard(state, one.id).stamp for one in others(state))
    final = min((stamp for stamp in said if stamp.index), default=None)  # who has said nothing has just joined
    least = sum(final is None or one.stamp <= final for one in changes)
    count = len(merging.settled(state, REMEMBERED_MAX, asker))
    for first, last in reversed(list(_conflicts(changes))):
        if first < count <= last:
            count = first
    return count if count >= least else None


def _conflicts(changes: Sequence[_Remembered]) -> Iterator[tuple[int, int]]:
    """Places of two of which the later may have been taken by surprise by the earlier; in the order of the later.

    What it comes to then depends on what is remembered of the earlier, so no cut lies between them.
    """
    places: defaultdict[RegionId, list[int]] = defaultdict(list)
    latest: dict[InodeNumber, dict[RegionId, LogIndex]] = {}  # of each region, that has had a bearing on it
    for place, one in enumerate(changes):
        bearing = _joined(latest.get(number, {}) for number in entangling.opposed(one.touched))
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
    """Whether a realm of ours is a copy itself, and has more than the cursors say."""
    ours = _merging_of(state, state.volume.region)
    return any(realm in ours and index > one.applied for one in others(state) for realm, index in one.merged)


def _changed(state: State, rows: Iterable[bytes]) -> Iterable[LogIndex]:
    """When those of them were put that a whole sync sends by their indices."""
    for key in rows:
        if key[:1] in b"IE" and (raw := state.store.get(key)) is not None:
            yield (records.INODE if key[:1] == b"I" else records.EXTENT).decode(raw).changed


# ---- who copies ----


def copy_anew(state: State, op: CopyAnew) -> Done:
    """Raises NamespaceRefusal(ENOENT): that is no other region which is the home of an active-active realm."""
    if op.region not in {one.id for one in others(state)} or not _merging_of(state, op.region):
        raise NamespaceRefusal(errno.ENOENT)
    taking_over.copy_all(state, op.region)
    return Done()


def turn(state: State) -> int:
    """Of regions that have to copy, those with the lowest do, and the others merge on for them. 0: we have not.

    First are all that are the home of no such realm: nobody needs more of them than pledges, and one that has just
    joined has no changes to go on from.
    """
    if not merging.copied_from(state) or region_rows.is_witness(state):
        return 0
    is_home = any(region_rows.realms(state)[one].root for one in _merging_of(state, state.volume.region))
    return _FIRST_TURN + (state.volume.region if is_home else 0)


def says_word(state: State) -> bool:
    """Whether we are to Confirm for a region that waits for a cut, though nothing has changed; who copies pledges.

    Its home may have passed our last word by in a copy of its own. And it may have a cursor beyond our last row, of a
    whole sync that has not ended, where no feed takes its home.
    """
    return merging.has_merging(state) and not (merging.copied_from(state) or region_rows.is_witness(state))


def is_behind(state: State, turns: Iterable[int]) -> bool:
    """Whether one of these turns is before ours."""
    return any(0 < one < turn(state) for one in turns)


def put_off(state: State, op: PutOffCopy) -> Done:
    """Raises NamespaceRefusal(ENOENT): that is no other region with data."""
    if op.region not in {one.id for one in others(state)}:
        raise NamespaceRefusal(errno.ENOENT)
    if op.is_put_off:
        state.put(keys.put_off(op.region), merge_rows.PUT_OFF.encode(merge_rows.PutOffRecord(state.index)))
    else:
        state.delete(keys.put_off(op.region))
    return Done()


def lacks_ours(state: State, opening: Transfer) -> bool:
    """Whether a home has still to fetch what our users did in its realms: till then its rows must not replace ours.

    Its snapshot says so, for one that has to copy from us acknowledges nothing.
    """
    its = _merging_of(state, opening.region)
    rows = outbox.shipped(state, dict(opening.seen).get(state.volume.region, LogIndex(0)), 0, 1 << 62)
    changes = (row for _, row in rows if row.meant is not None and not isinstance(row.operation, Confirm))
    touched = ((row.realm, *(region_rows.realm_of(state, n) for n in realms.touched(row.operation))) for row in changes)
    return not all(map(its.isdisjoint, touched))


def stranded_at(state: State, home: RegionRecord) -> list[RegionRecord]:
    """Removed regions of which a home of active-active realms has more, by its last word: only a copy brings that."""
    if home.torn or not _merging_of(state, home.id):
        return []
    its = dict(merge_rows.heard(state, home.id).seen)
    return [one for one in region_rows.regions(state) if not one.is_present and its.get(one.id, 0) > one.applied]


def is_enough(state: State, opening: Transfer) -> bool:
    """Whether a cut has every change that cannot come again: ours, those that we have had, and those of the removed."""
    if opening.cut is None or opening.cut.unsettled is None:
        return False
    gone = {one.id for one in region_rows.regions(state) if not one.is_present}
    if any(region == state.volume.region or region in gone for region, _ in opening.cut.unsettled):
        return False
    upto = dict(_settled(opening))
    return all(upto.get(one.id, 0) >= _had(state, one) for one in others(state))


def _had(state: State, region: RegionRecord) -> LogIndex:
    """Its last change that will not come again: that was merged here, or passed by with an earlier cut."""
    passed = max((index for _, index in region.merged), default=LogIndex(0))
    return max(merge_rows.heard(state, region.id).newest, min(passed, region.applied))


def to_ask(state: State, opening: Transfer) -> Seen:
    """Who has to say that its outbox is whole behind an index: before a region knew of us, it kept nothing for us."""
    upto = dict(_settled(opening))
    return tuple((one.id, upto.get(one.id, LogIndex(0))) for one in others(state) if not one.applied)


def _told(op: Transfer) -> Seen:
    return (*op.seen, (op.region, op.upto))


def _settled(op: Transfer) -> Seen:
    """Of each region: up to where its changes are in the cut."""
    unsettled = dict(() if op.cut is None else op.cut.unsettled or ())
    return tuple((one, LogIndex(unsettled[one] - 1) if one in unsettled else upto) for one, upto in _told(op))


def check(state: State, op: Transfer) -> None:
    """Raises NamespaceRefusal: the cut cannot be so, or is not (any more) of the realms that are to be copied.

    ETIME: our next change would have to be stamped far ahead of our clock.
    """
    if op.through and op.region in merging.copied_from(state) - merging.held_up_by(state):
        raise NamespaceRefusal(errno.ESTALE, "the copy is put off: changes have been passed by that it may lack")
    if op.cut is None:
        return
    told = dict(_told(op))
    is_within = all(0 < first <= told.get(region, 0) for region, first in op.cut.unsettled or ())
    if not (is_within and 0 <= op.cut.steady <= op.upto):
        raise NamespaceRefusal(errno.EINVAL, "its cut is not within what it has")
    if op.cut.clock > state.time + merging.AHEAD_NS_MAX:
        raise NamespaceRefusal(errno.ETIME, f"its clock is {op.cut.clock - state.time} ns ahead")
    if op.through:
        ours = {realm for realm, home in to_be_copied(state) if home == op.region}
        is_all = ours <= {one.id for one in op.realms if one.home == op.region}
        if not (is_all and op.region in merging.copied_from(state)):
            raise NamespaceRefusal(errno.ESTALE, "an active-active directory has come to it or left it meanwhile")


def to_be_copied(state: State) -> set[tuple[RealmId, RegionId]]:
    """Active-active realms whose rows are to come, each with its home."""
    live = (one for one in region_rows.realms(state).values() if one.merges and one.root)
    return {(one.id, one.home) for one in live if region_rows.is_copied(state, one)}


def begin(state: State, op: Transfer, told: Cut) -> None:
    """What we remember of these realms goes with their rows; no change of ours will go before what the home has."""
    forgetting.forget_realms(state, _merging_of(state, op.region))
    said = merge_rows.heard(state, state.volume.region)
    pledged = tuple((region, index) for region, index in _told(op) if region != state.volume.region)
    if said.stamp.time < told.clock or any(dict(said.seen).get(region, 0) < index for region, index in pledged):
        now, state.volume.clock = state.time, max(state.volume.clock, told.clock)
        merging.confirm(state, Confirm(), pledged)
        state.time = now


def end(state: State, op: Transfer, home: RegionRecord) -> None:
    """All rows are here. The home stays torn if changes of its own are to come: another whole sync merges them."""
    copied, upto = _merging_of(state, op.region), dict(_settled(op))
    region_rows.put_region(state, replace(home, merging=True, basis=((op.region, op.upto),), copied=()))
    homes, had = {one.home for one in region_rows.realms(state).values()}, taking_over.seen(state)
    if all_apply_as(state, WITH_TURNS):  # any may have become one by a word that the copy's home has not taken in
        homes |= {one.id for one in others(state)}
    for one in [one for one in region_rows.regions(state) if one.id != state.volume.region]:
        merged = dict(one.merged) | dict.fromkeys(copied, upto.get(one.id, LogIndex(0)))
        now = replace(one, changed=state.index, merged=tuple(sorted(merged.items())))
        now = replace(now, applied=_cursor(state, now, copied))
        if one.id == op.region and now.applied >= op.upto:
            now = replace(now, torn=False, basis=(), marks=((op.upto, state.index),))
        region_rows.put_region(state, now)
        if one.id != op.region and one.id in homes and now.applied > one.applied:
            taking_over.tear(state, one.id, had)  # what it did at home meanwhile was not in these rows


def _cursor(state: State, region: RegionRecord, copied: set[RealmId]) -> LogIndex:
    """As far as every active-active realm has its changes: the rest comes, and each takes what it lacks.

    Nothing comes of a region that was removed, and nobody is to wait for it: as far as any realm has them.
    """
    merged = dict(region.merged)
    every = [one.id for one in region_rows.realms(state).values() if one.merges and one.root]
    if not region.is_present:
        return max((merged[one] if one in copied else region.applied for one in every), default=region.applied)
    if merging.copied_from(state):
        return region.applied
    return max(region.applied, min((merged.get(one, LogIndex(0)) for one in every), default=LogIndex(0)))


def others(state: State) -> list[RegionRecord]:
    """The regions whose words a cut needs, or an agreement: all others with data."""
    return [one for one in region_rows.regions(state) if one.has_data and one.id != state.volume.region]


def _merging_of(state: State, home: RegionId) -> set[RealmId]:
    return {one.id for one in region_rows.realms(state).values() if one.merges and one.home == home}
