"""The side of a whole sync that has fallen behind: what to ask, what to fetch, and what to log, one step at a time.

Rules: first inodes and their bytes, then names, then what is no more: so whatever has a name is there at any moment.
Without I/O: whoever drives it does each step, and sends back what came of it. Once the first is logged, the realms say
what is here and nowhere else (dwd.namespace.strays): that is copied aside before the next. Broken off, it is begun
again, and what was copied is not sent anew. A descent of the Merkle trees (dwd.namespace.sync_descending) says of
which inodes it is asked whether they are there; without one all are listed. Whatever indices say has changed is sent,
and what the descent or a comparison has found to differ in silence.
"""

from bisect import bisect_left
from collections.abc import Generator, Iterator, Sequence
from collections.abc import Set as AbstractSet
from itertools import chain, pairwise
from typing import Final, TypeAlias

import attrs
from msgspec.structs import replace

from dwd.model.errors import BadRequest, Overloaded, RegionRefused
from dwd.model.ids import EVERY_INODE, ROOT, InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX, SEGMENT_BYTES_MAX
from dwd.model.region import RealmId, RegionId
from dwd.namespace import keys, merging, records, region_rows
from dwd.namespace.announcing import Announcement, announcements
from dwd.namespace.commands import StoreData, Transfer
from dwd.namespace.fitting import in_parts
from dwd.namespace.records import RegionRecord
from dwd.namespace.state import State
from dwd.namespace.sync_messages import Begun, FileCopy, Listing, Place, Portion, Wanted
from dwd.namespace.taking_over import abandoned, believed, given_up, left_over, whole

_ROWS_MAX: Final = 1024  # of ours, looked at before one question
_LOGGED_AT_ONCE: Final = 1024  # names, or inodes, in one command
_TAKE_OVER: Final = (
    "say `dwd region promote --path` of that directory, with --force if it asks for that, in a region whose "
    "`dwd geo ls` lists it"
)
AS_A_COPY: Final = "active-active directories have to be copied, too: it begins again"
_PIECES_MAX: Final = 1024  # in one segment

Piece: TypeAlias = tuple[InodeNumber, int, int]  # (file, offset, length)


@attrs.frozen
class Fetch:
    """Get these bytes, as they stood there when the sync began, and keep them in a segment of ours, or inline."""

    pieces: tuple[Piece, ...]


@attrs.frozen
class Merge:
    """Replicate that region's changes of active-active realms, and no others, until the cursor is here.

    Its rows cannot stand for them: every region changes those realms, and must remember what may be taken back.
    """

    upto: LogIndex


@attrs.frozen
class Doubts:
    """What is to come though no index says that it has changed (dwd.namespace.comparing)."""

    rows: frozenset[InodeNumber] = frozenset()  # attributes; of a directory its names, too
    content: frozenset[InodeNumber] = frozenset()  # of those: all bytes
    is_partial: bool = False  # more may differ: any directory may have the name of what is to go

    def rows_among(self, inodes: Sequence[Inode]) -> tuple[InodeNumber, ...]:
        """Those whose rows are to come."""
        return tuple(one.number for one in inodes if one.number in self.rows or (self.is_partial and one.is_directory))

    def without_files(self) -> "Doubts":
        """Those whose bytes were to come are left as they are: with the home's rows they would look right."""
        return Doubts(self.rows - self.content, is_partial=self.is_partial)


@attrs.frozen
class Footing:
    """While this stays as it is, a whole sync copies the same realms, and nothing else changes their rows."""

    cursor: LogIndex
    realms: frozenset[tuple[RealmId, InodeNumber, int, LogIndex | None]]  # of that region: root, epoch, strays
    merging: tuple[RealmId, ...]  # of all regions
    copied_from: frozenset[RegionId]


def footing(state: State, region: RegionId) -> Footing:
    """As it is now."""
    record, realms = region_rows.find_region(state, region), region_rows.realms(state).values()
    its = frozenset((one.id, one.root, one.epoch, one.stray) for one in realms if one.home == region)
    cursor = LogIndex(0) if record is None else record.applied
    return Footing(cursor, its, merging.merging_realms(state), frozenset(merging.copied_from(state)))


@attrs.frozen
class Differing:
    """What a descent has come to: any other inode is here as it is there, or in neither, as far as leaves tell."""

    numbers: frozenset[InodeNumber]
    footing: Footing  # of our tree: on another it says nothing
    doubts: Doubts = attrs.field(factory=Doubts)  # what differs in silence, and is to be mended


Step: TypeAlias = (
    Wanted | Fetch | Merge | Transfer
)  # the Portion of the first is sent back, the StoreData of the second
Answer: TypeAlias = Portion | StoreData | None


def opening(state: State, region: RegionId, begun: Begun) -> Transfer:
    """The first command of a sync. It may be logged twice.

    Raises RegionRefused: it would make us the home of a realm whose files we have no more, or pass changes of one by,
    or leave one that nobody is the home of.
    """
    realms = believed(state, region, begun.realms, begun.doubted)
    if lost := given_up(state, realms):
        raise RegionRefused(
            f"it takes this region for the home of realm {lost[0].id}, which was given up here when two regions were "
            f"promoted at once: {_TAKE_OVER} (here it is not listed)"
        )
    if left := abandoned(state, region, realms):
        raise RegionRefused(
            f"it has given realm {left[0].id} up for a region that was promoted without knowing it. This ends when "
            f"that one is heard of; if another has won, {_TAKE_OVER} (there it is not listed)"
        )
    if over := left_over(state, region, realms):
        raise RegionRefused(
            f"it does not know realm {over[0]}, and a node here may be too old to give that up: start every node of "
            "this region with this version, or remove it"
        )
    return Transfer(region, begun.upto, realms=realms, seen=begun.seen, cut=begun.cut)


def catch_up(
    state: State, region: RegionId, begun: Begun, doubts: Doubts | None = None, differing: Differing | None = None
) -> Generator[Step, Answer, None]:
    """Make what we have of a region's realms a moment of it: the one of the snapshot that it has opened."""
    return _CatchUp(state, region, begun, doubts or Doubts(), differing).steps()


class _CatchUp:
    def __init__(
        self, state: State, region: RegionId, begun: Begun, doubts: Doubts, differing: Differing | None
    ) -> None:
        found = Doubts() if differing is None else differing.doubts
        self._doubts = Doubts(doubts.rows | found.rows, doubts.content | found.content, doubts.is_partial)
        self._footing = None if differing is None or doubts.is_partial else differing.footing
        self._differing = [] if differing is None else sorted(differing.numbers | doubts.rows)
        self._begun = begun
        self._state = state
        self._region = region
        self._upto = begun.moment
        self._gone: list[InodeNumber] = []

    def steps(self) -> Generator[Step, Answer, None]:
        yield opening(self._state, self._region, self._begun)
        is_copy = self._region in merging.copied_from(self._state)
        if merging.has_merging(self._state) and not is_copy:
            yield from self._merge()
        place: Place = (ROOT, 0)
        while place[0] < EVERY_INODE:
            place = yield from self._copy_some(place)
        place = (ROOT, 0)
        while place[0] < EVERY_INODE:
            place = yield from self._name_some(place)
        yield from self._remove()
        if not is_copy and self._region in merging.copied_from(self._state):
            raise Overloaded(AS_A_COPY)
        if self._begun.cut is not None:  # of changes that were passed by, only now all are seen to be of these realms
            yield opening(self._state, self._region, self._begun)
        yield replace(opening(self._state, self._region, self._begun), through=EVERY_INODE)

    def _merge(self) -> Generator[Step, Answer, None]:
        """It moves the cursor, but the footing holds: no inode of a realm with one home comes or goes by it.

        Bytes may be laid in one, by a write to files of both kinds. Indices say that these have changed.
        """
        before = footing(self._state, self._region)
        yield Merge(self._upto)
        self._footing = attrs.evolve(before, cursor=self._upto) if self._footing == before else None

    # Inodes and bytes

    def _copy_some(self, place: Place) -> Generator[Step, Answer, Place]:
        mine, until, differing = self._own(place)
        copied, limit = self._copied(place[0])
        until = min(until, limit)
        doubtful = () if copied else self._doubtful(mine, until, self._doubts.content)
        again = () if copied else self._doubts.rows_among(mine)
        wanted = replace(self._wanted(place, until, copied, doubtful), again=again, differing=differing)
        portion = yield from _ask(wanted)
        lacking = self._lacking(portion)
        if lacking:  # no further than before: nobody has looked at what lacks behind that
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

    def _wanted(self, place: Place, until: InodeNumber, copied: LogIndex, doubtful: tuple[InodeNumber, ...]) -> Wanted:
        known, realms = region_rows.realms(self._state).values(), self._realms()
        roots = tuple(realm.root for realm in known if realm.root and realm.above in realms and realm.id not in realms)
        me, basis = self._state.volume.region, self._record.basis
        return Wanted(me, tuple(realms), roots, False, place, until, basis, copied, doubtful)  # noqa: FBT003

    def _realms(self) -> set[RealmId]:
        """Those that it is the home of, by its own word and as far as we know; and what was dissolved in them."""
        known = region_rows.realms(self._state)
        told = {op.id for op in self._begun.realms if op.home == self._region}
        its = (realm for realm in known.values() if realm.home == self._region)
        ours = {realm.id for realm in its if region_rows.is_copied(self._state, realm)} & told
        return {realm.id for realm in known.values() if whole(self._state, realm) in ours}

    @property
    def _record(self) -> RegionRecord:
        record = region_rows.find_region(self._state, self._region)
        if record is None:
            raise BadRequest(f"there is no region {self._region}")
        return record

    def _own(self, place: Place) -> tuple[list[Inode], InodeNumber, tuple[InodeNumber, ...] | None]:
        """Some of ours that belong to that region; the last number that was looked at; and all, if of a descent."""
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
        """The moment that an earlier sync made of this inode and those behind it, and up to which."""
        found = (one for one in sorted(self._record.copied) if number <= one[0])
        through, moment = next(found, (EVERY_INODE, LogIndex(0)))
        return moment, through

    def _doubtful(
        self, mine: Sequence[Inode], until: InodeNumber, found: AbstractSet[InodeNumber]
    ) -> tuple[InodeNumber, ...]:
        """What was changed here, and not there; and what was found to differ."""
        realms = region_rows.realms(self._state)
        strays = {realm.id: realm.stray for realm in realms.values() if realm.stray is not None}
        return tuple(
            inode.number
            for inode in mine
            if inode.number <= until
            and (inode.number in found or inode.changed > strays.get(inode.realm, inode.changed))
        )

    def _lacking(self, portion: Portion) -> tuple[InodeNumber, ...]:
        """What is not here, though it is taken to be: all of it, or the bytes that have not changed there."""
        came = {copy.inode.number for copy in portion.files if all(is_new for _, _, is_new in copy.extents)}
        found = ((number, self._state.find_inode(number)) for number in portion.present if number not in came)
        return tuple(number for number, inode in found if inode is None or inode.links == 0)

    def _announce(self, some: Announcement) -> Generator[Step, Answer, None]:
        state, files = self._state, some.copies
        rows = tuple(map(self._at_first, some.rows))
        xattrs = tuple(change for copy in files if not copy.begin for change in _xattrs(state, copy))
        holes = tuple(hole for copy in files if state.find_inode(copy.inode.number) for hole in _holes(copy))
        contests = tuple(copy.contest for copy in files if copy.contest is not None)
        if rows or holes:
            step = Transfer(self._region, self._upto, inodes=rows, xattrs=xattrs, holes=holes, contests=contests)
            yield from in_parts(state, replace(step, data=some.data))

    def _take(self, files: Sequence[FileCopy]) -> Generator[Step, Answer, None]:
        for some in announcements(self._state, self._region, files, self._doubts.content):
            yield from self._announce(some)
        groups = _grouped(piece for copy in files for piece in _pieces(copy))
        doubted = min((copy.inode.number for copy in files if copy.inode.number in self._doubts.content), default=None)
        for pieces, following in pairwise(chain(groups, [()])):
            data = yield Fetch(pieces)
            if not isinstance(data, StoreData):
                raise BadRequest(f"{type(data).__name__} is not what was to be fetched")
            unfinished = (following or pieces[-1:])[0][0]  # those before it are whole, and stay if this is broken off
            through = min(unfinished, doubted or unfinished) - 1
            is_further = through >= files[0].inode.number
            yield Transfer(self._region, self._upto, InodeNumber(through if is_further else 0), data=data)
        ended = (copy.inode for copy in files if copy.end == FILE_BYTES_MAX)
        if mended := tuple(inode for inode in ended if inode.number in self._doubts.content):
            yield Transfer(self._region, self._upto, inodes=mended)

    def _at_first(self, inode: Inode) -> Inode:
        """A file that was found to differ does so, by a nanosecond, until all its bytes are here.

        Only this node knows of the doubt: if another ends the sync, the next comparison must find the file again.
        """
        return replace(inode, mtime=inode.mtime ^ 1) if inode.number in self._doubts.content else inode

    # Names

    def _name_some(self, place: Place) -> Generator[Step, Answer, Place]:
        mine, until, differing = self._own(place)
        directories = [inode for inode in mine if inode.is_directory]
        doubtful = self._doubtful(directories, until, set(self._doubts.rows_among(directories)))
        wanted = self._wanted(place, until, LogIndex(0), doubtful)
        portion = yield from _ask(replace(wanted, names=True, differing=None if differing is None else ()))
        changes = [change for listing in portion.listings for change in _renamed(self._state, listing)]
        yield from self._log_names(changes)
        return portion.place

    def _log_names(self, changes: Sequence[tuple[InodeNumber, bytes, InodeNumber]]) -> Generator[Step, Answer, None]:
        for first in range(0, len(changes), _LOGGED_AT_ONCE):
            some = tuple(changes[first : first + _LOGGED_AT_ONCE])
            yield Transfer(self._region, self._upto, entries=some)

    def _remove(self) -> Generator[Step, Answer, None]:
        """What is in a directory that is no more has no name by that."""
        for number in self._gone:
            names = self._state.store.range(*keys.rows_of(b"D", number))
            yield from self._log_names([(number, keys.entry_name(key), InodeNumber(0)) for key, _ in names])
        for first in range(0, len(self._gone), _LOGGED_AT_ONCE):
            yield Transfer(self._region, self._upto, removed=tuple(self._gone[first : first + _LOGGED_AT_ONCE]))


def _ask(wanted: Wanted) -> Generator[Step, Answer, Portion]:
    portion = yield wanted
    if not isinstance(portion, Portion):
        raise BadRequest(f"{type(portion).__name__} is no answer to what was asked")
    return portion


def _xattrs(state: State, copy: FileCopy) -> Iterator[tuple[InodeNumber, bytes, bytes | None]]:
    """Those that differ, and those that are no more."""
    number, there = copy.inode.number, dict(copy.xattrs)
    rows = state.store.range(*keys.rows_of(b"X", number))
    here = {keys.xattr_name(key): records.XATTR.decode(raw).value for key, raw in rows}
    yield from ((number, name, value) for name, value in there.items() if here.get(name) != value)
    yield from ((number, name, None) for name in here.keys() - there.keys())


def _holes(copy: FileCopy) -> Iterator[tuple[InodeNumber, int, int]]:
    """Where it has no bytes."""
    if not copy.inode.is_regular:
        return
    at = copy.begin
    for offset, length, _ in (*copy.extents, (copy.end, 0, False)):
        if at < offset:
            yield copy.inode.number, at, offset
        at = offset + length


def _pieces(copy: FileCopy) -> Iterator[Piece]:
    """The bytes that we lack, none longer than a segment."""
    for offset, length, is_new in copy.extents:
        if is_new:
            for at in range(offset, offset + length, SEGMENT_BYTES_MAX):
                yield copy.inode.number, at, min(SEGMENT_BYTES_MAX, offset + length - at)


def _grouped(pieces: Iterator[Piece]) -> Iterator[tuple[Piece, ...]]:
    """As many as fit in a segment."""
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
    """Names that lead elsewhere here than there, or nowhere."""
    number, there = listing.number, dict(listing.names)
    end = min(keys.entries_from(number, listing.end), keys.rows_of(b"D", number)[1])
    rows = state.store.range(keys.entries_from(number, listing.begin), end)
    here = {keys.entry_name(key): records.ENTRY.decode(raw).number for key, raw in rows}
    yield from ((number, name, leads) for name, leads in there.items() if here.get(name) != leads)
    yield from ((number, name, InodeNumber(0)) for name in here.keys() - there.keys())
