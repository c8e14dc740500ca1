"""Anti-entropy comparison of two regions while both keep changing.

Snapshots of two regions are never taken at the same point, so their Merkle trees (dwd.statemachine.geo.merkle) also
differ by changes in flight. Each region therefore rechecks the differing inodes once it has everything the other had:
first the local region, then the remote one, then the local one again, because a file may be created and removed between
two checks. An inode that stayed the same throughout has no changes in flight and really differs. All others are
skipped.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, TypeAlias

import attrs
import msgspec
from blake3 import blake3

from dwd.model.errors import BadRequest, NamespaceRefusal, NothingToDo
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import RealmId, RegionId, VersionVector
from dwd.statemachine.geo import merge, merkle, outbox, primary_change
from dwd.statemachine.geo.merkle import Leaf, ProgressCallback
from dwd.statemachine.geo.resync_messages import SuspectInodes
from dwd.statemachine.namespace import locate
from dwd.statemachine.schema import keys, region_rows
from dwd.statemachine.schema.state import State

NAMED_MAX: Final = 10  # differing paths that are reported
_PATH_BYTES_MAX: Final = 1024  # a longer path is reported by its tail
Digests: TypeAlias = tuple[tuple[RealmId, bytes], ...]


class ReplicationPosition(msgspec.Struct, frozen=True, array_like=True):
    """A region's replication position at the time of a snapshot."""

    index: LogIndex  # in its own log
    position: VersionVector  # its cursor for each other region; for itself, its last change
    realms: tuple[RealmId, ...]  # the realms being compared, which all have the same primary


class LeafSample(msgspec.Struct, frozen=True, array_like=True):
    """The Merkle leaves of some inodes in one snapshot. Absent and unlinked inodes are omitted."""

    moment: ReplicationPosition
    leaves: tuple[Leaf, ...]
    paths: tuple[tuple[InodeNumber, bytes], ...] = ()


@attrs.frozen
class ComparisonResult:
    """The result of a comparison."""

    differing: frozenset[InodeNumber] = frozenset()
    repairable: frozenset[InodeNumber] = frozenset()  # subset that a full resync can replace from the primary
    suspects: SuspectInodes = attrs.field(factory=SuspectInodes)  # what that resync must request
    left_out: int = 0  # number of inodes that changed during the comparison
    at_stake: frozenset[InodeNumber] = frozenset()  # repairable inodes that would be removed or get other data
    merged: frozenset[InodeNumber] = frozenset()  # differing inodes that only an active-active copy can repair
    # what a repair must request even if only another slice of the comparison finds something to repair
    candidates: SuspectInodes = attrs.field(factory=SuspectInodes, eq=False)

    def joined(self, other: "ComparisonResult") -> "ComparisonResult":
        """Return the result of two slices of a comparison."""
        ours, theirs, repairable = self.candidates, other.candidates, self.repairable | other.repairable
        differing, rows = self.differing | other.differing, ours.rows | theirs.rows
        is_partial = ours.is_partial or theirs.is_partial or max(len(differing), len(rows)) >= merkle.FOUND_MAX
        candidates = SuspectInodes(
            rows if len(rows) <= merkle.FOUND_MAX else repairable, ours.content | theirs.content, is_partial
        )
        return ComparisonResult(
            differing,
            repairable,
            candidates if repairable else SuspectInodes(),
            self.left_out + other.left_out,
            self.at_stake | other.at_stake,
            self.merged | other.merged,
            candidates,
        )


def replication_position(state: State, primary: RegionId) -> ReplicationPosition:
    """Return the current replication position for comparing the realms of `primary`.

    Raises:
        NothingToDo: the local state is partially resynced and cannot be compared.
    """
    realms, record = region_rows.realms(state).values(), region_rows.find_region(state, primary)
    if (record is not None and record.partially_resynced) or any(
        realm.root and region_rows.is_copied(state, realm) for realm in realms
    ):
        raise NothingToDo("a full resync is in progress")
    last = max(outbox.last(state), state.volume.outbox_after)
    return ReplicationPosition(
        state.volume.changed, (*primary_change.seen(state), (state.volume.region, last)), realms_of(state, primary)
    )


def realms_of(state: State, primary: RegionId, *, single_primary: bool = False) -> tuple[RealmId, ...]:
    """Return the realms whose primary is `primary`; with `single_primary`, only those that were never active-active."""
    owned = (realm for realm in region_rows.realms(state).values() if realm.primary == primary and realm.root)
    return tuple(sorted(realm.id for realm in owned if not (single_primary and realm.merges)))


def lacking(state: State, primary: RegionId, other: VersionVector) -> list[str]:
    """Return the names of the regions whose changes to `primary`'s realms are included in `other` but not here."""
    is_active_active = any(merge.merges(state, realm) for realm in realms_of(state, primary))
    remote_position, others = (
        dict(other),
        (region for region in region_rows.regions(state) if region.id != state.volume.region),
    )
    writers = (
        region
        for region in others
        if region.id == primary or (is_active_active and region.is_present and not region.witness)
    )
    return [region.name for region in writers if region.applied < remote_position.get(region.id, 0)]


def sample_leaves(state: State, primary: RegionId, numbers: Collection[InodeNumber], *, with_paths: bool) -> LeafSample:
    """Return the current leaves of some inodes. `state` must be a snapshot.

    Raises:
        NothingToDo: see moment().
        BadRequest: too many inodes were requested.
    """
    if len(numbers) > (NAMED_MAX if with_paths else merkle.FOUND_MAX):
        raise BadRequest(f"too many inodes in one request: {len(numbers)}")
    position, found = replication_position(state, primary), map(state.find_inode, numbers)
    leaves = tuple(
        merkle.leaf(state, inode)
        for inode in found
        if inode and region_rows.is_replicated(state, inode) and inode.realm in position.realms
    )
    return LeafSample(position, leaves, _paths(state, numbers) if with_paths else ())


def _paths(state: State, numbers: Collection[InodeNumber]) -> tuple[tuple[InodeNumber, bytes], ...]:
    try:
        return tuple((number, path[-_PATH_BYTES_MAX:]) for number, path in locate.paths(state, numbers).items())
    except NamespaceRefusal:  # an ancestor directory of one of them is missing
        return ()


def classify_differences(
    state: State,
    found: Mapping[InodeNumber, tuple[bytes, bytes]],
    began: tuple[ReplicationPosition, ReplicationPosition],
    samples: Sequence[LeafSample],
) -> ComparisonResult:
    """Decide which of the inodes found by a Merkle tree diff really differ.

    `found` maps each inode to its local and remote digests, taken at the positions in `began`. `samples` holds the
    three rechecks: local, remote, local.
    """
    before, remote, after = ({leaf.number: leaf for leaf in sample.leaves} for sample in samples)
    local_index, remote_index = (position.index for position in began)
    differing = frozenset(
        number
        for number, (local_digest, remote_digest) in found.items()
        if all(_is_unchanged(local.get(number), local_digest, local_index) for local in (before, after))
        and _is_unchanged(remote.get(number), remote_digest, remote_index)
    )
    replaceable = frozenset(
        number for number in found if _is_replaceable(state, (after.get(number), remote.get(number)))
    )
    repairable = differing & replaceable
    local_content = {leaf.number: leaf.content for leaf in after.values()}
    content_differs = {
        leaf.number for leaf in remote.values() if leaf.content != local_content.get(leaf.number, merkle.NOTHING)
    }
    # Also fetch the rows of skipped inodes: a busy directory may lack an entry, or hold one for an inode to be removed.
    # But never fetch a file's row without its data, because size and mtime are the only evidence of wrong data.
    suspects = SuspectInodes(
        repairable | (replaceable - content_differs), repairable & content_differs, len(found) >= merkle.FOUND_MAX
    )
    at_risk = frozenset(
        inode for inode in repairable if inode in after and (inode in content_differs or inode not in remote)
    )
    merged = frozenset(inode for inode in differing if _is_merged(state, (after.get(inode), remote.get(inode))))
    return ComparisonResult(
        differing,
        repairable,
        suspects if repairable else SuspectInodes(),
        len(found) - len(differing),
        at_risk,
        merged,
        suspects,
    )


def _is_unchanged(now: Leaf | None, digest: bytes, since: LogIndex) -> bool:
    return digest == merkle.NOTHING if now is None else now.digest == digest and now.changed <= since


def _is_merged(state: State, leaves: Sequence[Leaf | None]) -> bool:
    return _have_same_type(leaves) and any(merge.merges(state, leaf.realm) for leaf in leaves if leaf is not None)


def _is_replaceable(state: State, leaves: Sequence[Leaf | None]) -> bool:
    """Return whether the primary's version may be taken. In an active-active realm, either side may be ahead."""
    return _have_same_type(leaves) and not _is_merged(state, leaves)


def _have_same_type(leaves: Iterable[Leaf | None]) -> bool:
    """Return whether the leaves agree on the file type, which no command can change."""
    return len({leaf.kind for leaf in leaves if leaf is not None}) == 1


def flat_digests(state: State, other: RegionId, remote_position: VersionVector, progress: ProgressCallback) -> Digests:
    """Return one digest per local primary realm, for a region that speaks protocol 6 or 7 and is at `remote_position`.

    `state` must be a snapshot.

    Raises:
        NothingToDo: see check_even().
    """
    check_even(state, other, remote_position)
    realms = realms_of(state, state.volume.region)
    hashes: defaultdict[RealmId, blake3] = defaultdict(blake3)
    for inode in merkle.named(state, realms, keys.table(b"I"), progress):
        for part in merkle.seen_of(state, inode):
            hashes[inode.realm].update(msgspec.msgpack.encode(part))
    return tuple((realm, hashes[realm].digest()) for realm in realms)


def check_even(state: State, other: RegionId, remote_position: VersionVector) -> None:
    """Check that another region, at position `remote_position`, has exactly the local changes to this region's realms.

    Raises:
        NothingToDo: changes are still in flight.
    """
    me, remote, local = state.volume.region, dict(remote_position), dict(primary_change.seen(state))
    received_upto = remote.pop(me, LogIndex(0))
    is_caught_up = outbox.reaches_back(state, received_upto) and outbox.last(state) <= received_upto
    if any(merge.merges(state, realm) for realm in realms_of(state, me)):
        is_caught_up = is_caught_up and local.pop(other, 0) >= remote.pop(other, 0) and local == remote
    if not is_caught_up or any(
        region.partially_resynced and region.is_present for region in region_rows.regions(state)
    ):
        raise NothingToDo("changes are still being replicated")
