"""The target side of a full resync: a generator of the requests, fetches and log commands to perform.

Inodes and their data come first, then directory entries, then removals, so an entry always refers to an existing inode.
This module performs no I/O: the caller executes each step and sends back its result. Once the first command is logged,
the realm records identify what exists only locally (dwd.geo.core.divergence), and the caller must export that before
the next step. An interrupted resync starts again, but does not resend what was already copied.

A Merkle tree diff (dwd.geo.core.resync_scope) limits the inodes whose existence is checked; without one, all inodes
are listed. The source sends whatever its change indexes show as changed, plus any silent divergence found by the diff
or by a comparison.
"""

from bisect import bisect_left
from collections.abc import Generator, Iterator, Sequence
from collections.abc import Set as AbstractSet
from itertools import chain, pairwise
from typing import Final, TypeAlias

import attrs
from msgspec.structs import replace

from dwd.geo.core.placeholders import PlaceholderBatch, announcements
from dwd.model.errors import BadRequest, Overloaded, RegionRefused
from dwd.model.ids import EVERY_INODE, ROOT, InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX, SEGMENT_BYTES_MAX
from dwd.model.region import RealmId, RegionId
from dwd.statemachine.geo import merge as merging
from dwd.statemachine.geo.batching import in_parts
from dwd.statemachine.geo.primary_change import abandoned, believed, given_up, left_over, whole
from dwd.statemachine.geo.resync_messages import (
    FileCopy,
    Listing,
    ResyncPage,
    ResyncPosition,
    ResyncQuery,
    ResyncSnapshot,
    SuspectInodes,
)
from dwd.statemachine.schema import keys, records, region_rows
from dwd.statemachine.schema.commands import StoreData, Transfer
from dwd.statemachine.schema.records import RegionRecord
from dwd.statemachine.schema.state import State

_ROWS_MAX: Final = 1024  # local rows examined per request
_LOGGED_AT_ONCE: Final = 1024  # entries or inodes per command
_TAKE_OVER: Final = (
    "run `dwd region promote --path` for that directory, adding --force if the command asks for it, in a region "
    "whose `dwd geo ls` lists it"
)
AS_A_COPY: Final = "active-active directories must also be copied: restarting the resync"
_PIECES_MAX: Final = 1024  # per segment

Piece: TypeAlias = tuple[InodeNumber, int, int]  # (file, offset, length)


@attrs.frozen
class Fetch:
    """A step that fetches data as of the start of the resync, and stores it in a local segment or inline."""

    pieces: tuple[Piece, ...]


@attrs.frozen
class Merge:
    """A step that replicates only the source's active-active changes, until the cursor reaches `upto`.

    Rows cannot replace these changes, because every region writes to those realms and must retain what may be rolled
    back.
    """

    upto: LogIndex


@attrs.frozen
class ResyncPreconditions:
    """The preconditions of a resync: while unchanged, it copies the same realms and nothing else alters their rows."""

    cursor: LogIndex
    realms: frozenset[tuple[RealmId, InodeNumber, int, LogIndex | None]]  # the source's: (id, root, epoch, stray)
    merging: tuple[RealmId, ...]  # active-active realms of all regions
    copied_from: frozenset[RegionId]


def footing(state: State, region: RegionId) -> ResyncPreconditions:
    """Return the current preconditions for a resync from `region`."""
    record, realms = region_rows.find_region(state, region), region_rows.realms(state).values()
    its = frozenset((one.id, one.root, one.epoch, one.stray) for one in realms if one.home == region)
    cursor = LogIndex(0) if record is None else record.applied
    return ResyncPreconditions(cursor, its, merging.merging_realms(state), frozenset(merging.copied_from(state)))


@attrs.frozen
class MerkleDiffResult:
    """The result of a Merkle tree diff. Judging by the leaves, every other inode is the same in both regions."""

    numbers: frozenset[InodeNumber]
    footing: ResyncPreconditions  # when the local tree was built; the result is invalid under any other
    doubts: SuspectInodes = attrs.field(factory=SuspectInodes)  # silent divergence to repair


Step: TypeAlias = (
    ResyncQuery | Fetch | Merge | Transfer
)  # the caller sends back a Portion for a Wanted, and a StoreData for a Fetch
ResyncStepResult: TypeAlias = ResyncPage | StoreData | None


def opening(state: State, region: RegionId, begun: ResyncSnapshot) -> Transfer:
    """Return the first command of a resync. Logging it twice is harmless.

    The resync must not make this region the primary of a realm whose files it no longer has, skip changes to a realm,
    or leave a realm without a primary.

    Raises:
        RegionRefused: it would do one of these.
    """
    realms = believed(state, region, begun.realms, begun.doubted)
    if lost := given_up(state, realms):
        raise RegionRefused(
            f"the source region considers this region the primary of realm {lost[0].id}, which was dissolved here "
            f"when two regions were promoted at once: {_TAKE_OVER} (it is not listed here)"
        )
    if left := abandoned(state, region, realms):
        raise RegionRefused(
            f"the source region dissolved realm {left[0].id} in favor of a region that was promoted without "
            f"knowing it. This clears once that region is heard from; if another region has won, {_TAKE_OVER} (it "
            "is not listed in the source region)"
        )
    if over := left_over(state, region, realms):
        raise RegionRefused(
            f"the source region does not know realm {over[0]}, and a node in this region may be too old to "
            "dissolve it: start every node with this version, or remove the old ones"
        )
    return Transfer(region, begun.upto, realms=realms, seen=begun.seen, cut=begun.cut)


def catch_up(
    state: State,
    region: RegionId,
    begun: ResyncSnapshot,
    doubts: SuspectInodes | None = None,
    differing: MerkleDiffResult | None = None,
) -> Generator[Step, ResyncStepResult, None]:
    """Generate the steps that bring the local copy of a region's realms to the state of its open snapshot."""
    return _ResyncTarget(state, region, begun, doubts or SuspectInodes(), differing).steps()


class _ResyncTarget:
    def __init__(
        self,
        state: State,
        region: RegionId,
        begun: ResyncSnapshot,
        doubts: SuspectInodes,
        differing: MerkleDiffResult | None,
    ) -> None:
        found = SuspectInodes() if differing is None else differing.doubts
        self._doubts = SuspectInodes(doubts.rows | found.rows, doubts.content | found.content, doubts.is_partial)
        self._footing = None if differing is None or doubts.is_partial else differing.footing
        self._differing = [] if differing is None else sorted(differing.numbers | doubts.rows)
        self._begun = begun
        self._state = state
        self._region = region
        self._upto = begun.moment
        self._gone: list[InodeNumber] = []

    def steps(self) -> Generator[Step, ResyncStepResult, None]:
        yield opening(self._state, self._region, self._begun)
        is_copy = self._region in merging.copied_from(self._state)
        if merging.has_merging(self._state) and not is_copy:
            yield from self._merge()
        place: ResyncPosition = (ROOT, 0)
        while place[0] < EVERY_INODE:
            place = yield from self._copy_some(place)
        place = (ROOT, 0)
        while place[0] < EVERY_INODE:
            place = yield from self._name_some(place)
        yield from self._remove()
        if not is_copy and self._region in merging.copied_from(self._state):
            raise Overloaded(AS_A_COPY)
        if self._begun.cut is not None:  # only now can all skipped changes be attributed to these realms
            yield opening(self._state, self._region, self._begun)
        yield replace(opening(self._state, self._region, self._begun), through=EVERY_INODE)

    def _merge(self) -> Generator[Step, ResyncStepResult, None]:
        """Merge active-active changes. The cursor moves, but the Merkle tree diff remains valid.

        Merging never creates or removes an inode in a single-primary realm. A write that spans both kinds of realm may
        add data to one, but the change indexes reveal that.
        """
        before = footing(self._state, self._region)
        yield Merge(self._upto)
        self._footing = attrs.evolve(before, cursor=self._upto) if self._footing == before else None

    # Inodes and data

    def _copy_some(self, place: ResyncPosition) -> Generator[Step, ResyncStepResult, ResyncPosition]:
        mine, until, differing = self._own(place)
        copied, limit = self._copied(place[0])
        until = min(until, limit)
        doubtful = () if copied else self._doubtful(mine, until, self._doubts.content)
        again = () if copied else self._doubts.rows_among(mine)
        wanted = replace(self._wanted(place, until, copied, doubtful), again=again, differing=differing)
        portion = yield from _ask(wanted)
        lacking = self._lacking(portion)
        if lacking:  # stop where the first reply did: nothing beyond it has been checked
            last = InodeNumber(min(until, portion.place[0] if portion.place[1] else portion.place[0] - 1))
            portion = yield from _ask(replace(wanted, until=last, doubtful=(*doubtful, *lacking)))
        present = set(portion.present)
        self._gone += [
            inode.number
            for inode in mine
            if place[0] <= inode.number < portion.place[0] and inode.number not in present
        ]
        yield from self._take(portion.files)
        if portion.place[0] > place[0]:
            through = InodeNumber(portion.place[0] - 1)
            yield Transfer(self._region, self._upto, through)
        return portion.place

    def _wanted(
        self, place: ResyncPosition, until: InodeNumber, copied: LogIndex, doubtful: tuple[InodeNumber, ...]
    ) -> ResyncQuery:
        known, realms = region_rows.realms(self._state).values(), self._realms()
        roots = tuple(realm.root for realm in known if realm.root and realm.above in realms and realm.id not in realms)
        me, basis = self._state.volume.region, self._record.basis
        return ResyncQuery(me, tuple(realms), roots, False, place, until, basis, copied, doubtful)  # noqa: FBT003

    def _realms(self) -> set[RealmId]:
        """Return the realms of which both sides consider the source the primary, and those dissolved into them."""
        known = region_rows.realms(self._state)
        told = {op.id for op in self._begun.realms if op.home == self._region}
        its = (realm for realm in known.values() if realm.home == self._region)
        ours = {realm.id for realm in its if region_rows.is_copied(self._state, realm)} & told
        return {realm.id for realm in known.values() if whole(self._state, realm) in ours}

    @property
    def _record(self) -> RegionRecord:
        record = region_rows.find_region(self._state, self._region)
        if record is None:
            raise BadRequest(f"region {self._region} does not exist")
        return record

    def _own(self, place: ResyncPosition) -> tuple[list[Inode], InodeNumber, tuple[InodeNumber, ...] | None]:
        """Return the next local inodes of the source's realms and the last number examined.

        The third value lists all the numbers examined if they came from a Merkle tree diff, and is None otherwise.
        """
        state, differing = self._state, None
        if self._footing == footing(state, self._region):
            first = bisect_left(self._differing, place[0])
            numbers = differing = tuple(self._differing[first : first + _ROWS_MAX])
            rows = [inode for inode in map(state.find_inode, numbers) if inode is not None]
        else:
            start, end = keys.inode(place[0]), keys.inode(EVERY_INODE)
            rows = [records.INODE.decode(raw) for _, raw in state.store.range(start, end, _ROWS_MAX)]
            numbers = tuple(inode.number for inode in rows)
        realms = self._realms()
        mine = [inode for inode in rows if inode.links and inode.realm in realms]
        return mine, numbers[-1] if len(numbers) == _ROWS_MAX else EVERY_INODE, differing

    def _copied(self, number: InodeNumber) -> tuple[LogIndex, InodeNumber]:
        """Return the index to which an earlier resync brought this inode, and the last inode that it applies to."""
        found = (one for one in sorted(self._record.copied) if number <= one[0])
        through, moment = next(found, (EVERY_INODE, LogIndex(0)))
        return moment, through

    def _doubtful(
        self, mine: Sequence[Inode], until: InodeNumber, found: AbstractSet[InodeNumber]
    ) -> tuple[InodeNumber, ...]:
        """Return the inodes that have divergent local changes or were found to differ."""
        realms = region_rows.realms(self._state)
        strays = {realm.id: realm.stray for realm in realms.values() if realm.stray is not None}
        return tuple(
            inode.number
            for inode in mine
            if inode.number <= until
            and (inode.number in found or inode.changed > strays.get(inode.realm, inode.changed))
        )

    def _lacking(self, portion: ResyncPage) -> tuple[InodeNumber, ...]:
        """Return the inodes that the source assumes are here, entirely or in their unchanged data, but are absent."""
        came = {copy.inode.number for copy in portion.files if all(is_new for _, _, is_new in copy.extents)}
        found = ((number, self._state.find_inode(number)) for number in portion.present if number not in came)
        return tuple(number for number, inode in found if inode is None or inode.links == 0)

    def _announce(self, some: PlaceholderBatch) -> Generator[Step, ResyncStepResult, None]:
        state, files = self._state, some.copies
        rows = tuple(map(self._at_first, some.rows))
        xattrs = tuple(change for copy in files if not copy.begin for change in _xattrs(state, copy))
        holes = tuple(hole for copy in files if state.find_inode(copy.inode.number) for hole in _holes(copy))
        contests = tuple(copy.contest for copy in files if copy.contest is not None)
        if rows or holes:
            step = Transfer(self._region, self._upto, inodes=rows, xattrs=xattrs, holes=holes, contests=contests)
            yield from in_parts(state, replace(step, data=some.data))

    def _take(self, files: Sequence[FileCopy]) -> Generator[Step, ResyncStepResult, None]:
        for some in announcements(self._state, self._region, files, self._doubts.content):
            yield from self._announce(some)
        groups = _grouped(piece for copy in files for piece in _pieces(copy))
        doubted = min((copy.inode.number for copy in files if copy.inode.number in self._doubts.content), default=None)
        for pieces, following in pairwise(chain(groups, [()])):
            data = yield Fetch(pieces)
            if not isinstance(data, StoreData):
                raise BadRequest(f"unexpected result for a fetch: {type(data).__name__}")
            unfinished = (following or pieces[-1:])[0][0]  # earlier files are complete and survive an interruption
            through = min(unfinished, doubted or unfinished) - 1
            is_further = through >= files[0].inode.number
            yield Transfer(self._region, self._upto, InodeNumber(through if is_further else 0), data=data)
        ended = (copy.inode for copy in files if copy.end == FILE_BYTES_MAX)
        if mended := tuple(inode for inode in ended if inode.number in self._doubts.content):
            yield Transfer(self._region, self._upto, inodes=mended)

    def _at_first(self, inode: Inode) -> Inode:
        """Offset the mtime of a silently diverged file by one nanosecond until all its data has arrived.

        Only this node knows of the divergence. If another node finishes the resync, the next comparison must find the
        file again.
        """
        return replace(inode, mtime=inode.mtime ^ 1) if inode.number in self._doubts.content else inode

    # Directory entries

    def _name_some(self, place: ResyncPosition) -> Generator[Step, ResyncStepResult, ResyncPosition]:
        mine, until, differing = self._own(place)
        directories = [inode for inode in mine if inode.is_directory]
        doubtful = self._doubtful(directories, until, set(self._doubts.rows_among(directories)))
        wanted = self._wanted(place, until, LogIndex(0), doubtful)
        portion = yield from _ask(replace(wanted, names=True, differing=None if differing is None else ()))
        changes = [change for listing in portion.listings for change in _renamed(self._state, listing)]
        yield from self._log_names(changes)
        return portion.place

    def _log_names(
        self, changes: Sequence[tuple[InodeNumber, bytes, InodeNumber]]
    ) -> Generator[Step, ResyncStepResult, None]:
        for first in range(0, len(changes), _LOGGED_AT_ONCE):
            some = tuple(changes[first : first + _LOGGED_AT_ONCE])
            yield Transfer(self._region, self._upto, entries=some)

    def _remove(self) -> Generator[Step, ResyncStepResult, None]:
        """Remove the inodes that no longer exist at the source, starting with the entries of removed directories."""
        for number in self._gone:
            names = self._state.store.range(*keys.rows_of(b"D", number))
            yield from self._log_names([(number, keys.entry_name(key), InodeNumber(0)) for key, _ in names])
        for first in range(0, len(self._gone), _LOGGED_AT_ONCE):
            yield Transfer(self._region, self._upto, removed=tuple(self._gone[first : first + _LOGGED_AT_ONCE]))


def _ask(wanted: ResyncQuery) -> Generator[Step, ResyncStepResult, ResyncPage]:
    portion = yield wanted
    if not isinstance(portion, ResyncPage):
        raise BadRequest(f"unexpected reply to a resync request: {type(portion).__name__}")
    return portion


def _xattrs(state: State, copy: FileCopy) -> Iterator[tuple[InodeNumber, bytes, bytes | None]]:
    """Yield the extended attributes that differ or were removed."""
    number, there = copy.inode.number, dict(copy.xattrs)
    rows = state.store.range(*keys.rows_of(b"X", number))
    here = {keys.xattr_name(key): records.XATTR.decode(raw).value for key, raw in rows}
    yield from ((number, name, value) for name, value in there.items() if here.get(name) != value)
    yield from ((number, name, None) for name in here.keys() - there.keys())


def _holes(copy: FileCopy) -> Iterator[tuple[InodeNumber, int, int]]:
    """Yield the holes of a file copy."""
    if not copy.inode.is_regular:
        return
    at = copy.begin
    for offset, length, _ in (*copy.extents, (copy.end, 0, False)):
        if at < offset:
            yield copy.inode.number, at, offset
        at = offset + length


def _pieces(copy: FileCopy) -> Iterator[Piece]:
    """Yield the ranges that are lacking locally, none longer than a segment."""
    for offset, length, is_new in copy.extents:
        if is_new:
            for at in range(offset, offset + length, SEGMENT_BYTES_MAX):
                yield copy.inode.number, at, min(SEGMENT_BYTES_MAX, offset + length - at)


def _grouped(pieces: Iterator[Piece]) -> Iterator[tuple[Piece, ...]]:
    """Group pieces so that each group fits in one segment."""
    group: list[Piece] = []
    room = SEGMENT_BYTES_MAX
    for piece in pieces:
        if group and (piece[2] > room or len(group) == _PIECES_MAX):
            yield tuple(group)
            group, room = [], SEGMENT_BYTES_MAX
        group.append(piece)
        room -= piece[2]
    if group:
        yield tuple(group)


def _renamed(state: State, listing: Listing) -> Iterator[tuple[InodeNumber, bytes, InodeNumber]]:
    """Yield the entries that differ from the source's listing, with inode 0 for those to remove."""
    number, there = listing.number, dict(listing.names)
    end = min(keys.entries_from(number, listing.end), keys.rows_of(b"D", number)[1])
    rows = state.store.range(keys.entries_from(number, listing.begin), end)
    here = {keys.entry_name(key): records.ENTRY.decode(raw).number for key, raw in rows}
    yield from ((number, name, leads) for name, leads in there.items() if here.get(name) != leads)
    yield from ((number, name, InodeNumber(0)) for name in here.keys() - there.keys())
