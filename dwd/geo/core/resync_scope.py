"""The scope of a full resync, derived from a Merkle tree diff: which inodes to list and to repair (ADR 27).

The remote tree is built from the resync's own snapshot, and the local tree from rows that only this resync will change.
Nothing is in flight, so every difference found is real. The source then reports which of those inodes it has not
changed since this region received them; these have silently diverged. The state must not change during these queries,
so pass a snapshot.

Realms that are or were active-active are in neither tree. They keep merging changes, and the resync skips them.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Final

import attrs

from dwd.geo.core import divergence
from dwd.geo.core.resync_target import MerkleDiffResult, preconditions
from dwd.model.ids import EVERY_INODE, ROOT, InodeNumber
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.region import RealmMode, RegionId, VersionVector
from dwd.statemachine.geo import comparison, merge, merkle, primary_change
from dwd.statemachine.geo.merkle import Leaf, MerkleDiff
from dwd.statemachine.geo.resync_messages import ResyncQuery, ResyncSnapshot, SuspectInodes
from dwd.statemachine.schema import keys, records, region_rows
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.state import State

_DIFF_ROWS_MAX: Final = 1 << 24  # a diff reads them all in one request, and cannot resume


@attrs.frozen
class SilentDivergence:
    """Silent divergence: differences that no change index reveals."""

    suspects: SuspectInodes  # what the resync must request
    overwritten: frozenset[InodeNumber]  # local files whose data will be replaced
    removed: frozenset[InodeNumber]  # absent at the source, although their directory is unchanged there


def is_diff_worthwhile(state: State, region: RegionId, snapshot: ResyncSnapshot) -> bool:
    """Return whether a Merkle tree diff can replace listing all inodes, and would save work.

    It saves nothing without a basis, because everything is then sent. Both trees must cover the same realms, and
    nothing else may change those realms locally in the meantime.
    """
    known = region_rows.realms(state).values()
    local_realms = {(realm.id, realm.epoch) for realm in known if realm.primary == region and realm.root}
    remote_realms = {(op.id, op.epoch) for op in snapshot.realms if op.primary == region and op.root}
    dissolved = any(not realm.root and realm.diverged_after is not None for realm in known)
    is_comparable = (
        snapshot.tree == merkle.VERSION
        and local_realms == remote_realms
        and _can_exclude_active_active(state, snapshot)
    )
    is_small = state.volume.inodes + state.volume.used // SEGMENT_BYTES_MAX <= _DIFF_ROWS_MAX
    return is_comparable and is_small and bool(_realms(state, region) and _basis(state, region)) and not dissolved


def _can_exclude_active_active(state: State, snapshot: ResyncSnapshot) -> bool:
    """Return whether both regions exclude the same active-active realms, and those can safely be ignored.

    They cannot if their rows must be copied, or if their changes can affect another realm. That is the case for a realm
    nested in one of them, whose root a conflict may move, and for a realm into which one of them was dissolved, whose
    contents a region that does not know yet may still change.
    """
    if not merge.has_merging(state):
        return not any(op.mode is RealmMode.ACTIVE_ACTIVE for op in snapshot.realms)
    known = region_rows.realms(state).values()
    affects_others = any(not realm.root if realm.merges else _is_inside_active_active(state, realm) for realm in known)
    return snapshot.merging == merge.merging_realms(state) and not (affects_others or merge.copied_from(state))


def _is_inside_active_active(state: State, realm: RealmRecord) -> bool:
    """Return whether a realm is nested in an active-active one.

    The realm's own record does not name an enclosing realm that was learned through a full resync.
    """
    root = state.find_inode(realm.root)
    enclosing = realm.above if root is None else region_rows.realm_of(state, root.parent)
    return merge.merges(state, enclosing)


def _realms(state: State, region: RegionId) -> list[RealmRecord]:
    return [region_rows.realms(state)[realm] for realm in comparison.realms_of(state, region, single_primary=True)]


def _basis(state: State, region: RegionId) -> VersionVector:
    """Return the version vector that the resync will report as its basis."""
    record = region_rows.find_region(state, region)
    return record.basis if record is not None and record.partially_resynced else primary_change.seen(state)


def differing(state: State, region: RegionId, diff: MerkleDiff) -> MerkleDiffResult | None:
    """Return the inodes found by the diff plus the locally divergent ones, or None if there are too many.

    Divergent files may have different data despite equal leaves.
    """
    if diff.is_cut:
        return None
    realms = (realm for realm in _realms(state, region) if realm.diverged_after is not None)
    changed = chain.from_iterable(divergence.changed_since(state, realm) for realm in realms)
    divergent = [inode.number for inode in islice(changed, merkle.FOUND_MAX + 1)]
    return (
        None
        if len(divergent) > merkle.FOUND_MAX
        else MerkleDiffResult(frozenset((*diff.found, *divergent)), preconditions(state, region))
    )


def question(state: State, region: RegionId, diff: MerkleDiff, compared: Collection[InodeNumber]) -> ResyncQuery:
    """Build the request that asks which differing inodes are unchanged at the source, except those in `compared`."""
    realms, record = _realms(state, region), region_rows.find_region(state, region)
    diverged_at = {realm.id: realm.diverged_after for realm in realms}
    copied = max((through for through, _ in record.copied), default=0) if record else 0

    def is_suspect(number: InodeNumber) -> bool:
        inode = state.find_inode(number)
        if inode is None or not region_rows.is_replicated(state, inode):
            return all(realm.diverged_after is None for realm in realms)  # otherwise it may have been removed locally
        if inode.realm not in diverged_at or (number <= copied and not inode.is_directory):
            return False
        divergence_index = diverged_at[inode.realm]
        return divergence_index is None or inode.changed <= divergence_index

    at_source = (number for number, (_, theirs) in diff.found.items() if theirs != merkle.NOTHING)
    suspects = tuple(number for number in at_source if number not in compared and is_suspect(number))
    me, basis = state.volume.region, _basis(state, region)
    return ResyncQuery(me, tuple(diverged_at), (), False, (ROOT, 0), EVERY_INODE, basis, suspects=suspects)  # noqa: FBT003


def silent(state: State, diff: MerkleDiff, unchanged: Sequence[Leaf]) -> SilentDivergence:
    """Determine the silent divergence from `unchanged`, the reply to question().

    An inode whose file type differs is skipped, because no command can change a type.
    """
    pairs = ((leaf, state.find_inode(leaf.number)) for leaf in unchanged if leaf.number in diff.found)
    repairable = [(leaf, inode) for leaf, inode in pairs if inode is None or inode.kind == leaf.kind]
    local_content = {
        inode.number: merkle.leaf(state, inode).content
        for _, inode in repairable
        if inode and region_rows.is_replicated(state, inode)
    }
    content = frozenset(
        leaf.number for leaf, _ in repairable if leaf.content != local_content.get(leaf.number, merkle.NOTHING)
    )
    suspects = SuspectInodes(frozenset(leaf.number for leaf, _ in repairable), content)
    absent = {number for number, (_, theirs) in diff.found.items() if theirs == merkle.NOTHING}
    return SilentDivergence(
        suspects, content.intersection(local_content), frozenset(_linked_below(state, local_content, absent))
    )


def _linked_below(state: State, inodes: Iterable[InodeNumber], among: set[InodeNumber]) -> Iterator[InodeNumber]:
    """Yield the members of `among` that are linked below `inodes`, recursively, removing each from `among`."""
    waiting = list(inodes)
    while waiting and among:
        for _, raw in state.store.range(*keys.rows_of(b"D", waiting.pop())):
            if (number := records.ENTRY.decode(raw).number) in among:
                among.remove(number)
                waiting.append(number)
                yield number
