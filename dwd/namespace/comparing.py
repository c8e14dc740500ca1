"""Whether two regions show the same, though neither stands still: which of what two trees differ in is a difference.

Rules: the snapshots of two regions are never of one moment, so their trees (dwd.namespace.merkle) differ in what was on
its way, too. So each looks again at what was found, when it has all that the other had: first we, then the other, then
we once more, for a file may come and go between two looks. What has stayed as it was through all of that has nothing on
its way, and differs. The rest is left out.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, TypeAlias

import attrs
import msgspec
from blake3 import blake3

from dwd.model.errors import BadRequest, NamespaceRefusal, NothingToDo
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import RealmId, RegionId, Seen
from dwd.namespace import keys, locating, merging, merkle, outbox, region_rows, taking_over
from dwd.namespace.merkle import Beat, Leaf
from dwd.namespace.state import State
from dwd.namespace.sync_receiving import Doubts

NAMED_MAX: Final = 10  # paths that are told of what differs
_PATH_BYTES_MAX: Final = 1024  # of one: its end is told
Digests: TypeAlias = tuple[tuple[RealmId, bytes], ...]


class Moment(msgspec.Struct, frozen=True, array_like=True):
    """Where a region stood when a snapshot was taken."""

    index: LogIndex  # of its log
    position: Seen  # what it had of each other region; of itself, its last change
    realms: tuple[RealmId, ...]  # that are compared: those of one home


class Look(msgspec.Struct, frozen=True, array_like=True):
    """Some inodes at a moment; those that are not there, or have no name, are not told."""

    moment: Moment
    leaves: tuple[Leaf, ...]
    paths: tuple[tuple[InodeNumber, bytes], ...] = ()


@attrs.frozen
class Verdict:
    """What a comparison has come to."""

    differing: frozenset[InodeNumber] = frozenset()
    mendable: frozenset[InodeNumber] = frozenset()  # of those: a whole sync can put the home's in their place
    doubts: Doubts = attrs.field(factory=Doubts)  # what that is to ask for
    left_out: int = 0  # inodes that changed meanwhile
    at_stake: frozenset[InodeNumber] = frozenset()  # of the mendable: ours would be removed, or get other bytes
    merged: frozenset[InodeNumber] = frozenset()  # of those that differ: only a copy of active-active realms mends them


def moment(state: State, home: RegionId) -> Moment:
    """Raises NothingToDo: what is here is a mixture, of which nothing can be said."""
    realms, record = region_rows.realms(state).values(), region_rows.find_region(state, home)
    if (record is not None and record.torn) or any(one.root and region_rows.is_copied(state, one) for one in realms):
        raise NothingToDo("a whole sync is under way")
    last = max(outbox.last(state), state.volume.outbox_after)
    return Moment(state.volume.changed, (*taking_over.seen(state), (state.volume.region, last)), realms_of(state, home))


def realms_of(state: State, home: RegionId, *, single_home: bool = False) -> tuple[RealmId, ...]:
    """All that a region is the home of; or only those that were never active-active."""
    its = (one for one in region_rows.realms(state).values() if one.home == home and one.root)
    return tuple(sorted(one.id for one in its if not (single_home and one.merges)))


def lacking(state: State, home: RegionId, other: Seen) -> list[str]:
    """The names of the regions whose changes of a home's realms another has, at that position, and this one has not."""
    all_write = any(merging.merges(state, realm) for realm in realms_of(state, home))
    its, others = dict(other), (one for one in region_rows.regions(state) if one.id != state.volume.region)
    writers = (one for one in others if one.id == home or (all_write and one.is_present and not one.witness))
    return [one.name for one in writers if one.applied < its.get(one.id, 0)]


def look(state: State, home: RegionId, numbers: Collection[InodeNumber], *, with_paths: bool) -> Look:
    """Give this a snapshot. Raises NothingToDo as moment() does; BadRequest: they are too many."""
    if len(numbers) > (NAMED_MAX if with_paths else merkle.FOUND_MAX):
        raise BadRequest(f"{len(numbers)} inodes are too many to look at at once")
    now, found = moment(state, home), map(state.find_inode, numbers)
    leaves = tuple(merkle.leaf(state, one) for one in found if one and one.links and one.realm in now.realms)
    return Look(now, leaves, _paths(state, numbers) if with_paths else ())


def _paths(state: State, numbers: Collection[InodeNumber]) -> tuple[tuple[InodeNumber, bytes], ...]:
    try:
        return tuple((number, path[-_PATH_BYTES_MAX:]) for number, path in locating.paths(state, numbers).items())
    except NamespaceRefusal:  # a directory above one of them is what is missing
        return ()


def judge(
    state: State, found: Mapping[InodeNumber, tuple[bytes, bytes]], began: tuple[Moment, Moment], looks: Sequence[Look]
) -> Verdict:
    """`found`: by a descent of our tree and the other's, which are of `began`. `looks`: ours, the other's, ours."""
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
    # The rows of what was left out come, too: a busy directory may have the name of what is to go, or lack one.
    # But no row of a file without its bytes: its size and time are all that tells of wrong ones.
    doubts = Doubts(mendable | (replaceable - unlike), mendable & unlike, len(found) >= merkle.FOUND_MAX)
    at_stake = frozenset(one for one in mendable if one in after and (one in unlike or one not in there))
    merged = frozenset(one for one in differing if _is_merged(state, (after.get(one), there.get(one))))
    return Verdict(differing, mendable, doubts if mendable else Doubts(), len(found) - len(differing), at_stake, merged)


def _has_stayed(now: Leaf | None, digest: bytes, since: LogIndex) -> bool:
    return digest == merkle.NOTHING if now is None else now.digest == digest and now.changed <= since


def _is_merged(state: State, leaves: Sequence[Leaf | None]) -> bool:
    return _are_of_one_kind(leaves) and any(merging.merges(state, one.realm) for one in leaves if one is not None)


def _is_replaceable(state: State, leaves: Sequence[Leaf | None]) -> bool:
    """Where all write, either may have what the other lacks."""
    return _are_of_one_kind(leaves) and not _is_merged(state, leaves)


def _are_of_one_kind(leaves: Iterable[Leaf | None]) -> bool:
    """No command gives an inode another."""
    return len({one.kind for one in leaves if one is not None}) == 1


def flat_digests(state: State, other: RegionId, its: Seen, beat: Beat) -> Digests:
    """One of each realm that is at home here, for a region of protocol 6 or 7 at that position. Give this a snapshot.

    Raises NothingToDo as check_even() does.
    """
    check_even(state, other, its)
    realms = realms_of(state, state.volume.region)
    hashes: defaultdict[RealmId, blake3] = defaultdict(blake3)
    for inode in merkle.named(state, realms, keys.table(b"I"), beat):
        for part in merkle.seen_of(state, inode):
            hashes[inode.realm].update(msgspec.msgpack.encode(part))
    return tuple((realm, hashes[realm].digest()) for realm in realms)


def check_even(state: State, other: RegionId, its: Seen) -> None:
    """Raises NothingToDo: another region, at that position, has not just the changes that are here of our realms."""
    me, there, here = state.volume.region, dict(its), dict(taking_over.seen(state))
    ours = there.pop(me, LogIndex(0))
    is_even = outbox.reaches_back(state, ours) and outbox.last(state) <= ours
    if any(merging.merges(state, realm) for realm in realms_of(state, me)):
        is_even = is_even and here.pop(other, 0) >= there.pop(other, 0) and here == there
    if not is_even or any(one.torn and one.is_present for one in region_rows.regions(state)):
        raise NothingToDo("changes are on their way")
