"""The key layout of the store.

The first byte identifies the table. Numbers are big-endian, so that keys sort numerically. docs/reference/formats.md
lists the same tables. The layout of a key never changes.
"""

import struct
from collections.abc import Iterable
from typing import Final

import msgspec
import xxhash

from dwd.model.ids import BrickId, Epoch, InodeNumber, LeaseId, LogIndex, NodeId, RequestNumber, SegmentId, SessionId
from dwd.model.region import RealmId, RegionId, Stamp

VOLUME: Final = b"V"
VERSION: Final = b"v"
LOST: Final = b"l"
BY_NAME: Final = b"m"
SCRUB: Final = b"C"
CA_ROTATION: Final = b"A"
UNNAMED_COUNT: Final = b"t"
SHARED_TOTAL: Final = b"u"
SNAPSHOT_DELETED: Final = b"q"
SAVED_INDEX: Final = b"6"
TOMBSTONE_GENERATIONS_END: Final = 1 << 19
_TOMBSTONE_END_BITS: Final = 45  # enough for FILE_BYTES_MAX + 1
COOKIE_ORDINAL_BITS: Final = 7  # a cookie distinguishes up to 128 names with the same hash in one directory
COOKIE_FIRST: Final = 3  # 0 is the start; 1 and 2 are reserved for the mount's . and ..
_HASH_BITS: Final = 55
_HASH_MASK: Final = (1 << _HASH_BITS) - 1
_SHARE: Final = 2 << 62  # in table W: inode numbers are below this, and directory numbers below half of it
_NAME: Final = 3 << 62

_number = struct.Struct(">cQ").pack
_pair = struct.Struct(">cQQ").pack
_stamp = struct.Struct(">QBQ").pack
_stamped = struct.Struct(">QBQ").unpack
_STAMP_BYTES: Final = 17


def inode(number: InodeNumber) -> bytes:
    """Return a key of table I: inodes."""
    return _number(b"I", number)


def name_hash(name: bytes, seed: int) -> int:
    """Return the 55-bit hash that orders a directory. The per-volume seed prevents deliberate collisions."""
    return xxhash.xxh3_64_intdigest(name, seed) & _HASH_MASK


def first_cookie(hashed: int) -> int:
    """Return the cookie that resumes after the first name with a given hash."""
    return (hashed << COOKIE_ORDINAL_BITS) + COOKIE_FIRST


def first_cookies(names: Iterable[bytes], seed: int) -> list[int]:
    """Return first_cookie(name_hash(name)) for each name, avoiding two Python calls per name."""
    digest = xxhash.xxh3_64_intdigest
    return [((digest(name, seed) & _HASH_MASK) << COOKIE_ORDINAL_BITS) + COOKIE_FIRST for name in names]


def entry(parent: InodeNumber, hashed: int, name: bytes) -> bytes:
    """Return a key of table D: directory entries, in hash order so that cookies survive concurrent changes."""
    return _pair(b"D", parent, hashed) + name


def named(parent: InodeNumber, name: bytes, seed: int) -> bytes:
    """Return the entry() key for a name."""
    return entry(parent, name_hash(name, seed), name)


def entries_from(parent: InodeNumber, hashed: int) -> bytes:
    """Return the lowest key of a directory's entries whose hash is at least `hashed`."""
    return _pair(b"D", parent, hashed)


def entry_name(key: bytes) -> bytes:
    """Return the name in a key of table D."""
    return key[17:]


def entry_hash(key: bytes) -> int:
    """Return the hash in a key of table D."""
    return int.from_bytes(key[9:17], "big")


def xattr(number: InodeNumber, name: bytes) -> bytes:
    """Return a key of table X: extended attributes."""
    return _number(b"X", number) + name


def xattr_name(key: bytes) -> bytes:
    """Return the name in a key of table X."""
    return key[9:]


def extent(number: InodeNumber, offset: int) -> bytes:
    """Return a key of table E: extents, by file and offset."""
    return _pair(b"E", number, offset)


def extent_offset(key: bytes) -> int:
    """Return the file offset in a key of table E or c."""
    return int.from_bytes(key[9:17], "big")


def tombstone(number: InodeNumber, position: int) -> bytes:
    """Return a key of table 5: ranges of table E whose rows are dead. The position is generation * 2^45 + end."""
    return _pair(b"5", number, position)


def tombstone_in(number: InodeNumber, generation: int, end: int) -> bytes:
    """Return the key of a tombstone with an end offset."""
    return tombstone(number, generation << _TOMBSTONE_END_BITS | end)


def tombstone_generations(number: InodeNumber) -> bytes:
    """Return a file's first key of table 5, which lists the generations of its tombstones if there are several."""
    return tombstone(number, 0)


def dead_bytes(number: InodeNumber) -> bytes:
    """Return a key of table 7: by how much a file's rows in table E exceed its allocated bytes."""
    return _number(b"7", number)


def inline(number: InodeNumber) -> bytes:
    """Return a key of table B: files with inline data, for the inline mover."""
    return _number(b"B", number)


def missing(number: InodeNumber) -> bytes:
    """Return a key of table b: files with data that is missing in this region."""
    return _number(b"b", number)


def shadowed(number: InodeNumber, offset: int) -> bytes:
    """Return a key of table c: shadowed extents, by file and offset."""
    return _pair(b"c", number, offset)


def segment(number: SegmentId) -> bytes:
    """Return a key of table S: segments that extents refer to."""
    return _number(b"S", number)


def contents(number: SegmentId) -> bytes:
    """Return a key of table T: the file ranges packed into each segment."""
    return _number(b"T", number)


def garbage(number: SegmentId) -> bytes:
    """Return a key of table G: unreferenced segments whose shards are to be removed."""
    return _number(b"G", number)


def orphan(number: InodeNumber) -> bytes:
    """Return a key of table O: unlinked inodes, kept while they may be open."""
    return _number(b"O", number)


def removal(first_inode: InodeNumber, expires: int, number: InodeNumber, link: int) -> bytes:
    """Return a key of table 0: the trash, by partition, expiry, inode, and hash of the directory and name."""
    return _pair(b"0", first_inode, expires) + number.to_bytes(8, "big") + link.to_bytes(8, "big")


def removal_expiry(key: bytes) -> int:
    """Return the expiry in a key of table 0."""
    return int.from_bytes(key[9:17], "big")


def trashed(number: InodeNumber) -> bytes:
    """Return a key of table 1: the orphans that only the trash holds."""
    return _number(b"1", number)


def trash_usage(first_inode: InodeNumber) -> bytes:
    """Return a key of table 2: the totals of table 1, by partition."""
    return _number(b"2", first_inode)


def removed_link(number: InodeNumber) -> bytes:
    """Return a key of table 3: the files of which table 0 has a link that was not the last."""
    return _number(b"3", number)


def unnamed(owner: SessionId, number: InodeNumber) -> bytes:
    """Return a key of table t: files created without a link, by session and inode."""
    return b"t" + owner + number.to_bytes(8, "big")


def unnamed_of(owner: SessionId | None) -> tuple[bytes, bytes]:
    """Return the start and end keys of one session's rows in table t, or of the rows of all sessions."""
    if owner is None:
        return UNNAMED_COUNT + b"\0", table(b"t")[1]
    return unnamed(owner, InodeNumber(0)), unnamed(owner, InodeNumber(1 << 63))


def unnamed_fields(key: bytes) -> tuple[SessionId, InodeNumber]:
    """Return the session and the inode in a key of table t."""
    return SessionId(key[1:-8]), InodeNumber(int.from_bytes(key[-8:], "big"))


def shared(number: SegmentId) -> bytes:
    """Return a key of table u: segments with more live bytes than their length."""
    return _number(b"u", number)


def policy(number: InodeNumber) -> bytes:
    """Return a key of table P: protection policies set explicitly on a directory or file."""
    return _number(b"P", number)


def brick(number: BrickId) -> bytes:
    """Return a key of table K: bricks."""
    return _number(b"K", number)


def conversion(number: InodeNumber) -> bytes:
    """Return a key of table J: conversions in progress, by their top directory or file."""
    return _number(b"J", number)


def arrival(number: InodeNumber) -> bytes:
    """Return a key of table j: inodes moved under a different protection and awaiting conversion."""
    return _number(b"j", number)


def node(number: NodeId) -> bytes:
    """Return a key of table N: nodes."""
    return _number(b"N", number)


def token(hashed: bytes) -> bytes:
    """Return a key of table U: join tokens, by the hash of their secret."""
    return b"U" + hashed


def epoch(number: Epoch) -> bytes:
    """Return a key of table Y: the node that opened an epoch and those following it."""
    return _number(b"Y", number)


def newest_epoch(number: NodeId) -> bytes:
    """Return a key of table Z: the latest epoch of each node."""
    return _number(b"Z", number)


def region(number: RegionId) -> bytes:
    """Return a key of table R: regions."""
    return _number(b"R", number)


def defer_copy(number: RegionId) -> bytes:
    """Return a key of table p: primaries whose copies are deferred."""
    return _number(b"p", number)


def sync(number: RegionId) -> bytes:
    """Return a key of table y: the start of each region's latest full resync from this region."""
    return _number(b"y", number)


def realm(number: RealmId) -> bytes:
    """Return a key of table H: realms."""
    return _number(b"H", number)


def outbox(index: LogIndex) -> bytes:
    """Return a key of table F: the outbox, by local log index."""
    return _number(b"F", index)


def witnessed(region: RegionId, index: LogIndex) -> bytes:
    """Return a key of table w: a witness's copy of each region's outbox."""
    return _pair(b"w", region, index)


def change(stamp: Stamp) -> bytes:
    """Return a key of table L: active-active changes, in their total order."""
    return b"L" + _stamp(*msgspec.structs.astuple(stamp))


def touch(number: InodeNumber, stamp: Stamp) -> bytes:
    """Return a key of table W: the changes of table L that touched each inode, in the same order."""
    return _number(b"W", number) + _stamp(*msgspec.structs.astuple(stamp))


def share_of(directory: InodeNumber) -> InodeNumber:
    """Return the table W number for changes that share a directory (see dwd.statemachine.geo.commutativity)."""
    return InodeNumber(_SHARE | directory % (_NAME - _SHARE))


def shared_by(number: InodeNumber) -> InodeNumber:
    """Return the directory for a share_of() number, or 0 for any other number."""
    return InodeNumber(number - _SHARE if _SHARE <= number < _NAME else 0)


def name_in(directory: InodeNumber, named: bytes, seed: int) -> InodeNumber:
    """Return the table W number for changes to one entry name. A collision only causes unnecessary ordering."""
    return InodeNumber(_NAME | name_hash(inode(directory) + named, seed))


def is_name(number: InodeNumber) -> bool:
    """Return whether a number came from name_in()."""
    return number >= _NAME


def stamp_of(key: bytes) -> Stamp:
    """Return the stamp at the end of a key of table L or W."""
    time, region, index = _stamped(key[-_STAMP_BYTES:])
    return Stamp(time, RegionId(region), LogIndex(index))


def name(number: InodeNumber, parent: InodeNumber, named: bytes) -> bytes:
    """Return a key of table n: the directory entries of each inode in an active-active realm."""
    return _pair(b"n", number, parent) + named


def entry_of(key: bytes) -> tuple[InodeNumber, bytes]:
    """Return the directory and the name in a key of table n."""
    return InodeNumber(int.from_bytes(key[9:17], "big")), key[17:]


def merged(number: InodeNumber) -> bytes:
    """Return a key of table a: directories that were merged into another."""
    return _number(b"a", number)


def peer_position(region: RegionId) -> bytes:
    """Return a key of table h: each region's last reported active-active position."""
    return _number(b"h", region)


def conflict(number: InodeNumber) -> bytes:
    """Return a key of table x: conflicts, by the inode of the conflict copy."""
    return _number(b"x", number)


def session(number: SessionId) -> bytes:
    """Return a key of table M: mount sessions."""
    return b"M" + number


def outcome(number: SessionId, request: RequestNumber) -> bytes:
    """Return a key of table Q: the outcomes of a session's recent requests, for retries."""
    return b"Q" + number + request.to_bytes(8, "big")


def outcomes(number: SessionId, first: RequestNumber, end: RequestNumber) -> list[bytes]:
    """Return the outcome() key of each request in [first, end)."""
    prefix = b"Q" + number
    return [prefix + request.to_bytes(8, "big") for request in range(first, end)]


def journal_mark(number: SessionId, partition: int) -> bytes:
    """Return a key of table 4: how much of each session's local journal has been applied."""
    return b"4" + number + partition.to_bytes(8, "big")


def lease(number: LeaseId) -> bytes:
    """Return a key of table s: leases held by sessions."""
    return _number(b"s", number)


def locks(number: InodeNumber, holder: SessionId) -> bytes:
    """Return a key of table f: file locks, by file and session."""
    return _number(b"f", number) + holder


def lock_holder(holder: SessionId) -> bytes:
    """Return a key of table k: sessions that have file locks."""
    return b"k" + holder


def snapshot(number: LogIndex) -> bytes:
    """Return a key of table z: snapshots, by the log index of their creation."""
    return _number(b"z", number)


def saved(key: bytes, until: int) -> bytes:
    """Return a key of table o: earlier versions of rows, by key and by the last snapshot that may contain them.

    Names contain no zero byte, so the table has the order of the original keys.
    """
    return b"o" + key + b"\0" + until.to_bytes(8, "big")


def saved_for(snapshot_id: int, saved_key: bytes) -> bytes:
    """Return a key of table 6: the keys of table o, by the latest snapshot known to contain the row."""
    return _number(b"6", snapshot_id) + saved_key


def saved_key_of(key: bytes) -> bytes:
    """Return the key of table o in a key of table 6."""
    return key[9:]


def saved_fields(key: bytes) -> tuple[bytes, int]:
    """Return the original key and the snapshot in a key of table o."""
    return key[1:-9], int.from_bytes(key[-8:], "big")


def saved_between(start: bytes, end: bytes) -> tuple[bytes, bytes]:
    """Return the start and end keys of the saved versions of the rows in [start, end)."""
    return saved(start, 0), saved(end, 0)


COMPLIANCE_PROFILES: Final = "compliance profiles"
BUCKETS: Final = "buckets"
GROUP_PLACEMENTS: Final = "groups"
TRASH_SETTINGS: Final = "trash settings"


def document(kind: str, name: str) -> bytes:
    """Return a key of table d: the documents of services, by kind and name."""
    return b"d" + kind.encode() + b"\0" + name.encode()


def documents(kind: str) -> tuple[bytes, bytes]:
    """Return the start and end keys of one kind of document."""
    return document(kind, ""), b"d" + kind.encode() + b"\1"


def seal(number: InodeNumber) -> bytes:
    """Return the key in table r of an inode's retention, holds and pins."""
    return b"ri" + number.to_bytes(8, "big")


def quota(project: int) -> bytes:
    """Return a key of table g: directory quotas."""
    return _number(b"g", project)


def quota_scan(project: int, directory: InodeNumber) -> bytes:
    """Return a key of table i: the directories that remain to be scanned, by quota."""
    return _pair(b"i", project, directory)


def number_of(key: bytes) -> int:
    """Return the number that follows the table letter in a key."""
    return int.from_bytes(key[1:9], "big")


def table(letter: bytes) -> tuple[bytes, bytes]:
    """Return the start and end keys of a table."""
    return letter, bytes([letter[0] + 1])


def rows_of(letter: bytes, number: int) -> tuple[bytes, bytes]:
    """Return the start and end keys of one inode's rows in a table such as D, X or E."""
    return _number(letter, number), _number(letter, number + 1)
