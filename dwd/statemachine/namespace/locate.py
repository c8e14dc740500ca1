"""Data location queries: from a path to its bricks, and from bricks back to paths.

The state must not change during a query, so pass a snapshot. Results are paged or streamed in key order, and memory use
is bounded by what the caller requests.
"""

import errno
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain
from typing import Final, NamedTuple

import attrs

from dwd.model.errors import NamespaceRefusal, Refusal
from dwd.model.escaping import shown_name
from dwd.model.ids import ROOT, InodeNumber, SegmentId
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX
from dwd.model.segment import Extent, Segment
from dwd.statemachine.namespace.queries import live_extents, lookup
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State

_LINKS_FOLLOWED_MAX: Final = 40  # same as Linux
_PROGRESS_ROWS: Final = 4096


@attrs.frozen
class SegmentUsage:
    """The part of a file stored in one segment, or inline if `segment` is None."""

    segment: Segment | None
    bytes: int
    extents: int


class Reference(NamedTuple):
    """An extent of a file."""

    number: InodeNumber
    extent: Extent
    until: int | None  # the last snapshot that may contain a saved extent; None for a current one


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


def references(state: State, segment: Segment) -> Iterator[Reference]:
    """Yield the current and the saved extents that refer to a segment."""
    has_snapshots = state.snapshots.latest is not None
    for packed in state.contents(segment.id):
        bounds = packed.inode, packed.offset, packed.offset + packed.length
        saved = state.saved_extents_in(*bounds) if has_snapshots else ()
        rows = ((offset, extent, keys.saved_fields(key)[1]) for key, offset, extent in saved)
        for offset, extent, until in chain(_stored_extents(state, *bounds), rows):
            if extent.segment == segment.id and extent.at - packed.at == offset - packed.offset:
                yield Reference(packed.inode, extent, until)


def _stored_extents(
    state: State, number: InodeNumber, start: int, end: int
) -> Iterator[tuple[int, Extent, int | None]]:
    """Yield a file's rows of table E. One under a tombstone is only in the snapshots from before that."""
    for key, raw in state.store.range(keys.extent(number, start), keys.extent(number, end)):
        tombstone = state.tombstone_at(number, offset := keys.extent_offset(key))
        yield offset, records.EXTENT.decode(raw), None if tombstone is None else tombstone.made


def inline_references(state: State) -> Iterator[Reference]:
    """Yield the current and the saved extents whose data is in the metadata."""
    for key, _ in state.store.range(*keys.table(b"B")):
        number = InodeNumber(keys.number_of(key))
        rows = _stored_extents(state, number, 0, FILE_BYTES_MAX)
        yield from (Reference(number, extent, until) for _, extent, until in rows if extent.data)
    for saved_key, raw in state.store.range(b"oE", b"oF"):
        if (extent := records.EXTENT.decode(raw)).data:
            key, until = keys.saved_fields(saved_key)
            yield Reference(InodeNumber(keys.number_of(key)), extent, until)


def data_totals(state: State, extents_max: int, progress: Callable[[int], None]) -> tuple[int, int] | None:
    """Return the number of files with data, including orphans, and its size; or None if there are too many extents."""
    files = size = last = 0
    for seen, (key, raw) in enumerate(state.store.range(*keys.table(b"E")), 1):
        if seen > extents_max:
            return None
        number, extent = InodeNumber(keys.number_of(key)), records.EXTENT.decode(raw)
        if not (extent.missing or state.tombstone_at(number, keys.extent_offset(key))):
            files, size, last = files + (number != last), size + extent.length, number
        if not seen % _PROGRESS_ROWS:
            progress(seen)
    return files, size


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
