"""Handling of primary changes, after which a region may have more or less of a realm than its new primary.

A new primary starts with what it had received from the old one, up to `forked`. A region with less gets the rest from
the new primary by a full resync, because the old one may be gone. A region with more, typically the old primary itself,
has divergent changes (`stray`), which a full resync replaces with the new primary's rows. A realm therefore never mixes
two histories.

Updates and changes from the claimed primary of a realm that does not exist locally are skipped, and this is recorded.
If the realm later turns out to exist, everything from that region is resynced.
"""

from collections.abc import Callable, Collection, Iterator

from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import ROOT_REALM, RealmId, RealmMode, RegionId, VersionVector, realm_maker
from dwd.statemachine.cluster.version import WITH_AWAITED_SYNCS, WITH_MIXTURES, all_apply_as
from dwd.statemachine.geo import outbox
from dwd.statemachine.geo.realms import goes_on, inhabitants, recorded, settle, with_settings
from dwd.statemachine.namespace.sessions import forget_undone
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import StoreData
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import PutRealm
from dwd.statemachine.schema.state import State

_LOOKED_AT_MAX = 4096  # outbox rows examined; if there are more, assume that some belong to the realm


def hear(state: State, index: LogIndex, op: PutRealm) -> bool:
    """Apply a realm update shipped by its primary. Return False if a full resync from that primary is now needed."""
    known = region_rows.realms(state).get(op.id)
    if known is None and op.epoch == 1:
        _begin(state, index, op)
    elif known is not None and (not known.root or (op.epoch, op.home) < (known.epoch, known.home)):
        pass  # dissolved or superseded
    elif known is not None and _goes_on(state, op, known):
        region_rows.put_realm(state, with_settings(state, op, known))
    elif _is_behind(state, op):
        tear(state, op.home, seen(state))
        return False
    elif known is not None:
        return _change(state, index, op, known, ((op.home, index),))
    _pass_by(state, op.home, op.id)
    return True


def _pass_by(state: State, home: RegionId, realm: RealmId) -> None:
    """Record that a region claims to be the primary of a realm that does not exist locally."""
    known, region = region_rows.realms(state).get(realm), region_rows.find_region(state, home)
    if (known is not None and known.root) or region is None or home == state.volume.region:
        return
    if realm not in region.passed and _are_all_new(state):
        region_rows.put_region(state, replace(region, changed=state.index, passed=(*region.passed, realm)))


def hear_at_last(state: State, origin: RegionId, index: LogIndex, told: tuple[PutRealm, ...]) -> None:
    """Apply the realm list that a region sends with a full resync. No earlier update is needed first."""
    merged = {one.id for one in region_rows.realms(state).values() if one.merges}
    if told and _dissolves_as_told(state):
        # the rest may have been dissolved for a primary that lost
        _hear_all(state, origin, index, tuple(op for op in told if op.root))
        _dissolve_unknown(state, origin, told)
    else:
        _hear_all(state, origin, index, told)
    for op in told:
        if op.home == origin:
            _pass_by(state, origin, op.id)
    for one in region_rows.realms(state).values():
        if one.merges and one.id not in merged:
            copy_all(state, one.home)  # its contents from when it became active-active are lacking here


def _dissolves_as_told(state: State) -> bool:
    """Return whether all nodes dissolve realms according to the new primary's list.

    An older node treats every realm that it learned of after diverging as divergent, and would write different rows.
    """
    return all_apply_as(state, WITH_AWAITED_SYNCS)


def _are_all_new(state: State) -> bool:
    """Return whether all nodes implement ADR 14, decision 10. An older node would write different rows."""
    return all_apply_as(state, WITH_MIXTURES)


def _dissolve_unknown(state: State, origin: RegionId, told: tuple[PutRealm, ...]) -> None:
    """Dissolve the nested realms that a new primary does not know.

    Only that primary can tell which they are, because this region may have learned of a realm long after its creation.
    """
    by_id = {op.id: op for op in told}

    def is_known(one: RealmRecord) -> bool:
        op = by_id.get(one.id)
        return realm_maker(one.id) == origin if op is None else bool(op.root)  # it may be newer than the snapshot

    for realm in list(region_rows.realms(state).values()):
        op = by_id.get(realm.id)
        is_its = op is not None and (op.epoch, op.home) == (realm.epoch, realm.home) and realm.home == origin
        if is_its and realm.root and realm.stray is not None:
            dissolve(state, realm, is_known)


def _hear_all(state: State, origin: RegionId, index: LogIndex, told: tuple[PutRealm, ...]) -> None:
    by_id, before = {op.id: op for op in told}, dict(region_rows.realms(state))
    for op in told:
        known = region_rows.realms(state).get(op.id)
        if known is None or not known.root:
            is_just_gone = known is not None and known.home != origin and op.id in before and before[op.id].root
            if op.root and not (is_just_gone and _are_all_new(state)) and not _is_stray(state, op, by_id):
                _learn(state, origin, index, op)
                _doubt_others(state, origin, op, told)
        elif op.home != state.volume.region and _goes_on(state, op, known):
            if op.epoch > known.epoch or op.home == origin:
                region_rows.put_realm(state, with_settings(state, op, known))
        elif op.home != state.volume.region and (op.epoch, op.home) > (known.epoch, known.home):
            if op.home == origin:
                _change(state, index, op, known, ((origin, index),))
                continue
            # The new primary's own update has not arrived, and the data from the old one is no longer kept current.
            had = seen(state)
            _change(state, LogIndex(0), op, known, had)
            tear(state, op.home, had)


def _is_stray(state: State, op: PutRealm, told: dict[RealmId, PutRealm]) -> bool:
    """Return whether a realm was created under a replaced primary. Otherwise the new one would have reported it."""
    above = told.get(op.above)
    for _ in told:
        known = None if above is None else region_rows.realms(state).get(above.id)
        if above is not None and known is not None and (known.root or not _are_all_new(state)):
            return (known.epoch, known.home) > (above.epoch, above.home)
        above = None if above is None else told.get(above.above)
    return True


def doubted(state: State) -> tuple[RealmId, ...]:
    """Return the realms that a new primary's full resync may still dissolve, which others must not adopt."""
    known = region_rows.realms(state)
    pairs = ((one, known[one.above].stray) for one in known.values() if one.id != ROOT_REALM and one.above in known)
    return tuple(one.id for one, stray in pairs if one.root and stray is not None and one.made > stray)


def believed(
    state: State, origin: RegionId, told: tuple[PutRealm, ...], doubts: Collection[RealmId]
) -> tuple[PutRealm, ...]:
    """Filter a region's realm list, omitting the realms it doubts that do not exist here, and those inside them.

    The region's own omitted realms are listed as dissolved, so that skipping their changes is recorded.
    """
    here = {one.id for one in region_rows.realms(state).values() if one.root}
    left_out, more = set[RealmId](), set(doubts) - here
    while more:
        left_out |= more
        more = {op.id for op in told if op.above in more} - here - left_out
    its_own = (replace(op, root=InodeNumber(0)) for op in told if op.id in left_out and op.home == origin)
    return (*(op for op in told if op.id not in left_out), *its_own)


def left_over(state: State, origin: RegionId, told: tuple[PutRealm, ...]) -> list[RealmId]:
    """Return the realms that this resync should dissolve but would not, because a node may run an older version."""
    if _dissolves_as_told(state):
        return []
    known, there = region_rows.realms(state), {op.id for op in told if op.root}
    its_own = {op.id for op in told if op.root and op.home == origin}
    parted = {one.id for one in known.values() if one.id in its_own and one.home == origin and one.stray is not None}
    unknown = (one for one in doubted(state) if one not in there and realm_maker(one) != origin)
    return [one for one in unknown if known[one].above in parted]


def given_up(state: State, told: tuple[PutRealm, ...]) -> list[PutRealm]:
    """Return the realms attributed to this region that it dissolved for a different new primary.

    That primary's rows may have replaced their contents, so this region cannot be their primary again. A region that
    still has them must take them over.
    """
    by_id = {op.id: op for op in told}

    def is_given_up(op: PutRealm) -> bool:
        known, above = region_rows.realms(state).get(op.id), by_id.get(op.above)
        if known is None or known.root or above is None or _is_stray(state, op, by_id):
            return False
        return (known.epoch, known.home) != (above.epoch, above.home)

    return [op for op in told if op.root and op.home == state.volume.region and is_given_up(op)]


def abandoned(state: State, origin: RegionId, told: tuple[PutRealm, ...]) -> list[RealmRecord]:
    """Return the realms that their primary `origin` has dissolved, so that its resync would skip their changes.

    Until the enclosing realm's primary reports whether it knows them, the local copies stay consistent and can be
    promoted. There is nothing to wait for if that primary is `origin` itself and has not been replaced. Nor is there
    for an active-active realm that is being copied: it is not consistent, and no update from that primary can overtake
    the copy.
    """
    known, gone = region_rows.realms(state), {op.id for op in told if not op.root}
    claims = (op for op in told if op.root and op.home == origin and op.id in known)
    its_own = {op.id for op in claims if (op.epoch, op.home) >= (known[op.id].epoch, known[op.id].home)}

    def is_open(realm: RealmRecord) -> bool:
        above = next((one for one in outwards(state, realm) if one.id not in gone), known[ROOT_REALM])
        return above.id not in its_own and not (realm.merges and region_rows.is_copied(state, realm))

    return [one for one in known.values() if one.root and one.home == origin and one.id in gone and is_open(one)]


def outwards(state: State, realm: RealmRecord) -> Iterator[RealmRecord]:
    """Yield the realms that enclose a realm, innermost first."""
    known = region_rows.realms(state)
    for _ in known:
        if realm.id == ROOT_REALM or realm.above not in known:
            return
        realm = known[realm.above]
        yield realm


def _learn(state: State, origin: RegionId, index: LogIndex, op: PutRealm) -> None:
    known = region_rows.realms(state)
    # If so, its changes may have been skipped because their region was not its primary here.
    was_refused = op.id in known or (op.above in known and known[op.above].stray is not None)
    root = state.find_inode(op.root)
    if root is not None:
        state.change(root, realm=op.id)
    reached = index if op.home == origin else LogIndex(0)
    region_rows.put_realm(state, replace(recorded(state, op), reached=reached))
    if op.home != state.volume.region and (op.home != origin or (was_refused and _dissolves_as_told(state))):
        tear(state, op.home, ())


def _doubt_others(state: State, origin: RegionId, op: PutRealm, told: tuple[PutRealm, ...]) -> None:
    """Schedule resyncs of related realms after a realm was learned out of order through a full resync."""
    if not _are_all_new(state):
        return
    known = region_rows.realms(state)
    for inner in (known[one.id] for one in told if one.above == op.id and one.id in known and known[one.id].root):
        region_rows.put_realm(state, replace(inner, changed=state.index, above=op.id))
    above = known.get(op.above)
    if above is not None and above.home not in {origin, state.volume.region}:
        tear(state, above.home, seen(state))  # in its local rows, the directory may be elsewhere or absent
    for one in [one for one in region_rows.regions(state) if op.id in one.passed]:
        rest = tuple(realm for realm in one.passed if realm != op.id)
        region_rows.put_region(state, replace(one, changed=state.index, passed=rest))
        tear(state, one.id, ())  # it may be a later primary than the one reported


def _is_behind(state: State, op: PutRealm) -> bool:
    """Return whether this region lacks changes from the former primary that the new primary had."""
    if op.former == state.volume.region:
        return False
    former = region_rows.find_region(state, op.former)
    return former is None or former.applied < op.forked


def _begin(state: State, index: LogIndex, op: PutRealm) -> None:
    """Create a realm if the sender is the primary of the enclosing realm. Otherwise the update is divergent."""
    root = state.find_inode(op.root)
    above = None if root is None else region_rows.realms(state).get(root.realm)
    if root is None or above is None or above.home != op.home or op.epoch != 1:
        return
    if above.id != op.above and _are_all_new(state):
        return  # the sender has dissolved the realm that it is the primary of here
    try:
        settle(state, inhabitants(state, root), op.id)
    except NamespaceRefusal:
        return  # the sender did not validate it
    region_rows.put_realm(state, replace(above, changed=state.index, reached=index))
    region_rows.put_realm(state, replace(recorded(state, op), reached=index))


def _change(state: State, index: LogIndex, op: PutRealm, known: RealmRecord, basis: VersionVector) -> bool:
    """Switch a realm to a new primary. Return False if a full resync is needed.

    `basis` is what this region certainly has of the new primary, provided that both followed the same former primary.
    """
    has_merged = known.merges and op.never_merged and _are_all_new(state)  # all merged changes are divergent
    if has_merged:
        known = region_rows.end_merging(state, known)
    parted, is_mixture = _parted(state, op, known, has_merged=has_merged), region_rows.is_copied(state, known)
    stray = parted if known.stray is None or parted is None else min(parted, known.stray)
    ours = _follows(state, op, known) and op.former == state.volume.region
    realm = replace(recorded(state, op), reached=index, made=known.made, stray=stray)
    realm = replace(realm, strays_are_ours=ours and not has_merged)
    if _are_all_new(state):
        realm = replace(realm, above=known.above)  # the new primary may not know a newer enclosing realm
    region_rows.put_realm(state, realm)
    _forget_copied(state, op.home)
    if known.merges and is_mixture:
        tear(state, op.home, ())
        copy_all(state, op.home)
        return False
    if stray is None:
        return True
    if ours:
        forget_undone(state, realm.id, stray)
    if ours or not _dissolves_as_told(state):
        dissolve(state, realm, lambda one: one.made <= stray)
    tear(state, op.home, basis if _follows(state, op, known) and not is_mixture else ())
    if op.mode is RealmMode.ACTIVE_ACTIVE and not known.merges and _are_all_new(state):
        copy_all(state, op.home)  # no merged change would remove the divergent ones
    return False


def _follows(state: State, op: PutRealm, known: RealmRecord) -> bool:
    """Return whether the new primary directly succeeds the known one, rather than another term of that region.

    Only elections skip epochs.
    """
    is_next = op.epoch == known.epoch + 1 or (op.epoch > known.epoch and bool(op.voters or known.voters))
    return known.home == op.former and (is_next or not _are_all_new(state))


def _goes_on(state: State, op: PutRealm, known: RealmRecord) -> bool:
    """Return whether an update continues the known history.

    Two forced promotions by the same region differ only in their epochs, and are separate histories.
    """
    is_another = op.former == op.home and op.epoch != known.epoch and not op.voters
    return goes_on(op, known) and not (is_another and _are_all_new(state))


def _forget_copied(state: State, home: RegionId) -> None:
    """Reset the progress of a region's resync, which did not cover the realm that it has just taken over."""
    known = region_rows.find_region(state, home)
    if known is not None and known.copied:
        region_rows.put_region(state, replace(known, changed=state.index, copied=()))


def dissolve(state: State, realm: RealmRecord, stays: Callable[[RealmRecord], bool]) -> None:
    """Dissolve the nested realms for which `stays` is false. The new primary treats them as part of its realm."""
    for one in list(region_rows.realms(state).values()):
        if one.above != realm.id or one.id == realm.id or not one.root:
            continue
        if stays(one):
            region_rows.put_realm(state, replace(one, changed=state.index, above=whole(state, realm)))
            continue
        gone = replace(realm, id=one.id, root=InodeNumber(0), closed=True, above=realm.id, made=one.made)
        region_rows.put_realm(state, gone)
        _pass_by(state, one.home, one.id)
        dissolve(state, gone, stays)


def whole(state: State, realm: RealmRecord) -> RealmId:
    """Return the realm itself or, if it was dissolved, the nearest enclosing realm that was not."""
    known = region_rows.realms(state)
    for _ in known:
        if realm.root:
            return realm.id
        realm = known.get(realm.above, known[ROOT_REALM])
    return ROOT_REALM


def _parted(state: State, op: PutRealm, known: RealmRecord, *, has_merged: bool) -> LogIndex | None:
    """Return the local log index after which a realm diverges from its new primary, or None if it does not."""
    me, forked = state.volume.region, op.forked
    if known.merges:
        return None  # active-active changes are merged whatever their origin
    if _follows(state, op, known) and op.former == me:
        return forked if has_merged or _changed_since(state, op.id, forked) else None
    former = region_rows.find_region(state, op.former)
    if not _follows(state, op, known):
        forked = min(forked, known.forked) if known.former == op.former else LogIndex(0)
    elif known.reached <= forked and not has_merged and not (former is not None and former.torn):
        return None
    return forked if op.former == me or former is None else region_rows.moment(former, forked)


def _changed_since(state: State, realm: RealmId, index: LogIndex) -> bool:
    """Return whether this region, as primary, changed a realm after `index`."""
    if index < state.volume.outbox_after:
        return True
    rows = list(outbox.shipped(state, index, _LOOKED_AT_MAX, state.volume.outbox_bytes + 1))
    return len(rows) == _LOOKED_AT_MAX or any(_is_change(state, row, realm) for _, row in rows)


def _is_change(state: State, row: outbox.OutboxRecord, realm: RealmId) -> bool:
    """Return whether an outbox row changes a realm's contents. Creating a nested realm does; settings do not."""
    if isinstance(row.operation, PutRealm):
        return row.operation.id != realm == row.operation.above
    if row.realm != realm and isinstance(row.operation, StoreData):  # a row names the realm of only one file
        is_in_it = any(region_rows.realm_of(state, file.number) == realm for file in row.operation.files)
        return is_in_it and _are_all_new(state)
    return row.realm == realm


def tear(state: State, region: RegionId, basis: VersionVector) -> None:
    """Mark a region as needing a full resync. `basis` is what is certainly present locally; empty means nothing."""
    known = region_rows.find_region(state, region)
    if known is not None and not (known.torn and basis):
        merging = known.merging or not known.torn
        torn = replace(known, changed=state.index, torn=True, basis=basis, copied=(), merging=merging)
        region_rows.put_region(state, torn)


def copy_all(state: State, region: RegionId) -> None:
    """Schedule a full resync from a region that also copies its active-active realms, as merging cannot fix them."""
    tear(state, region, seen(state))
    known = region_rows.find_region(state, region)
    if known is not None and known.merging:
        region_rows.put_region(state, replace(known, changed=state.index, basis=(), copied=(), merging=False))


def seen(state: State) -> VersionVector:
    """Return the local version vector: the cursor in every other region's outbox."""
    return tuple((region.id, region.applied) for region in region_rows.regions(state) if region.applied)
