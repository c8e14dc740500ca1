"""The metadata check of fsck, which verifies the consistency of an entire namespace.

The state must not change during the check, so pass a snapshot. Its counters may overflow to a file.
"""

from collections import Counter
from collections.abc import Callable, Iterator

import attrs

from dwd.model.ids import NO_BRICK, ROOT, BrickId, InodeNumber, SegmentId
from dwd.model.inode import Inode
from dwd.model.partition_ids import inode_in, partition_of
from dwd.model.segment import Segment
from dwd.model.topology import BrickAdminState
from dwd.statemachine.cluster.bricks import has_twice
from dwd.statemachine.namespace.shared_quotas import is_copy
from dwd.statemachine.schema import keys, merge_rows, records, shared_rows, unnamed_rows
from dwd.statemachine.schema.partition_table import Residency
from dwd.statemachine.schema.state import State
from dwd.storage.maintenance.core.inode_counts import InodeCounts
from dwd.storage.maintenance.core.retention_check import check_retention

_REPORT_EVERY = 1024  # rows
_DEFECTS_MAX = 1000  # further ones are only counted
_LENGTHS_MAX = 65_536  # cached; all are then dropped


@attrs.frozen
class Defect:
    """One inconsistency. The codes are public (docs/reference/errors.md)."""

    code: str
    subject: str
    detail: str


@attrs.define
class MetadataCheckResult:
    """The counts and defects collected by a metadata check."""

    links: InodeCounts
    children: InodeCounts
    subdirectories: InodeCounts
    allocated: InodeCounts
    retention: InodeCounts  # flags
    pins: InodeCounts
    live: InodeCounts  # by segment
    inodes: int = 0
    entries: int = 0
    extents: int = 0
    segments: int = 0
    defects: list[Defect] = attrs.field(factory=list)
    unlisted: int = 0  # defects
    inline: Counter[InodeNumber] = attrs.field(factory=Counter)
    missing: Counter[InodeNumber] = attrs.field(factory=Counter)  # bytes that another region could not supply
    bricks: set[BrickId] = attrs.field(factory=set)
    unnamed: set[InodeNumber] = attrs.field(factory=set)
    quotas: Counter[tuple[int, str]] = attrs.field(factory=Counter)  # by id and field of QuotaRecord
    shared: int = 0  # total of table u
    lengths: dict[SegmentId, int] = attrs.field(factory=dict)  # segment lengths; -1: no record
    # The directories of frozen partitions, whose rows are hidden but still included in the counters.
    frozen: set[InodeNumber] = attrs.field(factory=set)

    def found(self, code: str, subject: str, detail: str) -> None:
        """Record a defect."""
        if len(self.defects) < _DEFECTS_MAX:
            self.defects.append(Defect(code, subject, detail))
        else:
            self.unlisted += 1


def survey(
    state: State, progress: Callable[[int], None], new: Callable[[], InodeCounts] = InodeCounts
) -> MetadataCheckResult:
    """Cross-check the rows of all tables. `progress` is called periodically with the number of rows checked."""
    table = state.partitions
    frozen = (
        table.by_id[partition_id]
        for partition_id in table.hidden
        if table.by_id[partition_id].residency is Residency.FROZEN
    )
    result = MetadataCheckResult(
        new(), new(), new(), new(), new(), new(), new(), frozen={partition.root for partition in frozen}
    )
    seen = 0
    steps = (_bricks, _entries, _extents, _missing, _held, _unnamed, _inodes, _segments, _policies, _conversions)
    for step in (*steps, _retention, _trash):
        for _ in step(state, result):
            seen += 1
            if seen % _REPORT_EVERY == 0:
                progress(seen)
    if not result.frozen:
        _counters(state, result)
        _quotas(state, result)
    return result


def _bricks(state: State, result: MetadataCheckResult) -> Iterator[None]:
    uuids: dict[bytes, BrickId] = {}
    for key, raw in state.store.range(*keys.table(b"K")):
        brick = records.BRICK.decode(raw)
        result.bricks.add(brick.id)
        subject = f"brick {brick.id}"
        if keys.number_of(key) != brick.id:
            result.found("wrong-number", subject, f"is stored under key {keys.number_of(key)}")
        if brick.admin_state is not BrickAdminState.REMOVED and uuids.setdefault(brick.uuid, brick.id) != brick.id:
            result.found("repeated-brick", subject, f"is the same directory as brick {uuids[brick.uuid]}")
        yield


def _entries(state: State, result: MetadataCheckResult) -> Iterator[None]:
    for key, raw in state.store.range(*keys.table(b"D")):
        parent, name = InodeNumber(keys.number_of(key)), keys.entry_name(key)
        record = records.ENTRY.decode(raw)
        subject = f"entry {name!r} of directory {parent}"
        result.entries += 1
        result.links[record.number] += 1
        result.children[parent] += 1
        inode = state.find_inode(record.number)
        if inode is None:
            result.found("dangling-entry", subject, f"refers to inode {record.number}, which does not exist")
        else:
            _entry_fits(result, subject, parent, record.kind, inode)
            if state.quotas.by_id:
                _entry_in_quota(state, result, subject, parent, inode)
        if keys.entry_hash(key) != keys.name_hash(name, state.volume.seed):
            result.found("misplaced-entry", subject, "its hash does not match its name, so it cannot be looked up")
        yield


def _entry_fits(result: MetadataCheckResult, subject: str, parent: InodeNumber, kind: int, inode: Inode) -> None:
    if inode.kind != kind:
        result.found("wrong-kind", subject, f"has type {kind:o}, but its inode has type {inode.kind:o}")
    if inode.is_directory:
        result.subdirectories[parent] += 1
        if inode.parent != parent:
            result.found("wrong-parent", subject, f"the directory records {inode.parent} as its parent")


def _entry_in_quota(state: State, result: MetadataCheckResult, subject: str, parent: InodeNumber, inode: Inode) -> None:
    """Check that an entry is in its directory's quota.

    Through an older hard link, a file may be in another quota, which may have been removed since.
    """
    directory, table = state.find_inode(parent), state.quotas
    if directory is None or table.scanning or inode.is_stub or inode.number in result.frozen:
        return
    if parent == ROOT and inode.project in table.by_id and is_copy(state, table.by_id[inode.project]):
        return
    own = table.by_directory.get(inode.number, 0)
    want, have = (0 if own in table.pending else own) or state.live_project(directory), state.live_project(inode)
    if have != want and (inode.is_directory or not inode.project):
        result.found("wrong-quota", subject, f"belongs to quota {have}, expected {want}")


def _count_in_quota(state: State, result: MetadataCheckResult, inode: Inode) -> None:
    if state.is_orphan(inode.number):
        result.quotas[inode.project, "orphan_bytes"] += inode.allocated
    elif state.quotas.by_directory.get(inode.number) != inode.project:
        result.quotas[inode.project, "bytes"] += inode.allocated
        result.quotas[inode.project, "inodes"] += 1


def _quotas(state: State, result: MetadataCheckResult) -> None:
    for key, _ in state.store.range(*keys.table(b"i")):
        result.quotas[keys.number_of(key), "unscanned"] += 1
    for _, raw in state.store.range(*keys.table(b"g")):
        quota = records.QUOTA.decode(raw)
        subject, directory = f"quota of directory {quota.directory}", state.find_inode(quota.directory)
        if not is_copy(state, quota) and (directory is None or not directory.is_directory or not directory.links):
            result.found("wrong-quota", subject, "there is no such directory")
        for field in ("bytes", "inodes", "orphan_bytes", "unscanned"):
            if (have := getattr(quota, field)) != (want := result.quotas[quota.id, field]):
                result.found("wrong-quota-count", subject, f"recorded {have} for {field}, counted {want}")


def _extents(state: State, result: MetadataCheckResult) -> Iterator[None]:
    previous, end = InodeNumber(0), 0
    for key, raw in state.store.range(*keys.table(b"E")):
        number, offset = InodeNumber(keys.number_of(key)), keys.extent_offset(key)
        extent = records.EXTENT.decode(raw)
        subject = f"inode {number} at byte {offset}"
        result.extents += 1
        result.allocated[number] += extent.length
        if state.tombstone_at(number, offset) is None:
            if number == previous and offset < end:
                result.found("overlapping-extents", subject, f"overlaps the previous extent, which ends at {end}")
            previous, end = number, offset + extent.length
        if extent.missing:
            result.missing[number] += extent.length
        elif extent.inline:
            result.inline[number] += extent.length
            if len(extent.data) != extent.length:
                result.found("wrong-inline-length", subject, f"has {len(extent.data)} bytes, expected {extent.length}")
        else:
            _extent_fits(state, result, subject, extent.segment, extent.at + extent.length)
            result.live[extent.segment] += extent.length
        yield


def _missing(state: State, result: MetadataCheckResult) -> Iterator[None]:
    rows = state.store.range(*keys.table(b"b"))
    recorded = {InodeNumber(keys.number_of(key)): records.INLINE.decode(raw).bytes for key, raw in rows}
    for number in sorted(recorded.keys() | result.missing.keys()):
        if (have := recorded.get(number, 0)) != result.missing[number]:
            result.found("wrong-missing-count", f"inode {number}", f"recorded {have}, counted {result.missing[number]}")
        yield


def _held(state: State, result: MetadataCheckResult) -> Iterator[None]:
    """Count the data kept live without a file reference: shadowed and saved extents, and those held for rollback."""
    for _, raw in state.store.range(b"oE", b"oF"):
        extent = records.EXTENT.decode(raw)
        if not extent.inline:
            _extent_fits(state, result, "an extent of a snapshot", extent.segment, extent.at + extent.length)
            result.live[extent.segment] += extent.length
        yield
    for _, raw in state.store.range(*keys.table(b"c")):
        extent = records.EXTENT.decode(raw)
        if not extent.inline:
            result.live[extent.segment] += extent.length
        yield
    for _, raw in state.store.range(*keys.table(b"L")):
        for extent in merge_rows.held(merge_rows.CHANGE.decode(raw)):
            result.live[extent.segment] += extent.length
        yield


def _extent_fits(state: State, result: MetadataCheckResult, subject: str, number: SegmentId, end: int) -> None:
    if number not in result.lengths:  # a record lists up to 4096 ranges, so read it only once
        if len(result.lengths) >= _LENGTHS_MAX:
            result.lengths.clear()
        segment = state.find_segment(number)
        result.lengths[number] = -1 if segment is None else segment.length
    length = result.lengths[number]
    if length < 0:
        result.found("missing-segment", subject, f"points into segment {number:016x}, which has no record")
    elif end > length:
        result.found("extent-beyond-segment", subject, f"ends at {end}, but segment {number:016x} has {length} bytes")


def _unnamed(state: State, result: MetadataCheckResult) -> Iterator[None]:
    for session, number in unnamed_rows.listed(state):
        inode = state.find_inode(number)
        has_session = session == unnamed_rows.NO_SESSION or state.store.get(keys.session(session)) is not None
        if inode is None or inode.links or not has_session:
            result.found("wrong-orphan", f"inode {number}", "is unnamed, but is missing, linked or has no session")
        result.unnamed.add(number)
        yield


def _inodes(state: State, result: MetadataCheckResult) -> Iterator[None]:
    for key, raw in state.store.range(*keys.table(b"I")):
        inode = records.INODE.decode(raw)
        result.inodes += 1
        subject = f"inode {inode.number}"
        if keys.number_of(key) != inode.number:
            result.found("wrong-number", subject, f"is stored under key {keys.number_of(key)}")
        for code, have, want in () if inode.number in result.frozen else _expectations(state, result, inode):
            if have != want:
                result.found(code, subject, f"recorded {have}, counted {want}")
        if state.live_project(inode):
            _count_in_quota(state, result, inode)
        if inode.retention:
            result.retention[inode.number] = inode.retention
        last = state.last_extent(inode.number)
        if last is not None and last[0] + last[1].length > inode.size:
            result.found(
                "extent-beyond-size", subject, f"data ends at {last[0] + last[1].length}, size is {inode.size}"
            )
        if (inode.links == 0 and inode.number not in result.unnamed) != state.is_orphan(inode.number):
            result.found("wrong-orphan", subject, "is unlinked but not an orphan, or is an orphan but still linked")
        yield


def _trash(state: State, result: MetadataCheckResult) -> Iterator[None]:
    inodes = size = saved = 0
    for key, raw in state.store.range(*keys.table(b"1")):
        number, orphan = InodeNumber(keys.number_of(key)), records.ORPHAN.decode(raw)
        inodes, size, saved = inodes + 1, size + orphan.bytes, saved + orphan.saved
        first_inode = inode_in(partition_of(number), 0)
        start, end = (keys.removal(first_inode, orphan.expires, number, link) for link in (0, 1 << 63))
        if state.find_inode(number) is None or not any(state.store.range(start, end, 1)):
            result.found("wrong-orphan", f"inode {number}", "is in the trash, but is missing or would never expire")
        yield
    usage, counted = state.trash_usage, (inodes, size, saved)
    if (recorded := (usage.inodes, usage.bytes, usage.saved)) != counted:
        result.found("wrong-inode-total", "the trash", f"recorded {recorded} inodes and bytes, counted {counted}")


def _retention(state: State, result: MetadataCheckResult) -> Iterator[None]:
    for defect in check_retention(state, result.retention, result.pins):
        if defect is not None:
            result.found("wrong-retention", *defect)
        yield


def _expectations(state: State, result: MetadataCheckResult, inode: Inode) -> Iterator[tuple[str, int, int]]:
    number = inode.number
    named = result.links[number]
    if inode.is_directory:
        subdirectories = result.subdirectories[number]
        yield "wrong-link-count", inode.links, 2 + subdirectories if named or number == ROOT else 0
        yield "wrong-entry-count", inode.size, result.children[number]
    else:
        yield "wrong-link-count", inode.links, named
    yield "wrong-allocation", inode.allocated, result.allocated[number] - state.dead_bytes(number)


def _segments(state: State, result: MetadataCheckResult) -> Iterator[None]:
    for letter in (b"S", b"G"):
        for segment in state.segments(letter):
            result.segments += 1
            live = result.live[segment.id]
            if segment.live != live or (live == 0) != (letter == b"G"):
                subject = f"segment {segment.id:016x}"
                result.found("wrong-live-count", subject, f"recorded {segment.live} live bytes, counted {live}")
            if bool(state.contents(segment.id)) != (letter == b"S"):
                subject = f"segment {segment.id:016x}"
                result.found(
                    "wrong-contents", subject, "its contents record is missing, or remains although it is garbage"
                )
            if segment.live > segment.length and shared_rows.excess(state, segment.id):
                result.shared += segment.live - segment.length
            _shards_fit(result, segment)
            yield


def _shards_fit(result: MetadataCheckResult, segment: Segment) -> None:
    """Check a segment's brick list. A volume that predates the brick registry has no bricks to check against."""
    subject = f"segment {segment.id:016x}"
    if len(segment.bricks) != segment.protection.width:
        named = f"lists {len(segment.bricks)} bricks for {segment.protection.width} shards"
        result.found("wrong-shard-count", subject, named)
    if has_twice(segment.bricks):
        result.found("shards-together", subject, f"has two shards on one brick: {segment.bricks}")
    unknown = set(segment.bricks) - result.bricks - {NO_BRICK}
    if result.bricks and unknown:
        result.found("unknown-brick", subject, f"has shards on unregistered bricks: {sorted(unknown)}")


def _policies(state: State, result: MetadataCheckResult) -> Iterator[None]:
    for number, policy in state.policies():
        inode = state.find_inode(number)
        subject = f"policy of inode {number}"
        if inode is None or inode.links == 0:
            result.found("dangling-policy", subject, "there is no such file or directory")
        elif policy.protection not in {None, inode.protection}:
            result.found("wrong-policy", subject, f"is {policy.protection}, but the inode has {inode.protection}")
        yield


def _conversions(state: State, result: MetadataCheckResult) -> Iterator[None]:
    for key, raw in state.store.range(*keys.table(b"J")):
        conversion = records.CONVERSION.decode(raw)
        subject = f"conversion of inode {conversion.number}"
        inode = state.find_inode(conversion.number)
        if keys.number_of(key) != conversion.number:
            result.found("wrong-number", subject, f"is stored under key {keys.number_of(key)}")
        if inode is None or inode.links == 0:
            result.found("dangling-conversion", subject, "there is no such file or directory")
        yield


def _counters(state: State, result: MetadataCheckResult) -> None:
    volume = state.volume
    for code, have, want in (
        ("wrong-inode-total", volume.inodes, result.inodes),
        ("wrong-stored-total", volume.stored_bytes, result.live.total()),
        ("wrong-inline-total", volume.inline_bytes, result.inline.total()),
        ("wrong-stored-total", shared_rows.total(state), result.shared),
        ("wrong-inode-total", unnamed_rows.count(state), len(result.unnamed)),
    ):
        if have != want:
            result.found(code, "volume", f"recorded {have}, counted {want}")
