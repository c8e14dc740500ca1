"""Bytes that a file has, and that this region could not get: nothing else is shown in their place (ADR 31).

Rules: a region gives another only bytes that are, for certain, those of the moment that is asked for. What it cannot
give is laid as extents that say so; they go like any others, when something is written over them or they are fetched
after all. Table b has the files with such extents.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, TypeAlias

from msgspec.structs import replace

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.region import NO_REGION, RegionId
from dwd.model.segment import NOWHERE
from dwd.namespace import keys, merging, outbox, records, region_rows
from dwd.namespace.commands import StoreData
from dwd.namespace.merge_rows import is_unsettled
from dwd.namespace.queries import extents_within
from dwd.namespace.state import State

SETTLED: Final = LogIndex(0)  # as a moment: files of active-active realms of which all regions have every change
_LACKING_MAX: Final = 256  # pieces of one segment: each may make two more ranges in the command that is logged

Span: TypeAlias = tuple[int, int]  # (start, length)


def files_after(state: State, after: InodeNumber, limit: int) -> list[tuple[InodeNumber, int]]:
    """Some files of which bytes are missing, and how many."""
    rows = state.store.range(keys.missing(InodeNumber(after + 1)), keys.table(b"b")[1], limit)
    return [(InodeNumber(keys.number_of(key)), records.INLINE.decode(raw).bytes) for key, raw in rows]


def has_missing(state: State, number: InodeNumber) -> bool:
    """Whether it is such a file."""
    return state.store.get(keys.missing(number)) is not None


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


def as_of(state: State, number: InodeNumber, span: Span, moment: LogIndex) -> list[Span]:
    """The parts of a range of a file whose bytes are here, and the same as at an index of our log."""
    inode = state.find_inode(number)
    if inode is None:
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


def rest(given: Iterable[Span], length: int) -> tuple[Span, ...]:
    """What lies between these parts of so many bytes. If that is too many pieces, the last reaches to the end."""
    lacking: list[Span] = []
    position = 0
    for start, count in (*sorted(given), (length, 0)):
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
    files = (replace(file, ranges=tuple(_parted(file.ranges, ordered))) for file in data.files)
    return replace(data, files=tuple(files)) if lacking else data


def _parted(ranges: Iterable[tuple[int, int, int]], lacking: Sequence[Span]) -> Iterator[tuple[int, int, int]]:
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


def source(state: State, number: InodeNumber) -> tuple[RegionId, LogIndex]:
    """Who may have the bytes that are missing of a file, and of which moment they are there; no region: nobody, now."""
    inode = state.find_inode(number)
    realm = None if inode is None or not inode.links else region_rows.realms(state).get(inode.realm)
    if realm is None or realm.stray is not None or region_rows.is_copied(state, realm):
        return NO_REGION, SETTLED
    is_home = realm.home == state.volume.region
    if realm.merges:
        other = realm.former if is_home else realm.home
        return NO_REGION if is_unsettled(state, number) else other, SETTLED
    home = region_rows.find_region(state, realm.home)
    return (realm.former, realm.forked) if is_home or home is None else (home.id, home.applied)
