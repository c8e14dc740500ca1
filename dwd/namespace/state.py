"""Typed access to the store, for queries and for commands in the making.

Every record that is put carries the index of the command that puts it (D3).
"""

import errno
from collections.abc import Iterator
from functools import lru_cache

from msgspec.structs import replace

from dwd.model.checks import invariant
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import BrickId, Epoch, InodeNumber, LogIndex, NodeId, RequestNumber, SegmentId, SessionId
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX, SEGMENT_BYTES_MAX
from dwd.model.region import NO_REGION, RealmId, RegionId
from dwd.model.segment import Extent, Placed, Segment
from dwd.namespace import keys, records
from dwd.namespace.lease_table import LeaseTable
from dwd.namespace.records import (
    AuthorityRecord,
    BrickRecord,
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
    RealmRecord,
    RegionRecord,
    ScrubRecord,
    SessionRecord,
    TokenRecord,
    VolumeRecord,
    XattrRecord,
)
from dwd.namespace.store import Store
from dwd.namespace.undo import Undo


class State:
    """The namespace: what queries read, and what apply() changes."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.index = LogIndex(0)  # of the command in hand
        self.time = 0  # of the command in hand: what it stamps files with
        self.logged = 0  # when it was logged: this goes back only after a clock was far off, and never among regions
        self.session = SessionId(b"")  # that asked for it
        self.origin = NO_REGION  # that shipped it; none: it is ours
        self.writes = 0  # rises with every change: a refusal must leave it alone
        self.weak_segments = 0  # rises when one comes with less than it is meant to have; no command reads it
        self.policies_set = 0  # rises with each; no command reads it
        self.newest_requests: dict[SessionId, RequestNumber] = {}  # derived from table Q, as far as it was asked for
        self.known_sessions: dict[SessionId, SessionRecord] = {}  # derived from table M, likewise
        self._converting: set[InodeNumber] | None = None  # derived from table J
        self._bare: dict[InodeNumber, int] = {}  # derived: in front of which offset no extent of an orphan is left
        self.known_realms: dict[RealmId, RealmRecord] | None = None  # derived from table H: see region_rows.py
        self.known_regions: dict[RegionId, RegionRecord] | None = None  # derived from table R, likewise
        self.known_leases: LeaseTable | None = None  # derived from table s: see leases.py
        self.undo: Undo | None = None  # what the command in hand changes, while it may be taken back: merging.py
        self._entry_key = lru_cache(1)(keys.named)  # a name is looked for, and then it is put or removed
        self.volume = self._read_volume()

    def _read_volume(self) -> VolumeRecord:
        raw = self.store.get(keys.VOLUME)
        return records.VOLUME.decode(raw) if raw is not None else VolumeRecord(*[0] * 8)  # type: ignore[arg-type]

    def reload(self) -> None:
        """Another state has taken the place of the one in the store: forget what was derived from that."""
        self.newest_requests.clear()
        self.known_sessions.clear()
        self._converting = None
        self._bare.clear()
        self.known_realms = self.known_regions = self.known_leases = None
        self.volume = self._read_volume()

    @property
    def exists(self) -> bool:
        """Whether the volume has been made."""
        return self.volume.next_number > 0

    def begin(self, index: LogIndex, logged: int, stamp: int, session: SessionId) -> None:
        """Take a command in hand."""
        self.index, self.logged, self.time, self.session = index, logged, stamp or logged, session

    def put_volume(self) -> None:
        """Keep the counters."""
        self.volume.changed = self.index
        self.put(keys.VOLUME, records.VOLUME.encode(self.volume))

    def put(self, key: bytes, value: bytes) -> None:
        """Keep a row."""
        self.writes += 1
        if self.undo is not None:
            self.undo.note(self.store, key)
        self.store.put(key, value)

    def delete(self, key: bytes) -> None:
        """Remove a row."""
        self.writes += 1
        if self.undo is not None:
            self.undo.note(self.store, key)
        self.store.delete(key)

    # Inodes

    def find_inode(self, number: InodeNumber) -> Inode | None:
        """The inode, named or orphaned, or None."""
        raw = self.store.get(keys.inode(number))
        return None if raw is None else records.INODE.decode(raw)

    def inode(self, number: InodeNumber) -> Inode:
        """The inode. Raises NamespaceRefusal(ENOENT)."""
        found = self.find_inode(number)
        if found is None:
            raise NamespaceRefusal(errno.ENOENT)
        return found

    def directory(self, number: InodeNumber) -> Inode:
        """A directory that has a name. Raises NamespaceRefusal."""
        found = self.inode(number)
        if not found.is_directory:
            raise NamespaceRefusal(errno.ENOTDIR)
        if found.links == 0:
            raise NamespaceRefusal(errno.ENOENT)
        return found

    def put_inode(self, inode: Inode) -> Inode:
        """Keep a new inode."""
        self.put(keys.inode(inode.number), records.INODE.encode(inode))
        return inode

    def change(self, inode: Inode, **fields: object) -> Inode:
        """Keep an inode with other values in some fields."""
        return self.put_inode(replace(inode, changed=self.index, **fields))

    # Entries

    def find_entry(self, parent: InodeNumber, name: bytes) -> EntryRecord | None:
        """Where a name leads, or None."""
        if self.undo is not None:
            self.undo.names.add((parent, name))
        raw = self.store.get(self._entry_key(parent, name, self.volume.seed))
        return None if raw is None else records.ENTRY.decode(raw)

    def entry(self, parent: InodeNumber, name: bytes) -> EntryRecord:
        """Where a name leads. Raises NamespaceRefusal(ENOENT)."""
        found = self.find_entry(parent, name)
        if found is None:
            raise NamespaceRefusal(errno.ENOENT)
        return found

    def put_entry(self, parent: InodeNumber, name: bytes, inode: Inode) -> None:
        """Let a name lead to an inode."""
        record = EntryRecord(self.index, inode.number, inode.kind)
        if self.undo is not None:
            self._forget_name(parent, name)
            self.put(keys.name(inode.number, parent, name), records.NAME.encode(NameRecord(self.index)))
        self.put(self._entry_key(parent, name, self.volume.seed), records.ENTRY.encode(record))

    def delete_entry(self, parent: InodeNumber, name: bytes) -> None:
        """Remove a name."""
        if self.undo is not None:
            self._forget_name(parent, name)
        self.delete(self._entry_key(parent, name, self.volume.seed))

    def _forget_name(self, parent: InodeNumber, name: bytes) -> None:
        there = self.find_entry(parent, name)
        if there is not None:
            self.delete(keys.name(there.number, parent, name))

    # Extended attributes

    def find_xattr(self, number: InodeNumber, name: bytes) -> bytes | None:
        """The value, or None."""
        raw = self.store.get(keys.xattr(number, name))
        return None if raw is None else records.XATTR.decode(raw).value

    def put_xattr(self, number: InodeNumber, name: bytes, value: bytes) -> None:
        """Keep a value."""
        self.put(keys.xattr(number, name), records.XATTR.encode(XattrRecord(self.index, value)))

    # Extents and segments

    def extents(self, number: InodeNumber, start: int, end: int, limit: int = 0) -> Iterator[tuple[int, Extent]]:
        """Extents that begin in [start, end), with their offsets."""
        for key, raw in self.store.range(keys.extent(number, start), keys.extent(number, end), limit):
            yield keys.extent_offset(key), records.EXTENT.decode(raw)

    def last_extent(self, number: InodeNumber) -> tuple[int, Extent] | None:
        """The extent that a file ends with."""
        return self._last_extent(keys.extent(number, 0), keys.extent(number, 1 << 63))

    def extent_at(self, number: InodeNumber, offset: int) -> tuple[int, Extent] | None:
        """The extent that begins last at or before `offset`, if it can reach there: none is longer than a segment."""
        exact = self.find_extent(number, offset)  # much quicker, and what is written again mostly has the same places
        if exact is not None:
            return offset, exact
        first = max(0, offset - SEGMENT_BYTES_MAX + 1)
        return self._last_extent(keys.extent(number, first), keys.extent(number, offset))

    def _last_extent(self, start: bytes, end: bytes) -> tuple[int, Extent] | None:
        row = self.store.last(start, end)
        return None if row is None else (keys.extent_offset(row[0]), records.EXTENT.decode(row[1]))

    def is_reaped_in_part(self, number: InodeNumber) -> bool:
        """Whether an orphan is on its way out, as far as is known here: it may be on others."""
        return number in self._bare

    def extents_to_reap(self, number: InodeNumber, count: int) -> list[tuple[int, Extent]]:
        """The next extents of an orphan; the caller removes them all. What was removed before is not looked through."""
        rows = list(self.extents(number, self._bare.get(number, 0), FILE_BYTES_MAX, count))
        if len(rows) == count:
            self._bare[number] = rows[-1][0] + 1
        else:
            self._bare.pop(number, None)
        return rows

    def find_extent(self, number: InodeNumber, offset: int) -> Extent | None:
        """The extent that begins at `offset`, or None."""
        raw = self.store.get(keys.extent(number, offset))
        return None if raw is None else records.EXTENT.decode(raw)

    def put_extent(self, number: InodeNumber, offset: int, extent: Extent) -> None:
        """Keep an extent."""
        if self._bare:
            self._bare.pop(number, None)
        self.put(keys.extent(number, offset), records.EXTENT.encode(replace(extent, changed=self.index)))

    def segments_end(self) -> SegmentId:
        """Behind the last segment that there is. Each node has ids of its own, so a later one may lie before."""
        row = self.store.last(*keys.table(b"S"))
        return SegmentId(1 if row is None else records.SEGMENT.decode(row[1]).id + 1)

    def find_segment(self, number: SegmentId) -> Segment | None:
        """The record of a segment that extents point into, or None."""
        raw = self.store.get(keys.segment(number))
        return None if raw is None else records.SEGMENT.decode(raw)

    def names_segment(self, number: SegmentId) -> bool:
        """Whether a record names it, in use or garbage."""
        get = self.store.get
        return get(keys.segment(number)) is not None or get(keys.garbage(number)) is not None

    def segments(self, letter: bytes) -> Iterator[Segment]:
        """All of table S (in use) or G (garbage)."""
        for _, raw in self.store.range(*keys.table(letter)):
            yield records.SEGMENT.decode(raw)

    @property
    def has_garbage(self) -> bool:
        """Whether there are segments that nothing points into, and whose shards are still to be removed."""
        return any(self.store.range(*keys.table(b"G"), 1))

    def put_segment(self, segment: Segment) -> None:
        """Keep a segment, among the garbage if nothing points into it."""
        invariant(segment.live >= 0, "N3", segment)
        kept = records.SEGMENT.encode(replace(segment, changed=self.index))
        self.put((keys.segment if segment.live else keys.garbage)(segment.id), kept)
        if not segment.live:
            self.delete(keys.segment(segment.id))
            self.delete(keys.contents(segment.id))

    def put_contents(self, number: SegmentId, placed: tuple[Placed, ...]) -> None:
        """Keep what was packed into a segment."""
        self.put(keys.contents(number), records.CONTENTS.encode(ContentsRecord(self.index, placed)))

    def contents(self, number: SegmentId) -> tuple[Placed, ...]:
        """What was packed into a segment that is in use."""
        raw = self.store.get(keys.contents(number))
        return () if raw is None else records.CONTENTS.decode(raw).placed

    def named_at(self, number: SegmentId) -> LogIndex:
        """When the last bytes of a segment that is in use were laid into a file."""
        raw = self.store.get(keys.contents(number))
        return self.volume.changed if raw is None else records.CONTENTS.decode(raw).changed

    def inline_bytes(self, number: InodeNumber) -> int:
        """How many bytes of a file are inline."""
        raw = self.store.get(keys.inline(number))
        return 0 if raw is None else records.INLINE.decode(raw).bytes

    def put_inline_bytes(self, number: InodeNumber, count: int) -> None:
        """Keep that number; a file without has no row."""
        if count:
            self.put(keys.inline(number), records.INLINE.encode(InlineRecord(self.index, count)))
        else:
            self.delete(keys.inline(number))

    # Orphans

    def put_orphan(self, number: InodeNumber) -> None:
        """Remember an inode that lost its last name."""
        self.put(keys.orphan(number), records.ORPHAN.encode(OrphanRecord(self.index)))

    def is_orphan(self, number: InodeNumber) -> bool:
        """Whether it lost its last name and is not reaped yet."""
        return self.store.get(keys.orphan(number)) is not None

    def orphans(self) -> Iterator[InodeNumber]:
        """All of them."""
        for key, _ in self.store.range(*keys.table(b"O")):
            yield InodeNumber(keys.number_of(key))

    # Policies and conversions

    def policy(self, number: InodeNumber) -> PolicyRecord | None:
        """What was set on an inode itself, or None."""
        raw = self.store.get(keys.policy(number))
        return None if raw is None else records.POLICY.decode(raw)

    def policies(self) -> Iterator[tuple[InodeNumber, PolicyRecord]]:
        """All of them."""
        for key, raw in self.store.range(*keys.table(b"P")):
            yield InodeNumber(keys.number_of(key)), records.POLICY.decode(raw)

    def put_policy(self, number: InodeNumber, record: PolicyRecord) -> None:
        """Keep a policy."""
        self.policies_set += 1
        self.put(keys.policy(number), records.POLICY.encode(record))

    def conversions(self) -> Iterator[ConversionRecord]:
        """All of them."""
        for _, raw in self.store.range(*keys.table(b"J")):
            yield records.CONVERSION.decode(raw)

    def conversion(self, number: InodeNumber) -> ConversionRecord | None:
        """The conversion that has this inode at its top, or None."""
        if number not in self.converting:
            return None
        raw = self.store.get(keys.conversion(number))
        return None if raw is None else records.CONVERSION.decode(raw)

    def put_conversion(self, record: ConversionRecord) -> None:
        """Keep a conversion."""
        self.converting.add(record.number)
        self.put(keys.conversion(record.number), records.CONVERSION.encode(record))

    def drop_conversion(self, number: InodeNumber) -> None:
        """Forget a conversion, if there is one."""
        if number in self.converting:
            self.converting.remove(number)
            self.delete(keys.conversion(number))

    @property
    def converting(self) -> set[InodeNumber]:
        """The keys of table J, which are few: whether an inode is one of them is asked at every unlink."""
        if self._converting is None:
            self._converting = {record.number for record in self.conversions()}
        return self._converting

    # Bricks and the scrub

    def bricks(self) -> Iterator[BrickRecord]:
        """All that ever were, in the order of their ids."""
        for _, raw in self.store.range(*keys.table(b"K")):
            yield records.BRICK.decode(raw)

    def find_brick(self, number: BrickId) -> BrickRecord | None:
        """The record of a brick, or None."""
        raw = self.store.get(keys.brick(number))
        return None if raw is None else records.BRICK.decode(raw)

    def put_brick(self, record: BrickRecord) -> None:
        """Keep a brick."""
        self.put(keys.brick(record.id), records.BRICK.encode(record))

    def scrub(self) -> ScrubRecord | None:
        """The scrub under way, or the last one; None before the first."""
        raw = self.store.get(keys.SCRUB)
        return None if raw is None else records.SCRUB.decode(raw)

    def put_scrub(self, record: ScrubRecord) -> None:
        """Keep how far the scrub is."""
        self.put(keys.SCRUB, records.SCRUB.encode(record))

    # Nodes, tokens and epochs

    def nodes(self) -> Iterator[NodeRecord]:
        """All that ever were, in the order of their ids."""
        for _, raw in self.store.range(*keys.table(b"N")):
            yield records.NODE.decode(raw)

    def find_node(self, number: NodeId) -> NodeRecord | None:
        """The record of a node, or None."""
        raw = self.store.get(keys.node(number))
        return None if raw is None else records.NODE.decode(raw)

    def put_node(self, record: NodeRecord) -> None:
        """Keep a node."""
        self.put(keys.node(record.id), records.NODE.encode(record))

    def tokens(self) -> Iterator[tuple[bytes, TokenRecord]]:
        """All that have not expired, and some that have."""
        for key, raw in self.store.range(*keys.table(b"U")):
            yield key, records.TOKEN.decode(raw)

    def find_token(self, hashed: bytes) -> TokenRecord | None:
        """The record of a token, or None."""
        raw = self.store.get(keys.token(hashed))
        return None if raw is None else records.TOKEN.decode(raw)

    def put_token(self, hashed: bytes, record: TokenRecord) -> None:
        """Keep a token."""
        self.put(keys.token(hashed), records.TOKEN.encode(record))

    def authority(self) -> AuthorityRecord | None:
        """How the last change of the cluster's authority stands; None: it is still the first one."""
        raw = self.store.get(keys.AUTHORITY)
        return None if raw is None else records.AUTHORITY.decode(raw)

    def put_authority(self, record: AuthorityRecord) -> None:
        """Keep it."""
        self.put(keys.AUTHORITY, records.AUTHORITY.encode(record))

    def epoch_row(self, epoch: Epoch) -> EpochRecord | None:
        """The row that an epoch falls under, or None: it is of before there were several nodes."""
        row = self.store.last(keys.epoch(Epoch(0)), keys.epoch(Epoch(epoch + 1)))
        return None if row is None else records.EPOCH.decode(row[1])

    def put_epoch(self, epoch: Epoch, node: NodeId) -> None:
        """Epochs from here on are a node's."""
        self.put(keys.epoch(epoch), records.EPOCH.encode(EpochRecord(self.index, node)))

    def newest_epoch(self, node: NodeId) -> Epoch | None:
        """The last epoch that a node opened, or None."""
        raw = self.store.get(keys.newest_epoch(node))
        return None if raw is None else records.NEWEST_EPOCH.decode(raw).epoch

    def put_newest_epoch(self, node: NodeId, epoch: Epoch) -> None:
        """Keep it."""
        self.put(keys.newest_epoch(node), records.NEWEST_EPOCH.encode(NewestEpochRecord(self.index, epoch)))

    # Sessions

    def sessions(self) -> Iterator[tuple[SessionId, SessionRecord]]:
        """All that are open: of mounts, and of daemons."""
        for key, raw in self.store.range(*keys.table(b"M")):
            yield SessionId(key[1:]), records.SESSION.decode(raw)

    def put_session(self, session: SessionId, record: SessionRecord) -> None:
        """Keep a session."""
        self.known_sessions[session] = record
        self.put(keys.session(session), records.SESSION.encode(record))
