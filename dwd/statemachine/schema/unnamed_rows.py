"""Table t: files created with O_TMPFILE that have not been linked or closed, by session and inode.

An unnamed file is not an orphan. If it were, a late report that no mount holds it could reap it after it was linked.
"""

from collections.abc import Iterator
from typing import Final

from dwd.model.ids import InodeNumber, SessionId
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State

# Holds the files of other regions, and those whose release has yet to be shipped. The primary releases them.
NO_SESSION: Final = SessionId(b"\xffno such session")


def count(state: State) -> int:
    """Return the number of unnamed files in the volume."""
    raw = state.store.get(keys.UNNAMED_COUNT)
    return 0 if raw is None else records.COUNT.decode(raw).count


def exists(state: State, session: SessionId, number: InodeNumber) -> bool:
    """Return whether an inode is an unnamed file of a session."""
    return state.store.get(keys.unnamed(session, number)) is not None


def holder(state: State, number: InodeNumber) -> SessionId | None:
    """Return the session of an unnamed file, or None if the inode is not one."""
    if exists(state, NO_SESSION, number):
        return NO_SESSION
    return next((session for session, unnamed in listed(state) if unnamed == number), None)


def acting_session(state: State, number: InodeNumber) -> SessionId:
    """Return the session for which the current command acts on an unnamed file. Another region acts for any."""
    return (holder(state, number) or NO_SESSION) if state.origin else state.session


def abandon(state: State, session: SessionId, number: InodeNumber) -> None:
    """Leave the release of an unnamed file, which must exist, to its primary region."""
    remove(state, session, number)
    add(state, NO_SESSION, number)


def listed(state: State, session: SessionId | None = None) -> Iterator[tuple[SessionId, InodeNumber]]:
    """Yield the unnamed files of one session, or of all sessions."""
    for key, _ in state.store.range(*keys.unnamed_of(session)):
        yield keys.unnamed_fields(key)


def add(state: State, session: SessionId, number: InodeNumber) -> None:
    """Record a new unnamed file."""
    state.put(keys.unnamed(session, number), records.ORPHAN.encode(records.OrphanRecord(state.index)))
    _put_count(state, count(state) + 1)


def remove(state: State, session: SessionId, number: InodeNumber) -> None:
    """Remove the row of an unnamed file, which must exist."""
    state.delete(keys.unnamed(session, number))
    _put_count(state, count(state) - 1)


def orphan_all(state: State, session: SessionId | None = None) -> tuple[InodeNumber, ...]:
    """Turn the unnamed files of one session, or of all sessions, into orphans and return them."""
    rows = list(listed(state, session))
    for owner, number in rows:
        remove(state, owner, number)
        state.put_orphan(number)
    return tuple(number for _, number in rows)


def recount(state: State) -> None:
    """Correct the count after a partition has been hidden or revealed."""
    if (total := sum(1 for _ in listed(state))) != count(state):
        _put_count(state, total)


def _put_count(state: State, total: int) -> None:
    if total:
        state.put(keys.UNNAMED_COUNT, records.COUNT.encode(records.CountRecord(state.index, total)))
    else:
        state.delete(keys.UNNAMED_COUNT)
