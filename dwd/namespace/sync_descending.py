"""What a descent of two Merkle trees means for a whole sync: which inodes it speaks of, and which it mends (ADR 27).

Rules: the other's tree is of the very snapshot that the sync is made from, and ours of rows that only this sync will
change: nothing is on its way, so whatever is found differs. Of that the other says which it has not changed since we
had it; these differ in silence. Give all of this a state that does not change meanwhile (a snapshot).
Realms that are or were active-active are in neither tree: they go on by their changes, and the sync passes them by.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain, islice

import attrs

from dwd.model.ids import EVERY_INODE, ROOT, InodeNumber
from dwd.model.region import RealmMode, RegionId, Seen
from dwd.namespace import comparing, keys, merging, merkle, records, region_rows, strays, taking_over
from dwd.namespace.merkle import Descent, Leaf
from dwd.namespace.records import RealmRecord
from dwd.namespace.state import State
from dwd.namespace.sync_messages import Begun, Wanted
from dwd.namespace.sync_receiving import Differing, Doubts, footing


@attrs.frozen
class Silent:
    """What differs though no index says so."""

    doubts: Doubts  # what the sync is to ask for
    overwritten: frozenset[InodeNumber]  # files of ours that get other bytes by that
    removed: frozenset[InodeNumber]  # the other has them no more, though it has not changed their directory


def is_worth_it(state: State, region: RegionId, begun: Begun) -> bool:
    """Whether a descent can stand for the list of all inodes, and saves anything: without a basis all is sent.

    Both trees must be of the same realms, which nobody else changes here meanwhile.
    """
    known = region_rows.realms(state).values()
    ours = {(one.id, one.epoch) for one in known if one.home == region and one.root}
    told = {(op.id, op.epoch) for op in begun.realms if op.home == region and op.root}
    dissolved = any(not one.root and one.stray is not None for one in known)
    is_alike = begun.tree == merkle.VERSION and ours == told and _is_apart_from_merging(state, begun)
    return is_alike and bool(_realms(state, region) and _basis(state, region)) and not dissolved


def _is_apart_from_merging(state: State, begun: Begun) -> bool:
    """Whether both leave the same realms out, whose rows are not to be copied and whose changes reach into no other.

    They do reach into a realm that lies in one of them, and into the one in which one of them was dissolved: a
    conflict may move its root, and whoever has not heard yet changes what is in there.
    """
    if not merging.has_merging(state):
        return not any(op.mode is RealmMode.ACTIVE_ACTIVE for op in begun.realms)
    known = region_rows.realms(state).values()
    reaches_in = any(not one.root if one.merges else _lies_in_merging(state, one) for one in known)
    return begun.merging == merging.merging_realms(state) and not (reaches_in or merging.copied_from(state))


def _lies_in_merging(state: State, realm: RealmRecord) -> bool:
    """Its record does not know of a realm around it that we have learnt of by a whole sync."""
    root = state.find_inode(realm.root)
    around = realm.above if root is None else region_rows.realm_of(state, root.parent)
    return merging.merges(state, around)


def _realms(state: State, region: RegionId) -> list[RealmRecord]:
    return [region_rows.realms(state)[one] for one in comparing.realms_of(state, region, single_home=True)]


def _basis(state: State, region: RegionId) -> Seen:
    """What the sync will say that we have."""
    record = region_rows.find_region(state, region)
    return record.basis if record is not None and record.torn else taking_over.seen(state)


def differing(state: State, region: RegionId, descent: Descent) -> Differing | None:
    """What was found, and our strays, whose bytes may be others under equal leaves. None: they are too many."""
    if descent.is_cut:
        return None
    realms = (one for one in _realms(state, region) if one.stray is not None)
    changed = chain.from_iterable(strays.changed_since(state, one) for one in realms)
    ours = [inode.number for inode in islice(changed, merkle.FOUND_MAX + 1)]
    return (
        None if len(ours) > merkle.FOUND_MAX else Differing(frozenset((*descent.found, *ours)), footing(state, region))
    )


def question(state: State, region: RegionId, descent: Descent, judged: Collection[InodeNumber]) -> Wanted:
    """Which of those that the other has are unchanged there? Not those of which a comparison has `judged` already."""
    realms, record = _realms(state, region), region_rows.find_region(state, region)
    stray_after = {one.id: one.stray for one in realms}
    copied = max((through for through, _ in record.copied), default=0) if record else 0

    def is_suspect(number: InodeNumber) -> bool:
        inode = state.find_inode(number)
        if inode is None or not inode.links:
            return all(one.stray is None for one in realms)  # else we may have removed it
        if inode.realm not in stray_after or (number <= copied and not inode.is_directory):
            return False
        stray = stray_after[inode.realm]
        return stray is None or inode.changed <= stray

    there = (number for number, (_, theirs) in descent.found.items() if theirs != merkle.NOTHING)
    suspects = tuple(number for number in there if number not in judged and is_suspect(number))
    me, basis = state.volume.region, _basis(state, region)
    return Wanted(me, tuple(stray_after), (), False, (ROOT, 0), EVERY_INODE, basis, suspects=suspects)  # noqa: FBT003


def silent(state: State, descent: Descent, unchanged: Sequence[Leaf]) -> Silent:
    """`unchanged`: the answer to that question. No command gives an inode another kind, so such a one is left."""
    both = ((leaf, state.find_inode(leaf.number)) for leaf in unchanged if leaf.number in descent.found)
    mendable = [(leaf, inode) for leaf, inode in both if inode is None or inode.kind == leaf.kind]
    here = {inode.number: merkle.leaf(state, inode).content for _, inode in mendable if inode and inode.links}
    content = frozenset(leaf.number for leaf, _ in mendable if leaf.content != here.get(leaf.number, merkle.NOTHING))
    doubts = Doubts(frozenset(leaf.number for leaf, _ in mendable), content)
    absent = {number for number, (_, theirs) in descent.found.items() if theirs == merkle.NOTHING}
    return Silent(doubts, content.intersection(here), frozenset(_below(state, here, absent)))


def _below(state: State, inodes: Iterable[InodeNumber], among: set[InodeNumber]) -> Iterator[InodeNumber]:
    """Those that have a name in one of these, or in one that has; each is taken out of `among`."""
    waiting = list(inodes)
    while waiting and among:
        for _, raw in state.store.range(*keys.rows_of(b"D", waiting.pop())):
            if (number := records.ENTRY.decode(raw).number) in among:
                among.remove(number)
                waiting.append(number)
                yield number
