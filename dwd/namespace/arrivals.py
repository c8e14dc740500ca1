"""Table j: what has come into a directory of another protection, and has not been converted yet.

A rename walks no tree and waits for no byte: it leaves a row, and the leader does the rest
(dwd.services.upkeep.arriving). No outcome depends on a row, so a log from before there were any comes to the same.
"""

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.protection import Protection
from dwd.namespace import keys, records
from dwd.namespace.records import ArrivalRecord
from dwd.namespace.state import State


def note(state: State, number: InodeNumber, parent: InodeNumber, *others: Protection | None) -> None:
    """An inode has come into a directory. With `others` it has several names, and earlier arrivals still count."""
    known = find(state, number) if others else None
    asked = tuple(dict.fromkeys(others if known is None else known.others + others))
    record = ArrivalRecord(state.index, number, parent, state.time, asked)
    state.put(keys.arrival(number), records.ARRIVAL.encode(record))


def find(state: State, number: InodeNumber) -> ArrivalRecord | None:
    """The row of an inode, or None."""
    raw = state.store.get(keys.arrival(number))
    return None if raw is None else records.ARRIVAL.decode(raw)


def waiting(state: State, first: InodeNumber, limit: int) -> list[ArrivalRecord]:
    """Some rows, from an inode on. Their inodes may be gone: an unlink does not look here."""
    rows = state.store.range(keys.arrival(first), keys.table(b"j")[1], limit)
    return [records.ARRIVAL.decode(raw) for _, raw in rows]


def drop(state: State, number: InodeNumber, seen: LogIndex | None) -> None:
    """Forget an arrival if it is the one that was seen."""
    known = find(state, number)
    if known is not None and known.changed == seen:
        state.delete(keys.arrival(number))
