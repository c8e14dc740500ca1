"""The source side of a full resync: replies of bounded size, all computed from one snapshot."""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import accumulate
from typing import Final, TypeAlias

from msgspec.structs import replace

from dwd.model.errors import BadRequest
from dwd.model.ids import EVERY_INODE, InodeNumber, LogIndex, SegmentId
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX, SEGMENT_BYTES_MAX
from dwd.model.region import RealmId
from dwd.model.segment import Extent
from dwd.statemachine.geo import constraints, merge, merkle, primary_change
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.geo.resync_messages import (
    CopiedRanges,
    FileCopy,
    Listing,
    ResyncPage,
    ResyncPosition,
    ResyncQuery,
    ResyncSnapshot,
)
from dwd.statemachine.namespace.queries import extents_within
from dwd.statemachine.schema import keys, merge_rows, records, region_rows
from dwd.statemachine.schema.commands import FileData, encode_command
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.state import State

_ROWS_MAX: Final = 4096  # inodes per reply, and rows examined for a reply that lists every inode
_SCAN_ROWS_MAX: Final = 1 << 18  # rows examined for any other reply: a few seconds
_BYTES_MAX: Final = 512 * 1024  # approximate reply size; one inode's extended attributes may exceed it
_PIECE_ROWS: Final = 4096  # extents or entries of one inode per reply
_PIECE_BYTES: Final = 512 * SEGMENT_BYTES_MAX  # of one file per reply: one command writes their placeholders
_ROW_BYTES: Final = 24
_HASHES_END: Final = 1 << 55

ExtentsByRange: TypeAlias = Mapping[
    tuple[InodeNumber, int, int], Sequence[tuple[int, Extent]]
]  # keyed by (file, offset, length)


def begin(state: State) -> ResyncSnapshot:
    """Return the first reply of a resync, which describes the snapshot."""
    realms = tuple(map(shown, region_rows.realms(state).values()))
    tree, kinds = (
        (merkle.VERSION, merkle.lasts(state)),
        (primary_change.unconfirmed_realms(state), merge.merging_realms(state)),
    )
    return ResyncSnapshot(state.volume.changed, realms, primary_change.seen(state), *tree, *kinds)


def next_page(state: State, query: ResyncQuery) -> ResyncPage:
    """Return the next page of rows changed since the requester had them.

    Raises:
        BadRequest: the request has too many suspects.
    """
    if query.suspects:
        return _unchanged(state, query)
    return _entry_page(state, query) if query.names else _inode_page(state, query)


def weigh(state: State, query: ResyncQuery, copied: CopiedRanges) -> int:
    """Estimate from change indexes how many bytes of file data the requester lacks, extrapolating if necessary."""
    realms, since, earlier = (
        _served_realms(state, query),
        _ResyncBaseline(state, replace(query, copied=LogIndex(0))),
        sorted(copied),
    )
    named_at = None if merge.has_merging(state) else cache(state.named_at)
    missing_bytes = scanned_bytes = rows = 0
    for _, raw in state.store.range(keys.inode(InodeNumber(0)), keys.inode(EVERY_INODE), _SCAN_ROWS_MAX):
        inode = records.INODE.decode(raw)
        rows, scanned_bytes = rows + 1, scanned_bytes + inode.allocated
        if inode.allocated and inode.links and inode.realm in realms:
            indexes = (index for through, index in earlier if inode.number <= through)
            seen = next(indexes, None) or since(realms[inode.realm])
            if not seen:
                missing_bytes += inode.allocated
            elif inode.changed > seen:
                extents = [extent for _, extent in state.extents(inode.number, 0, FILE_BYTES_MAX, _PIECE_ROWS)]
                new = sum(extent.length for extent in extents if _is_new(seen, named_at, extent))
                missing_bytes += inode.allocated * new // max(1, sum(extent.length for extent in extents))
                rows += len(extents)
        if rows >= _SCAN_ROWS_MAX:
            return (
                state.volume.used * missing_bytes // scanned_bytes
                if scanned_bytes
                else state.volume.used * (not query.basis)
            )
    return missing_bytes


def laid(state: State, files: Iterable[FileData]) -> ExtentsByRange:
    """Return the extents that hold each range, omitting any range with locally missing data."""
    found: dict[tuple[InodeNumber, int, int], Sequence[tuple[int, Extent]]] = {}
    for file in files:
        for offset, length, _ in file.ranges:
            extents = list(extents_within(state, file.number, offset, offset + length))
            if extents and not any(extent.missing for _, extent in extents):
                found[file.number, offset, length] = extents
    return found


def _rows_max(query: ResyncQuery) -> int:
    return _ROWS_MAX if query.differing is None else _SCAN_ROWS_MAX


def _rows(state: State, query: ResyncQuery) -> Iterator[Inode]:
    start, end = keys.inode(query.position[0]), keys.inode(InodeNumber(query.until + 1))
    for _, raw in state.store.range(start, end, _rows_max(query)):
        yield records.INODE.decode(raw)


class _ResyncBaseline:
    """A per-realm cache of the local log index up to which the requester has the realm's inodes."""

    def __init__(self, state: State, query: ResyncQuery) -> None:
        self._state = state
        self._wanted = query
        self._known: dict[int, LogIndex] = {}

    def __call__(self, realm: RealmRecord) -> LogIndex:
        if self._wanted.copied:
            return self._wanted.copied
        if realm.id not in self._known:
            self._known[realm.id] = self._find(realm)
        return self._known[realm.id]

    def _find(self, realm: RealmRecord) -> LogIndex:
        """Compute the index for one realm.

        Since this region became primary, the requester has received the realm from here. Before that it received it
        from other regions, of whose changes this region may have had more.
        """
        state, basis = self._state, dict(self._wanted.basis)
        if not basis:
            return LogIndex(0)
        ours = basis.get(state.volume.region, LogIndex(0))
        if ours >= realm.reached:
            return ours
        if realm.former in {0, self._wanted.region}:
            return realm.reached if realm.former else LogIndex(0)
        others = (
            region for region in region_rows.regions(state) if region.applied and region.id != self._wanted.region
        )
        return min(
            realm.reached, *(region_rows.local_index_at(region, basis.get(region.id, LogIndex(0))) for region in others)
        )


def _served_realms(state: State, query: ResyncQuery) -> dict[RealmId, RealmRecord]:
    """Return the requested realms of which this region is the primary."""
    known = region_rows.realms(state)
    requested = (known[realm] for realm in query.realms if realm in known)
    return {realm.id: realm for realm in requested if realm.primary == state.volume.region}


def _unchanged(state: State, query: ResyncQuery) -> ResyncPage:
    if len(query.suspects) > merkle.FOUND_MAX:
        raise BadRequest(f"too many inodes in one request: {len(query.suspects)}")
    realms, since = _served_realms(state, query), _ResyncBaseline(state, query)
    found = filter(None, map(state.find_inode, query.suspects))
    ours = (inode for inode in found if inode.realm in realms and region_rows.is_replicated(state, inode))
    leaves = tuple(merkle.leaf(state, inode) for inode in ours if inode.changed <= since(realms[inode.realm]))
    return ResyncPage(query.position, unchanged=leaves)


def _inode_page(state: State, query: ResyncQuery) -> ResyncPage:
    realms, since, send_in_full = _served_realms(state, query), _ResyncBaseline(state, query), set(query.send_in_full)
    roots, again = set(query.roots), set(query.again)
    listed = None if query.differing is None else roots.union(query.differing)
    named_at = None if merge.has_merging(state) else cache(state.named_at)
    present: list[InodeNumber] = []
    files: list[FileCopy] = []
    bytes_left, number, rows = _BYTES_MAX, query.position[0], 0
    for inode in _rows(state, query):
        rows, number = rows + 1, inode.number
        ours = inode.realm in realms
        if not region_rows.is_replicated(state, inode) or not (ours or number in roots):
            continue
        if bytes_left <= 0 or len(files) == _ROWS_MAX:
            return ResyncPage((number, 0), tuple(present), tuple(files))
        if listed is None or number in listed:
            present.append(number)
        send_all = number in send_in_full
        seen = LogIndex(0) if send_all or not ours else since(realms[inode.realm])
        if not send_all and (not ours or (inode.changed <= seen and number not in again)):
            continue
        within = query.position[1] if number == query.position[0] else 0
        copy = _file_copy(state, inode, within, partial(_is_new, seen, named_at))
        files.append(copy)
        bytes_left -= _reply_bytes(copy)
        if copy.end < FILE_BYTES_MAX:
            return ResyncPage((number, copy.end), tuple(present), tuple(files))
    return ResyncPage(_resume_position(query, number, rows), tuple(present), tuple(files))


def _reply_bytes(copy: FileCopy) -> int:
    """Return the approximate size of a file copy in a reply, in bytes."""
    lost = () if copy.contest is None else [(name, intended_name) for _, name, intended_name in copy.contest.names]
    texts = sum(len(name) + len(value) for name, value in (*copy.xattrs, *lost))
    texts += 0 if copy.constraints is None else len(encode_command(copy.constraints))
    return _ROW_BYTES * (4 + len(copy.extents)) + len(copy.inode.target) + texts


def _resume_position(query: ResyncQuery, number: InodeNumber, rows: int) -> ResyncPosition:
    """Return the resume position: after the last inode examined, or after the entire requested range."""
    last = number if rows == _rows_max(query) else query.until
    return InodeNumber(min(last + 1, EVERY_INODE)), 0


def _is_new(since: LogIndex, named_at: Callable[[SegmentId], LogIndex] | None, extent: Extent) -> bool:
    """Return whether an extent holds data written after `since`.

    The remainder of a partly overwritten extent is a new row, but its data dates from when its segment was committed.
    This does not hold if any realm is or was active-active (`named_at` is None), because a rollback can restore
    overwritten data.
    """
    if extent.changed <= since:
        return False
    return not since or named_at is None or extent.inline or named_at(extent.segment) > since


def _file_copy(state: State, inode: Inode, begin: int, is_lacking: Callable[[Extent], bool]) -> FileCopy:
    xattrs: tuple[tuple[bytes, bytes], ...] = ()
    if not begin and inode.xattr_bytes:
        rows = state.store.range(*keys.rows_of(b"X", inode.number))
        xattrs = tuple((keys.xattr_name(key), records.XATTR.decode(raw).value) for key, raw in rows)
    found = list(state.extents(inode.number, begin, FILE_BYTES_MAX, _PIECE_ROWS))
    limit = min(_PIECE_ROWS, 1 + bisect_left(list(accumulate(extent.length for _, extent in found)), _PIECE_BYTES))
    del found[limit:]
    extents: list[tuple[int, int, bool]] = []
    for offset, extent in found:
        is_new = is_lacking(extent)
        if extents and sum(extents[-1][:2]) == offset and extents[-1][2] == is_new:
            extents[-1] = (extents[-1][0], extents[-1][1] + extent.length, is_new)
        else:
            extents.append((offset, extent.length, is_new))
    end = found[-1][0] + found[-1][1].length if len(found) == limit else FILE_BYTES_MAX
    contest = merge_rows.contest(state, inode.number) if not begin and merge.merges(state, inode.realm) else None
    constrained = constraints.of_inodes(state, (inode.number,)) if constraints.exist(state, inode) else None
    return FileCopy(inode, xattrs, tuple(extents), begin, end, contest, constrained)


def _entry_page(state: State, query: ResyncQuery) -> ResyncPage:
    realms, since, send_in_full = _served_realms(state, query), _ResyncBaseline(state, query), set(query.send_in_full)
    listings: list[Listing] = []
    bytes_left, number, rows = _BYTES_MAX, query.position[0], 0
    for inode in _rows(state, query):
        rows, number = rows + 1, inode.number
        realm = realms.get(inode.realm)
        if realm is None or not inode.is_directory or inode.links == 0:
            continue
        if number not in send_in_full and inode.changed <= since(realm):
            continue
        if bytes_left <= 0 or len(listings) == _ROWS_MAX:
            return ResyncPage((number, 0), listings=tuple(listings))
        listing = _listing(state, number, query.position[1] if number == query.position[0] else 0)
        listings.append(listing)
        bytes_left -= sum(_ROW_BYTES + len(name) for name, _ in listing.names)
        if listing.end < _HASHES_END:
            return ResyncPage((number, listing.end), listings=tuple(listings))
    return ResyncPage(_resume_position(query, number, rows), listings=tuple(listings))


def _listing(state: State, number: InodeNumber, begin: int) -> Listing:
    """Return one page of a directory's entries. Names with the same hash stay on one page."""
    names: list[tuple[bytes, InodeNumber]] = []
    last = -1
    for key, raw in state.store.range(keys.entries_from(number, begin), keys.rows_of(b"D", number)[1]):
        hashed = keys.entry_hash(key)
        if len(names) >= _PIECE_ROWS and hashed != last:
            return Listing(number, tuple(names), begin, hashed)
        names.append((keys.entry_name(key), records.ENTRY.decode(raw).number))
        last = hashed
    return Listing(number, tuple(names), begin, _HASHES_END)
