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
from typing import Final

from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal, RegionRefused
from dwd.model.ids import ROOT, InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.region import ROOT_REALM, RealmId, RegionAdminState, RegionId
from dwd.statemachine.cluster.version import WITH_CUTS, WITH_MIXTURES, all_apply_as, all_nodes_are
from dwd.statemachine.geo import outbox, resync_apply
from dwd.statemachine.geo.batching import fitting
from dwd.statemachine.geo.primary_change import dissolve, outwards, tear, whole
from dwd.statemachine.geo.realms import is_mixture, recorded, shown
from dwd.statemachine.schema import keys, records, region_rows
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import PromotePartialResync
from dwd.statemachine.schema.state import State

NAMELESS: Final = "lost+found-"  # prefix; the inode number follows
_LOGGED_AT_ONCE: Final = 1024  # entries or inodes per command
_OF_OTHERS: Final = stat.S_IRWXG | stat.S_IRWXO
_NO_NAME: Final = InodeNumber(0)


def take(state: State, op: PromotePartialResync) -> Done:
    """Apply one step of a forced promotion.

    Raises:
        NamespaceRefusal: ESTALE if a realm is no longer eligible, or a resync from its primary may be writing rows.
    """
    known = region_rows.realms(state)
    taken = {number: known[number] for number, epoch in op.realms if _may_be_taken(state, known.get(number), epoch)}
    if len(taken) != len(op.realms) or (op.takes and len(taken) != 1):
        raise NamespaceRefusal(errno.ESTALE)
    changed = (*(row.number for row in op.inodes), *(parent for parent, _, _ in op.entries))
    if any(one and one.links and _realm_of(state, one) not in taken for one in map(state.find_inode, changed)):
        raise NamespaceRefusal(errno.ESTALE)
    resync_apply.check_rows(state, op)
    void = _void(state, taken)
    for realm in taken.values():
        _cut_off(state, realm.home)
        dissolve(state, known[realm.id], lambda one: one.id not in void)
    for row in op.inodes:
        resync_apply.put_inode(state, row)
    for parent, name, number in op.entries:
        resync_apply.put_entry(state, parent, name, number)
    if op.takes:
        _become_home(state, *taken.values())
    return Done()


def _cut_off(state: State, home: RegionId) -> None:
    """Fence off a primary's resync, whose rows may be in flight, and make the next resync compare everything."""
    tear(state, home, ())
    if (record := region_rows.find_region(state, home)) is not None and all_apply_as(state, WITH_CUTS):
        region_rows.put_region(state, replace(record, copied=resync_apply.CUT_OFF))


def _may_be_taken(state: State, realm: RealmRecord | None, epoch: int) -> bool:
    if realm is None or not realm.root or realm.epoch != epoch or realm.merges or region_rows.is_witness(state):
        return False
    home = region_rows.find_region(state, realm.home)
    return home is not None and home.standing is not RegionAdminState.ACTIVE and is_mixture(state, realm)


def _void(state: State, taken: Collection[RealmId]) -> set[RealmId]:
    """Return the realms nested in `taken` that must be dissolved, together with all realms inside them.

    A realm is dissolved if its root directory has not arrived, or if two primaries each made a realm of that directory
    or of one below it.
    """
    live = [one for one in region_rows.realms(state).values() if one.root]
    ways = {one.id: [one.id, *(above.id for above in outwards(state, one))] for one in live}
    void = {one.id for one in live if not _has_come(state, one) and _above(state, one) in taken}
    for twin in _twins(state):
        void.update(islice((inner for inner, above in pairwise(ways[twin]) if above in taken), 1))
    return {one.id for one in live if void.intersection(ways[one.id])}


def _twins(state: State) -> set[RealmId]:
    live = [one for one in region_rows.realms(state).values() if one.root]
    roots = Counter(one.root for one in live)
    return {one.id for one in live if roots[one.root] > 1}


def _has_come(state: State, realm: RealmRecord) -> bool:
    root = state.find_inode(realm.root)
    return root is not None and root.links > 0


def opening(realms: Sequence[RealmRecord]) -> PromotePartialResync:
    """Return the first command of a forced promotion, which may dissolve some of the realms."""
    return PromotePartialResync(tuple((one.id, one.epoch) for one in realms))


def _realm_of(state: State, inode: Inode) -> RealmId:
    """Return an inode's effective realm: the enclosing one if it was dissolved, the root realm if it is unknown."""
    known = region_rows.realms(state)
    return whole(state, known.get(inode.realm, known[ROOT_REALM])) if known else ROOT_REALM


def _become_home(state: State, realm: RealmRecord) -> None:
    me = state.volume.region
    for one in list(region_rows.realms(state).values()):
        if not one.root and whole(state, one) == realm.id:
            region_rows.put_realm(state, replace(one, changed=state.index, stray=None, strays_are_ours=False))
    said = replace(shown(realm), home=me, epoch=realm.epoch + 1, closed=False, voters=(), former=me, forked=LogIndex(0))
    region_rows.put_realm(state, replace(recorded(state, said), reached=state.index, made=realm.made))
    outbox.append(state, said, realm.id)


def check(state: State, realms: Sequence[RealmRecord]) -> None:
    """Check that these partially resynced realms can be promoted by force.

    Raises:
        RegionRefused: they cannot.
    """
    if not all_nodes_are(state, WITH_MIXTURES):
        raise RegionRefused(
            "a node in this region may be too old to promote a partially resynced realm: start every node with "
            "this version, or remove the old ones"
        )
    if merging := [one.id for one in realms if one.merges]:
        raise RegionRefused(
            f"realm {merging[0]} is or was active-active, and its initial copy is incomplete here: promote "
            "another region, or copy its files to a new directory. Use --path to promote the other realms"
        )
    known, taken = region_rows.realms(state), {one.id for one in realms}
    pairs = [{one.id, _above(state, one)} for one in known.values() if one.root]
    beside = (known[one] for pair in pairs if pair & taken for one in pair - taken)
    twins, void = _twins(state), _void(state, taken)
    unsound = (one for one in realms if one.id not in void and (one.id in twins or not _has_come(state, one)))
    if any(is_mixture(state, one) and not one.merges for one in beside) or any(unsound):
        raise RegionRefused(  # it is unknown which file belongs to which realm
            "a nested or enclosing directory with its own primary region is also incomplete: wait for its "
            "resync, or promote everything by omitting --path"
        )


def _above(state: State, realm: RealmRecord) -> RealmId:
    known = region_rows.realms(state)
    return whole(state, known.get(realm.above, known[ROOT_REALM]))


def commands(state: State, realms: Sequence[RealmRecord], beat: Callable[[int], None]) -> list[PromotePartialResync]:
    """Return the commands to log after opening(). `state` must be a snapshot; memory grows with the inode count."""
    realms = [one for one in realms if region_rows.realms(state)[one.id].root]
    tree = _TreeRepair(state, realms, beat)
    tree.grow()
    empty, step = opening(realms), _LOGGED_AT_ONCE
    rows, names = list(tree.rows()), tree.names
    return [
        *(replace(empty, inodes=some) for some in _at_once(rows)),
        *(replace(empty, entries=tuple(names[at : at + step])) for at in range(0, len(names), step)),
        *(PromotePartialResync((one,), takes=True) for one in empty.realms),
    ]


def _at_once(rows: Sequence[Inode]) -> Iterator[tuple[Inode, ...]]:
    """Split inode rows into batches by encoded size, because a symbolic link's row includes its target."""
    at = 0
    while some := fitting(rows[at : at + _LOGGED_AT_ONCE]):
        yield some
        at += len(some)


class _TreeRepair:
    """A repair of the directory tree: walk from the realm roots, once per directory, then attach the rest."""

    def __init__(self, state: State, realms: Sequence[RealmRecord], beat: Callable[[int], None]) -> None:
        self._state = state
        self._beat = beat
        self._taken = {one.id: one for one in realms}
        self._roots = {one.root: one for one in region_rows.realms(state).values() if one.root}
        self._inodes: dict[InodeNumber, Inode] = {}  # inodes to be repaired
        self._realms: dict[InodeNumber, RealmId] = {}  # realm of each inode reached
        self._parents: dict[InodeNumber, InodeNumber] = {}  # parent of each linked directory
        self._links: Counter[InodeNumber] = Counter()  # links of a file; subdirectories of a directory
        self._sizes: Counter[InodeNumber] = Counter()
        self.names: list[tuple[InodeNumber, bytes, InodeNumber]] = []  # entries to remove and to add

    def grow(self) -> None:
        """Walk the realms and attach every unreachable inode."""
        state = self._state
        for _, raw in state.store.range(*keys.table(b"I")):
            self._beat(0)
            inode = records.INODE.decode(raw)
            if inode.links and self._is_ours(inode):
                self._inodes[inode.number] = inode
        for realm in self._taken.values():
            self._walk(realm.root, realm.id)
        for root, realm in self._roots.items():
            if root != ROOT and root not in self._parents and _above(state, realm) in self._taken:
                self._name_root(realm)
        rest = [one for one in self._inodes.values() if one.number not in self._realms]
        below = {number for one in rest for _, number in self._entries(one.number)}
        # tops of subtrees first, then cycles
        for inode in sorted(rest, key=lambda one: (one.number in below, not one.is_directory)):
            if inode.number not in self._realms:
                self._adopt(inode, self._taken[_realm_of(state, inode)])

    def _is_ours(self, inode: Inode) -> bool:
        realm = self._roots.get(inode.number)
        return (_realm_of(self._state, inode) if realm is None else realm.id) in self._taken

    def _directory(self, number: InodeNumber) -> Inode:
        """Return a substitute for a directory that never arrived."""
        now = self._state.volume.clock
        return Inode(LogIndex(0), number, stat.S_IFDIR | stat.S_IRWXU, 2, 0, 0, now, now, now)

    def _entries(self, directory: InodeNumber) -> Iterator[tuple[bytes, InodeNumber]]:
        for key, raw in self._state.store.range(*keys.rows_of(b"D", directory)):
            self._beat(0)
            yield keys.entry_name(key), records.ENTRY.decode(raw).number

    def _walk(self, top: InodeNumber, realm: RealmId) -> None:
        self._realms[top], waiting = realm, [top]
        while waiting:
            directory = waiting.pop()
            for name, number in self._entries(directory):
                if not self._may_name(directory, number):
                    self.names.append((directory, name, _NO_NAME))
                    continue
                self._count(directory, number)
                if number not in self._realms and number not in self._roots:
                    self._realms[number] = realm
                    waiting.append(number)

    def _may_name(self, directory: InodeNumber, number: InodeNumber) -> bool:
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
            return _above(self._state, self._roots[number]) == realm
        return number in self._inodes and self._realms.get(number, realm) == realm

    def _count(self, directory: InodeNumber, number: InodeNumber) -> None:
        self._sizes[directory] += 1
        if number in self._roots or self._inodes[number].is_directory:
            self._parents[number] = directory
            self._links[directory] += 1
        else:
            self._links[number] += 1

    def _name(self, directory: InodeNumber, number: InodeNumber) -> None:
        names = (f"{NAMELESS}{number}{'+' * more}".encode() for more in count())
        free = next(name for name in names if self._state.find_entry(directory, name) is None)
        self.names.append((directory, free, number))
        self._count(directory, number)

    def _guard(self, inode: Inode) -> None:
        self._inodes[inode.number] = inode if inode.is_symlink else replace(inode, mode=inode.mode & ~_OF_OTHERS)

    def _adopt(self, inode: Inode, realm: RealmRecord) -> None:
        self._guard(inode)
        self._name(realm.root, inode.number)
        self._walk(inode.number, realm.id)

    def _name_root(self, realm: RealmRecord) -> None:
        """Link a realm's root into its recorded parent, as the root may belong to another primary and be read-only."""
        above, parent = self._taken[_above(self._state, realm)], self._state.inode(realm.root).parent
        known = self._state.find_inode(parent)
        if parent not in self._realms and (parent in self._inodes or known is None or not known.links):
            self._adopt(self._inodes.get(parent) or self._directory(parent), above)
        if realm.root in self._parents:
            return
        is_ours = realm.root in self._inodes
        stays = parent in self._realms and (self._realms[parent] == above.id or not is_ours)
        if is_ours and not stays:
            self._guard(self._inodes[realm.root])
        self._name(parent if stays else above.root, realm.root)

    def rows(self) -> Iterator[Inode]:
        """Yield the corrected rows of the inodes that need a change."""
        for number, inode in self._inodes.items():
            row = replace(inode, realm=self._realms[number], links=self._links[number])
            if inode.is_directory:
                parent = self._parents.get(number, inode.parent)
                row = replace(row, links=2 + row.links, size=self._sizes[number], parent=parent)
            if row != self._state.find_inode(number):
                yield row
