"""Bytes that a file has, and that this region could not get: nothing else is shown in their place (ADR 31).

Rules: a region gives another only bytes that are, for certain, those of the moment that is asked for. What it cannot
give is laid as extents that say so; they go like any others, when something is written over them or they are fetched
after all. Table b has the files with such extents.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, TypeAlias

import msgspec
from msgspec.structs import replace

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.region import RegionId
from dwd.model.segment import NOWHERE
from dwd.namespace import keys, merging, outbox, records, region_rows
from dwd.namespace.commands import FileData, StoreData
from dwd.namespace.merge_rows import is_unsettled
from dwd.namespace.queries import extents_within
from dwd.namespace.records import RealmRecord
from dwd.namespace.state import State

SETTLED: Final = LogIndex(0)  # as a moment: files of active-active realms of which all regions have every change
NOW: Final = LogIndex(1 << 62)  # as a moment: whatever stands there
_LACKING_MAX: Final = 256  # pieces of one segment: each may make two more ranges in the command that is logged

Span: TypeAlias = tuple[int, int]  # (start, length)


class Origin(msgspec.Struct, frozen=True, array_like=True):
    """Whose log a moment is of, where a third region is asked: the home's, or that of the home before."""

    region: RegionId
    reign: tuple[int, RegionId]  # the realm's epoch and home: in another, the file may have gone another way
    since: LogIndex  # of that log: from here up to the moment, the bytes that are asked for were the same


def files_after(state: State, after: InodeNumber, limit: int) -> list[tuple[InodeNumber, int]]:
    """Some files of which bytes are missing, and how many."""
    rows = state.store.range(keys.missing(InodeNumber(after + 1)), keys.table(b"b")[1], limit)
    return [(InodeNumber(keys.number_of(key)), records.INLINE.decode(raw).bytes) for key, raw in rows]


def has_missing(state: State, number: InodeNumber) -> bool:
    """Whether it is such a file."""
    return state.store.get(keys.missing(number)) is not None


def changed(state: State, number: InodeNumber) -> LogIndex:
    """The index of our log since which the same bytes of a file are missing; 0: none are."""
    raw = state.store.get(keys.missing(number))
    return LogIndex(0) if raw is None else records.INLINE.decode(raw).changed


def realm_of(state: State, number: InodeNumber) -> RealmRecord | None:
    """Of a file that has a name."""
    inode = state.find_inode(number)
    return None if inode is None or not inode.links else region_rows.realms(state).get(inode.realm)


def _is_a_moment(state: State, realm: RealmRecord) -> bool:
    return realm.stray is None and not region_rows.is_copied(state, realm)


def is_awaited(state: State, number: InodeNumber) -> bool:
    """Whether a whole sync may be about to bring what is missing of a file (announcing.py): that is no harm yet."""
    realm = realm_of(state, number)
    return realm is not None and not realm.merges and region_rows.is_copied(state, realm)


def is_being_copied(state: State, inode: Inode) -> bool:
    """Whether a whole sync may have brought the size of a file, and not all its bytes: then a gap is no hole."""
    realm = region_rows.realms(state).get(inode.realm) if state.volume.region else None
    if realm is None or not region_rows.is_copied(state, realm):
        return False
    home = region_rows.find_region(state, realm.home)
    if home is None or not home.basis or merging.has_merging(state):
        return True  # its marks do not say when the first of such syncs began
    return inode.changed > max((ours for _, ours in home.marks), default=0)


# ---- who gives ----


def our_moment(state: State, number: InodeNumber, moment: LogIndex, origin: Origin) -> LogIndex | None:
    """An index of our log, since which unchanged bytes of a file are those of another's moment; None: there is none.

    They have stood here from before that moment until behind `since`: so at some time that the asker's did.
    """
    realm, record = realm_of(state, number), region_rows.find_region(state, origin.region)
    if realm is None or record is None or realm.merges or not _is_a_moment(state, realm):
        return None
    is_as_far = (realm.epoch, realm.home) == origin.reign and record.applied >= origin.since
    return region_rows.moment(record, moment) if is_as_far else None


def missing_within(state: State, number: InodeNumber, span: Span) -> list[Span]:
    """The parts of a range of a file that are missing here."""
    return [(offset, one.length) for offset, one in extents_within(state, number, span[0], sum(span)) if one.missing]


def as_of(state: State, number: InodeNumber, span: Span, moment: LogIndex) -> list[Span]:
    """The parts of a range of a file whose bytes are here, and the same as at an index of our log."""
    inode = state.find_inode(number)
    if inode is None or (moment == SETTLED and is_being_copied(state, inode)):
        return []
    upto = _same_upto(state, inode, moment)
    parts: list[Span] = []
    for offset, extent in extents_within(state, number, span[0], sum(span)):
        if extent.missing or extent.changed > upto:
            continue
        start = parts.pop()[0] if parts and sum(parts[-1]) == offset else offset
        parts.append((start, offset + extent.length - start))
    return parts


def _same_upto(state: State, inode: Inode, moment: LogIndex) -> LogIndex:
    """Extents that were put up to this index have the bytes of that moment: repacking puts them anew, too."""
    realm = region_rows.realms(state).get(inode.realm)
    if realm is not None and realm.merges:
        return state.volume.changed if moment == SETTLED and not is_unsettled(state, inode.number) else moment
    if inode.changed <= moment:
        return state.volume.changed
    is_ours = realm is not None and realm.home == state.volume.region and realm.reached <= moment
    if not is_ours or not outbox.reaches_back(state, moment):
        return moment
    return next((LogIndex(index - 1) for index, _ in outbox.shipped(state, moment, 1, 1)), state.volume.changed)


def rest(parts: Iterable[Span], length: int) -> tuple[Span, ...]:
    """What lies between these parts of so many bytes. If that is too many pieces, the last reaches to the end."""
    lacking: list[Span] = []
    position = 0
    for start, count in (*sorted(parts), (length, 0)):
        if position < start and len(lacking) == _LACKING_MAX - 1:
            return (*lacking, (position, length - position))
        if position < start:
            lacking.append((position, start - position))
        position = max(position, start + count)
    return tuple(lacking)


# ---- who takes ----


def without(data: StoreData, lacking: Sequence[Span]) -> StoreData:
    """A command of whose segment some parts did not come."""
    ordered = sorted(lacking)
    files = (replace(file, ranges=tuple(parted(file.ranges, ordered))) for file in data.files)
    return replace(data, files=tuple(files)) if lacking else data


def given(files: Iterable[FileData], lacking: Sequence[Span]) -> tuple[FileData, ...]:
    """Those parts of their ranges that came, if these parts of the segment did not."""
    return _parts(files, sorted(lacking), came=True)


def not_given(files: Iterable[FileData], lacking: Sequence[Span]) -> tuple[FileData, ...]:
    """The other parts, each with its place in the segment."""
    return _parts(files, sorted(lacking), came=False)


def _parts(files: Iterable[FileData], lacking: Sequence[Span], *, came: bool) -> tuple[FileData, ...]:
    return tuple(
        FileData(file.number, ((offset, length, whole[2] + offset - whole[0]),))
        for file in files
        for whole in file.ranges
        for offset, length, at in parted([whole], lacking)
        if (at != NOWHERE) == came
    )


def parted(ranges: Iterable[tuple[int, int, int]], lacking: Sequence[Span]) -> Iterator[tuple[int, int, int]]:
    """Ranges of a file in a segment, of which these parts, in order, are NOWHERE."""
    for offset, length, at in ranges:
        position, end = at, at + length
        for index in range(max(0, bisect_left(lacking, (at, 0)) - 1), bisect_left(lacking, (end, 0))):
            first, last = max(lacking[index][0], position), min(sum(lacking[index]), end)
            if first >= last:
                continue
            if position < first:
                yield offset + position - at, first - position, position
            yield offset + first - at, last - first, NOWHERE
            position = last
        if position < end:
            yield offset + position - at, end - position, position


def source(state: State, number: InodeNumber, region: RegionId) -> tuple[LogIndex, Origin | None] | None:
    """Of which moment a region is asked for the bytes that are missing of a file; None: it is not asked, now."""
    realm = realm_of(state, number)
    if realm is None or not _is_a_moment(state, realm):
        return None
    if realm.merges:
        return None if is_unsettled(state, number) else (SETTLED, None)
    reign = (realm.epoch, realm.home)
    if realm.home == state.volume.region:
        origin = None if region == realm.former else Origin(realm.former, reign, LogIndex(0))
        return (realm.forked, origin) if realm.former else None
    home = region_rows.find_region(state, realm.home)
    if home is None:
        return None
    laid = changed(state, number)
    since = min((its for its, ours in home.marks if ours >= laid), default=home.applied)
    return home.applied, None if region == home.id else Origin(home.id, reign, since)
