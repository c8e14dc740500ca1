"""Typed access to the store, for queries and for commands being applied.

Every stored record carries the log index of the command that wrote it.
"""

import errno
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice

from msgspec.structs import replace

from dwd.model.cluster_version import BASELINE, BOUNDED_COMMANDS, BRICK_INDEX, LEAVING_REGIONS, NETWORK_ACCESS
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import (
    BrickId,
    Epoch,
    InodeNumber,
    LogIndex,
    NodeId,
    RequestNumber,
    SegmentId,
    SessionId,
    inode_bucket,
    inode_number,
)
from dwd.model.inode import Inode
from dwd.model.invariants import invariant
from dwd.model.limits import FILE_BYTES_MAX, SEGMENT_BYTES_MAX
from dwd.model.partition_ids import FIRST_PARTITION, PARTITIONS_END, first_index, inode_in, partition_of, sequence_of
from dwd.model.region import NO_REGION, RealmId, RegionId
from dwd.model.segment import Extent, PackedRange, Segment
from dwd.statemachine.schema import keys, records, trash_settings
from dwd.statemachine.schema.brick_index import BrickIndex
from dwd.statemachine.schema.lease_table import LeaseTable
from dwd.statemachine.schema.lock_table import LockTable
from dwd.statemachine.schema.partition_rows import ChangedRows, VisibleRows, ranged_partition
from dwd.statemachine.schema.partition_table import ARRIVAL, ArrivalRecord, PartitionTable, arrival_key
from dwd.statemachine.schema.quota_table import QuotaTable
from dwd.statemachine.schema.records import (
    BrickRecord,
    CaRotationRecord,
    ContentsRecord,
    ConversionRecord,
    EntryRecord,
    EpochRecord,
    InlineRecord,
    NameRecord,
    NewestEpochRecord,
    NodeRecord,
    OrphanRecord,
    PolicyRecord,
    QuotaRecord,
    RealmRecord,
    RegionRecord,
    ScrubRecord,
    SessionRecord,
    SnapshotRecord,
    TokenRecord,
    TombstoneRecord,
    TrashUsageRecord,
    VolumeRecord,
    XattrRecord,
)
from dwd.statemachine.schema.snapshot_table import VERSIONED_TABLES, SnapshotTable
from dwd.statemachine.schema.space_hints import SpaceHints
from dwd.statemachine.schema.store import Store
from dwd.statemachine.schema.tombstone_rows import Generations, current_ranges, generation_at
from dwd.statemachine.schema.undo import Undo


class State:
    """The namespace state that queries read and apply() changes."""

    def __init__(self, store: Store, *, assumes_tombstones: bool = False) -> None:  # noqa: PLR0915 - one per field
        """Open a store. `assumes_tombstones` is for one whose table 7 does not tell which files have tombstones."""
        self._assumes_tombstones = assumes_tombstones
        self._has_dead_bytes: bool | None = None  # cache: whether table 7 has rows
        self.extents_cut = 0  # examined for removal by the current command
        self.store = store  # without the rows of partitions that are arriving or leaving
        self.all_rows = store
        self.brick_index = BrickIndex(store)
        self.index = LogIndex(0)  # of the current command
        self.time = 0  # of the current command, used for file timestamps
        self.logged = 0  # its log time; decreases only after a large clock error, and never with regions
        self.session = SessionId(b"")  # the session that requested it
        self.actor = 0  # `RemovalRecord.actor` for the current command
        self._trash_usage: TrashUsageRecord | None = None  # cache of the sum of table 2
        self.is_acknowledged = False  # its mount has already reported it as done
        self.origin = NO_REGION  # the region that shipped it; NO_REGION: local
        self.writes = 0  # incremented by every write; a refusal must leave it unchanged
        self.weak_segments = 0  # counts segments stored below their intended protection; no command reads it
        self.policies_set = 0  # counts policy updates; no command reads it
        self.newest_requests: dict[SessionId, RequestNumber] = {}  # lazy cache of table Q
        self.known_sessions: dict[SessionId, SessionRecord] = {}  # lazy cache of table M
        self.known_grants: dict[SessionId, int] | None = None  # cache of the space grants in table M
        self._converting: set[InodeNumber] | None = None  # cache of table J
        self._reaped_to: dict[InodeNumber, int] = {}  # cache: offset below which an orphan has no extents left
        self.known_realms: dict[RealmId, RealmRecord] | None = (
            None  # cache of table H (dwd.statemachine.schema.region_rows)
        )
        self.known_regions: dict[RegionId, RegionRecord] | None = None  # cache of table R
        self.known_leases: LeaseTable | None = None  # cache of table s (dwd.statemachine.namespace.leases)
        self._locks: LockTable | None = None  # cache of tables f and k
        self._version: int | None = None  # cache of table v
        self.undo: Undo | None = None  # undo log of the current command, if it may be rolled back
        self._entry_key = lru_cache(1)(keys.named)  # a name is usually looked up, then written or removed
        self.saved_extents: list[Extent] = []  # saved by the current command, and not yet counted as live
        self.overwritten: list[InodeNumber] = []  # files whose data the latest command replaced or cut; not stored
        self.changed_inodes: set[InodeNumber] | None = None  # if set, collects the inodes whose rows are written
        self.recalled_at = LogIndex(0)  # the latest command that recalled leases as a side effect; not stored
        self.patched: list[InodeNumber] = []  # a file for each small extent that it added to other data; not stored
        self.space_hints = SpaceHints()
        self.exported: dict[int, ChangedRows] = {}  # by partition, for those that this replica is copying out
        self.volume = self._read_volume()
        self.partitions = self._read_partitions()
        self.snapshots = self.read_snapshots()
        self.hide_partitions()

    def _read_partitions(self) -> PartitionTable:
        return PartitionTable(self.all_rows.range(*keys.table(b"e")) if self.exists else ())

    def hide_partitions(self) -> None:
        """Update `store`, and the caches of its tables, after a change to the set of hidden partitions."""
        self.store = VisibleRows(self.all_rows, self.partitions) if self.partitions.hidden else self.all_rows
        self._converting = self._locks = self._trash_usage = self._has_dead_bytes = None
        self.space_hints.is_trash_outdated = True
        self._reaped_to.clear()
        self.snapshots.by_partition.clear()
        self.quotas = self._read_quotas()

    def _read_quotas(self) -> QuotaTable:
        rows = self.store.range(*keys.table(b"g")) if self.exists else ()
        return QuotaTable(records.QUOTA.decode(raw) for _, raw in rows)

    def read_snapshots(self) -> SnapshotTable:
        """Return the contents of table z."""
        rows = self.store.range(*keys.table(b"z")) if self.exists else ()
        return SnapshotTable(records.SNAPSHOT.decode(raw) for _, raw in rows)

    def snapshots_of(self, number: int) -> SnapshotTable:
        """Return the snapshots that can contain an inode's rows in this group, each with the index that applies."""
        snapshots = self.snapshots
        if snapshots.latest is None or not self.partitions.in_use:
            return snapshots
        partition = partition_of(number)
        if partition not in snapshots.by_partition:
            is_served = self.partitions.serves(partition)
            snapshots.by_partition[partition] = snapshots.during(self.tenure(partition) if is_served else ())
        return snapshots.by_partition[partition]

    def arrival(self, partition: int) -> ArrivalRecord | None:
        """Return the record of a partition's import, or None."""
        raw = self.all_rows.get(arrival_key(partition))
        return None if raw is None else ARRIVAL.decode(raw)

    def tenure(self, partition: int) -> tuple[int, ...]:
        """Return `ArrivalRecord.tenure` for a partition of this group. One without a record predates all snapshots."""
        arrival = self.arrival(partition)
        return (first_index(self.partitions.group.id),) if arrival is None else arrival.tenure

    def _read_volume(self) -> VolumeRecord:
        raw = self.store.get(keys.VOLUME)
        return records.VOLUME.decode(raw) if raw is not None else VolumeRecord(*[0] * 8)  # type: ignore[arg-type]

    def reload(self) -> None:
        """Drop all caches after the contents of the store have been replaced."""
        self.brick_index = BrickIndex(self.all_rows)
        self.newest_requests.clear()
        self.known_sessions.clear()
        self.exported.clear()
        self._version = None
        self.known_realms = self.known_regions = self.known_leases = self.known_grants = None
        self.volume = self._read_volume()
        self.partitions = self._read_partitions()
        self.snapshots = self.read_snapshots()
        self.hide_partitions()

    @property
    def version(self) -> int:
        """The cluster version (dwd.model.cluster_version)."""
        if self._version is None:
            raw = self.store.get(keys.VERSION)
            self._version = BASELINE if raw is None else records.VERSION.decode(raw).version
        return self._version

    @property
    def content_version(self) -> int:
        """The `Inode.content` of a file whose bytes or size the current command changes."""
        return self.index if self.version >= NETWORK_ACCESS else 0

    def put_version(self, version: int) -> None:
        """Store the cluster version."""
        self._version = version
        self.put(keys.VERSION, records.VERSION.encode(records.VersionRecord(self.index, version)))

    @property
    def exists(self) -> bool:
        """Whether the volume has been created."""
        return self.volume.next_number > 0

    def begin(self, index: LogIndex, logged: int, stamp: int, session: SessionId) -> None:
        """Set the context for the next command."""
        self.overwritten.clear()
        self.patched.clear()
        self.index, self.logged, self.time, self.session = index, logged, stamp or logged, session
        self.is_acknowledged, self.actor, self.extents_cut = stamp != 0, 0, 0

    def put_volume(self) -> None:
        """Store the volume record."""
        self.volume.changed = self.index
        self.put(keys.VOLUME, records.VOLUME.encode(self.volume))

    def put(self, key: bytes, value: bytes) -> None:
        """Store a row."""
        self.writes += 1
        if self.undo is not None:
            self.undo.note(self.store, key)
        if self.snapshots.latest is not None and key[0] in VERSIONED_TABLES:
            self._save(key)
        if self.changed_inodes is not None and key[0] in VERSIONED_TABLES:
            self.changed_inodes.add(InodeNumber(keys.number_of(key)))
        if self.exported:
            self._note_export(key)
        self.store.put(key, value)

    def delete(self, key: bytes) -> None:
        """Remove a row."""
        self.writes += 1
        if self.undo is not None:
            self.undo.note(self.store, key)
        if self.snapshots.latest is not None and key[0] in VERSIONED_TABLES:
            self._save(key)
        if self.changed_inodes is not None and key[0] in VERSIONED_TABLES:
            self.changed_inodes.add(InodeNumber(keys.number_of(key)))
        if self.exported:
            self._note_export(key)
        self.store.delete(key)

    def delete_dead_extent(self, key: bytes, died: LogIndex) -> None:
        """Remove a row under a tombstone, and save it only for the snapshots from before it died."""
        self.writes += 1
        if self.undo is not None:
            self.undo.note(self.store, key)
        self._save(key, died)
        if self.exported:
            self._note_export(key)
        self.store.delete(key)

    def _put_unversioned(self, key: bytes, value: bytes) -> None:
        if self.exported:
            self._note_export(key)
        self.store.put(key, value)

    def _note_export(self, key: bytes) -> None:
        if (changes := self.exported.get(ranged_partition(key))) is not None:
            changes.note(key)

    def _save(self, key: bytes, died: int = 0) -> None:
        """Copy a row that is about to change to table o, if a snapshot contains it (ADR 41)."""
        number = InodeNumber(keys.number_of(key))
        snapshots = self.snapshots_of(number)
        if (latest := snapshots.latest) is None:
            return
        raw = None if self._is_newer(number, latest) else self.store.get(key)
        if raw is None or (changed := records.ANY.decode(raw).changed) > latest.changed:
            return
        orphan = self._orphan_row(number)  # later snapshots have no path to the inode
        until = latest.changed if orphan is None else snapshots.last_before(records.ANY.decode(orphan).changed)
        if died:
            until = min(until, snapshots.last_before(died))
        if changed <= until:
            self._put_unversioned(keys.saved(key, until), raw)
            if self.version >= BOUNDED_COMMANDS:
                self.index_saved_row(keys.saved(key, until), until)
            if key.startswith(b"E"):
                self.saved_extents.append(records.EXTENT.decode(raw))

    def index_saved_row(self, key: bytes, snapshot_id: LogIndex) -> None:
        """List a row of table o for review when a snapshot that contains it is deleted."""
        self.put(keys.saved_for(snapshot_id, key), records.ANY.encode(records.AnyRecord(self.index)))

    def _is_newer(self, number: InodeNumber, snapshot: SnapshotRecord) -> bool:
        """Return whether an inode's number shows that it was created after a snapshot.

        The numbers of other regions and of conflict copies were not taken from this volume's counter.
        """
        sequence, counter = InodeNumber(sequence_of(number)), InodeNumber(snapshot.next_number)
        return sequence >= counter and (
            inode_bucket(sequence) == inode_bucket(counter) or self.version < LEAVING_REGIONS
        )

    @property
    def has_inodes_above_counter(self) -> bool:
        """Whether an inode that another region or a conflict created has a number above the volume's counter."""
        counter = InodeNumber(self.volume.next_number)
        ranges = ((inode_bucket(counter) + 1, FIRST_PARTITION), (PARTITIONS_END, 2 * PARTITIONS_END))
        bounds = ([keys.inode(inode_number(bucket, 0)) for bucket in buckets] for buckets in ranges)
        return any(self.store.last(start, end) is not None for start, end in bounds)

    # Inodes

    def find_inode(self, number: InodeNumber) -> Inode | None:
        """Return an inode, linked or orphaned, or None."""
        raw = self.store.get(keys.inode(number))
        return None if raw is None else records.INODE.decode(raw)

    def inode(self, number: InodeNumber) -> Inode:
        """Return an inode. Raises NamespaceRefusal(ENOENT) if it does not exist."""
        found = self.find_inode(number)
        if found is None:
            raise NamespaceRefusal(errno.ENOENT)
        return found

    def directory(self, number: InodeNumber) -> Inode:
        """Return a linked directory. Raises NamespaceRefusal (ENOENT or ENOTDIR) otherwise."""
        found = self.inode(number)
        if not found.is_directory:
            raise NamespaceRefusal(errno.ENOTDIR)
        if found.links == 0:
            raise NamespaceRefusal(errno.ENOENT)
        return found

    def put_inode(self, inode: Inode) -> Inode:
        """Store an inode as given, update the counters of its quota, and return it."""
        if inode.project and inode.project in self.quotas.by_id:
            self._charge(inode)
        self.put(keys.inode(inode.number), records.INODE.encode(inode))
        return inode

    def delete_orphan(self, number: InodeNumber) -> None:
        """Remove an orphan whose other rows are gone."""
        if self.quotas.by_id and (inode := self.find_inode(number)) is not None:
            self._count(inode, orphan_bytes=-inode.allocated)
        self.delete(keys.inode(number))
        self.forget_orphan(number)

    def change(self, inode: Inode, **fields: object) -> Inode:
        """Store an inode with some fields replaced and return it."""
        return self.put_inode(replace(inode, changed=self.index, **fields))

    # Entries

    def find_entry(self, parent: InodeNumber, name: bytes) -> EntryRecord | None:
        """Return a directory entry, or None."""
        if self.undo is not None:
            self.undo.names.add((parent, name))
        raw = self.store.get(self._entry_key(parent, name, self.volume.seed))
        return None if raw is None else records.ENTRY.decode(raw)

    def entry(self, parent: InodeNumber, name: bytes) -> EntryRecord:
        """Return a directory entry. Raises NamespaceRefusal(ENOENT) if it does not exist."""
        found = self.find_entry(parent, name)
        if found is None:
            raise NamespaceRefusal(errno.ENOENT)
        return found

    def put_entry(self, parent: InodeNumber, name: bytes, inode: Inode) -> None:
        """Store a directory entry that refers to `inode`."""
        record = EntryRecord(self.index, inode.number, inode.kind)
        if self.undo is not None:
            self._forget_name(parent, name)
            self.put(keys.name(inode.number, parent, name), records.NAME.encode(NameRecord(self.index)))
        self.put(self._entry_key(parent, name, self.volume.seed), records.ENTRY.encode(record))

    def delete_entry(self, parent: InodeNumber, name: bytes) -> None:
        """Remove a directory entry."""
        if self.undo is not None:
            self._forget_name(parent, name)
        self.delete(self._entry_key(parent, name, self.volume.seed))

    def _forget_name(self, parent: InodeNumber, name: bytes) -> None:
        entry = self.find_entry(parent, name)
        if entry is not None:
            self.delete(keys.name(entry.number, parent, name))

    # Extended attributes

    def find_xattr(self, number: InodeNumber, name: bytes) -> bytes | None:
        """Return the value of an extended attribute, or None."""
        raw = self.store.get(keys.xattr(number, name))
        return None if raw is None else records.XATTR.decode(raw).value

    def put_xattr(self, number: InodeNumber, name: bytes, value: bytes) -> None:
        """Store an extended attribute."""
        self.put(keys.xattr(number, name), records.XATTR.encode(XattrRecord(self.index, value)))

    # Extents and segments

    def extents(self, number: InodeNumber, start: int, end: int, limit: int = 0) -> Iterator[tuple[int, Extent]]:
        """Yield (offset, extent) for the extents that begin in [start, end)."""
        if self.may_have_tombstones(number):
            return islice(self._extents_between_tombstones(number, start, end, limit), limit or None)
        return self.extent_rows(number, start, end, limit)

    def _extents_between_tombstones(
        self, number: InodeNumber, start: int, end: int, limit: int
    ) -> Iterator[tuple[int, Extent]]:
        for gap in self.between_tombstones(number, start, end):
            yield from self.extent_rows(number, *gap, limit)

    def extent_rows(self, number: InodeNumber, start: int, end: int, limit: int = 0) -> Iterator[tuple[int, Extent]]:
        """Like extents(), including the dead rows under tombstones."""
        for key, raw in self.store.range(keys.extent(number, start), keys.extent(number, end), limit):
            yield keys.extent_offset(key), records.EXTENT.decode(raw)

    def last_extent(self, number: InodeNumber) -> tuple[int, Extent] | None:
        """Return a file's last extent with its offset, or None."""
        return self._last_extent(number, 0, 1 << 63)

    def extent_at(self, number: InodeNumber, offset: int) -> tuple[int, Extent] | None:
        """Return the last extent that begins at or before `offset`, searching back at most one segment length."""
        exact = self.find_extent(number, offset)  # much faster, and rewrites usually use the same offsets
        if exact is not None:
            return offset, exact
        first = max(0, offset - SEGMENT_BYTES_MAX + 1)
        return self._last_extent(number, first, offset)

    def _last_extent(self, number: InodeNumber, start: int, end: int) -> tuple[int, Extent] | None:
        while start < end and (row := self.store.last(keys.extent(number, start), keys.extent(number, end))):
            offset = keys.extent_offset(row[0])
            if (tombstone := self.tombstone_at(number, offset)) is None:
                return offset, records.EXTENT.decode(row[1])
            end = tombstone.start
        return None

    def is_reaped_in_part(self, number: InodeNumber) -> bool:
        """Return whether this node knows that an orphan is partly reaped. Other nodes may know of others."""
        return number in self._reaped_to

    def extents_to_reap(self, number: InodeNumber, count: int) -> list[tuple[int, Extent]]:
        """Return the next extents of an orphan, skipping the part already reaped. The caller must remove them all."""
        rows = list(self.extents(number, self._reaped_to.get(number, 0), FILE_BYTES_MAX, count))
        if len(rows) == count:
            self._reaped_to[number] = rows[-1][0] + 1
        else:
            self._reaped_to.pop(number, None)
        return rows

    def find_extent(self, number: InodeNumber, offset: int) -> Extent | None:
        """Return the extent that begins at `offset`, or None."""
        raw = self.store.get(keys.extent(number, offset))
        return None if raw is None or self.tombstone_at(number, offset) else records.EXTENT.decode(raw)

    def put_extent(self, number: InodeNumber, offset: int, extent: Extent) -> None:
        """Store an extent."""
        if self._reaped_to:
            self._reaped_to.pop(number, None)
        self.put(keys.extent(number, offset), records.EXTENT.encode(replace(extent, changed=self.index)))

    def saved_extents_in(self, number: InodeNumber, start: int, end: int) -> Iterator[tuple[bytes, int, Extent]]:
        """Yield (key, offset, extent) for the saved versions of the extents that begin in [start, end)."""
        for key, raw in self.store.range(*keys.saved_between(keys.extent(number, start), keys.extent(number, end))):
            yield key, keys.extent_offset(keys.saved_fields(key)[0]), records.EXTENT.decode(raw)

    @property
    def has_saved_rows(self) -> bool:
        """Whether table o may have rows."""
        return self.snapshots.latest is not None or self.store.get(keys.SNAPSHOT_DELETED) is not None

    def repoint_extent(self, key: bytes, extent: Extent) -> None:
        """Replace a row of table E or o with one for the same data, which stays in the same snapshots."""
        self.writes += 1
        self._put_unversioned(key, records.EXTENT.encode(extent))

    def segments_end(self) -> SegmentId:
        """Return the highest segment id in use plus one. Each node has its own ids, so a newer one may be lower."""
        row = self.store.last(*keys.table(b"S"))
        return SegmentId(1 if row is None else records.SEGMENT.decode(row[1]).id + 1)

    def find_segment(self, number: SegmentId) -> Segment | None:
        """Return the record of a segment that is in use, or None."""
        raw = self.store.get(keys.segment(number))
        return None if raw is None else records.SEGMENT.decode(raw)

    def names_segment(self, number: SegmentId) -> bool:
        """Return whether a segment has a record, either in use or as garbage."""
        get = self.store.get
        return get(keys.segment(number)) is not None or get(keys.garbage(number)) is not None

    def segments(self, letter: bytes) -> Iterator[Segment]:
        """Yield all segments of table S (in use) or G (garbage)."""
        for _, raw in self.store.range(*keys.table(letter)):
            yield records.SEGMENT.decode(raw)

    @property
    def has_garbage(self) -> bool:
        """Whether any unreferenced segment still has shards to be removed."""
        return any(self.store.range(*keys.table(b"G"), 1))

    def put_segment(self, segment: Segment) -> None:
        """Store a segment record, moving it to the garbage table if it has no live data."""
        invariant(segment.live >= 0, "N3", segment)
        self.index_segment(segment.id, segment if segment.live else None)
        kept = records.SEGMENT.encode(replace(segment, changed=self.index))
        self.put((keys.segment if segment.live else keys.garbage)(segment.id), kept)
        if not segment.live:
            self.delete(keys.segment(segment.id))
            self.delete(keys.contents(segment.id))

    def index_segment(self, number: SegmentId, new: Segment | None) -> None:
        """Update the brick index for a row of table S that is about to be written or removed."""
        if self.version >= BRICK_INDEX:
            self.brick_index.replace(number, new, self.index)

    def put_contents(self, number: SegmentId, placed: tuple[PackedRange, ...]) -> None:
        """Store the file ranges packed into a segment."""
        self.put(keys.contents(number), records.CONTENTS.encode(ContentsRecord(self.index, placed)))

    def contents(self, number: SegmentId) -> tuple[PackedRange, ...]:
        """Return the file ranges packed into a segment that is in use."""
        raw = self.store.get(keys.contents(number))
        return () if raw is None else records.CONTENTS.decode(raw).placed

    def named_at(self, number: SegmentId) -> LogIndex:
        """Return the log index at which data of a segment in use was last added to a file."""
        raw = self.store.get(keys.contents(number))
        return self.volume.changed if raw is None else records.CONTENTS.decode(raw).changed

    def inline_bytes(self, number: InodeNumber) -> int:
        """Return the number of inline bytes in a file."""
        raw = self.store.get(keys.inline(number))
        return 0 if raw is None else records.INLINE.decode(raw).bytes

    def put_inline_bytes(self, number: InodeNumber, count: int) -> None:
        """Store a file's inline byte count. A count of 0 removes the row."""
        if count:
            self.put(keys.inline(number), records.INLINE.encode(InlineRecord(self.index, count)))
        else:
            self.delete(keys.inline(number))

    # Tombstones

    def may_have_tombstones(self, number: InodeNumber) -> bool:
        """Return False if all rows of a file in table E are live."""
        if self._assumes_tombstones:
            return any(self.store.range(*keys.rows_of(b"5", number), 1))
        if self._has_dead_bytes is None:
            self._has_dead_bytes = any(self.store.range(*keys.table(b"7"), 1))
        return self._has_dead_bytes and self.store.get(keys.dead_bytes(number)) is not None

    @property
    def has_tombstones(self) -> bool:
        """Whether any dead extents remain to be removed."""
        return self._has_dead_bytes is not False and any(self.store.range(*keys.table(b"5"), 1))

    def next_tombstone(self, number: InodeNumber, offset: int) -> TombstoneRecord | None:
        """Return a file's first tombstone that ends after `offset`, or None."""
        return next(self._tombstones(number, offset, 1), None)

    def _tombstones(self, number: InodeNumber, offset: int, limit: int) -> Iterator[TombstoneRecord]:
        ranges = current_ranges(self.tombstone_generations(number), number, offset)
        rows = (row for bounds in ranges for row in self.store.range(*bounds, limit))
        return (records.TOMBSTONE.decode(raw) for _, raw in islice(rows, limit))

    def tombstones_end(self, number: InodeNumber, offset: int, count: int) -> int | None:
        """Return where the `count`th tombstone of a file after an offset ends, or None if there are fewer."""
        found = list(self._tombstones(number, offset, count)) if self.may_have_tombstones(number) else []
        return found[-1].end if len(found) == count else None

    def tombstone_generations(self, number: InodeNumber) -> Generations:
        """Return the generations of a file's tombstones, other than the first."""
        raw = self.store.get(keys.tombstone_generations(number))
        return () if raw is None else records.GENERATIONS.decode(raw).generations

    def supersede_tombstones(self, number: InodeNumber, offset: int) -> bool:
        """Make the tombstones that end after an offset obsolete. Return False if no generation is left for that."""
        old = self.tombstone_generations(number)
        if (generation := generation_at(old, FILE_BYTES_MAX) + 1) == keys.TOMBSTONE_GENERATIONS_END:
            return False
        new = records.GenerationsRecord(self.index, (*(kept for kept in old if kept[0] < offset), (offset, generation)))
        self.put(keys.tombstone_generations(number), records.GENERATIONS.encode(new))
        return True

    def tombstone_key(self, number: InodeNumber, end: int) -> bytes:
        """Return the key of a file's current tombstone that ends at an offset."""
        return keys.tombstone_in(number, generation_at(self.tombstone_generations(number), end), end)

    def tombstone_at(self, number: InodeNumber, offset: int) -> TombstoneRecord | None:
        """Return the tombstone that covers the row at an offset, or None."""
        found = self.next_tombstone(number, offset) if self.may_have_tombstones(number) else None
        return found if found is not None and found.start <= offset else None

    def between_tombstones(self, number: InodeNumber, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the parts of [start, end) that no tombstone of a file covers."""
        while start < end:
            found = self.next_tombstone(number, start)
            stop, following = (end, end) if found is None else (min(end, found.start), found.end)
            if start < stop:
                yield start, stop
            start = following

    def put_tombstone(self, number: InodeNumber, start: int, end: int, made: LogIndex) -> None:
        """Store a tombstone. The file must have a row in table 7."""
        tombstone = TombstoneRecord(self.index, start, end, made)
        self.put(self.tombstone_key(number, end), records.TOMBSTONE.encode(tombstone))

    def dead_bytes(self, number: InodeNumber) -> int:
        """Return a file's count in table 7, or 0."""
        raw = self.store.get(keys.dead_bytes(number)) if self.may_have_tombstones(number) else None
        return 0 if raw is None else records.COUNT.decode(raw).count

    def put_dead_bytes(self, number: InodeNumber, count: int | None) -> None:
        """Store a file's count in table 7. None removes the row."""
        if count is None:
            self.delete(keys.dead_bytes(number))
        else:
            self.put(keys.dead_bytes(number), records.COUNT.encode(records.CountRecord(self.index, count)))
        self._has_dead_bytes = None if count is None else True

    # Orphans

    def put_orphan(self, number: InodeNumber, expires: int = 0) -> None:
        """Record that an inode lost its last link. The trash keeps it until `expires`."""
        if self.quotas.by_id and (inode := self.find_inode(number)) is not None:
            self._count(inode, size=-inode.allocated, inodes=-1, orphan_bytes=inode.allocated)
        if not expires and self.trash_period_s:  # it was replaced, but another of its links may be in the trash
            expires = self.removed_link_expiry(number)
        self.put(keys.orphan(number), records.ORPHAN.encode(OrphanRecord(self.index, expires)))

    def is_orphan(self, number: InodeNumber) -> bool:
        """Return whether an inode has lost its last link and has not been deleted yet."""
        return self._orphan_row(number) is not None

    def _orphan_row(self, number: InodeNumber) -> bytes | None:
        raw = self.store.get(keys.orphan(number))
        return self.store.get(keys.trashed(number)) if raw is None and self.trash_usage.inodes else raw

    def find_orphan(self, number: InodeNumber) -> OrphanRecord | None:
        """Return an orphan's row in table O or 1, or None."""
        raw = self._orphan_row(number)
        return None if raw is None else records.ORPHAN.decode(raw)

    def awaits_reaping(self, number: InodeNumber) -> bool:
        """Return whether an inode is an orphan that mounts may still hold."""
        return self.store.get(keys.orphan(number)) is not None

    def forget_orphan(self, number: InodeNumber) -> None:
        """Remove the row of an orphan that is being deleted or linked again."""
        if self.trash_usage.inodes and (raw := self.store.get(keys.trashed(number))) is not None:
            self.delete(keys.trashed(number))
            self._count_trash(number, -1, records.ORPHAN.decode(raw))
        else:
            self.delete(keys.orphan(number))

    def orphans(self) -> Iterator[InodeNumber]:
        """Yield the orphans that await reaping."""
        for key, _ in self.store.range(*keys.table(b"O")):
            yield InodeNumber(keys.number_of(key))

    # The trash

    @property
    def trash_period_s(self) -> int:
        """The time for which removed files are kept; 0 if the trash is off."""
        raw = self.store.get(trash_settings.KEY)
        return 0 if raw is None else trash_settings.period_s(raw)

    @property
    def trash_usage(self) -> TrashUsageRecord:
        """The totals of this group's trash."""
        if self._trash_usage is None:
            parts = [records.TRASH_USAGE.decode(raw) for _, raw in self.store.range(*keys.table(b"2"))]
            self._trash_usage = TrashUsageRecord(
                inodes=sum(part.inodes for part in parts),
                bytes=sum(part.bytes for part in parts),
                saved=sum(part.saved for part in parts),
            )
        return self._trash_usage

    def removed_link_expiry(self, number: InodeNumber) -> int:
        """Return the expiry in a file's row of table 3, or 0."""
        raw = self.store.get(keys.removed_link(number))
        return 0 if raw is None else records.ORPHAN.decode(raw).expires

    def is_in_trash(self, number: InodeNumber) -> bool:
        """Return whether an inode exists only because the trash holds it."""
        return self.store.get(keys.trashed(number)) is not None

    def move_to_trash(self, inode: Inode, orphan: OrphanRecord) -> None:
        """Move an orphan from table O to table 1. It leaves its quota, and with that every token's scope."""
        if inode.project:
            self._count(inode, orphan_bytes=-inode.allocated)
            self.change(inode, project=0)
        self.delete(keys.orphan(inode.number))
        self.put(keys.trashed(inode.number), records.ORPHAN.encode(orphan))
        self._count_trash(inode.number, 1, orphan)
        if inode.allocated:
            self.space_hints.note_file(inode.number)

    def find_trashed(self, number: InodeNumber) -> OrphanRecord | None:
        """Return a row of table 1, or None."""
        raw = self.store.get(keys.trashed(number))
        return None if raw is None else records.ORPHAN.decode(raw)

    def recount_trashed(self, number: InodeNumber, size: int, saved: int) -> None:
        """Replace the counts of a file, if it is still in the trash."""
        if (old := self.find_trashed(number)) is not None:
            new = replace(old, bytes=size, saved=saved)
            self.put(keys.trashed(number), records.ORPHAN.encode(new))
            self._count_trash(number, 1, new)
            self._count_trash(number, -1, old)

    def _count_trash(self, number: InodeNumber, sign: int, orphan: OrphanRecord) -> None:
        def counted(old: TrashUsageRecord, changed: LogIndex) -> TrashUsageRecord:
            sizes = old.bytes + sign * orphan.bytes, old.saved + sign * orphan.saved
            return TrashUsageRecord(changed, old.inodes + sign, *sizes)

        self._trash_usage = counted(self.trash_usage, LogIndex(0))
        raw = self.store.get(key := keys.trash_usage(inode_in(partition_of(number), 0)))
        usage = counted(TrashUsageRecord() if raw is None else records.TRASH_USAGE.decode(raw), self.index)
        if usage.inodes:
            self.put(key, records.TRASH_USAGE.encode(usage))
        else:
            self.delete(key)

    # Quotas

    def live_project(self, inode: Inode) -> int:
        """Return the id of an inode's quota, or 0 if it has none or the quota has been removed."""
        return inode.project if inode.project in self.quotas.by_id else 0

    def put_quota(self, quota: QuotaRecord) -> None:
        """Store a quota."""
        quota = replace(quota, changed=self.index)
        self.quotas.put(quota)
        self.put(keys.quota(quota.id), records.QUOTA.encode(quota))

    def delete_quota(self, project: int) -> None:
        """Remove a quota, which must exist."""
        self.quotas.remove(project)
        self.delete(keys.quota(project))

    def _charge(self, inode: Inode) -> None:
        """Count the difference between an inode and its stored row. An inode never leaves an existing quota."""
        old = self.find_inode(inode.number)
        if old is None or old.project != inode.project:
            self._count(inode, size=inode.allocated, inodes=1)
        elif growth := inode.allocated - old.allocated:
            is_orphan = not inode.links and self.is_orphan(inode.number)
            self._count(inode, size=0 if is_orphan else growth, orphan_bytes=growth if is_orphan else 0)

    def _count(self, inode: Inode, *, size: int = 0, inodes: int = 0, orphan_bytes: int = 0) -> None:
        quota = self.quotas.by_id.get(inode.project)
        if quota is not None and inode.number != quota.directory and (size or inodes or orphan_bytes):
            orphan_bytes += quota.orphan_bytes
            self.put_quota(
                replace(quota, bytes=quota.bytes + size, inodes=quota.inodes + inodes, orphan_bytes=orphan_bytes)
            )

    # Policies and conversions

    def policy(self, number: InodeNumber) -> PolicyRecord | None:
        """Return an inode's policy record, or None."""
        raw = self.store.get(keys.policy(number))
        return None if raw is None else records.POLICY.decode(raw)

    def policies(self) -> Iterator[tuple[InodeNumber, PolicyRecord]]:
        """Yield all policy records with their inodes."""
        for key, raw in self.store.range(*keys.table(b"P")):
            yield InodeNumber(keys.number_of(key)), records.POLICY.decode(raw)

    def put_policy(self, number: InodeNumber, record: PolicyRecord) -> None:
        """Store a policy."""
        self.policies_set += 1
        self.put(keys.policy(number), records.POLICY.encode(record))

    def conversions(self) -> Iterator[ConversionRecord]:
        """Yield all conversions."""
        for _, raw in self.store.range(*keys.table(b"J")):
            yield records.CONVERSION.decode(raw)

    def conversion(self, number: InodeNumber) -> ConversionRecord | None:
        """Return the conversion rooted at an inode, or None."""
        if number not in self.converting:
            return None
        raw = self.store.get(keys.conversion(number))
        return None if raw is None else records.CONVERSION.decode(raw)

    def put_conversion(self, record: ConversionRecord) -> None:
        """Store a conversion."""
        self.converting.add(record.number)
        self.put(keys.conversion(record.number), records.CONVERSION.encode(record))

    def drop_conversion(self, number: InodeNumber) -> None:
        """Delete a conversion if it exists."""
        if number in self.converting:
            self.converting.remove(number)
            self.delete(keys.conversion(number))

    @property
    def converting(self) -> set[InodeNumber]:
        """The inodes in table J, cached because they are few and every unlink checks them."""
        if self._converting is None:
            self._converting = {record.number for record in self.conversions()}
        return self._converting

    # Bricks and the scrub

    def bricks(self) -> Iterator[BrickRecord]:
        """Yield all bricks in id order, including removed ones."""
        for _, raw in self.store.range(*keys.table(b"K")):
            yield records.BRICK.decode(raw)

    def find_brick(self, number: BrickId) -> BrickRecord | None:
        """Return the record of a brick, or None."""
        raw = self.store.get(keys.brick(number))
        return None if raw is None else records.BRICK.decode(raw)

    def put_brick(self, record: BrickRecord) -> None:
        """Store a brick record."""
        self.put(keys.brick(record.id), records.BRICK.encode(record))

    def scrub(self) -> ScrubRecord | None:
        """Return the current or most recent scrub, or None before the first."""
        raw = self.store.get(keys.SCRUB)
        return None if raw is None else records.SCRUB.decode(raw)

    def put_scrub(self, record: ScrubRecord) -> None:
        """Store scrub progress."""
        self.put(keys.SCRUB, records.SCRUB.encode(record))

    # Nodes, tokens and epochs

    def nodes(self) -> Iterator[NodeRecord]:
        """Yield all nodes in id order, including removed ones."""
        for _, raw in self.store.range(*keys.table(b"N")):
            yield records.NODE.decode(raw)

    def find_node(self, number: NodeId) -> NodeRecord | None:
        """Return the record of a node, or None."""
        raw = self.store.get(keys.node(number))
        return None if raw is None else records.NODE.decode(raw)

    def put_node(self, record: NodeRecord) -> None:
        """Store a node record."""
        self.put(keys.node(record.id), records.NODE.encode(record))

    def tokens(self) -> Iterator[tuple[bytes, TokenRecord]]:
        """Yield (key, record) for all stored tokens, some of which may have expired."""
        for key, raw in self.store.range(*keys.table(b"U")):
            yield key, records.TOKEN.decode(raw)

    def find_token(self, hashed: bytes) -> TokenRecord | None:
        """Return the record of a token, or None."""
        raw = self.store.get(keys.token(hashed))
        return None if raw is None else records.TOKEN.decode(raw)

    def put_token(self, hashed: bytes, record: TokenRecord) -> None:
        """Store a token."""
        self.put(keys.token(hashed), records.TOKEN.encode(record))

    def ca_rotation(self) -> CaRotationRecord | None:
        """Return the state of the latest CA rotation, or None if the CA has never been rotated."""
        raw = self.store.get(keys.CA_ROTATION)
        return None if raw is None else records.CA_ROTATION.decode(raw)

    def put_ca_rotation(self, record: CaRotationRecord) -> None:
        """Store the state of a CA rotation."""
        self.put(keys.CA_ROTATION, records.CA_ROTATION.encode(record))

    def epoch_row(self, epoch: Epoch) -> EpochRecord | None:
        """Return the row that covers an epoch, or None if the epoch predates multi-node support."""
        row = self.store.last(keys.epoch(Epoch(0)), keys.epoch(Epoch(epoch + 1)))
        return None if row is None else records.EPOCH.decode(row[1])

    def put_epoch(self, epoch: Epoch, node: NodeId) -> None:
        """Record that the epochs from `epoch` on belong to a node."""
        self.put(keys.epoch(epoch), records.EPOCH.encode(EpochRecord(self.index, node)))

    def newest_epoch(self, node: NodeId) -> Epoch | None:
        """Return the latest epoch that a node opened, or None."""
        raw = self.store.get(keys.newest_epoch(node))
        return None if raw is None else records.NEWEST_EPOCH.decode(raw).epoch

    def put_newest_epoch(self, node: NodeId, epoch: Epoch) -> None:
        """Store a node's latest epoch."""
        self.put(keys.newest_epoch(node), records.NEWEST_EPOCH.encode(NewestEpochRecord(self.index, epoch)))

    # File locks

    @property
    def locks(self) -> LockTable:
        """The file locks of all sessions, loaded on first use."""
        if self._locks is None:
            held = [records.LOCK.decode(raw) for _, raw in self.store.range(*keys.table(b"f"))]
            holders = [records.LOCK_HOLDER.decode(raw) for _, raw in self.store.range(*keys.table(b"k"))]
            self._locks = LockTable(held, holders)
        return self._locks

    # Sessions

    def sessions(self, *, suspended: bool = False) -> Iterator[tuple[SessionId, SessionRecord]]:
        """Yield all open sessions, of both mounts and daemons, or else the suspended ones."""
        for key, raw in self.store.range(*keys.table(b"M")):
            record = records.SESSION.decode(raw)
            if bool(record.suspension) == suspended:
                yield SessionId(key[1:]), record

    def put_session(self, session: SessionId, record: SessionRecord) -> None:
        """Store a session record."""
        self.known_sessions[session] = record
        self.put(keys.session(session), records.SESSION.encode(record))
