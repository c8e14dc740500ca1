"""A Merkle tree over ranges of inode numbers, and the descent by which two regions find the inodes that differ.

Rules: a leaf is one inode with all that users see of it, but for the bytes of a file: of those it has where they are.
A subtree has sixteen children, and the digest of theirs. The tree is not stored: it is made of the rows, for it is to
find what the bookkeeping has missed. What a digest is made of is a format (VERSION).
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import groupby
from typing import Final, TypeAlias

import msgspec
from blake3 import blake3

from dwd.model.errors import BadRequest
from dwd.model.ids import InodeNumber, LogIndex, inode_bucket, inode_number
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX
from dwd.model.region import RealmId
from dwd.namespace import keys, records
from dwd.namespace.state import State

VERSION: Final = 1
FAN_OUT: Final = 16
SPANS_MAX: Final = 256  # of one question; refuse
FOUND_MAX: Final = 16384  # inodes: a descent ends there, and the next one finds more
NOTHING: Final = b""  # the digest of a span without inodes
_HEIGHT_MAX: Final = 12  # covers all numbers of a region
_KEPT_MAX: Final = 1024  # subtrees of each height; smaller ones are made of their rows again
_DIGEST_BYTES: Final = 16
_BEAT_EVERY: Final = 1024  # inodes
_encode: Final = msgspec.msgpack.Encoder().encode

Span: TypeAlias = tuple[InodeNumber, int]  # FAN_OUT ** height numbers from this one on
Subtree: TypeAlias = tuple[bytes, ...]  # the digests of the children of a span
Beat: TypeAlias = Callable[[int], None]


class Leaf(msgspec.Struct, frozen=True, array_like=True):
    """One inode that has a name."""

    number: InodeNumber
    changed: LogIndex  # of the log of who tells it; no part of a digest
    kind: int
    realm: RealmId
    digest: bytes  # of all of it
    content: bytes  # of a regular file: digest of its size, its time of modification, and where it has bytes


def leaf(state: State, inode: Inode) -> Leaf:
    """Reads its attributes, and its names or extents."""
    content = _hashed(_content(state, inode)) if inode.is_regular else NOTHING
    digest = _hashed(seen_of(state, inode), [(inode.atime, inode.ctime, inode.parent, inode.realm, content)])
    return Leaf(inode.number, inode.changed, inode.kind, inode.realm, digest, content)


def seen_of(state: State, inode: Inode) -> Iterator[tuple[object, ...]]:
    """Attributes and names: all that the flat digest of older regions has."""
    yield inode.number, inode.mode, inode.links, inode.uid, inode.gid, inode.mtime, inode.size
    yield inode.device, inode.target
    if inode.xattr_bytes:
        for key, raw in state.store.range(*keys.rows_of(b"X", inode.number)):
            yield keys.xattr_name(key), records.XATTR.decode(raw).value
    if inode.is_directory:
        for key, raw in state.store.range(*keys.rows_of(b"D", inode.number)):
            yield keys.entry_name(key), records.ENTRY.decode(raw).number


def _content(state: State, inode: Inode) -> Iterator[tuple[int, int]]:
    """Extents that touch are one range: each region cuts and packs them in its own way."""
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


def named(state: State, realms: Collection[RealmId], bounds: tuple[bytes, bytes], beat: Beat) -> Iterator[Inode]:
    """The inodes of some realms that have a name, between two keys."""
    for count, (_, raw) in enumerate(state.store.range(*bounds)):
        if count % _BEAT_EVERY == 0:
            beat(count)
        inode = records.INODE.decode(raw)
        if inode.links and inode.realm in realms:
            yield inode


def lasts(state: State) -> tuple[InodeNumber, ...]:
    """The highest inode of those that each region has made."""
    found: list[InodeNumber] = []
    start, end = keys.table(b"I")
    while (row := state.store.last(start, end)) is not None:
        found.append(InodeNumber(keys.number_of(row[0])))
        end = keys.inode(_first(found[-1]))
    return tuple(found)


def _first(number: InodeNumber) -> InodeNumber:
    """Of the numbers of the region that made this one."""
    return inode_number(inode_bucket(number), 0)


def _width(height: int) -> int:
    width: int = FAN_OUT**height
    return width


def _child(span: Span, place: int) -> Span:
    first, height = span
    return InodeNumber(first + place * _width(height - 1)), height - 1


class Tree:
    """Of some realms, in a state that does not change (a snapshot). The first question reads all their rows."""

    def __init__(self, state: State, realms: Collection[RealmId]) -> None:
        self._state = state
        self._realms = frozenset(realms)
        self._kept: dict[Span, Subtree] = {}
        self._kept_from = max(FAN_OUT, state.volume.inodes // _KEPT_MAX) + 1  # inodes in a span

    def subtrees(self, spans: Sequence[Span], beat: Beat) -> tuple[Subtree, ...]:
        """One for each span. Raises BadRequest: they are too many, or one is no part of the tree."""
        if len(spans) > SPANS_MAX:
            raise BadRequest(f"{len(spans)} spans of inodes are asked for at once; {SPANS_MAX} may be")
        return tuple(self._kept.get(span) or self._read(span, beat) for span in spans)

    def _read(self, span: Span, beat: Beat) -> Subtree:
        first, height = span
        if not 0 < height <= _HEIGHT_MAX or (first - _first(first)) % _width(height):
            raise BadRequest(f"no span of height {height} begins at inode {first}")
        bounds = keys.inode(first), keys.inode(InodeNumber(first + _width(height)))
        inodes = named(self._state, self._realms, bounds, beat)
        return self._grow(span, (leaf(self._state, inode) for inode in inodes))[0]

    def _grow(self, span: Span, leaves: Iterator[Leaf]) -> tuple[Subtree, int]:
        """The subtree of a span that has these leaves, and how many they are."""
        (first, height), width = span, _width(span[1] - 1)
        digests, count = [NOTHING] * FAN_OUT, 0
        for place, some in groupby(leaves, lambda one: (one.number - first) // width):
            if height == 1:
                digests[place], below = next(some).digest, 1
            else:
                subtree, below = self._grow(_child(span, place), some)
                digests[place] = _hashed([subtree])
            count += below
        if count >= self._kept_from:
            self._kept[span] = tuple(digests)
        return tuple(digests), count


class Descent:
    """From the tops of two trees to the inodes that differ, lowest numbers first, so that little waits at a time.

    A question stays the same until its answers are taken.
    """

    def __init__(self, highest: Iterable[InodeNumber]) -> None:
        """`highest`: the lasts() of both."""
        tops = {_first(number): number for number in sorted(highest)}
        self._waiting: list[Span] = [(first, _height(last - first)) for first, last in tops.items()]
        self._tops = frozenset(self._waiting)  # all others are asked for because they differ
        self.found: dict[InodeNumber, tuple[bytes, bytes]] = {}  # our digest and the other's
        self.is_cut = False  # more may differ than was found

    @property
    def question(self) -> tuple[Span, ...]:
        """The spans whose subtrees are needed of both; none: it is over."""
        return () if self.is_cut else tuple(self._waiting[:SPANS_MAX])

    def take(self, ours: Sequence[Subtree], theirs: Sequence[Subtree]) -> None:
        """The answers. Raises BadRequest: the other's are not to this question, or contradict its earlier ones."""
        asked = self.question
        if len(theirs) != len(asked) or any(len(subtree) != FAN_OUT for subtree in theirs):
            raise BadRequest(f"{len(theirs)} subtrees are no answer to a question for {len(asked)} of {FAN_OUT} each")
        if any(len(digest) > _DIGEST_BYTES for subtree in theirs for digest in subtree):
            raise BadRequest(f"no digest has more than {_DIGEST_BYTES} bytes")
        below: list[Span] = []
        for span, here, there in zip(asked, ours, theirs, strict=True):
            if here == there and span not in self._tops:  # else a descent could go on for ever and find nothing
                raise BadRequest(f"the span of height {span[1]} at inode {span[0]} differs, but no part of it does")
            for place in (place for place in range(FAN_OUT) if here[place] != there[place]):
                first, height = _child(span, place)
                if height:
                    below.append((first, height))
                elif len(self.found) < FOUND_MAX:
                    self.found[first] = here[place], there[place]
                else:
                    self.is_cut = True
        self._waiting[: len(asked)] = below


def _height(last: int) -> int:
    """Of the least span that reaches from 0 to this."""
    return next(height for height in range(1, _HEIGHT_MAX + 1) if last < _width(height))
