"""Active-active realms: the same set of changes gives the same tree in every region, in whatever order they came.

Rules: all changes of such realms have one total order, that of their stamps. What stands here is what they come to when
they are applied in that order. A change that comes late is put in its place: those behind it are taken back, the last
first, and applied again behind it ("A highly-available move operation for replicated trees", Kleppmann et al., has this
for moves; here it is for all, so only resolving.py has to know what a change means). Those that have nothing to do
with it stay where they are: entangling.py.

A change is kept until it is settled: no region can send anything that goes before it, and every region has seen it.
Never by time alone: a region that is away keeps all that it has not seen, until it is removed.
"""

import errno
from collections import Counter
from collections.abc import Sequence
from itertools import takewhile
from typing import Final

import attrs
from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber, LogIndex, SegmentId
from dwd.model.inode import Inode
from dwd.model.region import NO_REGION, REGIONS_MAX, ROOT_REALM, RealmId, RegionId, Seen, Stamp
from dwd.namespace import (
    entangling,
    files,
    keys,
    merge_rows,
    outbox,
    policies,
    records,
    region_rows,
    taking_over,
)
from dwd.namespace.admitting import Admission
from dwd.namespace.change_effects import Dispatch
from dwd.namespace.changes import Change, meant, pieces_of, source_of, stripped
from dwd.namespace.commands import FileData, MakeNode, Reap, Shippable, Shipped, StoreData
from dwd.namespace.merge_rows import ChangeRecord, HeardRecord, change_at
from dwd.namespace.outcomes import Done
from dwd.namespace.region_commands import Confirm
from dwd.namespace.resolving import Turn
from dwd.namespace.sessions import WITH_CUTS, WITH_MIXTURES, all_apply_as
from dwd.namespace.state import State
from dwd.namespace.undo import Undo

AHEAD_NS_MAX: Final = 60_000_000_000  # refuse: EOVERFLOW; a change from the future would win every conflict until then
_SETTLED_AT_ONCE: Final = 1024  # changes by one command, so that it takes bounded time
_LOOKED_AT_MAX: Final = 4096  # unsettled changes
_LAST: Final = Stamp((1 << 63) - 1, RegionId(REGIONS_MAX), LogIndex((1 << 63) - 1))


def has_merging(state: State) -> bool:
    """Whether there is any such realm here."""
    return any(realm.merges for realm in region_rows.realms(state).values())


def merging_realms(state: State) -> tuple[RealmId, ...]:
    """All such realms, of whatever home: one that was so once is so for good, but see region_rows.end_merging."""
    return tuple(sorted(realm.id for realm in region_rows.realms(state).values() if realm.merges))


def merges(state: State, number: RealmId) -> bool:
    """Whether every region may change a realm, or might."""
    realm = region_rows.realms(state).get(number)
    return realm is not None and realm.merges


def merging_files(state: State, op: StoreData) -> list[InodeNumber]:
    """Those of its files that are in such realms."""
    return [file.number for file in op.files if merges(state, region_rows.realm_of(state, file.number))]


def as_it_is_called(state: State, operation: Shippable) -> Shippable:
    """With the numbers of today: a mount may know a directory by one that it had before it became one with another."""
    fields = ("parent", "new_parent") if isinstance(operation, MakeNode) else ("parent", "new_parent", "number")
    called = {field: number for field in fields if (number := getattr(operation, field, None))}
    now = {field: merge_rows.directory_of(state, number) for field, number in called.items()}
    return operation if now == called else replace(operation, **now)


def copied_from(state: State) -> set[RegionId]:
    """The homes from which rows of such realms are to come by a whole sync."""
    return {one.home for one in region_rows.realms(state).values() if one.merges and region_rows.is_copied(state, one)}


def held_up_by(state: State) -> set[RegionId]:
    """Those of them for which all changes wait: one that was passed by meanwhile might be in no cut."""
    return {home for home in copied_from(state) if not merge_rows.is_put_off(state, home)}


def awaited(state: State, origin: RegionId, entry: Shipped) -> set[RegionId]:
    """The regions of which we lack what another had seen when it made this: it has to wait, and all behind it."""
    if entry.meant is None:
        return set()
    have = dict(taking_over.seen(state))
    lacking = {region for region, index in entry.seen if have.get(region, 0) < index}
    if lacking and isinstance(entry.operation, Confirm) and all_apply_as(state, WITH_CUTS):
        lacking.clear()  # it changes nothing, and may speak of what never comes (cuts.py)
    if lacking and copied_from(state):  # what the removed did can only come by a copy, and that may wait for this
        lacking -= {one.id for one in region_rows.regions(state) if not one.is_present}
    return held_up_by(state) or lacking - {origin, state.volume.region}


def is_ahead(entry: Shipped, now: int) -> bool:
    """Whether a region's clock is so far ahead that its change is to be refused; `now` is in ns since 1970."""
    return entry.time > now + AHEAD_NS_MAX


def change(state: State, operation: Shippable, realm: RealmId, dispatch: Dispatch, *, passable: bool = False) -> Done:
    """Apply what a user of this region wants, and have the others apply it. Raises NamespaceRefusal.

    It has seen all that is here, so it goes behind all of it.
    """
    if outbox.is_full(state):
        raise NamespaceRefusal(errno.ENOSPC)
    state.time = state.volume.clock
    stamp = Stamp(state.time, state.volume.region, state.index)
    one = Change(stamp, operation, taking_over.seen(state), meant(state, operation), source_of(operation))
    freed: Counter[SegmentId] = Counter()
    writes = state.writes
    state.undo = Undo(freed)
    turn = Turn(state, one, dispatch)
    try:
        done = turn.as_it_is()
        if state.writes == writes or not done.inodes:
            return done  # nothing that users see
        _keep(state, one, turn, state.undo)
    finally:
        state.undo = None
    files.settle(state, freed)
    outbox.append(state, operation, realm, one.seen, one.meant, passable=passable)
    return done


@attrs.define(eq=False)
class Merged:
    """What came of changes of another region."""

    inodes: dict[InodeNumber, Inode] = attrs.field(factory=dict)
    orphans: list[InodeNumber] = attrs.field(factory=list)
    reached: dict[RealmId, LogIndex] = attrs.field(factory=dict)  # of realms with one home: the last that changed each


def merge(state: State, origin: RegionId, entries: Sequence[Shipped], dispatch: Dispatch) -> Merged:
    """Put changes of another region in their places, as far as they are its to make here."""
    merged, freed = Merged(), Counter[SegmentId]()
    if not entries:
        return merged
    admitted, known = entries, region_rows.find_region(state, origin)
    if known is not None and all_apply_as(state, WITH_MIXTURES):  # an older node applies all
        admission = Admission(state, known)
        admitted, merged.reached = admission.admitted(entries), admission.reached
        _clear_the_way(state, admitted)
    came = [_as_change(origin, entry) for entry in admitted if not isinstance(entry.operation, Confirm)]
    if came:
        _put_in_place(state, came, merged, freed, dispatch)
    state.volume.clock = max(state.volume.clock, entries[-1].time + 1)
    _hear(state, origin, entries)
    return merged


def _clear_the_way(state: State, entries: Sequence[Shipped]) -> None:
    """What is made again behind a copy of rows that lacked it is an orphan here, with all that it had by then."""
    made = (entry.operation.number for entry in entries if isinstance(entry.operation, MakeNode))
    left = Reap(tuple(filter(state.is_orphan, made)))
    while left.numbers and files.reap(state, left).value:
        pass  # each round removes rows of theirs


def _as_change(origin: RegionId, entry: Shipped) -> Change:
    return Change(Stamp(entry.time, origin, entry.index), entry.operation, entry.seen, entry.meant or ())


def _put_in_place(
    state: State, came: list[Change], merged: Merged, freed: Counter[SegmentId], dispatch: Dispatch
) -> None:
    """Take back what is behind the first and has to do with them, and apply all of it in order.

    What they have to do with may only be seen when they are applied: then it is done again, with that taken back, too.
    So each round has one more of the changes that are remembered, and there are no more rounds than those.
    """
    ours: dict[InodeNumber, Inode] = {}
    waiting = {one.stamp: one for one in came}
    first, numbers = came[0].stamp, {number for one in came for number in entangling.foreseen(state, one)}
    while True:
        for stamp in sorted(entangling.entangled(state, first, numbers), reverse=True):
            waiting[stamp] = _take_back(state, stamp, freed, ours)
        for stamp in sorted(waiting):
            numbers.update(_apply_again(state, waiting[stamp], merged, freed, dispatch))
        if entangling.entangled(state, first, numbers) <= waiting.keys():
            break
        for stamp in sorted(waiting, reverse=True):
            waiting[stamp] = _take_back(state, stamp, freed, ours)
    _keep_ours(state, ours)
    files.settle(state, freed)
    merged.inodes = {n: inode for n in (*merged.inodes, *ours) if (inode := state.find_inode(n)) is not None}
    merged.orphans = [number for number in dict.fromkeys(merged.orphans) if state.is_orphan(number)]


def _apply_again(
    state: State, one: Change, merged: Merged, freed: Counter[SegmentId], dispatch: Dispatch
) -> tuple[InodeNumber, ...]:
    """Apply one behind all that are before it; says what it had to do with."""
    state.time = one.stamp.time
    state.undo = Undo(freed)
    turn = Turn(state, one, dispatch)
    try:
        turn.resolve()
        touched = _keep(state, one, turn, state.undo)
    finally:
        state.undo = None
    merged.inodes.update(turn.inodes)
    merged.orphans += turn.orphans
    return touched


def _keep(state: State, one: Change, turn: Turn, undo: Undo) -> tuple[InodeNumber, ...]:
    """Remember a change that may be taken back; says what it had to do with. Bytes that it laid over live on."""
    operation = stripped(one.operation)
    if isinstance(operation, StoreData):
        mine = set(merging_files(state, operation))
        homes = {file.number for file in operation.files} - mine  # of files that have one: they are in its order
        operation = replace(
            operation, files=tuple(f if f.number in mine else FileData(f.number) for f in operation.files)
        )
        undo.before = {k: old for k, old in undo.before.items() if k[:1] not in b"IE" or keys.number_of(k) not in homes}
    touches = entangling.touched(state, one, undo, turn.touches)
    touched = tuple(sorted(touches))
    entangling.step_in(state, one, touched, undo.before)
    record = ChangeRecord(state.index, operation, one.seen, one.meant, touched, tuple(undo.before.items()), one.source)
    edit = files.ExtentEdit(state)
    for extent in merge_rows.held(record):
        edit.hold(extent)
    edit.finish()
    for number in touched:
        state.put(keys.touch(number, one.stamp), merge_rows.TOUCH.encode(touches[number]))
    state.put(keys.change(one.stamp), merge_rows.CHANGE.encode(record))
    return touched


def take_back_all(state: State, stamps: Sequence[Stamp]) -> None:
    """Undo the last changes that are remembered, whose stamps these are, in order. Segments are left as they are."""
    ours: dict[InodeNumber, Inode] = {}
    for stamp in reversed(stamps):
        _take_back(state, stamp, Counter(), ours)
    _keep_ours(state, ours)


def _take_back(state: State, stamp: Stamp, freed: Counter[SegmentId], ours: dict[InodeNumber, Inode]) -> Change:
    """Undo a change behind which nothing is that has to do with it. `ours` has the inodes as they were at first."""
    record = change_at(state, stamp)
    operation = record.operation
    pieces = pieces_of(state, operation) if isinstance(operation, StoreData) else None
    state.undo = Undo(freed)
    edit = files.ExtentEdit(state)
    if record.source is not None:
        edit.release(record.source)
    for key, old in entangling.step_out(state, stamp, record).items():
        _restore(state, edit, key, old, ours)
    edit.taken_back()
    edit.finish()
    state.undo = None
    for number in record.touched:
        state.delete(keys.touch(number, stamp))
    state.delete(keys.change(stamp))
    return Change(stamp, operation, record.seen, record.meant, record.source, pieces)


def _restore(
    state: State, edit: files.ExtentEdit, key: bytes, old: bytes | None, ours: dict[InodeNumber, Inode]
) -> None:
    """Put a row back as it was; what is counted elsewhere is counted back."""
    if key[:1] == b"E":
        number, offset = InodeNumber(keys.number_of(key)), keys.extent_offset(key)
        edit.lift(number, offset)
        if old is not None:
            extent = records.EXTENT.decode(old)
            edit.share(number, offset, extent)
            edit.release(extent)
        return
    if key[:1] == b"P" and state.store.get(key) is not None:
        return  # a policy that was set since
    if key[:1] == b"I":
        now = state.store.get(key)
        state.volume.inodes += (old is not None) - (now is not None)
        if now is not None:
            inode = records.INODE.decode(now)
            ours.setdefault(inode.number, inode)
    if old is None:
        state.delete(key)
    else:
        state.put(key, old)


def _keep_ours(state: State, before: dict[InodeNumber, Inode]) -> None:
    """What a region says of an inode for itself stays; and whoever has an inode cached is to see that it changed."""
    for number, was in before.items():
        inode = state.find_inode(number)
        if inode is None or not inode.links:
            policies.forget(state, was)
            continue
        own = state.policy(number)  # it may have come back with a removal that was taken back
        protection = was.protection if own is None or own.protection is None else own.protection
        state.change(inode, protection=protection, read_level=was.read_level)


def confirm(state: State, op: Confirm, pledged: Seen = ()) -> Done:
    """Say how far we are, if others do not know it of our last changes; or will be, before our next (cuts.py)."""
    stamp = Stamp(state.volume.clock, state.volume.region, state.index)
    state.time = stamp.time
    its = taking_over.seen(state)
    if all_apply_as(state, WITH_CUTS):  # a word is not taken back, but for what a removal lets never come
        present = {one.id for one in region_rows.regions(state) if one.is_present}
        said = (one for one in merge_rows.heard(state, stamp.region).seen if one[0] in present)
        its = tuple(dict(sorted((*its, *pledged, *said))).items())
    merge_rows.put_heard(state, HeardRecord(state.index, stamp, its, state.index))
    outbox.append(state, op, ROOT_REALM, its, ())
    return Done()


def owes_word(state: State) -> bool:
    """Whether others wait for a Confirm: they have changed something since the last, and we may have been silent."""
    me = state.volume.region
    told = dict(merge_rows.heard(state, me).seen)
    return any(merge_rows.heard(state, region).newest > told.get(region, 0) for region in _others(state))


def _hear(state: State, origin: RegionId, entries: Sequence[Shipped]) -> None:
    """A region has said how far it is: some changes may be settled by that."""
    last = _as_change(origin, entries[-1])
    changes = (entry.index for entry in entries if not isinstance(entry.operation, Confirm))
    newest = max(changes, default=merge_rows.heard(state, origin).newest)
    merge_rows.put_heard(state, HeardRecord(state.index, last.stamp, last.seen, newest))
    settle(state)


def _others(state: State) -> list[RegionId]:
    """All regions that change something and have to see what we change."""
    me = state.volume.region
    return [r.id for r in region_rows.regions(state) if r.is_present and not r.witness and r.id != me]


def settle(state: State) -> int:
    """Forget the first of the changes that are settled; says how many."""
    found = settled(state, _SETTLED_AT_ONCE)
    for key, raw in found:
        forget(state, key, merge_rows.CHANGE.decode(raw))
    return len(found)


def settled(state: State, rows_max: int, but: RegionId = NO_REGION) -> list[tuple[bytes, bytes]]:
    """Rows of changes that nothing can go before any more, and that all have seen.

    One that was made without knowing of an earlier one needs that one until it is final itself.
    `but`: a region whose word is not waited for.
    """
    others = _others(state)
    said = [merge_rows.heard(state, region) for region in others if region != but]
    final = min((one.stamp for one in said), default=_LAST)
    rows = list(state.store.range(keys.table(b"L")[0], keys.change(final) + b"\0", rows_max))
    opened = _first_open(state, final, len(others) + 1) if rows else None
    if opened is None:
        return []
    known = [dict(one.seen) | {one.stamp.region: _LAST.index} for one in said] + opened

    def is_seen(row: tuple[bytes, bytes]) -> bool:
        stamp = keys.stamp_of(row[0])
        return all(one.get(stamp.region, 0) >= stamp.index for one in known)

    return list(takewhile(is_seen, rows))


def _first_open(state: State, final: Stamp, regions: int) -> list[dict[RegionId, LogIndex]] | None:
    """What the first change of each region had seen that may still be taken back: those behind it had seen more.

    None: there are too many to say so.
    """
    found: dict[RegionId, dict[RegionId, LogIndex]] = {}
    for looked_at, (key, raw) in enumerate(state.store.range(keys.change(final) + b"\0", keys.table(b"L")[1])):
        if len(found) == regions:
            break
        if looked_at == _LOOKED_AT_MAX:
            return None
        region = keys.stamp_of(key).region
        if region not in found:
            found[region] = dict(merge_rows.CHANGE.decode(raw).seen) | {region: _LAST.index}
    return list(found.values())


def forget(state: State, key: bytes, record: ChangeRecord) -> None:
    """The change in this row of table L will not be taken back."""
    stamp = keys.stamp_of(key)
    edit = files.ExtentEdit(state)
    for extent in merge_rows.held(record):
        edit.release(extent)
    edit.finish()
    for number in record.touched:
        state.delete(keys.touch(number, stamp))
    state.delete(key)
