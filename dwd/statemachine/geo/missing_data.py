"""Missing data: file ranges that this region could not obtain, and for which it shows nothing else (ADR 31).

A region serves data to another only if it is certainly the data of the requested point in time. Anything it cannot
serve is recorded by the requester as placeholder extents. Like any other extents, these disappear when they are
overwritten, or when the data is fetched later. Table b lists the files that have placeholders.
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
from dwd.statemachine.geo import merge, outbox
from dwd.statemachine.namespace.queries import extents_within
from dwd.statemachine.schema import keys, records, region_rows
from dwd.statemachine.schema.commands import FileData, StoreData
from dwd.statemachine.schema.merge_rows import is_unsettled
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_snapshot import SnapshotStore

STABLE: Final = LogIndex(0)  # point in time: active-active files whose changes have reached all regions
NOW: Final = LogIndex(1 << 62)  # point in time: the current contents
_LACKING_MAX: Final = 256  # gaps per segment; each may add two ranges to the logged command

ByteSpan: TypeAlias = tuple[int, int]  # (start, length)


class Origin(msgspec.Struct, frozen=True, array_like=True):
    """The log that a point in time refers to when a third region is asked: the current or the former primary's."""

    region: RegionId
    reign: tuple[int, RegionId]  # the realm's epoch and primary; under others, the file's history may differ
    since: LogIndex  # the requested data was unchanged from this index of that log to the point in time


def files_after(state: State, after: InodeNumber, limit: int) -> list[tuple[InodeNumber, int]]:
    """Return (inode, missing bytes) for up to `limit` files with missing data, after inode `after`."""
    rows = state.store.range(keys.missing(InodeNumber(after + 1)), keys.table(b"b")[1], limit)
    return [(InodeNumber(keys.number_of(key)), records.INLINE.decode(raw).bytes) for key, raw in rows]


def has_missing(state: State, number: InodeNumber) -> bool:
    """Return whether a file has missing data."""
    return state.store.get(keys.missing(number)) is not None


def changed(state: State, number: InodeNumber) -> LogIndex:
    """Return the local log index at which a file's missing ranges last changed, or 0 if it has none."""
    raw = state.store.get(keys.missing(number))
    return LogIndex(0) if raw is None else records.INLINE.decode(raw).changed


def realm_of(state: State, number: InodeNumber) -> RealmRecord | None:
    """Return the realm of a file, or None if the file is absent or unlinked."""
    inode = state.find_inode(number)
    return region_rows.realms(state).get(inode.realm) if inode and region_rows.is_replicated(state, inode) else None


def _is_consistent(state: State, realm: RealmRecord) -> bool:
    return realm.diverged_after is None and not region_rows.is_copied(state, realm)


def is_awaited(state: State, number: InodeNumber) -> bool:
    """Return whether a full resync may still deliver a file's missing data (dwd.geo.core.placeholders)."""
    realm = realm_of(state, number)
    return realm is not None and not realm.merges and region_rows.is_copied(state, realm)


def is_being_copied(state: State, inode: Inode) -> bool:
    """Return whether a full resync may have delivered a file's size but not all its data, so gaps are not holes."""
    realm = region_rows.realms(state).get(inode.realm) if state.volume.region else None
    if realm is None or not region_rows.is_copied(state, realm) or isinstance(state.store, SnapshotStore):
        return False
    primary = region_rows.find_region(state, realm.primary)
    if primary is None or not primary.basis or merge.has_merging(state):
        return True  # the marks do not show when the first such resync began
    return inode.changed > max((local_index for _, local_index in primary.marks), default=0)


# ---- the serving region ----


def to_local_index(state: State, number: InodeNumber, moment: LogIndex, origin: Origin) -> LogIndex | None:
    """Translate a point in another region's log to a local index, or return None if that is impossible.

    Data that is unchanged since the returned index was present here from before `moment` until after `origin.since`, so
    it matches what the requester needs.
    """
    realm, record = realm_of(state, number), region_rows.find_region(state, origin.region)
    if realm is None or record is None or realm.merges or not _is_consistent(state, realm):
        return None
    has_reached = (realm.epoch, realm.primary) == origin.reign and record.applied >= origin.since
    return region_rows.local_index_at(record, moment) if has_reached else None


def missing_within(state: State, number: InodeNumber, span: ByteSpan) -> list[ByteSpan]:
    """Return the parts of a file range that are missing locally."""
    return [
        (offset, extent.length)
        for offset, extent in extents_within(state, number, span[0], sum(span))
        if extent.missing
    ]


def as_of(state: State, number: InodeNumber, span: ByteSpan, moment: LogIndex) -> list[ByteSpan]:
    """Return the parts of a file range whose data is present and unchanged since local log index `moment`."""
    inode = state.find_inode(number)
    if inode is None or (moment == STABLE and is_being_copied(state, inode)):
        return []
    upto = _unchanged_upto(state, inode, moment)
    parts: list[ByteSpan] = []
    for offset, extent in extents_within(state, number, span[0], sum(span)):
        if extent.missing or extent.changed > upto:
            continue
        start = parts.pop()[0] if parts and sum(parts[-1]) == offset else offset
        parts.append((start, offset + extent.length - start))
    return parts


def _unchanged_upto(state: State, inode: Inode, moment: LogIndex) -> LogIndex:
    """Return the index up to which extents hold the data as of `moment`. Compaction also rewrites extent rows."""
    realm = region_rows.realms(state).get(inode.realm)
    if realm is not None and realm.merges:
        return state.volume.changed if moment == STABLE and not is_unsettled(state, inode.number) else moment
    if inode.changed <= moment:
        return state.volume.changed
    is_local_primary = realm is not None and realm.primary == state.volume.region and realm.reached <= moment
    if not is_local_primary or not outbox.reaches_back(state, moment):
        return moment
    return next((LogIndex(index - 1) for index, _ in outbox.shipped(state, moment, 1, 1)), state.volume.changed)


def gaps(parts: Iterable[ByteSpan], length: int) -> tuple[ByteSpan, ...]:
    """Return the gaps between `parts` in [0, length). If there are too many, the last one extends to the end."""
    lacking: list[ByteSpan] = []
    position = 0
    for start, count in (*sorted(parts), (length, 0)):
        if position < start and len(lacking) == _LACKING_MAX - 1:
            return (*lacking, (position, length - position))
        if position < start:
            lacking.append((position, start - position))
        position = max(position, start + count)
    return tuple(lacking)


# ---- the receiving region ----


def without(data: StoreData, lacking: Sequence[ByteSpan]) -> StoreData:
    """Return the command with placeholders for the parts of its segment that were not received."""
    ordered = sorted(lacking)
    files = (replace(file, ranges=tuple(parted(file.ranges, ordered))) for file in data.files)
    return replace(data, files=tuple(files)) if lacking else data


def received_ranges(files: Iterable[FileData], lacking: Sequence[ByteSpan]) -> tuple[FileData, ...]:
    """Return the file ranges that were received, given the parts of the segment that were not."""
    return _parts(files, sorted(lacking), received=True)


def unreceived_ranges(files: Iterable[FileData], lacking: Sequence[ByteSpan]) -> tuple[FileData, ...]:
    """Return the file ranges that were not received, each with its offset in the segment."""
    return _parts(files, sorted(lacking), received=False)


def _parts(files: Iterable[FileData], lacking: Sequence[ByteSpan], *, received: bool) -> tuple[FileData, ...]:
    return tuple(
        FileData(file.number, ((offset, length, file_range[2] + offset - file_range[0]),))
        for file in files
        for file_range in file.ranges
        for offset, length, at in parted([file_range], lacking)
        if (at != NOWHERE) == received
    )


def parted(ranges: Iterable[tuple[int, int, int]], lacking: Sequence[ByteSpan]) -> Iterator[tuple[int, int, int]]:
    """Split file ranges at the sorted `lacking` parts of their segment, marking those parts NOWHERE."""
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
    """Return the point in time at which to ask `region` for a file's missing data, or None not to ask it now."""
    realm = realm_of(state, number)
    if realm is None or not _is_consistent(state, realm):
        return None
    if realm.merges:
        return None if is_unsettled(state, number) else (STABLE, None)
    primary_term = (realm.epoch, realm.primary)
    if realm.primary == state.volume.region:
        origin = None if region == realm.former else Origin(realm.former, primary_term, LogIndex(0))
        return (realm.forked, origin) if realm.former else None
    primary = region_rows.find_region(state, realm.primary)
    if primary is None:
        return None
    missing_since = changed(state, number)
    since = min(
        (remote_index for remote_index, local_index in primary.marks if local_index >= missing_since),
        default=primary.applied,
    )
    return primary.applied, None if region == primary.id else Origin(primary.id, primary_term, since)
