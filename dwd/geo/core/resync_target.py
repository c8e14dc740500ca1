"""The target side of a full resync: a generator of the requests, fetches and log commands to perform.

Inodes and their data come first, then directory entries, then removals, so an entry always refers to an existing inode.
This module performs no I/O: the caller executes each step and sends back its result. Once the first command is logged,
the realm records identify what exists only locally (dwd.geo.core.divergence), and the caller must export that before
the next step. An interrupted resync starts again, but does not resend what was already copied, even of a file.

A Merkle tree diff (dwd.geo.core.resync_scope) limits the inodes whose existence is checked; without one, all inodes
are listed. The source sends whatever its change indexes show as changed, plus any silent divergence found by the diff
or by a comparison.
"""

from bisect import bisect_left
from collections.abc import Callable, Generator, Iterator, Sequence
from collections.abc import Set as AbstractSet
from itertools import chain, islice, pairwise
from typing import Final, TypeAlias

import attrs
from msgspec.structs import replace

from dwd.geo.core.placeholders import PlaceholderBatch, announcements
from dwd.model.cluster_version import RESUMED_FILES
from dwd.model.errors import BadRequest, Overloaded, RegionRefused
from dwd.model.ids import EVERY_INODE, ROOT, InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX, SEGMENT_BYTES_MAX
from dwd.model.region import RealmId, RegionId
from dwd.statemachine.geo import constraints
from dwd.statemachine.geo import merge as merging
from dwd.statemachine.geo.batching import in_parts
from dwd.statemachine.geo.primary_change import abandoned, believed, effective_realm, left_over, relinquished_realms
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
from dwd.statemachine.schema.commands import StoreData, Transfer, TransferPart
from dwd.statemachine.schema.records import RegionRecord
from dwd.statemachine.schema.state import State

_ROWS_MAX: Final = 1024  # local rows examined per request
_BATCH_ROWS: Final = 1024  # entries or inodes per command
_TAKE_OVER: Final = (
    "run `dwd region promote --path` for that directory, adding --force if the command asks for it, in a region "
    "whose `dwd geo ls` lists it"
)
AS_A_COPY: Final = "active-active directories must also be copied: restarting the resync"
_REMOVED_MAX: Final = 1 << 16  # inodes remembered for removal; further ones are found by listing again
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
    realms: frozenset[tuple[RealmId, InodeNumber, int, LogIndex | None]]  # the source's: (id, root, epoch, divergence)
    merging: tuple[RealmId, ...]  # active-active realms of all regions
    copied_from: frozenset[RegionId]


def preconditions(state: State, region: RegionId) -> ResyncPreconditions:
    """Return the current preconditions for a resync from `region`."""
    record, realms = region_rows.find_region(state, region), region_rows.realms(state).values()
    source_realms = frozenset(
        (realm.id, realm.root, realm.epoch, realm.diverged_after) for realm in realms if realm.primary == region
    )
    cursor = LogIndex(0) if record is None else record.applied
    return ResyncPreconditions(
        cursor, source_realms, merging.merging_realms(state), frozenset(merging.copied_from(state))
    )


@attrs.frozen
class MerkleDiffResult:
    """The result of a Merkle tree diff. Judging by the leaves, every other inode is the same in both regions."""

    numbers: frozenset[InodeNumber]
    preconditions: ResyncPreconditions  # when the local tree was built; the result is invalid under any other
    suspects: SuspectInodes = attrs.field(factory=SuspectInodes)  # silent divergence to repair


Step: TypeAlias = (
    ResyncQuery | Fetch | Merge | Transfer
)  # the caller sends back a ResyncPage for a ResyncQuery, and a StoreData for a Fetch
ResyncStepResult: TypeAlias = ResyncPage | StoreData | None


def opening(state: State, region: RegionId, snapshot: ResyncSnapshot) -> Transfer:
    """Return the first command of a resync. Logging it twice is harmless.

    The resync must not make this region the primary of a realm whose files it no longer has, skip changes to a realm,
    or leave a realm without a primary.

    Raises:
        RegionRefused: it would do one of these.
    """
    realms = believed(state, region, snapshot.realms, snapshot.unconfirmed)
    if lost := relinquished_realms(state, realms):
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
    if leftover := left_over(state, region, realms):
        raise RegionRefused(
            f"the source region does not know realm {leftover[0]}, and a node in this region may be too old to "
            "dissolve it: start every node with this version, or remove the old ones"
        )
    return Transfer(region, snapshot.upto, realms=realms, seen=snapshot.seen, cut=snapshot.cut)


def catch_up(
    state: State,
    region: RegionId,
    snapshot: ResyncSnapshot,
    suspects: SuspectInodes | None = None,
    differing: MerkleDiffResult | None = None,
) -> Generator[Step, ResyncStepResult, None]:
    """Generate the steps that bring the local copy of a region's realms to the state of its open snapshot."""
    return _ResyncTarget(state, region, snapshot, suspects or SuspectInodes(), differing).steps()


class _ResyncTarget:
    def __init__(
        self,
        state: State,
        region: RegionId,
        snapshot: ResyncSnapshot,
        suspects: SuspectInodes,
        differing: MerkleDiffResult | None,
    ) -> None:
        found = SuspectInodes() if differing is None else differing.suspects
        self._suspects = SuspectInodes(
            suspects.rows | found.rows, suspects.content | found.content, suspects.is_partial
        )
        self._preconditions = None if differing is None or suspects.is_partial else differing.preconditions
        self._differing = [] if differing is None else sorted(differing.numbers | suspects.rows)
        self._snapshot = snapshot
        self._state = state
        self._region = region
        self._upto = snapshot.moment
        self._removed: list[InodeNumber] = []
        self._relisted_from = EVERY_INODE  # `_removed` covers the inodes before this one

    def steps(self) -> Generator[Step, ResyncStepResult, None]:
        yield opening(self._state, self._region, self._snapshot)
        is_copy = self._region in merging.copied_from(self._state)
        if merging.has_merging(self._state) and not is_copy:
            yield from self._merge()
        position: ResyncPosition = (ROOT, 0)
        while position[0] < EVERY_INODE:
            position = yield from self._copy_inode_page(position)
        position = (ROOT, 0)
        while position[0] < EVERY_INODE:
            position = yield from self._copy_entry_page(position)
        yield from self._remove()
        if not is_copy and self._region in merging.copied_from(self._state):
            raise Overloaded(AS_A_COPY)
        if self._snapshot.cut is not None:  # only now can all skipped changes be attributed to these realms
            yield opening(self._state, self._region, self._snapshot)
        yield replace(opening(self._state, self._region, self._snapshot), through=EVERY_INODE)

    def _merge(self) -> Generator[Step, ResyncStepResult, None]:
        """Merge active-active changes. The cursor moves, but the Merkle tree diff remains valid.

        Merging never creates or removes an inode in a single-primary realm. A write that spans both kinds of realm may
        add data to one, but the change indexes reveal that.
        """
        before = preconditions(self._state, self._region)
        yield Merge(self._upto)
        self._preconditions = attrs.evolve(before, cursor=self._upto) if self._preconditions == before else None

    # Inodes and data

    def _copy_inode_page(self, position: ResyncPosition) -> Generator[Step, ResyncStepResult, ResyncPosition]:
        local, until, differing = self._local_inodes(position)
        copied, limit = self._copied(position[0])
        until = min(until, limit)
        send_in_full = () if copied else self._inodes_to_send_in_full(local, until, self._suspects.content)
        again = () if copied else self._suspects.rows_among(local)
        query = replace(self._query(position, until, copied, send_in_full), again=again, differing=differing)
        page = yield from _request_page(query)
        absent = self._absent_inodes(page)
        if absent:  # stop where the first reply did: nothing beyond it has been checked
            last = InodeNumber(min(until, page.position[0] if page.position[1] else page.position[0] - 1))
            page = yield from _request_page(replace(query, until=last, send_in_full=(*send_in_full, *absent)))
        if len(self._removed) < _REMOVED_MAX:
            self._removed += _gone(local, page)
        else:
            self._relisted_from = min(self._relisted_from, position[0])
        files = list(page.files)
        for at, copy in enumerate(page.files):
            files[at] = yield from self._without_copied_part(query, copy)
        yield from self._copy_files(files)
        if page.position[0] > position[0]:
            through = InodeNumber(page.position[0] - 1)
            yield Transfer(self._region, self._upto, through)
        return page.position

    def _without_copied_part(self, query: ResyncQuery, copy: FileCopy) -> Generator[Step, ResyncStepResult, FileCopy]:
        """Leave out the unchanged data that an interrupted resync has copied of a file."""
        number = copy.inode.number
        offset, index = next((part[1:] for part in self._record.copied_parts if part[0] == number), (0, LogIndex(0)))
        inode = self._state.find_inode(number) if copy.begin < offset else None
        if inode is None or not region_rows.is_replicated(self._state, inode) or number in self._suspects.content:
            return copy
        query = replace(query, position=(number, copy.begin), until=number, copied=index)
        page = yield from _request_page(replace(query, send_in_full=(), again=(number,)))
        if [(each.begin, each.end) for each in page.files] != [(copy.begin, copy.end)]:
            return copy  # the source does not serve it as its own
        before = ((at, min(length, offset - at), is_new) for at, length, is_new in page.files[0].extents)
        after = ((max(at, offset), at + length - max(at, offset), is_new) for at, length, is_new in copy.extents)
        return replace(copy, extents=tuple(extent for extent in chain(before, after) if extent[1] > 0))

    def _query(
        self, position: ResyncPosition, until: InodeNumber, copied: LogIndex, send_in_full: tuple[InodeNumber, ...]
    ) -> ResyncQuery:
        known, realms = region_rows.realms(self._state).values(), self._realms()
        roots = tuple(realm.root for realm in known if realm.root and realm.above in realms and realm.id not in realms)
        me, basis = self._state.volume.region, self._record.basis
        return ResyncQuery(me, tuple(realms), roots, False, position, until, basis, copied, send_in_full)  # noqa: FBT003

    def _realms(self) -> set[RealmId]:
        """Return the realms of which both sides consider the source the primary, and those dissolved into them."""
        known = region_rows.realms(self._state)
        claimed = {op.id for op in self._snapshot.realms if op.primary == self._region}
        known_as_primary = (realm for realm in known.values() if realm.primary == self._region)
        copied = {realm.id for realm in known_as_primary if region_rows.is_copied(self._state, realm)} & claimed
        return {realm.id for realm in known.values() if effective_realm(self._state, realm) in copied}

    @property
    def _record(self) -> RegionRecord:
        record = region_rows.find_region(self._state, self._region)
        if record is None:
            raise BadRequest(f"region {self._region} does not exist")
        return record

    def _local_inodes(
        self, position: ResyncPosition
    ) -> tuple[list[Inode], InodeNumber, tuple[InodeNumber, ...] | None]:
        """Return the next local inodes of the source's realms and the last number examined.

        The third value lists all the numbers examined if they came from a Merkle tree diff, and is None otherwise.
        """
        state, differing = self._state, None
        if self._preconditions == preconditions(state, self._region):
            first = bisect_left(self._differing, position[0])
            numbers = differing = tuple(self._differing[first : first + _ROWS_MAX])
            rows = [inode for inode in map(state.find_inode, numbers) if inode is not None]
        else:
            start, end = keys.inode(position[0]), keys.inode(EVERY_INODE)
            rows = [records.INODE.decode(raw) for _, raw in state.store.range(start, end, _ROWS_MAX)]
            numbers = tuple(inode.number for inode in rows)
        realms = self._realms()
        local = [inode for inode in rows if inode.realm in realms and region_rows.is_replicated(state, inode)]
        return local, numbers[-1] if len(numbers) == _ROWS_MAX else EVERY_INODE, differing

    def _copied(self, number: InodeNumber) -> tuple[LogIndex, InodeNumber]:
        """Return the index to which an earlier resync brought this inode, and the last inode that it applies to."""
        found = (copied_range for copied_range in sorted(self._record.copied) if number <= copied_range[0])
        through, index = next(found, (EVERY_INODE, LogIndex(0)))
        return index, through

    def _inodes_to_send_in_full(
        self, local: Sequence[Inode], until: InodeNumber, found: AbstractSet[InodeNumber]
    ) -> tuple[InodeNumber, ...]:
        """Return the inodes that have divergent local changes or were found to differ."""
        realms = region_rows.realms(self._state)
        diverged_at = {realm.id: realm.diverged_after for realm in realms.values() if realm.diverged_after is not None}
        return tuple(
            inode.number
            for inode in local
            if inode.number <= until
            and (inode.number in found or inode.changed > diverged_at.get(inode.realm, inode.changed))
        )

    def _absent_inodes(self, page: ResyncPage) -> tuple[InodeNumber, ...]:
        """Return the inodes that the source assumes are here, entirely or in their unchanged data, but are absent."""
        received = {copy.inode.number for copy in page.files if all(is_new for _, _, is_new in copy.extents)}
        found = ((number, self._state.find_inode(number)) for number in page.present if number not in received)
        return tuple(number for number, inode in found if not (inode and region_rows.is_replicated(self._state, inode)))

    def _log_placeholders(self, batch: PlaceholderBatch) -> Generator[Step, ResyncStepResult, None]:
        state, files = self._state, batch.copies
        rows = tuple(map(self._mark_unrepaired, batch.rows))
        xattrs = tuple(change for copy in files if not copy.begin for change in _xattrs(state, copy))
        holes = tuple(hole for copy in files if state.find_inode(copy.inode.number) for hole in _holes(copy))
        contests = tuple(copy.contest for copy in files if copy.contest is not None)
        constrained = tuple(
            copy.constraints or constraints.removal(copy.inode.number)
            for copy in files
            if copy.constraints or constraints.exist(state, state.find_inode(copy.inode.number))
        )
        if rows or holes:
            step = Transfer(self._region, self._upto, inodes=rows, xattrs=xattrs, holes=holes, contests=contests)
            yield from in_parts(state, replace(step, data=batch.data, constraints=constrained))

    def _copy_files(self, files: Sequence[FileCopy]) -> Generator[Step, ResyncStepResult, None]:
        for batch in announcements(self._state, self._region, files, self._suspects.content):
            yield from self._log_placeholders(batch)
        groups = _grouped(piece for copy in files for piece in _pieces(copy))
        first_suspect = min(
            (copy.inode.number for copy in files if copy.inode.number in self._suspects.content), default=None
        )
        large = {copy.inode.number for copy in files if copy.inode.size > SEGMENT_BYTES_MAX}
        resumable = large - self._suspects.content if self._state.version >= RESUMED_FILES else set()
        for pieces, following in pairwise(chain(groups, [()])):
            data = yield Fetch(pieces)
            if not isinstance(data, StoreData):
                raise BadRequest(f"unexpected result for a fetch: {type(data).__name__}")
            unfinished = (following or pieces[-1:])[0][0]  # earlier files are complete and survive an interruption
            through = min(unfinished, first_suspect or unfinished) - 1
            is_further = through >= files[0].inode.number
            number, offset, length = pieces[-1]
            if through == number - 1 and number in resumable:
                yield TransferPart(self._region, self._upto, InodeNumber(through), data=data, offset=offset + length)
            else:
                yield Transfer(self._region, self._upto, InodeNumber(through if is_further else 0), data=data)
        ended = (copy.inode for copy in files if copy.end == FILE_BYTES_MAX)
        if repaired := tuple(inode for inode in ended if inode.number in self._suspects.content):
            yield Transfer(self._region, self._upto, inodes=repaired)

    def _mark_unrepaired(self, inode: Inode) -> Inode:
        """Offset the mtime of a silently diverged file by one nanosecond until all its data has arrived.

        Only this node knows of the divergence. If another node finishes the resync, the next comparison must find the
        file again.
        """
        return replace(inode, mtime=inode.mtime ^ 1) if inode.number in self._suspects.content else inode

    # Directory entries

    def _copy_entry_page(self, position: ResyncPosition) -> Generator[Step, ResyncStepResult, ResyncPosition]:
        local, until, differing = self._local_inodes(position)
        directories = [inode for inode in local if inode.is_directory]
        send_in_full = self._inodes_to_send_in_full(directories, until, set(self._suspects.rows_among(directories)))
        query = self._query(position, until, LogIndex(0), send_in_full)
        page = yield from _request_page(replace(query, names=True, differing=None if differing is None else ()))
        changes = (change for listing in page.listings for change in _entry_changes(self._state, listing))
        while batch := tuple(islice(changes, _BATCH_ROWS)):
            yield Transfer(self._region, self._upto, entries=batch)
        return page.position

    def _remove(self) -> Generator[Step, ResyncStepResult, None]:
        """Remove the inodes that no longer exist at the source, starting with the entries of removed directories."""
        yield from self._for_removed(self._emptying)
        yield from self._for_removed(lambda numbers: iter([Transfer(self._region, self._upto, removed=tuple(numbers))]))

    def _for_removed(
        self, commands: Callable[[list[InodeNumber]], Iterator[Transfer]]
    ) -> Generator[Step, ResyncStepResult, None]:
        for first in range(0, len(self._removed), _BATCH_ROWS):
            yield from commands(self._removed[first : first + _BATCH_ROWS])
        position: ResyncPosition = (self._relisted_from, 0)
        while position[0] < EVERY_INODE:
            local, until, differing = self._local_inodes(position)
            page = yield from _request_page(replace(self._query(position, until, self._upto, ()), differing=differing))
            if gone := _gone(local, page):
                yield from commands(gone)
            position = page.position

    def _emptying(self, numbers: list[InodeNumber]) -> Iterator[Transfer]:
        for number in numbers:
            start, end = keys.rows_of(b"D", number)
            while found := [key for key, _ in self._state.store.range(start, end, _BATCH_ROWS)]:
                start, entries = found[-1] + b"\0", ((number, keys.entry_name(key), InodeNumber(0)) for key in found)
                yield Transfer(self._region, self._upto, entries=tuple(entries))


def _gone(local: Sequence[Inode], page: ResyncPage) -> list[InodeNumber]:
    """Return the local inodes that a page covers and the source does not have."""
    present = set(page.present)
    return [inode.number for inode in local if inode.number < page.position[0] and inode.number not in present]


def frontier(state: State, region: RegionId) -> ResyncPosition:
    """Return the furthest position that interrupted resyncs have reached."""
    record = region_rows.find_region(state, region)
    if record is None:
        return ROOT, 0
    whole = ((InodeNumber(through + 1), 0) for through, _ in record.copied)
    return max(((ROOT, 0), *whole, *(part[:2] for part in record.copied_parts)))


def _request_page(query: ResyncQuery) -> Generator[Step, ResyncStepResult, ResyncPage]:
    page = yield query
    if not isinstance(page, ResyncPage):
        raise BadRequest(f"unexpected reply to a resync request: {type(page).__name__}")
    return page


def _xattrs(state: State, copy: FileCopy) -> Iterator[tuple[InodeNumber, bytes, bytes | None]]:
    """Yield the extended attributes that differ or were removed."""
    number, remote = copy.inode.number, dict(copy.xattrs)
    rows = state.store.range(*keys.rows_of(b"X", number))
    local = {keys.xattr_name(key): records.XATTR.decode(raw).value for key, raw in rows}
    yield from ((number, name, value) for name, value in remote.items() if local.get(name) != value)
    yield from ((number, name, None) for name in local.keys() - remote.keys())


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
    bytes_left = SEGMENT_BYTES_MAX
    for piece in pieces:
        if group and (piece[2] > bytes_left or len(group) == _PIECES_MAX):
            yield tuple(group)
            group, bytes_left = [], SEGMENT_BYTES_MAX
        group.append(piece)
        bytes_left -= piece[2]
    if group:
        yield tuple(group)


def _entry_changes(state: State, listing: Listing) -> Iterator[tuple[InodeNumber, bytes, InodeNumber]]:
    """Yield the entries that differ from the source's listing, with inode 0 for those to remove."""
    number, remote = listing.number, dict(listing.names)
    end = min(keys.entries_from(number, listing.end), keys.rows_of(b"D", number)[1])
    start = keys.entries_from(number, listing.begin)
    for name, target in remote.items():
        if (entry := state.find_entry(number, name)) is None or entry.number != target:
            yield number, name, target
    names = (keys.entry_name(key) for key, _ in state.store.range(start, end))
    yield from ((number, name, InodeNumber(0)) for name in names if name not in remote)
