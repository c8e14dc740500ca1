"""A Merkle tree over ranges of inode numbers, and the diff that finds the inodes in which two regions differ.

A leaf covers everything that users see of one inode, except that it includes only the positions of a file's data, not
the data itself. An inner node has sixteen children, and its digest is computed from theirs. The tree is built from the
rows on demand and never stored, because its purpose is to find what the bookkeeping has missed. The input of a digest
is a versioned format (VERSION).
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import groupby
from typing import Final, TypeAlias

import msgspec
from blake3 import blake3

from dwd.model.errors import BadRequest
from dwd.model.ids import InodeNumber, LogIndex, inode_bucket, inode_number
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX, SEGMENT_BYTES_MAX
from dwd.model.region import RealmId
from dwd.statemachine.geo import constraints
from dwd.statemachine.schema import keys, records, region_rows
from dwd.statemachine.schema.state import State

VERSION: Final = 1
FAN_OUT: Final = 16
SPANS_MAX: Final = 256  # per request; refuse
FOUND_MAX: Final = 16384  # a diff stops after this many inodes; the next one finds more
NOTHING: Final = b""  # the digest of a span without inodes
ALL_NUMBERS: Final = range(1 << 64)
_SLICE_ROWS: Final = 1 << 18  # compared in one pair of read views: a few seconds
_HEIGHT_MAX: Final = 12  # covers all inode numbers of a region
_CACHED_MAX: Final = 1024  # cached subtrees per height; smaller ones are rebuilt from their rows
_DIGEST_BYTES: Final = 16
_PROGRESS_INODES: Final = 1024  # inodes
_encode: Final = msgspec.msgpack.Encoder().encode

InodeRange: TypeAlias = tuple[InodeNumber, int]  # (first inode, height): covers FAN_OUT ** height numbers
Subtree: TypeAlias = tuple[bytes, ...]  # the digests of the children of a span
ProgressCallback: TypeAlias = Callable[[int], None]


class Leaf(msgspec.Struct, frozen=True, array_like=True):
    """The Merkle leaf of one replicated inode."""

    number: InodeNumber
    changed: LogIndex  # index in the sender's log; not part of any digest
    kind: int
    realm: RealmId
    digest: bytes  # covers the entire leaf
    content: bytes  # regular files only: digest of the size, mtime and data ranges


def leaf(state: State, inode: Inode) -> Leaf:
    """Compute an inode's leaf from its attributes and its entries or extents."""
    content = _hashed(_content(state, inode)) if inode.is_regular else NOTHING
    digest = _hashed(seen_of(state, inode), [(inode.atime, inode.ctime, inode.parent, inode.realm, content)])
    return Leaf(inode.number, inode.changed, inode.kind, inode.realm, digest, content)


def seen_of(state: State, inode: Inode) -> Iterator[tuple[object, ...]]:
    """Yield an inode's attributes and entries, which is all that the flat digest of older regions covers."""
    yield inode.number, inode.mode, inode.links, inode.uid, inode.gid, inode.mtime, inode.size
    yield inode.device, inode.target
    if constraints.exist(state, inode):
        yield constraints.compared(state, inode.number)
    if inode.xattr_bytes:
        for key, raw in state.store.range(*keys.rows_of(b"X", inode.number)):
            yield keys.xattr_name(key), records.XATTR.decode(raw).value
    if inode.is_directory:
        for key, raw in state.store.range(*keys.rows_of(b"D", inode.number)):
            yield keys.entry_name(key), records.ENTRY.decode(raw).number


def _content(state: State, inode: Inode) -> Iterator[tuple[int, int]]:
    """Yield size, mtime and data ranges. Adjacent extents are joined, as each region splits them differently."""
    yield inode.size, inode.mtime
    begin = end = 0
    for offset, extent in state.extents(inode.number, 0, FILE_BYTES_MAX):
        if offset != end:
            yield begin, end
            begin = offset
        end = offset + extent.length
    yield begin, end


def _hashed(*sources: Iterable[object]) -> bytes:
    hashing = blake3()
    for source in sources:
        for part in source:
            hashing.update(_encode(part))
    return hashing.digest(_DIGEST_BYTES)


def named(
    state: State, realms: Collection[RealmId], bounds: tuple[bytes, bytes], progress: ProgressCallback
) -> Iterator[Inode]:
    """Yield the replicated inodes of some realms within a key range."""
    for count, (_, raw) in enumerate(state.store.range(*bounds)):
        if count % _PROGRESS_INODES == 0:
            progress(count)
        inode = records.INODE.decode(raw)
        if inode.realm in realms and region_rows.is_replicated(state, inode):
            yield inode


def lasts(state: State) -> tuple[InodeNumber, ...]:
    """Return the highest inode number created by each region."""
    found: list[InodeNumber] = []
    start, end = keys.table(b"I")
    while (row := state.store.last(start, end)) is not None:
        found.append(InodeNumber(keys.number_of(row[0])))
        end = keys.inode(_range_start(found[-1]))
    return tuple(found)


def next_slice(state: State, first: int, progress: ProgressCallback) -> range:
    """Return the inode numbers from `first` on whose leaves take about a fixed number of rows to compute."""
    rows = 0
    for count, (_, raw) in enumerate(state.store.range(keys.inode(InodeNumber(first)), keys.table(b"I")[1])):
        if count % _PROGRESS_INODES == 0:
            progress(count)
        inode = records.INODE.decode(raw)
        rows += 1 + (inode.size if inode.is_directory else -(-inode.allocated // SEGMENT_BYTES_MAX))
        if rows >= _SLICE_ROWS:
            return range(first, inode.number - inode.number % FAN_OUT + FAN_OUT)
    return range(first, ALL_NUMBERS.stop)


def _spans_within(span: InodeRange, numbers: range) -> Iterator[InodeRange]:
    first, end = span[0], span[0] + _width(span[1])
    if numbers.start <= first and end <= numbers.stop:
        yield span
    elif numbers.start < end and first < numbers.stop:
        for slot in range(FAN_OUT):
            yield from _spans_within(_child(span, slot), numbers)


def _range_start(number: InodeNumber) -> InodeNumber:
    """Return the start of the number range of the region that created this inode."""
    return inode_number(inode_bucket(number), 0)


def _width(height: int) -> int:
    width: int = FAN_OUT**height
    return width


def _child(span: InodeRange, slot: int) -> InodeRange:
    first, height = span
    return InodeNumber(first + slot * _width(height - 1)), height - 1


class MerkleTree:
    """The Merkle tree of some realms in a snapshot. The first request reads all their rows."""

    def __init__(self, state: State, realms: Collection[RealmId]) -> None:
        self._state = state
        self._realms = frozenset(realms)
        self._cache: dict[InodeRange, Subtree] = {}
        # minimum number of inodes in a cached span
        self._cache_min_inodes = max(FAN_OUT, state.volume.inodes // _CACHED_MAX) + 1

    def subtrees(self, spans: Sequence[InodeRange], progress: ProgressCallback) -> tuple[Subtree, ...]:
        """Return the child digests of each span.

        Raises:
            BadRequest: there are too many spans, or one is not a node of the tree.
        """
        if len(spans) > SPANS_MAX:
            raise BadRequest(f"too many inode ranges in one request: {len(spans)} (limit {SPANS_MAX})")
        return tuple(self._cache.get(span) or self._read(span, progress) for span in spans)

    def _read(self, span: InodeRange, progress: ProgressCallback) -> Subtree:
        first, height = span
        if not 0 < height <= _HEIGHT_MAX or (first - _range_start(first)) % _width(height):
            raise BadRequest(f"no Merkle subtree of height {height} begins at inode {first}")
        bounds = keys.inode(first), keys.inode(InodeNumber(first + _width(height)))
        inodes = named(self._state, self._realms, bounds, progress)
        return self._build(span, (leaf(self._state, inode) for inode in inodes))[0]

    def _build(self, span: InodeRange, leaves: Iterator[Leaf]) -> tuple[Subtree, int]:
        """Build the subtree of a span from its leaves, and return it with the number of leaves."""
        (first, height), width = span, _width(span[1] - 1)
        digests, count = [NOTHING] * FAN_OUT, 0
        for slot, child_leaves in groupby(leaves, lambda leaf: (leaf.number - first) // width):
            if height == 1:
                digests[slot], below = next(child_leaves).digest, 1
            else:
                subtree, below = self._build(_child(span, slot), child_leaves)
                digests[slot] = _hashed([subtree])
            count += below
        if count >= self._cache_min_inodes:
            self._cache[span] = tuple(digests)
        return tuple(digests), count


class MerkleDiff:
    """A top-down diff of two Merkle trees, visiting low inode numbers first to keep the queue short.

    `question` stays the same until its replies are passed to take().
    """

    def __init__(self, highest: Iterable[InodeNumber], numbers: range = ALL_NUMBERS) -> None:
        """Start a diff of all inodes or of a next_slice(). `highest` holds the lasts() of both regions."""
        tops = {_range_start(number): number for number in sorted(highest)}
        roots = ((first, _height(last - first)) for first, last in tops.items())
        self._waiting = [span for root in roots for span in _spans_within(root, numbers)]
        self._tops = frozenset(self._waiting)  # every other span is requested because it differs
        self.found: dict[InodeNumber, tuple[bytes, bytes]] = {}  # (local digest, remote digest)
        self.is_cut = False  # the diff stopped early, so more inodes may differ

    @property
    def question(self) -> tuple[InodeRange, ...]:
        """The spans whose subtrees are needed from both regions; empty when the diff is complete."""
        return () if self.is_cut else tuple(self._waiting[:SPANS_MAX])

    def take(self, ours: Sequence[Subtree], theirs: Sequence[Subtree]) -> None:
        """Process the local and remote replies to `question`.

        Raises:
            BadRequest: the remote reply does not match the request, or contradicts an earlier reply.
        """
        requested = self.question
        if len(theirs) != len(requested) or any(len(subtree) != FAN_OUT for subtree in theirs):
            raise BadRequest(
                f"malformed reply with {len(theirs)} subtrees: expected {len(requested)} of {FAN_OUT} digests each"
            )
        if any(len(digest) > _DIGEST_BYTES for subtree in theirs for digest in subtree):
            raise BadRequest(f"a digest in the reply is longer than {_DIGEST_BYTES} bytes")
        below: list[InodeRange] = []
        for span, local, remote in zip(requested, ours, theirs, strict=True):
            if local == remote and span not in self._tops:  # otherwise a diff could run forever and find nothing
                raise BadRequest(
                    f"the subtree of height {span[1]} at inode {span[0]} differs, but none of its children do"
                )
            for slot in (slot for slot in range(FAN_OUT) if local[slot] != remote[slot]):
                first, height = _child(span, slot)
                if height:
                    below.append((first, height))
                elif len(self.found) < FOUND_MAX:
                    self.found[first] = local[slot], remote[slot]
                else:
                    self.is_cut = True
        self._waiting[: len(requested)] = below


def _height(last: int) -> int:
    """Return the height of the smallest span that covers 0 through `last`."""
    return next(height for height in range(1, _HEIGHT_MAX + 1) if last < _width(height))
