"""What a change of an active-active realm has to do with: only where two have something in common does order count.

A change has an inode *whole*, or it *shares* a directory: it gives or takes names there, or sets attributes that
nothing inherits. Then it has these names whole, or the attributes. Two that share a directory come to the same in
either order, but for its counts, which are sums, and its times, which are the later one's. So neither is taken back for
the other (ADR 29).

Rules: a share, a name and a directory's attributes have numbers that no inode has, and rows in table W as inodes have.
What a change that shares remembers of the directory's row is true only in the fields that it set itself.
"""

import stat
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, TypeAlias

from msgspec.structs import replace

from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.region import Stamp
from dwd.namespace import acl, keys, merge_rows, records
from dwd.namespace.changes import NOBODY, Change, named
from dwd.namespace.commands import (
    Link,
    MakeNode,
    RemoveDirectory,
    RemoveXattr,
    Rename,
    SetAttributes,
    SetXattr,
    Shippable,
    Unlink,
)
from dwd.namespace.merge_rows import ChangeRecord, Touch, TouchRecord, change_at
from dwd.namespace.state import State
from dwd.namespace.undo import Undo

_ATTRIBUTES: Final = b""  # of a directory: they count as one more name in it, which nothing else can have
_TIMES: Final = ("mtime", "ctime")
_Before: TypeAlias = dict[bytes, bytes | None]


def foreseen(state: State, one: Change) -> set[InodeNumber]:
    """What a change will have to do with, as far as that can be said before it is applied."""
    if not merge_rows.is_by_name(state):
        return named(one)
    places = {(merge_rows.directory_of(state, parent), name) for parent, name in _places(one.operation)}
    return set(_apart(state, one, Undo(Counter(), names=places), {}))


def touched(
    state: State, one: Change, undo: Undo, touches: dict[InodeNumber, TouchRecord]
) -> dict[InodeNumber, TouchRecord]:
    """What a change that was just applied had to do with, and what it was to each."""
    if merge_rows.is_by_name(state):
        return _apart(state, one, undo, touches)
    return dict.fromkeys(_all(one, undo), TouchRecord(state.index)) | touches


def _all(one: Change, undo: Undo) -> set[InodeNumber]:
    return {InodeNumber(keys.number_of(key)) for key in undo.before} | named(one)


def _apart(
    state: State, one: Change, undo: Undo, touches: dict[InodeNumber, TouchRecord]
) -> dict[InodeNumber, TouchRecord]:
    """With shares in the place of those directories that it does not have whole."""
    whole, names = _subjects(state, one), set(undo.names)
    whole |= {InodeNumber(keys.number_of(key)) for key in undo.before if key[:1] not in b"ID"}
    whole |= {number for number, touch in touches.items() if touch.what != Touch.FILLED}
    adorned = _adorned(state, one.operation, undo)
    if adorned:
        whole -= {adorned, *undo.passed}
        names.add((adorned, _ATTRIBUTES))
    parents = (parent for parent, _ in (*names, *_places(one.operation)))
    shared = {*parents, *undo.passed, *touches} - whole
    nothing = TouchRecord(state.index)
    found = {number: touches.get(number, nothing) for number in (_all(one, undo) | whole) - shared}
    found |= {keys.share_of(number): touches.get(number, nothing) for number in shared}
    return found | {keys.name_in(parent, name, state.volume.seed): nothing for parent, name in names}


def _places(operation: Shippable) -> list[tuple[InodeNumber, bytes]]:
    if isinstance(operation, Rename):
        return [(operation.parent, operation.name), (operation.new_parent, operation.new_name)]
    if isinstance(operation, MakeNode | Link | Unlink | RemoveDirectory):
        return [(operation.parent, operation.name)]
    return []


def _subjects(state: State, one: Change) -> set[InodeNumber]:
    """What it is about, and not merely in: also by the numbers of today."""
    about = (named(one) - {parent for parent, _ in _places(one.operation)}) | (set(one.meant) - {NOBODY})
    return about | {merge_rows.directory_of(state, number) for number in about}


def _adorned(state: State, operation: Shippable, undo: Undo) -> InodeNumber:
    """The directory whose attributes it sets, if what is made in there does not depend on them; else nobody."""
    if not isinstance(operation, SetAttributes | SetXattr | RemoveXattr):
        return NOBODY
    inode = state.find_inode(merge_rows.directory_of(state, operation.number))
    if inode is None or not inode.is_directory:
        return NOBODY
    if not isinstance(operation, SetAttributes) and operation.name == acl.DEFAULT:
        return NOBODY
    was = _was(undo.before, inode.number) or inode
    return inode.number if _inherited_group(was) == _inherited_group(inode) else NOBODY


def _inherited_group(directory: Inode) -> int | None:
    return directory.gid if directory.mode & stat.S_ISGID else None


def _was(before: _Before, number: InodeNumber) -> Inode | None:
    """An inode before a change; None: that did not change it, or made it."""
    raw = before.get(keys.inode(number))
    return None if raw is None else records.INODE.decode(raw)


def entangled(state: State, first: Stamp, numbers: Iterable[InodeNumber]) -> set[Stamp]:
    """Changes behind a stamp that have to do with these, or with what such changes have to do with."""
    found: set[Stamp] = set()
    known = opposed(numbers)
    pending = list(known)
    while pending:
        for stamp in _behind(state, pending.pop(), first):
            if stamp not in found:
                found.add(stamp)
                more = opposed(change_at(state, stamp).touched) - known
                known |= more
                pending += more
    return found


def opposed(numbers: Iterable[InodeNumber]) -> set[InodeNumber]:
    """Who shares a directory is in the way of who has it whole; and that one of everybody."""
    found: set[InodeNumber] = set()
    for number in numbers:
        if keys.is_name(number):
            found.add(number)
        else:
            directory = keys.shared_by(number)
            found.update((directory,) if directory else (number, keys.share_of(number)))
    return found


def _behind(state: State, number: InodeNumber, first: Stamp) -> Iterator[Stamp]:
    """Changes from a stamp on that have a row for this number. One by one: mostly the first is enough."""
    start, end = keys.touch(number, first), keys.rows_of(b"W", number)[1]
    while (row := next(state.store.range(start, end, 1), None)) is not None:
        yield keys.stamp_of(row[0])
        start = row[0] + b"\0"


def step_in(state: State, one: Change, numbers: Iterable[InodeNumber], before: _Before) -> None:
    """A change was applied after some that are behind it: their times stay, and they remember its own instead."""
    for was in _shared(numbers, before):
        its = state.inode(was.number)
        handed = _hand_on(state, one.stamp, its, _fields(one.operation, before, was.number))
        if handed:
            state.change(its, **{field: getattr(was, field) for field in handed})
            before[keys.inode(was.number)] = records.INODE.encode(replace(was, **handed))


def step_out(state: State, stamp: Stamp, record: ChangeRecord) -> _Before:
    """The rows as they are to be without a change, while those behind it stay that share a directory with it."""
    before = dict(record.before)
    for was in _shared(record.touched, before):
        fields = _fields(record.operation, before, was.number)
        handed = _hand_on(state, stamp, was, fields)
        now = replace(state.inode(was.number), **{one: getattr(was, one) for one in fields if one not in handed})
        before[keys.inode(was.number)] = records.INODE.encode(_counted_back(state, now, before))
    return before


def _shared(numbers: Iterable[InodeNumber], before: _Before) -> list[Inode]:
    """The directories that a change shared and changed, as it remembers them."""
    found = (_was(before, directory) for directory in map(keys.shared_by, numbers) if directory)
    return [was for was in found if was is not None]


def _fields(operation: Shippable, before: _Before, directory: InodeNumber) -> tuple[str, ...]:
    """Those that a change has set of a directory which it shared."""
    if keys.inode(directory) not in before:
        return ()
    if _entries(before, directory):
        return _TIMES
    has_mtime = isinstance(operation, SetAttributes) and operation.mtime is not None
    return ("mode", "uid", "gid", "atime", "xattr_bytes", *(_TIMES if has_mtime else ("ctime",)))


def _hand_on(state: State, stamp: Stamp, directory: Inode, fields: tuple[str, ...]) -> dict[str, int]:
    """Have the next change that sets each time of a directory remember it so; says what they remembered until now."""
    key, left = keys.inode(directory.number), [field for field in _TIMES if field in fields]
    handed: dict[str, int] = {}
    for later in _behind(state, keys.share_of(directory.number), stamp):
        if later == stamp:
            continue
        record = change_at(state, later)
        before = dict(record.before)
        its = [field for field in left if field in _fields(record.operation, before, directory.number)]
        was = _was(before, directory.number)
        if its and was is not None:
            handed |= {field: getattr(was, field) for field in its}
            before[key] = records.INODE.encode(replace(was, **{field: getattr(directory, field) for field in its}))
            remembered = replace(record, changed=state.index, before=tuple(before.items()))
            state.put(keys.change(later), merge_rows.CHANGE.encode(remembered))
            left = [field for field in left if field not in its]
            if not left:
                break
    return handed


def _entries(before: _Before, directory: InodeNumber) -> list[bytes]:
    start, end = keys.rows_of(b"D", directory)
    return [key for key in before if start <= key < end]


def _counted_back(state: State, directory: Inode, before: _Before) -> Inode:
    """With the names that it had before a change in the place of those that this left."""
    size, links = directory.size, directory.links
    for key in _entries(before, directory.number):
        for raw, sign in ((before[key], 1), (state.store.get(key), -1)):
            if raw is not None:
                size += sign
                links += sign * stat.S_ISDIR(records.ENTRY.decode(raw).kind)
    return replace(directory, size=size, links=links)
