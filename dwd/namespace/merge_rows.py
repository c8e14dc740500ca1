"""The rows that active-active realms need beyond those of every realm: typed access, as state.py has it for the others.

L: changes that are not settled yet, in their total order. W: which inodes they touched. n: the names of each inode.
a: directories that became one with another. h: what each region has said last. x: conflicts.
m: since when changes share directories. p: copies that are put off.
"""

from collections.abc import Iterator
from enum import IntFlag

import msgspec

from dwd.model.checks import invariant
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.region import ConflictKind, RegionId, Seen, Stamp
from dwd.model.segment import Extent
from dwd.namespace import keys, records
from dwd.namespace.commands import Shippable
from dwd.namespace.records import MergedRecord, NameRecord
from dwd.namespace.region_commands import Contest
from dwd.namespace.state import State


class ChangeRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table L: a change, and the rows that it changed as they were before."""

    changed: LogIndex
    operation: Shippable  # without bytes: these are where they were laid
    seen: Seen  # what its region had of the others
    meant: tuple[InodeNumber, ...]  # where its names led when it was made
    touched: tuple[InodeNumber, ...]
    before: tuple[tuple[bytes, bytes | None], ...]
    source: Extent | None = None  # of ours: the bytes that others fetch, wherever their files are by now


class Touch(IntFlag):
    """What a change was to an inode."""

    OTHER = 0
    CONTENT = 1  # bytes were written or cut off
    FILLED = 2  # of a directory: it was made, or something was put into it
    REMOVED = 4  # it lost its last name
    UNNAMED = 8  # it lost a name


class TouchRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table W: what one change was to one inode."""

    changed: LogIndex
    what: int = Touch.OTHER
    place: int = 0  # of the file among those of the change
    parent: InodeNumber = InodeNumber(0)  # of the name that was removed
    name: bytes = b""
    beside: InodeNumber = InodeNumber(0)  # the file that has what stood here before: whoever wrote this had not seen it


class HeardRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table h: the last that came of a region. All that comes now is later, and had seen no less."""

    changed: LogIndex
    stamp: Stamp
    seen: Seen
    newest: LogIndex  # of its changes: a Confirm is none


class ConflictRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table x: a conflict, by the inode that was kept."""

    changed: LogIndex
    kind: ConflictKind
    time: int  # ns since 1970: of the change that found it
    region: RegionId  # that change's
    loser: RegionId  # whose the inode that was kept is
    other: InodeNumber  # what has the name; 0: nothing else has it
    is_settled: bool = False  # somebody has looked at it


def held(change: ChangeRecord) -> Iterator[Extent]:
    """What a change has laid over or cut off, as far as it is in segments; and what others are to fetch."""
    if change.source is not None:
        yield change.source
    for key, old in change.before:
        if key[:1] == b"E" and old is not None:
            extent = records.EXTENT.decode(old)
            if not extent.inline:
                yield extent


class LostRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table l: how much nobody kept. It is counted as the changes are applied: in every region alike."""

    changed: LogIndex
    updates: int


class SharingRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table m: it is there once MergeByName was applied."""

    changed: LogIndex


class PutOffRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table p: no row of that home's active-active realms is put now, and changes of them are passed by."""

    changed: LogIndex


CHANGE = records.Format(ChangeRecord)
TOUCH = records.Format(TouchRecord)
HEARD = records.Format(HeardRecord)
CONFLICT = records.Format(ConflictRecord)
LOST = records.Format(LostRecord)
SHARING = records.Format(SharingRecord)
PUT_OFF = records.Format(PutOffRecord)


def is_by_name(state: State) -> bool:
    """Whether changes share directories. Until then each has them whole, as older versions have it."""
    return state.store.get(keys.BY_NAME) is not None


def begin_by_name(state: State) -> None:
    """From now on they do; what is remembered of earlier ones stays true."""
    state.put(keys.BY_NAME, SHARING.encode(SharingRecord(state.index)))


def is_put_off(state: State, home: RegionId) -> bool:
    """Whether a copy from it, if one is due, holds no changes up."""
    return state.store.get(keys.put_off(home)) is not None


def change_at(state: State, stamp: Stamp) -> ChangeRecord:
    """A change that is not settled."""
    raw = state.store.get(keys.change(stamp))
    invariant(raw is not None, "N11", stamp)
    return CHANGE.decode(raw or b"")


def touches(state: State, number: InodeNumber) -> list[tuple[Stamp, TouchRecord]]:
    """What was done to an inode, in order, as far as it is not settled."""
    rows = state.store.range(*keys.rows_of(b"W", number))
    return [(keys.stamp_of(key), TOUCH.decode(raw)) for key, raw in rows]


def touches_back(state: State, number: InodeNumber) -> Iterator[tuple[Stamp, TouchRecord]]:
    """The same from the last one on, for who needs only a few."""
    start, end = keys.rows_of(b"W", number)
    while (row := state.store.last(start, end)) is not None:
        end = row[0]
        yield keys.stamp_of(end), TOUCH.decode(row[1])


def is_unsettled(state: State, number: InodeNumber) -> bool:
    """Whether a change of an inode may still be taken back: then it is not forgotten."""
    return any(any(state.store.range(*keys.rows_of(b"W", one), 1)) for one in (number, keys.share_of(number)))


def _named(state: State, number: InodeNumber) -> list[tuple[InodeNumber, bytes, bytes]]:
    found = []
    for key, raw in state.store.range(*keys.rows_of(b"n", number)):
        parent, name = keys.place_of(key)
        there = state.find_entry(parent, name)
        if there is not None and there.number == number:
            found.append((parent, name, records.NAME.decode(raw).wanted))
    return found


def names(state: State, inode: Inode) -> list[tuple[InodeNumber, bytes, bytes]]:
    """Directory and name of each name of an inode, and the name that it wanted (empty: this one).

    Names of before the realm was active-active are looked for when the first of them is wanted, all of them at once.
    """
    found = _named(state, inode.number)
    if len(found) < (min(inode.links, 1) if inode.is_directory else inode.links):
        for key, raw in state.store.range(*keys.table(b"D")):
            row = keys.name(records.ENTRY.decode(raw).number, InodeNumber(keys.number_of(key)), keys.entry_name(key))
            if state.store.get(row) is None:
                state.store.put(row, records.NAME.encode(NameRecord(state.index)))
        found = _named(state, inode.number)
    return found


def put_name(state: State, number: InodeNumber, parent: InodeNumber, name: bytes, wanted: bytes) -> None:
    """Keep a name that is not the one that was wanted."""
    state.put(keys.name(number, parent, name), records.NAME.encode(NameRecord(state.index, wanted)))


def directory_of(state: State, number: InodeNumber) -> InodeNumber:
    """The directory that a number stands for now. Rows that lead in a circle are followed once around."""
    passed, last = {number}, number
    while (raw := state.store.get(keys.merged(last))) is not None:
        into = records.MERGED.decode(raw).number
        if into in passed:
            break
        passed.add(last := into)
    if state.undo is not None and number:
        state.undo.passed.update(passed)
    return last


def put_merged(state: State, number: InodeNumber, into: InodeNumber) -> None:
    """A directory is one with another from now on."""
    state.put(keys.merged(number), records.MERGED.encode(MergedRecord(state.index, into)))


def heard(state: State, region: RegionId) -> HeardRecord:
    """What a region has said last."""
    raw = state.store.get(keys.heard(region))
    never = Stamp(0, region, LogIndex(0))
    return HeardRecord(LogIndex(0), never, (), LogIndex(0)) if raw is None else HEARD.decode(raw)


def put_heard(state: State, record: HeardRecord) -> None:
    """Keep what a region has said, or we."""
    state.put(keys.heard(record.stamp.region), HEARD.encode(record))


def find_conflict(state: State, number: InodeNumber) -> ConflictRecord | None:
    """The conflict that an inode was kept in, or None."""
    raw = state.store.get(keys.conflict(number))
    return None if raw is None else CONFLICT.decode(raw)


def put_conflict(state: State, number: InodeNumber, record: ConflictRecord) -> None:
    """Keep a conflict."""
    state.put(keys.conflict(number), CONFLICT.encode(record))


def contest(state: State, number: InodeNumber) -> Contest | None:
    """What conflicts have left of an inode; None: nothing."""
    found, beside = find_conflict(state, number), tuple(one for one in _named(state, number) if one[2])
    if found is None:
        return Contest(number, None, beside) if beside else None
    return Contest(number, (found.kind, found.time, found.region, found.loser, found.other, found.is_settled), beside)


def put_contest(state: State, told: Contest) -> None:
    """Have it as another region has."""
    if told.conflict is not None:
        put_conflict(state, told.number, ConflictRecord(state.index, *told.conflict))
    for parent, name, wanted in told.names:
        put_name(state, told.number, parent, name, wanted)


def end_contest(state: State, had: Contest) -> None:
    """Have none of it."""
    state.delete(keys.conflict(had.number))
    for parent, name, _ in had.names:
        put_name(state, had.number, parent, name, b"")


def lost_updates(state: State) -> int:
    """How many versions are in no file, although nobody who saw them removed them: none, unless the last write wins."""
    raw = state.store.get(keys.LOST)
    return 0 if raw is None else LOST.decode(raw).updates


def count_lost(state: State) -> None:
    """One more."""
    state.put(keys.LOST, LOST.encode(LostRecord(state.index, lost_updates(state) + 1)))


def conflicts(state: State, after: InodeNumber, limit: int) -> Iterator[tuple[InodeNumber, ConflictRecord]]:
    """Conflicts of inodes with higher numbers than `after`, at most `limit` of them."""
    start = keys.conflict(InodeNumber(after + 1))
    for key, raw in state.store.range(start, keys.table(b"x")[1], limit):
        yield InodeNumber(keys.number_of(key)), CONFLICT.decode(raw)
