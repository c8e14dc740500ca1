"""Forced promotion of partially resynced realms whose resync can never finish (ADR 14, decision 9).

No inode is deleted. Invalid directory entries are removed, and each unreachable inode gets an entry at the top of its
realm. Only its owner may access it, because the directory that protected it is unknown. Counts and parent pointers are
corrected.

The realm then diverges from what every other region has. It is recorded as taken over from this region itself at index
0, so each other region treats all its own contents as divergent and fetches everything again. Until it is taken over,
the realm remains partially resynced, and a resync may still complete.
"""

import errno
import stat
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import count, islice, pairwise
from typing import Final, TypeVar

from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal, RegionRefused
from dwd.model.ids import ROOT, InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.region import ROOT_REALM, RealmId, RegionAdminState, RegionId
from dwd.statemachine.cluster.version import WITH_CUTS, WITH_PARTIAL_RESYNCS, all_apply_as, all_nodes_are
from dwd.statemachine.geo import constraints, hybrid_clock, outbox, resync_apply
from dwd.statemachine.geo.batching import fitting
from dwd.statemachine.geo.primary_change import dissolve, effective_realm, is_uncopied, outwards, tear
from dwd.statemachine.geo.realms import is_partially_resynced, recorded, shown
from dwd.statemachine.schema import keys, records, region_rows, retention_rows
from dwd.statemachine.schema.constraint_commands import PutConstraints
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import PromotePartialResync
from dwd.statemachine.schema.retention_rows import SealRecord
from dwd.statemachine.schema.state import State

NAMELESS: Final = "lost+found-"  # prefix; the inode number follows
_BATCH_ROWS: Final = 1024  # entries or inodes per command
_GROUP_AND_OTHER_BITS: Final = stat.S_IRWXG | stat.S_IRWXO
_NO_NAME: Final = InodeNumber(0)
_Row = TypeVar("_Row")


def take(state: State, op: PromotePartialResync) -> Done:
    """Apply one step of a forced promotion.

    Raises:
        NamespaceRefusal: ESTALE if a realm is no longer eligible, or a resync from its primary may be writing rows.
    """
    known = region_rows.realms(state)
    promoted = {number: known[number] for number, epoch in op.realms if _can_promote(state, known.get(number), epoch)}
    if len(promoted) != len(op.realms) or (op.takes and len(promoted) != 1):
        raise NamespaceRefusal(errno.ESTALE)
    changed = (*(row.number for row in op.inodes), *(parent for parent, _, _ in op.entries))
    if any(
        inode and inode.links and _realm_of(state, inode) not in promoted for inode in map(state.find_inode, changed)
    ):
        raise NamespaceRefusal(errno.ESTALE)
    resync_apply.check_rows(state, op)
    dissolved = _realms_to_dissolve(state, promoted)
    for realm in promoted.values():
        _fence_resync(state, realm.primary)
        dissolve(state, known[realm.id], lambda realm: realm.id not in dissolved)
    for row in op.inodes:
        resync_apply.put_inode(state, row)
    for parent, name, number in op.entries:
        resync_apply.put_entry(state, parent, name, number)
    for copy in op.constraints:
        constraints.put(state, copy)
    if op.takes:
        _become_primary(state, *promoted.values())
    return Done()


def _fence_resync(state: State, primary: RegionId) -> None:
    """Fence off a primary's resync, whose rows may be in flight, and make the next resync compare everything."""
    tear(state, primary, ())
    if (record := region_rows.find_region(state, primary)) is not None and all_apply_as(state, WITH_CUTS):
        region_rows.put_region(state, replace(record, copied=resync_apply.CUT_OFF))


def _can_promote(state: State, realm: RealmRecord | None, epoch: int) -> bool:
    if realm is None or not realm.root or realm.epoch != epoch or realm.merges or region_rows.is_witness(state):
        return False
    primary = region_rows.find_region(state, realm.primary)
    return (
        primary is not None
        and primary.admin_state is not RegionAdminState.ACTIVE
        and is_partially_resynced(state, realm)
    )


def _realms_to_dissolve(state: State, promoted: Collection[RealmId]) -> set[RealmId]:
    """Return the realms nested in `promoted` that must be dissolved.

    A realm is dissolved, together with all realms inside it, if its root directory has not arrived, or if two primaries
    each made a realm of that directory or of one below it.

    A realm is also dissolved if it is unknown which inodes belong to it. Concurrent promotions are decided per realm,
    so an inode that the repair put on the wrong side of the boundary could end up in the trees of two winners. An
    active-active realm is never in `promoted`, and is dissolved together with all realms inside it.
    """
    live = [realm for realm in region_rows.realms(state).values() if realm.root]
    ancestry = {realm.id: [realm.id, *(above.id for above in outwards(state, realm))] for realm in live}
    dissolved = {
        realm.id
        for realm in live
        if _enclosing_realm(state, realm) in promoted
        and (not _has_root(state, realm) or (realm.merges and is_uncopied(state, realm)))
    }
    for duplicate in _duplicate_roots(state):
        dissolved.update(islice((inner for inner, above in pairwise(ancestry[duplicate]) if above in promoted), 1))
    uncopied = {
        realm.id
        for realm in live
        if realm.id in promoted and _enclosing_realm(state, realm) in promoted and is_uncopied(state, realm)
    }
    return uncopied | {realm.id for realm in live if dissolved.intersection(ancestry[realm.id])}


def to_dissolve(state: State, realms: Sequence[RealmRecord]) -> list[RealmId]:
    """Return the nested realms that a forced promotion of `realms` dissolves."""
    return sorted(_realms_to_dissolve(state, {realm.id for realm in realms}))


def _duplicate_roots(state: State) -> set[RealmId]:
    live = [realm for realm in region_rows.realms(state).values() if realm.root]
    roots = Counter(realm.root for realm in live)
    return {realm.id for realm in live if roots[realm.root] > 1}


def _has_root(state: State, realm: RealmRecord) -> bool:
    root = state.find_inode(realm.root)
    return root is not None and root.links > 0


def opening(realms: Sequence[RealmRecord]) -> PromotePartialResync:
    """Return the first command of a forced promotion, which may dissolve some of the realms."""
    return PromotePartialResync(tuple((realm.id, realm.epoch) for realm in realms))


def _realm_of(state: State, inode: Inode) -> RealmId:
    """Return an inode's effective realm: the enclosing one if it was dissolved, the root realm if it is unknown."""
    known = region_rows.realms(state)
    return effective_realm(state, known.get(inode.realm, known[ROOT_REALM])) if known else ROOT_REALM


def _become_primary(state: State, realm: RealmRecord) -> None:
    me = state.volume.region
    for record in list(region_rows.realms(state).values()):
        if not record.root and effective_realm(state, record) == realm.id:
            region_rows.put_realm(
                state, replace(record, changed=state.index, diverged_after=None, diverged_as_primary=False)
            )
    command = replace(
        shown(realm), primary=me, epoch=realm.epoch + 1, is_frozen=False, voters=(), former=me, forked=LogIndex(0)
    )
    region_rows.put_realm(state, replace(recorded(state, command), reached=state.index, made=realm.made))
    outbox.append(state, command, realm.id)


def check(state: State, realms: Sequence[RealmRecord]) -> None:
    """Check that these partially resynced realms can be promoted by force.

    Raises:
        RegionRefused: they cannot.
    """
    if not all_nodes_are(state, WITH_PARTIAL_RESYNCS):
        raise RegionRefused(
            "a node in this region may be too old to promote a partially resynced realm: start every node with "
            "this version, or remove the old ones"
        )
    if merging := [realm.id for realm in realms if realm.merges]:
        raise RegionRefused(
            f"realm {merging[0]} is or was active-active, and its initial copy is incomplete here: promote "
            "another region, or copy its files to a new directory. Use --path to promote the other realms"
        )
    known, promoted = region_rows.realms(state), {realm.id for realm in realms}
    pairs = [{realm.id, _enclosing_realm(state, realm)} for realm in known.values() if realm.root]
    adjacent = (known[realm] for pair in pairs if pair & promoted for realm in pair - promoted)
    duplicates, dissolved = _duplicate_roots(state), _realms_to_dissolve(state, promoted)
    invalid = (
        realm
        for realm in realms
        if realm.id not in dissolved and (realm.id in duplicates or not _has_root(state, realm))
    )
    if any(is_partially_resynced(state, realm) and not realm.merges for realm in adjacent) or any(invalid):
        raise RegionRefused(  # it is unknown which file belongs to which realm
            "a nested or enclosing directory with its own primary region is also incomplete: wait for its "
            "resync, or promote everything by omitting --path"
        )


def _enclosing_realm(state: State, realm: RealmRecord) -> RealmId:
    known = region_rows.realms(state)
    return effective_realm(state, known.get(realm.above, known[ROOT_REALM]))


def commands(
    state: State, realms: Sequence[RealmRecord], progress: Callable[[int], None]
) -> list[PromotePartialResync]:
    """Return the commands to log after opening(). `state` must be a snapshot; memory grows with the inode count."""
    realms = [realm for realm in realms if region_rows.realms(state)[realm.id].root]
    tree = _TreeRepair(state, realms, progress)
    tree.grow()
    empty, step = opening(realms), _BATCH_ROWS
    rows, names = list(tree.rows()), tree.names
    return [
        *(replace(empty, inodes=batch) for batch in _batches(rows)),
        *(replace(empty, entries=tuple(names[at : at + step])) for at in range(0, len(names), step)),
        *(replace(empty, constraints=batch) for batch in _batches(list(tree.pins()))),
        *(PromotePartialResync((realm,), takes=True) for realm in empty.realms),
    ]


def _batches(rows: Sequence[_Row]) -> Iterator[tuple[_Row, ...]]:
    """Split rows into batches by encoded size, because a symbolic link's row includes its target."""
    at = 0
    while batch := fitting(rows[at : at + _BATCH_ROWS]):
        yield batch
        at += len(batch)


class _TreeRepair:
    """A repair of the directory tree: walk from the realm roots, once per directory, then attach the rest."""

    def __init__(self, state: State, realms: Sequence[RealmRecord], progress: Callable[[int], None]) -> None:
        self._state = state
        self._progress = progress
        self._promoted = {realm.id: realm for realm in realms}
        self._roots = {realm.root: realm for realm in region_rows.realms(state).values() if realm.root}
        self._inodes: dict[InodeNumber, Inode] = {}  # inodes to be repaired
        self._realms: dict[InodeNumber, RealmId] = {}  # realm of each inode reached
        self._parents: dict[InodeNumber, InodeNumber] = {}  # parent of each linked directory
        self._links: Counter[InodeNumber] = Counter()  # links of a file; subdirectories of a directory
        self._sealed_in: dict[InodeNumber, list[InodeNumber]] = {}  # the directories of each sealed file
        self._sizes: Counter[InodeNumber] = Counter()
        self.names: list[tuple[InodeNumber, bytes, InodeNumber]] = []  # entries to remove and to add

    def grow(self) -> None:
        """Walk the realms and attach every unreachable inode."""
        state = self._state
        for _, raw in state.store.range(*keys.table(b"I")):
            self._progress(0)
            inode = records.INODE.decode(raw)
            if inode.links and self._is_promoted(inode):
                self._inodes[inode.number] = inode
        for realm in self._promoted.values():
            self._walk(realm.root, realm.id)
        for root, realm in self._roots.items():
            if root != ROOT and root not in self._parents and _enclosing_realm(state, realm) in self._promoted:
                self._link_root(realm)
        rest = [inode for inode in self._inodes.values() if inode.number not in self._realms]
        below = {number for inode in rest for _, number in self._entries(inode.number)}
        # tops of subtrees first, then cycles
        for inode in sorted(rest, key=lambda inode: (inode.number in below, not inode.is_directory)):
            if inode.number not in self._realms:
                self._adopt(inode, self._promoted[_realm_of(state, inode)])

    def _is_promoted(self, inode: Inode) -> bool:
        realm = self._roots.get(inode.number)
        return (_realm_of(self._state, inode) if realm is None else realm.id) in self._promoted

    def _directory(self, number: InodeNumber) -> Inode:
        """Return a substitute for a directory that never arrived."""
        now = hybrid_clock.current_time(self._state)
        return Inode(LogIndex(0), number, stat.S_IFDIR | stat.S_IRWXU, 2, 0, 0, now, now, now)

    def _entries(self, directory: InodeNumber) -> Iterator[tuple[bytes, InodeNumber]]:
        for key, raw in self._state.store.range(*keys.rows_of(b"D", directory)):
            self._progress(0)
            yield keys.entry_name(key), records.ENTRY.decode(raw).number

    def _walk(self, top: InodeNumber, realm: RealmId) -> None:
        self._realms[top], waiting = realm, [top]
        while waiting:
            directory = waiting.pop()
            for name, number in self._entries(directory):
                if not self._is_valid_entry(directory, number):
                    self.names.append((directory, name, _NO_NAME))
                    continue
                self._count(directory, number)
                if number not in self._realms and number not in self._roots:
                    self._realms[number] = realm
                    waiting.append(number)

    def _is_valid_entry(self, directory: InodeNumber, number: InodeNumber) -> bool:
        """Return whether an entry is valid.

        A directory has one entry, all links to a file are in one realm, and a realm's root stays where it is.
        """
        realm = self._realms[directory]
        if number in self._parents or number == ROOT:
            return False
        if number in self._roots and number not in self._inodes:
            root = self._state.find_inode(number)
            return root is not None and root.parent == directory
        if number in self._roots:
            return _enclosing_realm(self._state, self._roots[number]) == realm
        return number in self._inodes and self._realms.get(number, realm) == realm

    def _count(self, directory: InodeNumber, number: InodeNumber) -> None:
        self._sizes[directory] += 1
        if number in self._roots or self._inodes[number].is_directory:
            self._parents[number] = directory
            self._links[directory] += 1
        else:
            self._links[number] += 1
            if self._inodes[number].retention:
                self._sealed_in.setdefault(number, []).append(directory)

    def _link_lost(self, directory: InodeNumber, number: InodeNumber) -> None:
        names = (f"{NAMELESS}{number}{'+' * more}".encode() for more in count())
        free = next(name for name in names if self._state.find_entry(directory, name) is None)
        self.names.append((directory, free, number))
        self._count(directory, number)

    def _restrict_to_owner(self, inode: Inode) -> None:
        self._inodes[inode.number] = (
            inode if inode.is_symlink else replace(inode, mode=inode.mode & ~_GROUP_AND_OTHER_BITS)
        )

    def _adopt(self, inode: Inode, realm: RealmRecord) -> None:
        self._restrict_to_owner(inode)
        self._link_lost(realm.root, inode.number)
        self._walk(inode.number, realm.id)

    def _link_root(self, realm: RealmRecord) -> None:
        """Link a realm's root into its recorded parent, as the root may belong to another primary and be read-only."""
        above, parent = self._promoted[_enclosing_realm(self._state, realm)], self._state.inode(realm.root).parent
        known = self._state.find_inode(parent)
        if parent not in self._realms and (parent in self._inodes or known is None or not known.links):
            self._adopt(self._inodes.get(parent) or self._directory(parent), above)
        if realm.root in self._parents:
            return
        is_promoted = realm.root in self._inodes
        stays = parent in self._realms and (self._realms[parent] == above.id or not is_promoted)
        if is_promoted and not stays:
            self._restrict_to_owner(self._inodes[realm.root])
        self._link_lost(parent if stays else above.root, realm.root)

    def rows(self) -> Iterator[Inode]:
        """Yield the corrected rows of the inodes that need a change."""
        for number, inode in self._inodes.items():
            row = replace(inode, realm=self._realms[number], links=self._links[number])
            if inode.is_directory:
                parent = self._parents.get(number, inode.parent)
                row = replace(row, links=2 + row.links, size=self._sizes[number], parent=parent)
            if row != self._state.find_inode(number):
                yield row

    def pins(self) -> Iterator[PutConstraints]:
        """Yield the constraints that change when the directories above each sealed inode are pinned again."""
        stored = {number: seal for number, seal in retention_rows.seals(self._state) if number in self._inodes}
        pending = [number for number, seal in stored.items() if seal.is_sealed]
        parents: dict[InodeNumber, tuple[InodeNumber, ...]] = {}
        while pending:
            if (number := pending.pop()) not in parents:
                above = () if number in self._roots else self._sealed_in.get(number) or [self._parents[number]]
                parents[number] = tuple(above)
                pending += above
        pins = Counter(parent for above in parents.values() for parent in above)
        for number in sorted(stored.keys() | parents.keys()):
            seal = replace(stored.get(number, SealRecord()), parents=parents.get(number, ()), pins=pins[number])
            if seal != stored.get(number):
                yield constraints.with_seals(self._state, {number: seal})
