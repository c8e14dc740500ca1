"""Merging of active-active changes, so that all regions converge regardless of the order of delivery.

Changes are totally ordered by their stamps, and the local state is the result of applying them in that order. When a
change arrives late, the changes after it are rolled back, newest first, and reapplied after it. Kleppmann et al.
describe this for moves in "A highly-available move operation for replicated trees"; here it applies to every operation,
so only dwd.statemachine.geo.resolution needs to know what a change means. Changes that commute with the late one stay
in place (dwd.statemachine.geo.commutativity).

A change is retained until it is causally stable: no region can still send anything that precedes it, and every region
has seen it. Time alone never makes a change stable. An offline region causes everything that it has not seen to be
retained until it returns or is removed.
"""

import errno
from collections import Counter
from collections.abc import Sequence
from itertools import takewhile
from typing import Final

import attrs
import msgspec
from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber, LogIndex, SegmentId
from dwd.model.inode import Inode
from dwd.model.region import NO_REGION, REGIONS_MAX, ROOT_REALM, RealmId, RegionId, Stamp, VersionVector
from dwd.statemachine.cluster.version import WITH_CUTS, WITH_PARTIAL_RESYNCS, all_apply_as
from dwd.statemachine.geo import commutativity, hybrid_clock, outbox, primary_change
from dwd.statemachine.geo.admission import Admission
from dwd.statemachine.geo.change_effects import Dispatch
from dwd.statemachine.geo.changes import Change, meant, pieces_of, source_of, stripped
from dwd.statemachine.geo.resolution import ChangeResolver
from dwd.statemachine.namespace import files, policies
from dwd.statemachine.schema import keys, merge_rows, records, region_rows
from dwd.statemachine.schema.commands import FileData, MakeNode, Shippable, Shipped, StoreData
from dwd.statemachine.schema.merge_rows import ChangeRecord, PeerPositionRecord, change_at
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.region_commands import Confirm
from dwd.statemachine.schema.snapshot_table import SnapshotTable
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.undo import FILE_TABLES, Undo

_PRUNE_BATCH: Final = 1024  # changes pruned per command, to bound its run time
_SCAN_ROWS_MAX: Final = 4096  # unstable changes examined
_LAST: Final = Stamp((1 << 63) - 1, RegionId(REGIONS_MAX), LogIndex((1 << 63) - 1))


def has_merging(state: State) -> bool:
    """Return whether any realm is or was active-active."""
    return any(realm.merges for realm in region_rows.realms(state).values())


def merging_realms(state: State) -> tuple[RealmId, ...]:
    """Return all realms that are or were active-active, whatever their primary.

    The property is permanent, except for region_rows.end_merging().
    """
    return tuple(sorted(realm.id for realm in region_rows.realms(state).values() if realm.merges))


def merges(state: State, number: RealmId) -> bool:
    """Return whether a realm is or was active-active."""
    realm = region_rows.realms(state).get(number)
    return realm is not None and realm.merges


def merging_files(state: State, op: StoreData) -> list[InodeNumber]:
    """Return the files of a write that are in realms that are or were active-active."""
    return [file.number for file in op.files if merges(state, region_rows.realm_of(state, file.number))]


def with_current_numbers(state: State, operation: Shippable) -> Shippable:
    """Return the operation with current directory numbers. A mount may still use a number from before a merge."""
    fields = ("parent", "new_parent") if isinstance(operation, MakeNode) else ("parent", "new_parent", "number")
    original = {field: number for field in fields if (number := getattr(operation, field, None))}
    current = {field: merge_rows.directory_of(state, number) for field, number in original.items()}
    return operation if current == original else replace(operation, **current)


def copied_from(state: State) -> set[RegionId]:
    """Return the primaries from which a full resync must copy active-active realms."""
    return {
        realm.primary
        for realm in region_rows.realms(state).values()
        if realm.merges and region_rows.is_copied(state, realm)
    }


def blocking_primaries(state: State) -> set[RegionId]:
    """Return the primaries whose pending copy blocks all merging: a change skipped meanwhile might be in no cut."""
    return {primary for primary in copied_from(state) if not merge_rows.is_deferred(state, primary)}


def awaited(state: State, origin: RegionId, entry: Shipped) -> set[RegionId]:
    """Return the regions whose changes must arrive before `entry`, and every entry after it, can be applied."""
    if entry.meant is None:
        return set()
    have = dict(primary_change.seen(state))
    lacking = {region for region, index in entry.seen if have.get(region, 0) < index}
    if lacking and isinstance(entry.operation, Confirm) and all_apply_as(state, WITH_CUTS):
        lacking.clear()  # a Confirm changes nothing and may refer to changes that never arrive (see `stable_cut`)
    if lacking and copied_from(state):  # only a copy brings a removed region's changes, and it may wait for this entry
        lacking -= {region.id for region in region_rows.regions(state) if not region.is_present}
    return blocking_primaries(state) or lacking - {origin, state.volume.region}


def change(state: State, operation: Shippable, realm: RealmId, dispatch: Dispatch, *, passable: bool = False) -> Done:
    """Apply a local user's change and append it to the outbox.

    The change has seen everything in the local state, so it is ordered after all of it.

    Raises:
        NamespaceRefusal: the operation is refused, or the outbox is full (ENOSPC).
    """
    if outbox.is_full(state):
        raise NamespaceRefusal(errno.ENOSPC)
    state.time = hybrid_clock.current_time(state)
    stamp = Stamp(state.volume.clock, state.volume.region, state.index)
    change = Change(stamp, operation, primary_change.seen(state), meant(state, operation), source_of(operation))
    freed: Counter[SegmentId] = Counter()
    writes = state.writes
    state.undo = Undo(freed)
    resolver = ChangeResolver(state, change, dispatch)
    try:
        done = resolver.apply_unchanged()
        if state.writes == writes or not done.inodes:
            return done  # no user-visible change
        _record_for_rollback(state, change, resolver, state.undo)
    finally:
        state.undo = None
    files.apply_freed_bytes(state, freed)
    outbox.append(state, operation, realm, change.seen, change.meant, passable=passable)
    return done


@attrs.define(eq=False)
class MergeResult:
    """The result of merging changes from another region."""

    inodes: dict[InodeNumber, Inode] = attrs.field(factory=dict)
    orphans: list[InodeNumber] = attrs.field(factory=list)
    reached: dict[RealmId, LogIndex] = attrs.field(factory=dict)  # per single-primary realm: its last change


def merge(state: State, origin: RegionId, entries: Sequence[Shipped], dispatch: Dispatch) -> MergeResult:
    """Insert the admissible changes from another region at their positions in the total order."""
    merged, freed = MergeResult(), Counter[SegmentId]()
    if not entries:
        return merged
    admitted, known = entries, region_rows.find_region(state, origin)
    if known is not None and all_apply_as(state, WITH_PARTIAL_RESYNCS):  # an older node applies all
        admission = Admission(state, known)
        admitted, merged.reached = admission.admitted(entries), admission.reached
        _reap_stale_orphans(state, admitted)
    incoming = [_as_change(origin, entry) for entry in admitted if not isinstance(entry.operation, Confirm)]
    if incoming:
        _insert_in_order(state, incoming, merged, freed, dispatch)
    state.volume.clock = max(state.volume.clock, entries[-1].time + 1)
    _record_position(state, origin, entries)
    return merged


def _reap_stale_orphans(state: State, entries: Sequence[Shipped]) -> None:
    """Reap orphans that are about to be created again. They are left over from a copy that did not include them."""
    made = (entry.operation.number for entry in entries if isinstance(entry.operation, MakeNode))
    left = tuple(filter(state.is_orphan, made))
    while left and files.delete_orphans(state, left).value:
        pass  # each round removes some of their rows


def _as_change(origin: RegionId, entry: Shipped) -> Change:
    return Change(Stamp(entry.time, origin, entry.index), entry.operation, entry.seen, entry.meant or ())


def _insert_in_order(
    state: State, incoming: list[Change], merged: MergeResult, freed: Counter[SegmentId], dispatch: Dispatch
) -> None:
    """Roll back the later changes that overlap the new ones, then apply all of them in order.

    Some overlaps appear only when the changes are applied. The procedure then repeats with those changes rolled back
    too. Each round adds at least one retained change, which bounds the number of rounds.
    """
    before_rollback: dict[InodeNumber, Inode] = {}
    waiting = {change.stamp: change for change in incoming}
    first, numbers = (
        incoming[0].stamp,
        {number for change in incoming for number in commutativity.predicted_touches(state, change)},
    )
    while True:
        for stamp in sorted(commutativity.non_commuting(state, first, numbers), reverse=True):
            waiting[stamp] = _roll_back(state, stamp, freed, before_rollback)
        for stamp in sorted(waiting):
            numbers.update(_reapply(state, waiting[stamp], merged, freed, dispatch))
        if commutativity.non_commuting(state, first, numbers) <= waiting.keys():
            break
        for stamp in sorted(waiting, reverse=True):
            waiting[stamp] = _roll_back(state, stamp, freed, before_rollback)
    _restore_local_attributes(state, before_rollback)
    files.apply_freed_bytes(state, freed)
    merged.inodes = {n: inode for n in (*merged.inodes, *before_rollback) if (inode := state.find_inode(n)) is not None}
    merged.orphans = [number for number in dict.fromkeys(merged.orphans) if state.is_orphan(number)]


def _reapply(
    state: State, change: Change, merged: MergeResult, freed: Counter[SegmentId], dispatch: Dispatch
) -> tuple[InodeNumber, ...]:
    """Apply a change after all that precede it, and return the numbers that it touched."""
    state.time = hybrid_clock.time_of(state, change.stamp.time)
    state.undo = Undo(freed)
    resolver = ChangeResolver(state, change, dispatch)
    try:
        resolver.resolve()
        touched = _record_for_rollback(state, change, resolver, state.undo)
    finally:
        state.undo = None
    merged.inodes.update(resolver.inodes)
    merged.orphans += resolver.orphans
    return touched


def _record_for_rollback(state: State, change: Change, resolver: ChangeResolver, undo: Undo) -> tuple[InodeNumber, ...]:
    """Record a change for rollback, keeping overwritten data live, and return the numbers that it touched."""
    operation = stripped(change.operation)
    if isinstance(operation, StoreData):
        active_active = set(merging_files(state, operation))
        single_primary = {
            file.number for file in operation.files
        } - active_active  # single-primary files follow their primary's order
        operation = replace(
            operation, files=tuple(f if f.number in active_active else FileData(f.number) for f in operation.files)
        )
        undo.before = {
            k: old
            for k, old in undo.before.items()
            if k[:1] not in FILE_TABLES or keys.number_of(k) not in single_primary
        }
    touches = commutativity.touched(state, change, undo, resolver.touches)
    touched = tuple(sorted(touches))
    commutativity.insert_change(state, change, touched, undo.before)
    record = ChangeRecord(
        state.index, operation, change.seen, change.meant, touched, tuple(undo.before.items()), change.source
    )
    edit = files.ExtentEdit(state)
    for extent in merge_rows.held(record):
        edit.hold(extent)
    edit.finish()
    for number in touched:
        state.put(keys.touch(number, change.stamp), merge_rows.TOUCH.encode(touches[number]))
    state.put(keys.change(change.stamp), merge_rows.CHANGE.encode(record))
    return touched


def roll_back_latest(state: State, stamps: Sequence[Stamp]) -> None:
    """Roll back the most recent changes, given their stamps in ascending order. Segments are not updated."""
    state.snapshots = SnapshotTable(())  # the state is a temporary view
    before_rollback: dict[InodeNumber, Inode] = {}
    for stamp in reversed(stamps):
        _roll_back(state, stamp, Counter(), before_rollback)
    _restore_local_attributes(state, before_rollback)


def _roll_back(
    state: State, stamp: Stamp, freed: Counter[SegmentId], before_rollback: dict[InodeNumber, Inode]
) -> Change:
    """Roll back a change that no later change overlaps.

    `before_rollback` collects each inode as it was before any rollback.
    """
    record = change_at(state, stamp)
    operation = record.operation
    pieces = pieces_of(state, operation) if isinstance(operation, StoreData) else None
    state.undo = Undo(freed)
    edit = files.ExtentEdit(state)
    if record.source is not None:
        edit.release(record.source)
    for key, old in commutativity.undo_rows(state, stamp, record).items():
        _restore(state, edit, key, old, before_rollback)
    edit.finish_rollback()
    edit.finish()
    state.undo = None
    for number in record.touched:
        state.delete(keys.touch(number, stamp))
    state.delete(keys.change(stamp))
    return Change(stamp, operation, record.seen, record.meant, record.source, pieces)


def _restore(
    state: State, edit: files.ExtentEdit, key: bytes, old: bytes | None, before_rollback: dict[InodeNumber, Inode]
) -> None:
    """Restore a row's prior value and adjust the counters that depend on it."""
    if key[:1] in b"E57":
        edit.restore(key, old)
        if key[:1] == b"E" and old is not None:
            edit.release(records.EXTENT.decode(old))
        return
    if key[:1] == b"P" and state.store.get(key) is not None:
        return  # keep a policy that was set since
    if key[:1] == b"I":
        current = state.store.get(key)
        state.volume.inodes += (old is not None) - (current is not None)
        if current is not None:
            inode = records.INODE.decode(current)
            before_rollback.setdefault(inode.number, inode)
    if old is None:
        state.delete(key)
    elif state.snapshots.latest is not None and key[:1] in b"IDXO":  # with its old index, snapshots would contain it
        state.put(key, msgspec.msgpack.encode([state.index, *msgspec.msgpack.decode(old)[1:]]))
    else:
        state.put(key, old)


def _restore_local_attributes(state: State, before: dict[InodeNumber, Inode]) -> None:
    """Restore the region-local attributes of rolled-back inodes, and mark them changed to invalidate caches."""
    for number, previous in before.items():
        inode = state.find_inode(number)
        if inode is None or not inode.links:
            policies.forget(state, previous)
            continue
        own = state.policy(number)  # it may have been restored by rolling back a removal
        protection = previous.protection if own is None or own.protection is None else own.protection
        content = previous.content if inode.content == previous.content else state.content_version  # it never decreases
        state.change(inode, protection=protection, read_level=previous.read_level, content=content)


def confirm(state: State, op: Confirm, pledged: VersionVector = ()) -> Done:
    """Report this region's version vector to the others.

    `pledged` adds positions that this region will reach before its next change (dwd.statemachine.geo.stable_cut).
    """
    stamp = Stamp(state.volume.clock, state.volume.region, state.index)
    state.time = hybrid_clock.current_time(state)
    position = primary_change.seen(state)
    if all_apply_as(state, WITH_CUTS):  # a report is never retracted, except for removed regions
        present = {region.id for region in region_rows.regions(state) if region.is_present}
        reported = (pair for pair in merge_rows.peer_position(state, stamp.region).seen if pair[0] in present)
        position = tuple(dict(sorted((*position, *pledged, *reported))).items())
    merge_rows.put_peer_position(state, PeerPositionRecord(state.index, stamp, position, state.index))
    outbox.append(state, op, ROOT_REALM, position, ())
    return Done()


def owes_ack(state: State) -> bool:
    """Return whether a Confirm is due, because another region has made changes since the last one."""
    me = state.volume.region
    reported = dict(merge_rows.peer_position(state, me).seen)
    return any(
        merge_rows.peer_position(state, region).newest > reported.get(region, 0) for region in _data_peers(state)
    )


def _record_position(state: State, origin: RegionId, entries: Sequence[Shipped]) -> None:
    """Record a region's reported position and prune the changes that this makes stable."""
    last = _as_change(origin, entries[-1])
    changes = (entry.index for entry in entries if not isinstance(entry.operation, Confirm))
    newest = max(changes, default=merge_rows.peer_position(state, origin).newest)
    merge_rows.put_peer_position(state, PeerPositionRecord(state.index, last.stamp, last.seen, newest))
    prune_stable(state)


def _data_peers(state: State) -> list[RegionId]:
    """Return the other regions that make changes and must see the local ones."""
    me = state.volume.region
    return [r.id for r in region_rows.regions(state) if r.is_present and not r.witness and r.id != me]


def prune_stable(state: State) -> int:
    """Prune a batch of the oldest causally stable changes and return how many were pruned."""
    found = stable_changes(state, _PRUNE_BATCH)
    for key, raw in found:
        forget(state, key, merge_rows.CHANGE.decode(raw))
    return len(found)


def stable_changes(state: State, rows_max: int, but: RegionId = NO_REGION) -> list[tuple[bytes, bytes]]:
    """Return the rows of causally stable changes: nothing can precede them any more, and all regions saw them.

    A change is also retained while a later, concurrent change is not yet final. `but` names a region whose
    acknowledgment is not required.
    """
    others = _data_peers(state)
    reported = [merge_rows.peer_position(state, region) for region in others if region != but]
    final = min((position.stamp for position in reported), default=_LAST)
    rows = list(state.store.range(keys.table(b"L")[0], keys.change(final) + b"\0", rows_max))
    first_unstable = _first_unstable(state, final, len(others) + 1) if rows else None
    if first_unstable is None:
        return []
    known = [dict(position.seen) | {position.stamp.region: _LAST.index} for position in reported] + first_unstable

    def is_seen(row: tuple[bytes, bytes]) -> bool:
        stamp = keys.stamp_of(row[0])
        return all(vector.get(stamp.region, 0) >= stamp.index for vector in known)

    return list(takewhile(is_seen, rows))


def _first_unstable(state: State, final: Stamp, regions: int) -> list[dict[RegionId, LogIndex]] | None:
    """Return the version vector of each region's first change that may still be rolled back.

    That region's later changes have seen at least as much. Return None if there are too many changes to examine.
    """
    found: dict[RegionId, dict[RegionId, LogIndex]] = {}
    for scanned, (key, raw) in enumerate(state.store.range(keys.change(final) + b"\0", keys.table(b"L")[1])):
        if len(found) == regions:
            break
        if scanned == _SCAN_ROWS_MAX:
            return None
        region = keys.stamp_of(key).region
        if region not in found:
            found[region] = dict(merge_rows.CHANGE.decode(raw).seen) | {region: _LAST.index}
    return list(found.values())


def forget(state: State, key: bytes, record: ChangeRecord) -> None:
    """Delete a row of table L, after which its change can no longer be rolled back."""
    stamp = keys.stamp_of(key)
    edit = files.ExtentEdit(state)
    for extent in merge_rows.held(record):
        edit.release(extent)
    edit.finish()
    for number in record.touched:
        state.delete(keys.touch(number, stamp))
    state.delete(key)
