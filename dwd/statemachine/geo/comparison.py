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
    mendable: frozenset[InodeNumber] = frozenset()  # subset that a full resync can replace from the primary
    doubts: SuspectInodes = attrs.field(factory=SuspectInodes)  # what that resync must request
    left_out: int = 0  # number of inodes that changed during the comparison
    at_stake: frozenset[InodeNumber] = frozenset()  # repairable inodes that would be removed or get other data
    merged: frozenset[InodeNumber] = frozenset()  # differing inodes that only an active-active copy can repair


def moment(state: State, home: RegionId) -> ReplicationPosition:
    """Return the current replication position for comparing the realms of `home`.

    Raises:
        NothingToDo: the local state is partially resynced and cannot be compared.
    """
    realms, record = region_rows.realms(state).values(), region_rows.find_region(state, home)
    if (record is not None and record.torn) or any(one.root and region_rows.is_copied(state, one) for one in realms):
        raise NothingToDo("a full resync is in progress")
    last = max(outbox.last(state), state.volume.outbox_after)
    return ReplicationPosition(
        state.volume.changed, (*primary_change.seen(state), (state.volume.region, last)), realms_of(state, home)
    )


def realms_of(state: State, home: RegionId, *, single_home: bool = False) -> tuple[RealmId, ...]:
    """Return the realms whose primary is `home`; with `single_home`, only those that were never active-active."""
    its = (one for one in region_rows.realms(state).values() if one.home == home and one.root)
    return tuple(sorted(one.id for one in its if not (single_home and one.merges)))


def lacking(state: State, home: RegionId, other: VersionVector) -> list[str]:
    """Return the names of the regions whose changes to `home`'s realms are included in `other` but not here."""
    all_write = any(merge.merges(state, realm) for realm in realms_of(state, home))
    its, others = dict(other), (one for one in region_rows.regions(state) if one.id != state.volume.region)
    writers = (one for one in others if one.id == home or (all_write and one.is_present and not one.witness))
    return [one.name for one in writers if one.applied < its.get(one.id, 0)]


def look(state: State, home: RegionId, numbers: Collection[InodeNumber], *, with_paths: bool) -> LeafSample:
    """Return the current leaves of some inodes. `state` must be a snapshot.

    Raises:
        NothingToDo: see moment().
        BadRequest: too many inodes were requested.
    """
    if len(numbers) > (NAMED_MAX if with_paths else merkle.FOUND_MAX):
        raise BadRequest(f"too many inodes in one request: {len(numbers)}")
    now, found = moment(state, home), map(state.find_inode, numbers)
    leaves = tuple(merkle.leaf(state, one) for one in found if one and one.links and one.realm in now.realms)
    return LeafSample(now, leaves, _paths(state, numbers) if with_paths else ())


def _paths(state: State, numbers: Collection[InodeNumber]) -> tuple[tuple[InodeNumber, bytes], ...]:
    try:
        return tuple((number, path[-_PATH_BYTES_MAX:]) for number, path in locate.paths(state, numbers).items())
    except NamespaceRefusal:  # an ancestor directory of one of them is missing
        return ()


def judge(
    state: State,
    found: Mapping[InodeNumber, tuple[bytes, bytes]],
    began: tuple[ReplicationPosition, ReplicationPosition],
    looks: Sequence[LeafSample],
) -> ComparisonResult:
    """Decide which of the inodes found by a Merkle tree diff really differ.

    `found` maps each inode to its local and remote digests, taken at the positions in `began`. `looks` holds the three
    rechecks: local, remote, local.
    """
    before, there, after = ({one.number: one for one in look.leaves} for look in looks)
    ours, theirs = (one.index for one in began)
    differing = frozenset(
        number
        for number, (our, their) in found.items()
        if all(_has_stayed(here.get(number), our, ours) for here in (before, after))
        and _has_stayed(there.get(number), their, theirs)
    )
    replaceable = frozenset(
        number for number in found if _is_replaceable(state, (after.get(number), there.get(number)))
    )
    mendable = differing & replaceable
    here = {one.number: one.content for one in after.values()}
    unlike = {one.number for one in there.values() if one.content != here.get(one.number, merkle.NOTHING)}
    # Also fetch the rows of skipped inodes: a busy directory may lack an entry, or hold one for an inode to be removed.
    # But never fetch a file's row without its data, because size and mtime are the only evidence of wrong data.
    doubts = SuspectInodes(mendable | (replaceable - unlike), mendable & unlike, len(found) >= merkle.FOUND_MAX)
    at_stake = frozenset(one for one in mendable if one in after and (one in unlike or one not in there))
    merged = frozenset(one for one in differing if _is_merged(state, (after.get(one), there.get(one))))
    return ComparisonResult(
        differing, mendable, doubts if mendable else SuspectInodes(), len(found) - len(differing), at_stake, merged
    )


def _has_stayed(now: Leaf | None, digest: bytes, since: LogIndex) -> bool:
    return digest == merkle.NOTHING if now is None else now.digest == digest and now.changed <= since


def _is_merged(state: State, leaves: Sequence[Leaf | None]) -> bool:
    return _are_of_one_kind(leaves) and any(merge.merges(state, one.realm) for one in leaves if one is not None)


def _is_replaceable(state: State, leaves: Sequence[Leaf | None]) -> bool:
    """Return whether the primary's version may be taken. In an active-active realm, either side may be ahead."""
    return _are_of_one_kind(leaves) and not _is_merged(state, leaves)


def _are_of_one_kind(leaves: Iterable[Leaf | None]) -> bool:
    """Return whether the leaves agree on the file type, which no command can change."""
    return len({one.kind for one in leaves if one is not None}) == 1


def flat_digests(state: State, other: RegionId, its: VersionVector, beat: ProgressCallback) -> Digests:
    """Return one digest per local primary realm, for a region that speaks protocol 6 or 7 and is at `its`.

    `state` must be a snapshot.

    Raises:
        NothingToDo: see check_even().
    """
    check_even(state, other, its)
    realms = realms_of(state, state.volume.region)
    hashes: defaultdict[RealmId, blake3] = defaultdict(blake3)
    for inode in merkle.named(state, realms, keys.table(b"I"), beat):
        for part in merkle.seen_of(state, inode):
            hashes[inode.realm].update(msgspec.msgpack.encode(part))
    return tuple((realm, hashes[realm].digest()) for realm in realms)


def check_even(state: State, other: RegionId, its: VersionVector) -> None:
    """Check that another region, at position `its`, has exactly the local changes to this region's realms.

    Raises:
        NothingToDo: changes are still in flight.
    """
    me, there, here = state.volume.region, dict(its), dict(primary_change.seen(state))
    ours = there.pop(me, LogIndex(0))
    is_even = outbox.reaches_back(state, ours) and outbox.last(state) <= ours
    if any(merge.merges(state, realm) for realm in realms_of(state, me)):
        is_even = is_even and here.pop(other, 0) >= there.pop(other, 0) and here == there
    if not is_even or any(one.torn and one.is_present for one in region_rows.regions(state)):
        raise NothingToDo("changes are still being replicated")
