"""The scope of a full resync, derived from a Merkle tree diff: which inodes to list and to repair (ADR 27).

The remote tree is built from the resync's own snapshot, and the local tree from rows that only this resync will change.
Nothing is in flight, so every difference found is real. The source then reports which of those inodes it has not
changed since this region received them; these have silently diverged. The state must not change during these queries,
so pass a snapshot.

Realms that are or were active-active are in neither tree. They keep merging changes, and the resync skips them.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain, islice

import attrs

from dwd.geo.core import divergence
from dwd.geo.core.resync_target import MerkleDiffResult, footing
from dwd.model.ids import EVERY_INODE, ROOT, InodeNumber
from dwd.model.region import RealmMode, RegionId, VersionVector
from dwd.statemachine.geo import comparison, merge, merkle, primary_change
from dwd.statemachine.geo.merkle import Leaf, MerkleDiff
from dwd.statemachine.geo.resync_messages import ResyncQuery, ResyncSnapshot, SuspectInodes
from dwd.statemachine.schema import keys, records, region_rows
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.state import State


@attrs.frozen
class SilentDivergence:
    """Silent divergence: differences that no change index reveals."""

    doubts: SuspectInodes  # what the resync must request
    overwritten: frozenset[InodeNumber]  # local files whose data will be replaced
    removed: frozenset[InodeNumber]  # absent at the source, although their directory is unchanged there


def is_worth_it(state: State, region: RegionId, begun: ResyncSnapshot) -> bool:
    """Return whether a Merkle tree diff can replace listing all inodes, and would save work.

    It saves nothing without a basis, because everything is then sent. Both trees must cover the same realms, and
    nothing else may change those realms locally in the meantime.
    """
    known = region_rows.realms(state).values()
    ours = {(one.id, one.epoch) for one in known if one.home == region and one.root}
    told = {(op.id, op.epoch) for op in begun.realms if op.home == region and op.root}
    dissolved = any(not one.root and one.stray is not None for one in known)
    is_alike = begun.tree == merkle.VERSION and ours == told and _is_apart_from_merging(state, begun)
    return is_alike and bool(_realms(state, region) and _basis(state, region)) and not dissolved


def _is_apart_from_merging(state: State, begun: ResyncSnapshot) -> bool:
    """Return whether both regions exclude the same active-active realms, and those can safely be ignored.

    They cannot if their rows must be copied, or if their changes can affect another realm. That is the case for a realm
    nested in one of them, whose root a conflict may move, and for a realm into which one of them was dissolved, whose
    contents a region that does not know yet may still change.
    """
    if not merge.has_merging(state):
        return not any(op.mode is RealmMode.ACTIVE_ACTIVE for op in begun.realms)
    known = region_rows.realms(state).values()
    reaches_in = any(not one.root if one.merges else _lies_in_merging(state, one) for one in known)
    return begun.merging == merge.merging_realms(state) and not (reaches_in or merge.copied_from(state))


def _lies_in_merging(state: State, realm: RealmRecord) -> bool:
    """Return whether a realm is nested in an active-active one.

    The realm's own record does not name an enclosing realm that was learned through a full resync.
    """
    root = state.find_inode(realm.root)
    around = realm.above if root is None else region_rows.realm_of(state, root.parent)
    return merge.merges(state, around)


def _realms(state: State, region: RegionId) -> list[RealmRecord]:
    return [region_rows.realms(state)[one] for one in comparison.realms_of(state, region, single_home=True)]


def _basis(state: State, region: RegionId) -> VersionVector:
    """Return the version vector that the resync will report as its basis."""
    record = region_rows.find_region(state, region)
    return record.basis if record is not None and record.torn else primary_change.seen(state)


def differing(state: State, region: RegionId, descent: MerkleDiff) -> MerkleDiffResult | None:
    """Return the inodes found by the diff plus the locally divergent ones, or None if there are too many.

    Divergent files may have different data despite equal leaves.
    """
    if descent.is_cut:
        return None
    realms = (one for one in _realms(state, region) if one.stray is not None)
    changed = chain.from_iterable(divergence.changed_since(state, one) for one in realms)
    ours = [inode.number for inode in islice(changed, merkle.FOUND_MAX + 1)]
    return (
        None
        if len(ours) > merkle.FOUND_MAX
        else MerkleDiffResult(frozenset((*descent.found, *ours)), footing(state, region))
    )


def question(state: State, region: RegionId, descent: MerkleDiff, judged: Collection[InodeNumber]) -> ResyncQuery:
    """Build the request that asks which differing inodes are unchanged at the source, except those in `judged`."""
    realms, record = _realms(state, region), region_rows.find_region(state, region)
    stray_after = {one.id: one.stray for one in realms}
    copied = max((through for through, _ in record.copied), default=0) if record else 0

    def is_suspect(number: InodeNumber) -> bool:
        inode = state.find_inode(number)
        if inode is None or not inode.links:
            return all(one.stray is None for one in realms)  # otherwise it may have been removed locally
        if inode.realm not in stray_after or (number <= copied and not inode.is_directory):
            return False
        stray = stray_after[inode.realm]
        return stray is None or inode.changed <= stray

    there = (number for number, (_, theirs) in descent.found.items() if theirs != merkle.NOTHING)
    suspects = tuple(number for number in there if number not in judged and is_suspect(number))
    me, basis = state.volume.region, _basis(state, region)
    return ResyncQuery(me, tuple(stray_after), (), False, (ROOT, 0), EVERY_INODE, basis, suspects=suspects)  # noqa: FBT003


def silent(state: State, descent: MerkleDiff, unchanged: Sequence[Leaf]) -> SilentDivergence:
    """Determine the silent divergence from `unchanged`, the reply to question().

    An inode whose file type differs is skipped, because no command can change a type.
    """
    both = ((leaf, state.find_inode(leaf.number)) for leaf in unchanged if leaf.number in descent.found)
    mendable = [(leaf, inode) for leaf, inode in both if inode is None or inode.kind == leaf.kind]
    here = {inode.number: merkle.leaf(state, inode).content for _, inode in mendable if inode and inode.links}
    content = frozenset(leaf.number for leaf, _ in mendable if leaf.content != here.get(leaf.number, merkle.NOTHING))
    doubts = SuspectInodes(frozenset(leaf.number for leaf, _ in mendable), content)
    absent = {number for number, (_, theirs) in descent.found.items() if theirs == merkle.NOTHING}
    return SilentDivergence(doubts, content.intersection(here), frozenset(_below(state, here, absent)))


def _below(state: State, inodes: Iterable[InodeNumber], among: set[InodeNumber]) -> Iterator[InodeNumber]:
    """Yield the members of `among` that are linked below `inodes`, recursively, removing each from `among`."""
    waiting = list(inodes)
    while waiting and among:
        for _, raw in state.store.range(*keys.rows_of(b"D", waiting.pop())):
            if (number := records.ENTRY.decode(raw).number) in among:
                among.remove(number)
                waiting.append(number)
                yield number
