"""Data location queries: from a path to its bricks, and from bricks back to paths.

The state must not change during a query, so pass a snapshot. Results are paged or streamed in key order, and memory use
is bounded by what the caller requests.
"""

import errno
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain
from typing import Final

import attrs

from dwd.model.errors import NamespaceRefusal, Refusal
from dwd.model.escaping import shown_name
from dwd.model.ids import ROOT, InodeNumber, SegmentId
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX
from dwd.model.segment import Segment
from dwd.statemachine.namespace.queries import live_extents, lookup
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State

_LINKS_FOLLOWED_MAX: Final = 40  # same as Linux
_PROGRESS_ROWS: Final = 4096
_SEGMENTS_KNOWN_MAX: Final = 1 << 16  # segment classifications cached before the cache is cleared


@attrs.frozen
class SegmentUsage:
    """The part of a file stored in one segment, or inline if `segment` is None."""

    segment: Segment | None
    bytes: int
    extents: int


@attrs.frozen
class Exposure:
    """The byte counts of one file, grouped by the classification of their segments."""

    number: InodeNumber
    bytes: dict[int, int]


def _shown(name: bytes) -> str:
    return f"'{shown_name(name)}'"


def check_expected(path: str, found: InodeNumber, expected: int | None) -> None:
    """Raise Refusal if a path led to another inode than the expected one. The caller must then act on `found`."""
    if expected is not None and found != expected:
        raise Refusal(f"{path} is inode {found}, not {expected}; check whether it was moved or replaced")


def resolve(state: State, path: bytes) -> Inode:
    """Resolve a path from the volume root to an inode, following symbolic links except in the last component.

    Raises:
        NamespaceRefusal: ENOENT, ENOTDIR or ELOOP; EXDEV for an absolute link, which points outside the volume.
    """
    current, waiting, followed = state.inode(ROOT), deque(path.split(b"/")), 0
    while waiting:
        name = waiting.popleft()
        if name in {b"", b"."}:
            continue
        if not current.is_directory:
            raise NamespaceRefusal(
                errno.ENOTDIR, f"{_shown(path)}: the component before {_shown(name)} is not a directory"
            )
        found = state.inode(current.parent) if name == b".." else lookup(state, current.number, name)
        if found is None:
            raise NamespaceRefusal(errno.ENOENT, f"{_shown(path)}: no such file or directory in the volume")
        if not (found.is_symlink and any(waiting)):
            current = found
            continue
        followed += 1
        if followed > _LINKS_FOLLOWED_MAX:
            raise NamespaceRefusal(errno.ELOOP, f"{_shown(path)}: too many levels of symbolic links")
        if found.target.startswith(b"/"):
            reason = f"{_shown(name)} is an absolute symbolic link to {_shown(found.target)}, which is not followed"
            raise NamespaceRefusal(errno.EXDEV, f"{_shown(path)}: {reason}")
        waiting.extendleft(reversed(found.target.split(b"/")))
    return current


def portions(state: State, number: InodeNumber, start: int, limit: int) -> tuple[list[SegmentUsage], int | None]:
    """Group up to `limit` extents from offset `start` by segment. Also return the next offset (None at the end)."""
    page = list(state.extents(number, start, FILE_BYTES_MAX, limit))
    held: Counter[SegmentId] = Counter()
    pieces: Counter[SegmentId] = Counter()
    for extent in (extent for _, extent in page if not extent.missing):
        held[extent.segment] += extent.length
        pieces[extent.segment] += 1
    found = [SegmentUsage(state.find_segment(segment), size, pieces[segment]) for segment, size in held.items()]
    return found, page[-1][0] + 1 if len(page) == limit else None


def holders(state: State, segments: Iterable[SegmentId]) -> Iterator[tuple[SegmentId, InodeNumber, int]]:
    """Yield (segment, inode, byte count) for every file that has data in one of these segments."""
    for number in segments:
        segment = state.find_segment(number)
        if segment is None:
            continue
        held: Counter[InodeNumber] = Counter()
        for move in live_extents(state, segment):
            held[move.number] += move.extent.length
        for inode, size in held.items():
            yield number, inode, size


def exposures(state: State, classify: Callable[[Segment], int], inline: int) -> Iterator[Exposure]:
    """Yield the classified byte counts of every file with data, including orphans, in inode order.

    `classify` classifies a segment; `inline` is the class of data stored in the metadata.
    """
    known: dict[SegmentId, int | None] = {}
    current, held = InodeNumber(0), Counter[int]()
    for key, raw in state.store.range(*keys.table(b"E")):
        extent = records.EXTENT.decode(raw)
        number = InodeNumber(keys.number_of(key))
        if number != current:
            if held:
                yield Exposure(current, dict(held))
            current, held = number, Counter()
        classification = inline if extent.data else _classify_cached(state, extent.segment, classify, known)
        if classification is not None:
            held[classification] += extent.length
    if held:
        yield Exposure(current, dict(held))


def snapshot_exposures(
    state: State, classify: Callable[[Segment], int], inline: int
) -> Iterator[tuple[int | None, int, int, int]]:
    """Yield the class of every current and saved extent, its inode, and the range of snapshots that may contain it."""
    latest = state.snapshots.latest
    if latest is None:
        return
    known: dict[SegmentId, int | None] = {}
    current = ((raw, key, latest.changed) for key, raw in state.store.range(*keys.table(b"E")))
    saved = ((raw, *keys.saved_fields(key)) for key, raw in state.store.range(b"oE", b"oF"))
    for raw, key, until in chain(current, saved):
        extent = records.EXTENT.decode(raw)
        kind = inline if extent.data else _classify_cached(state, extent.segment, classify, known)
        yield kind, keys.number_of(key), extent.changed, until


def _classify_cached(
    state: State, number: SegmentId, classify: Callable[[Segment], int], known: dict[SegmentId, int | None]
) -> int | None:
    """Return a segment's cached classification, or None if it has no record, which is left for fsck to report."""
    if number not in known:
        if len(known) >= _SEGMENTS_KNOWN_MAX:
            known.clear()
        segment = state.find_segment(number)
        known[number] = None if segment is None else classify(segment)
    return known[number]


def paths(state: State, numbers: Collection[InodeNumber]) -> dict[InodeNumber, bytes]:
    """Return a path from the root for each inode, omitting unlinked inodes.

    Only directories record their parent, so table D is scanned until all other inodes have been found.
    """
    directory_cache = _DirectoryPaths(state)
    found: dict[InodeNumber, bytes] = {}
    sought: set[InodeNumber] = set()
    for number in numbers:
        inode = state.find_inode(number)
        if inode is not None and inode.links and not inode.is_directory:
            sought.add(number)
        elif inode is not None and inode.links:
            found[number] = directory_cache.of(number) or b"/"
    for parent, name, number in _entries(state, keys.table(b"D")) if sought else ():
        if number in sought:
            found[number] = directory_cache.of(parent) + b"/" + name
            sought.remove(number)
            if not sought:
                break
    return found


def directory_paths(
    state: State, numbers: Collection[InodeNumber], progress: Callable[[int], None]
) -> dict[InodeNumber, bytes]:
    """Return the paths of many linked directories, scanning each ancestor once. The tree must have no cycle."""
    parents: dict[InodeNumber, InodeNumber] = {}
    for number in numbers:
        above = number
        while above != ROOT and above not in parents:
            parents[above] = state.inode(above).parent
            above = parents[above]
    rows = (row for parent in set(parents.values()) for row in _entries(state, keys.rows_of(b"D", parent)))
    names: dict[InodeNumber, bytes] = {}
    for seen, (_, name, number) in enumerate(rows, 1):
        if number in parents:
            names[number] = name
        if not seen % _PROGRESS_ROWS:
            progress(seen)

    def path(number: InodeNumber) -> bytes:
        upward = []
        while number != ROOT:
            upward.append(names.get(number, b"?"))
            number = parents[number]
        return b"/" + b"/".join(reversed(upward))

    return {number: path(number) for number in numbers}


def _entries(state: State, bounds: tuple[bytes, bytes]) -> Iterator[tuple[InodeNumber, bytes, InodeNumber]]:
    for key, raw in state.store.range(*bounds):
        yield InodeNumber(keys.number_of(key)), keys.entry_name(key), records.ENTRY.decode(raw).number


class _DirectoryPaths:
    """A cache of directory paths. Each directory's name is found once, by scanning its parent."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._known: dict[InodeNumber, tuple[InodeNumber, bytes]] = {}  # full paths would take depth² bytes

    def of(self, number: InodeNumber) -> bytes:
        """Return a directory's path without a trailing slash: empty for the root, starting with /? for a cycle."""
        names: list[bytes] = []
        visited: set[InodeNumber] = set()
        while number != ROOT:
            if number in visited:
                names.append(b"?")
                break
            visited.add(number)
            if number not in self._known:
                parent = self._state.inode(number).parent
                self._known[number] = parent, self._name(number, parent)
            number, name = self._known[number]
            names.append(name)
        return b"/".join([b"", *reversed(names)])

    def _name(self, number: InodeNumber, parent: InodeNumber) -> bytes:
        rows = _entries(self._state, keys.rows_of(b"D", parent))
        return next((name for _, name, found in rows if found == number), b"?")
