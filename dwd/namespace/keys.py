"""The layout of the store's keys. The first byte names the table; numbers are big-endian, so that order is meaning.

docs/FORMATS.md has the same table; a key's shape never changes.
"""

import struct
from collections.abc import Iterable
from typing import Final

import msgspec
import xxhash

from dwd.model.ids import BrickId, Epoch, InodeNumber, LeaseId, LogIndex, NodeId, RequestNumber, SegmentId, SessionId
from dwd.model.region import RealmId, RegionId, Stamp

VOLUME: Final = b"V"
LOST: Final = b"l"
BY_NAME: Final = b"m"
SCRUB: Final = b"C"
AUTHORITY: Final = b"A"
COOKIE_ORDINAL_BITS: Final = 7  # a cookie tells 128 names of one directory with one hash apart
COOKIE_FIRST: Final = 3  # 0 is the start; 1 and 2 are left to the mount for . and ..
_HASH_BITS: Final = 55
_HASH_MASK: Final = (1 << _HASH_BITS) - 1
_SHARE: Final = 2 << 62  # in table W: numbers of inodes are below this, and those of directories below half of it
_NAME: Final = 3 << 62

_number = struct.Struct(">cQ").pack
_pair = struct.Struct(">cQQ").pack
_stamp = struct.Struct(">QBQ").pack
_stamped = struct.Struct(">QBQ").unpack
_STAMP_BYTES: Final = 17


def inode(number: InodeNumber) -> bytes:
    """Table I: inodes."""
    return _number(b"I", number)


def name_hash(name: bytes, seed: int) -> int:
    """55 bits that order a directory; seeded by the volume, so that nobody can choose colliding names."""
    return xxhash.xxh3_64_intdigest(name, seed) & _HASH_MASK


def first_cookie(hashed: int) -> int:
    """The cookie behind the first name with a hash."""
    return (hashed << COOKIE_ORDINAL_BITS) + COOKIE_FIRST


def first_cookies(names: Iterable[bytes], seed: int) -> list[int]:
    """The first_cookie() of each name's name_hash(), without two calls of Python for each."""
    digest = xxhash.xxh3_64_intdigest
    return [((digest(name, seed) & _HASH_MASK) << COOKIE_ORDINAL_BITS) + COOKIE_FIRST for name in names]


def entry(parent: InodeNumber, hashed: int, name: bytes) -> bytes:
    """Table D: directory entries, in hash order, so that a cookie stays right while names come and go."""
    return _pair(b"D", parent, hashed) + name


def named(parent: InodeNumber, name: bytes, seed: int) -> bytes:
    """The entry() of a name."""
    return entry(parent, name_hash(name, seed), name)


def entries_from(parent: InodeNumber, hashed: int) -> bytes:
    """The least key of a directory's entries whose hash is not below `hashed`."""
    return _pair(b"D", parent, hashed)


def entry_name(key: bytes) -> bytes:
    """The name in a key of table D."""
    return key[17:]


def entry_hash(key: bytes) -> int:
    """The hash in a key of table D."""
    return int.from_bytes(key[9:17], "big")


def xattr(number: InodeNumber, name: bytes) -> bytes:
    """Table X: extended attributes."""
    return _number(b"X", number) + name


def xattr_name(key: bytes) -> bytes:
    """The name in a key of table X."""
    return key[9:]


def extent(number: InodeNumber, offset: int) -> bytes:
    """Table E: extents, by file and offset."""
    return _pair(b"E", number, offset)


def extent_offset(key: bytes) -> int:
    """The file offset in a key of table E or c."""
    return int.from_bytes(key[9:17], "big")


def inline(number: InodeNumber) -> bytes:
    """Table B: files with inline bytes, for the mover."""
    return _number(b"B", number)


def missing(number: InodeNumber) -> bytes:
    """Table b: files of which bytes are missing in this region."""
    return _number(b"b", number)


def covered(number: InodeNumber, offset: int) -> bytes:
    """Table c: extents that missing bytes cover, by file and offset."""
    return _pair(b"c", number, offset)


def segment(number: SegmentId) -> bytes:
    """Table S: segments that extents point into."""
    return _number(b"S", number)


def contents(number: SegmentId) -> bytes:
    """Table T: what was packed into a segment."""
    return _number(b"T", number)


def garbage(number: SegmentId) -> bytes:
    """Table G: segments that nothing points into, whose shards are to be removed."""
    return _number(b"G", number)


def orphan(number: InodeNumber) -> bytes:
    """Table O: inodes without a name, kept for those who hold them open."""
    return _number(b"O", number)


def policy(number: InodeNumber) -> bytes:
    """Table P: what was set on a directory or file itself."""
    return _number(b"P", number)


def brick(number: BrickId) -> bytes:
    """Table K: bricks."""
    return _number(b"K", number)


def conversion(number: InodeNumber) -> bytes:
    """Table J: conversions under way, by the directory or file at their top."""
    return _number(b"J", number)


def arrival(number: InodeNumber) -> bytes:
    """Table j: what was moved under another protection, and waits to be converted."""
    return _number(b"j", number)


def node(number: NodeId) -> bytes:
    """Table N: nodes."""
    return _number(b"N", number)


def token(hashed: bytes) -> bytes:
    """Table U: join tokens, by the hash of their secret."""
    return b"U" + hashed


def epoch(number: Epoch) -> bytes:
    """Table Y: who opened an epoch and those after it."""
    return _number(b"Y", number)


def newest_epoch(number: NodeId) -> bytes:
    """Table Z: the last epoch of each node."""
    return _number(b"Z", number)


def region(number: RegionId) -> bytes:
    """Table R: regions."""
    return _number(b"R", number)


def put_off(number: RegionId) -> bytes:
    """Table p: the homes whose copies are put off."""
    return _number(b"p", number)


def sync(number: RegionId) -> bytes:
    """Table y: when each region began its last whole sync of ours."""
    return _number(b"y", number)


def realm(number: RealmId) -> bytes:
    """Table H: realms."""
    return _number(b"H", number)


def outbox(index: LogIndex) -> bytes:
    """Table F: what other regions are to apply, by the index of our log."""
    return _number(b"F", index)


def witnessed(region: RegionId, index: LogIndex) -> bytes:
    """Table w: what a witness keeps of each region's outbox."""
    return _pair(b"w", region, index)


def change(stamp: Stamp) -> bytes:
    """Table L: changes of active-active realms, in their total order."""
    return b"L" + _stamp(*msgspec.structs.astuple(stamp))


def touch(number: InodeNumber, stamp: Stamp) -> bytes:
    """Table W: which inodes those changed, each in the same order."""
    return _number(b"W", number) + _stamp(*msgspec.structs.astuple(stamp))


def share_of(directory: InodeNumber) -> InodeNumber:
    """The number in table W for changes that share a directory: see entangling.py."""
    return InodeNumber(_SHARE | directory % (_NAME - _SHARE))


def shared_by(number: InodeNumber) -> InodeNumber:
    """The directory that such a number is of; 0: it is no such number."""
    return InodeNumber(number - _SHARE if _SHARE <= number < _NAME else 0)


def name_in(directory: InodeNumber, named: bytes, seed: int) -> InodeNumber:
    """The number in table W for changes of one name. Two that have the same are merely kept in order, too."""
    return InodeNumber(_NAME | name_hash(inode(directory) + named, seed))


def is_name(number: InodeNumber) -> bool:
    """Whether it is such a number."""
    return number >= _NAME


def stamp_of(key: bytes) -> Stamp:
    """The stamp at the end of a key of tables L and W."""
    time, region, index = _stamped(key[-_STAMP_BYTES:])
    return Stamp(time, RegionId(region), LogIndex(index))


def name(number: InodeNumber, parent: InodeNumber, named: bytes) -> bytes:
    """Table n: the names of an inode in an active-active realm."""
    return _pair(b"n", number, parent) + named


def place_of(key: bytes) -> tuple[InodeNumber, bytes]:
    """The directory and the name in a key of table n."""
    return InodeNumber(int.from_bytes(key[9:17], "big")), key[17:]


def merged(number: InodeNumber) -> bytes:
    """Table a: directories that became one with another."""
    return _number(b"a", number)


def heard(region: RegionId) -> bytes:
    """Table h: what a region has said last of active-active realms."""
    return _number(b"h", region)


def conflict(number: InodeNumber) -> bytes:
    """Table x: conflicts, by the file that stands beside."""
    return _number(b"x", number)


def session(number: SessionId) -> bytes:
    """Table M: sessions of mounts."""
    return b"M" + number


def outcome(number: SessionId, request: RequestNumber) -> bytes:
    """Table Q: what a session's recent requests came to, for retries."""
    return b"Q" + number + request.to_bytes(8, "big")


def outcomes(number: SessionId, first: RequestNumber, end: RequestNumber) -> list[bytes]:
    """The outcome() of each request first <= request < end."""
    prefix = b"Q" + number
    return [prefix + request.to_bytes(8, "big") for request in range(first, end)]


def lease(number: LeaseId) -> bytes:
    """Table s: leases of sessions."""
    return _number(b"s", number)


def number_of(key: bytes) -> int:
    """The number in a key of a table whose rows begin with one."""
    return int.from_bytes(key[1:9], "big")


def table(letter: bytes) -> tuple[bytes, bytes]:
    """Start and end of a whole table."""
    return letter, bytes([letter[0] + 1])


def rows_of(letter: bytes, number: int) -> tuple[bytes, bytes]:
    """Start and end of the rows of one inode in tables D, X and E."""
    return _number(letter, number), _number(letter, number + 1)
