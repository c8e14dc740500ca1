"""Leases on inodes, as the log has them: who holds which, and what may not happen while they do (DESIGN D6, ADR 21).

A lease names inodes; that of a directory covers its entries, too. Nobody else changes what a read lease covers. Nobody
else changes or reads what a write lease covers, and its holder may know more of it than the state. A lease is recalled
for who waits, and then returned; or revoked when its holder is silent (Gray and Cheriton, "Leases", 1989). The changes
that it had answered are refused then, and its bytes where they would go astray (note_overtaking); elsewhere they land
late. No time is kept here: who revokes has waited (services/files/recalling.py).
"""

import errno
from collections.abc import Iterable
from typing import Final, assert_never

from msgspec.structs import replace

from dwd.model.checks import invariant
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber, LeaseId, SessionId
from dwd.model.limits import LEASE_INODES_MAX, LEASED_INODES_MAX, LEASES_MAX
from dwd.namespace import keys, records
from dwd.namespace.commands import (
    Command,
    Link,
    MakeNode,
    Operation,
    RemoveDirectory,
    RemoveXattr,
    Rename,
    SetAttributes,
    SetXattr,
    StoreData,
    Unlink,
)
from dwd.namespace.lease_commands import OfLeases, RecallLeases, ReturnLeases, RevokeLeases, TakeLease
from dwd.namespace.lease_table import LeaseTable
from dwd.namespace.outcomes import Done, Outcome, Refused
from dwd.namespace.records import LeaseRecord, LeaseStanding
from dwd.namespace.state import State
from dwd.namespace.whiteouts import LeaveWhiteout

_OWN_MAX: Final = 4  # leases of one session on one inode; every change of it looks at all that there are
LEASED: Final = Refused(errno.EWOULDBLOCK)  # not yet: it is not kept, so the same request may be logged again
FENCED: Final = Refused(errno.EIO)  # it was done or held back under a lease that is lost


def table(state: State) -> LeaseTable:
    """All leases."""
    if state.known_leases is None:
        rows = state.store.range(*keys.table(b"s"))
        state.known_leases = LeaseTable(records.LEASE.decode(raw) for _, raw in rows)
    return state.known_leases


def touched(state: State, operation: Operation) -> list[InodeNumber]:  # noqa: PLR0911 - one line a command
    """The inodes that a mount's operation changes, or is refused for.

    When a file was read last is no change here: else each reader would recall all others.
    """
    match operation:
        case MakeNode(parent=parent):
            return [parent]
        case StoreData(files=files):
            return [file.number for file in files if file.ranges or file.inline or file.mtime is not None]
        case SetAttributes(number=number) | SetXattr(number=number) | RemoveXattr(number=number):
            return [number]
        case Unlink(parent=parent, name=name) | RemoveDirectory(parent=parent, name=name):
            return at(state, parent, name)
        case Rename() | LeaveWhiteout():
            return at(state, operation.parent, operation.name) + at(state, operation.new_parent, operation.new_name)
        case Link(number=number, parent=parent):
            return [number, parent]
        case _:
            return []


def at(state: State, parent: InodeNumber, name: bytes) -> list[InodeNumber]:
    """A directory, and what has a name in it."""
    entry = state.find_entry(parent, name)
    return [parent] if entry is None else [parent, entry.number]


def obstacles(state: State, session: SessionId, numbers: Iterable[InodeNumber], *, to_write: bool) -> set[LeaseId]:
    """The leases of others that must end before a session reads these inodes, or changes them."""
    leases = table(state)
    return {one.id for number in numbers for one in leases.covering(number) if _bars(one, session, to_write=to_write)}


def _bars(lease: LeaseRecord, session: SessionId, *, to_write: bool) -> bool:
    return lease.session != session and lease.standing is not LeaseStanding.REVOKED and (to_write or lease.writes)


def hindrance(state: State, command: Command) -> Refused | None:
    """Why a session's command may not be performed (invariant N13): LEASED, or FENCED; None: it may."""
    leases = table(state)
    if not leases.by_id:
        return None
    numbers = touched(state, command.operation)
    covering = [one for number in numbers for one in leases.covering(number)]
    if command.stamp and leases.is_fenced(command.session):
        return FENCED  # under whichever lease: it may count on one that was refused, as an unlink on a link
    own = [one for one in covering if one.session == command.session]
    if isinstance(command.operation, StoreData) and _is_overtaken(own, numbers):
        return FENCED
    if any(_bars(one, command.session, to_write=True) for one in covering):
        return FENCED if command.stamp else LEASED  # what its mount has answered cannot come later than it said
    return None


def _is_overtaken(own: list[LeaseRecord], numbers: list[InodeNumber]) -> bool:
    return any(len(one.overtaken) > LEASE_INODES_MAX or not set(one.overtaken).isdisjoint(numbers) for one in own)


def note_overtaking(state: State, command: Command, outcome: Outcome) -> None:
    """A command has come to this: on which files the late bytes of a fenced mount must not land any more.

    Not on what another has written, cut, removed or replaced; nor on what it has itself changed in vain, for what it
    wrote afterwards counted on that. A lease that stood until then is recalled, so that this ends.
    """
    leases = table(state)
    if not leases.by_id:
        return
    is_own = command.stamp != 0 and outcome == FENCED
    for number in touched(state, command.operation) if is_own else _written(state, command.operation, outcome):
        for one in leases.covering(number):
            is_lost = _is_lost(one, command.session, is_own=is_own)
            if is_lost and not _is_overtaken([one], [number]) and _is_file(state, number):
                standing = max(one.standing, LeaseStanding.RECALLED)
                _put(state, replace(one, overtaken=(*one.overtaken, number), standing=standing))


def _is_lost(lease: LeaseRecord, session: SessionId, *, is_own: bool) -> bool:
    """Whether a lease has to remember a session's change: its holder's that was refused, or another's that happened."""
    if is_own:
        return lease.session == session and lease.writes
    return lease.session != session and lease.standing is LeaseStanding.REVOKED


def _written(state: State, operation: Operation, outcome: Outcome) -> Iterable[InodeNumber]:
    if isinstance(outcome, Refused):
        return ()
    is_content = isinstance(operation, StoreData) or (
        isinstance(operation, SetAttributes) and operation.size is not None
    )
    return touched(state, operation) if is_content else outcome.orphans


def _is_file(state: State, number: InodeNumber) -> bool:
    inode = state.find_inode(number)
    return inode is not None and inode.is_regular


def use_number(state: State, number: InodeNumber) -> bool:
    """The session in hand makes something under a number; False: no lease of its own has that left."""
    lender = table(state).lender(number)
    if lender is None or lender.session != state.session or number < lender.next_number:
        return False
    _put(state, replace(lender, next_number=InodeNumber(number + 1)))
    return True


def end_those_of(state: State, session: SessionId) -> None:
    """A session is closed."""
    for lease in [one.id for one in table(state).by_id.values() if one.session == session]:
        _remove(state, lease)


def perform(state: State, op: OfLeases) -> Done:
    """Change the table. Leases that are gone, or stand otherwise than the command supposes, are passed over."""
    if isinstance(op, TakeLease):
        return _take(state, op)
    for lease in op.ids:
        record = table(state).by_id.get(lease)
        if record is not None:
            _end(state, op, record)
    return Done()


def _end(state: State, op: ReturnLeases | RecallLeases | RevokeLeases, record: LeaseRecord) -> None:
    match op:
        case ReturnLeases():
            if record.session == state.session:
                _remove(state, record.id)
        case RecallLeases():
            if record.standing is LeaseStanding.HELD:
                _put(state, replace(record, standing=LeaseStanding.RECALLED))
        case RevokeLeases():
            if record.standing is LeaseStanding.RECALLED and record.writes:
                _put(state, replace(record, standing=LeaseStanding.REVOKED))  # the fence, until it is returned
            elif record.standing is LeaseStanding.RECALLED:
                _remove(state, record.id)
        case _:
            assert_never(op)


def _take(state: State, op: TakeLease) -> Done:
    if not state.session or (op.count and not op.writes):
        raise NamespaceRefusal(errno.EINVAL)
    leases = table(state)
    numbers = tuple(number for number in dict.fromkeys(op.numbers) if _is_free(state, number, to_write=op.writes))
    is_full = len(leases.by_id) >= LEASES_MAX or leases.named + len(numbers) > LEASED_INODES_MAX
    if not numbers or is_full or state.volume.region:
        return Done()
    record = LeaseRecord(state.index, LeaseId(state.index), state.session, op.writes, LeaseStanding.HELD, numbers)
    if op.count:
        invariant(op.first >= state.volume.next_number, "N1", op.first)
        state.volume.next_number = end = InodeNumber(op.first + op.count)
        record = replace(record, first=op.first, end=end, next_number=op.first)
    _put(state, record)
    return Done(value=record.id)


def _is_free(state: State, number: InodeNumber, *, to_write: bool) -> bool:
    """Nor is it while somebody waits for it, or the one who asks is fenced from it or has enough leases on it."""
    covering = table(state).covering(number)
    own = [one for one in covering if one.session == state.session]
    if len(own) >= _OWN_MAX or any(one.standing is LeaseStanding.REVOKED for one in own):
        return False
    if any(one.standing is LeaseStanding.RECALLED or _bars(one, state.session, to_write=to_write) for one in covering):
        return False
    return state.find_inode(number) is not None


def _put(state: State, record: LeaseRecord) -> None:
    record = replace(record, changed=state.index)
    table(state).put(record)
    state.put(keys.lease(record.id), records.LEASE.encode(record))


def _remove(state: State, lease: LeaseId) -> None:
    table(state).remove(lease)
    state.delete(keys.lease(lease))
