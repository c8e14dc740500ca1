"""Which large writes do not hold up what follows them, where a witness makes the majority (ADR 31).

Rules: a witness has no bytes of segments. What follows a passable write counts without them, for whoever takes the
home's place can lay it as bytes that are missing and lose nothing that was promised. The home says which are, once, in
the row of its outbox: so it, a witness and a new home never judge one differently.
"""

from typing import Final

from msgspec.structs import replace

from dwd.model.ids import LogIndex
from dwd.model.segment import NOWHERE
from dwd.namespace import outbox, region_rows
from dwd.namespace.commands import FileData, Operation, Shipped, StoreData
from dwd.namespace.outbox import OutboxRecord
from dwd.namespace.queries import extents_within
from dwd.namespace.realms import is_promised
from dwd.namespace.sessions import WITH_MISSING_BYTES, all_apply_as
from dwd.namespace.state import State

_LOOKED_AT_MAX: Final = 1024  # rows of the outbox for one word of a witness; it says the rest again
_LOOKED_AT_BYTES_MAX: Final = 1 << 20


def names_bytes(operation: Operation) -> bool:
    """Whether a command counts only where bytes of a segment are."""
    return isinstance(operation, StoreData) and operation.segment is not None


def holds_up(row: OutboxRecord | Shipped) -> bool:
    """Whether all that follows a command counts only where its bytes are, too."""
    return names_bytes(row.operation) and not row.passable


def is_passable(state: State, op: StoreData) -> bool:
    """Of a write that is about to be applied at its home."""
    if op.segment is None:
        return False
    witnesses = [one.witness for one in region_rows.regions(state) if one.is_present]
    if not any(witnesses) or not all_apply_as(state, WITH_MISSING_BYTES):
        return False
    promised = [file for file in op.files if file.ranges and _is_promised(state, file)]
    # Of more than two regions with data, one that lacks the bytes could take over when they are acknowledged.
    return not promised or (witnesses.count(False) <= 2 and not any(_overwrites(state, file) for file in promised))  # noqa: PLR2004


def _is_promised(state: State, file: FileData) -> bool:
    """Whether what is acknowledged of a file outlives its home."""
    realm = region_rows.realms(state).get(region_rows.realm_of(state, file.number))
    return realm is not None and is_promised(realm)


def _overwrites(state: State, file: FileData) -> bool:
    """Then missing bytes would stand in the place of some that may have been acknowledged."""
    return any(any(extents_within(state, file.number, offset, offset + length)) for offset, length, _ in file.ranges)


def passed(entry: Shipped) -> Shipped:
    """A command as it is applied without the bytes of its segment."""
    operation = entry.operation
    if not isinstance(operation, StoreData):
        return entry
    files = (replace(one, ranges=tuple((*span[:2], NOWHERE) for span in one.ranges)) for one in operation.files)
    return replace(entry, operation=StoreData(None, tuple(files)))


def before_passable(state: State, after: LogIndex, upto: LogIndex) -> LogIndex:
    """How much of its word counts, if a witness would vote for a home that lacks what follows a passable write."""
    rows = list(outbox.shipped(state, max(after, outbox.common(state)), _LOOKED_AT_MAX, _LOOKED_AT_BYTES_MAX))
    first = next((index for index, row in rows if row.passable), None)
    if first is not None:
        return min(upto, LogIndex(first - 1))
    return upto if not rows or rows[-1][0] == outbox.last(state) else min(upto, rows[-1][0])
