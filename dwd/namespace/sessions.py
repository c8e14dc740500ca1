"""Sessions of mounts: a request that is retried after a lost reply is answered from what it came to the first time.

The outcomes of a session are kept until it says that it has them (`answered`), so a retry is
exactly-once over connections, crashes and changes of leader. A session that runs too far ahead of what it says it
has is refused: what is kept of it is bounded.
"""

import errno
from typing import Final

from msgspec.structs import replace

from dwd.model.checks import invariant
from dwd.model.cluster import NodeStanding
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber, LogIndex, RequestNumber, SessionId
from dwd.model.limits import SESSION_OUTCOMES_MAX
from dwd.model.region import RealmId
from dwd.namespace import keys, leases, records
from dwd.namespace.commands import CloseSession, Command, OpenSession, TakeNumbers
from dwd.namespace.outcomes import Done, Outcome, Refused, pack_outcome, unpack_outcome
from dwd.namespace.records import SessionRecord
from dwd.namespace.state import State

_LAST: Final = RequestNumber((1 << 63) - 1)  # no request has a number so high
_STEP_MAX: Final = 64  # a watermark that rises by no more names the rows that go; finding them costs a range

# The label of a daemon's own session says which commands it knows; at first it was "daemon".
DAEMON_LABEL: Final = "daemon 10"
WITH_TURNS: Final = (DAEMON_LABEL,)  # and PutOffCopy
WITH_CUTS: Final = ("daemon 9", *WITH_TURNS)  # and CopyAnew
WITH_MIXTURES: Final = ("daemon 8", *WITH_CUTS)  # and RegionRecord.passed
WITH_AWAITED_SYNCS: Final = ("daemon 7", *WITH_MIXTURES)
WITH_COVERING: Final = ("daemon 6", *WITH_AWAITED_SYNCS)
WITH_MISSING_BYTES: Final = ("daemon 5", *WITH_COVERING)
WITH_MERGING_BY_NAME: Final = ("daemon 4", *WITH_MISSING_BYTES)
WITH_SETTLING: Final = ("daemon 3", *WITH_MERGING_BY_NAME)
WITH_LEASES: Final = ("daemon 2", *WITH_SETTLING)  # and GiveWay
FORGET_LEAST = 32  # outcomes dropped at once


def find_session(state: State, session: SessionId) -> SessionRecord | None:
    """The record of a session, or None."""
    record = state.known_sessions.get(session)
    if record is None and (raw := state.store.get(keys.session(session))) is not None:
        record = state.known_sessions[session] = records.SESSION.decode(raw)
    return record


def all_nodes_are(state: State, knowing: tuple[str, ...]) -> bool:
    """Whether all have one of these labels, and so know a command at which an older one would stop.

    A node that has never been started may be of any version. Sessions on no node are of mounts in other regions.
    """
    labels = {(one.node, one.label) for _, one in state.sessions() if one.daemon and one.node}
    nodes = [one.id for one in state.nodes() if one.standing is not NodeStanding.REMOVED]
    known = {node for node, label in labels if label in knowing}
    return len(nodes) <= 1 or (known >= set(nodes) and len(known) == len(labels))


def all_apply_as(state: State, knowing: tuple[str, ...]) -> bool:
    """The same for apply(), where every node must come to one answer: an older one says no to a label that is newer."""
    labels = {one.label for _, one in state.sessions() if one.daemon and one.node}
    is_alone = sum(one.standing is not NodeStanding.REMOVED for one in state.nodes()) <= 1
    return all_nodes_are(state, knowing) and (is_alone or len(labels) == 1)


def open_session(state: State, op: OpenSession) -> Done:
    """Begin a session; opened again it goes on, on the node that says so."""
    known = find_session(state, op.session)
    if known is None:
        record = SessionRecord(state.index, op.label, state.time, RequestNumber(1), op.node, op.daemon)
    elif (known.label, known.daemon) != (op.label, op.daemon):
        raise NamespaceRefusal(errno.EEXIST)
    else:
        record = replace(known, changed=state.index, node=op.node)
    if known is None or known.node != op.node:
        state.put_session(op.session, record)
    return Done()


def close_session(state: State, op: CloseSession) -> Done:
    """End a session and its leases, and forget its outcomes."""
    leases.end_those_of(state, op.session)
    rows = _kept(state, op.session, RequestNumber(0), _LAST)
    for key in (*rows, keys.session(op.session)):
        state.delete(key)
    state.newest_requests.pop(op.session, None)
    state.known_sessions.pop(op.session, None)
    return Done()


def take_numbers(state: State, op: TakeNumbers) -> Done:
    """Lend inode numbers to the session that asks: nobody else is ever given them."""
    record = find_session(state, state.session)
    if record is None:
        raise NamespaceRefusal(errno.ESTALE)
    invariant(op.number >= state.volume.next_number, "N1", op.number)
    end = InodeNumber(op.number + op.count)
    state.volume.next_number = end
    lent = replace(record, changed=state.index, next_number=op.number, numbers_end=end)
    state.put_session(state.session, lent)
    return Done(value=op.number)


def use_number(state: State, number: InodeNumber) -> None:
    """The session makes something under a number that it was lent; one that it was not, or has used, is refused."""
    if leases.use_number(state, number):
        return
    record = find_session(state, state.session)
    if record is None or not record.next_number <= number < record.numbers_end:
        raise NamespaceRefusal(errno.ESTALE)
    used = replace(record, changed=state.index, next_number=InodeNumber(number + 1))
    state.put_session(state.session, used)


def _kept(state: State, session: SessionId, first: RequestNumber, end: RequestNumber) -> list[bytes]:
    return [key for key, _ in state.store.range(keys.outcome(session, first), keys.outcome(session, end))]


def _outcomes(state: State, session: SessionId, first: RequestNumber, end: RequestNumber) -> list[bytes]:
    """Keys that cover every outcome kept of the requests first <= number < end."""
    if end - first > _STEP_MAX:
        return _kept(state, session, first, end)
    return keys.outcomes(session, first, end)


def find_outcome(state: State, session: SessionId, request: RequestNumber) -> Outcome | None:
    """What a request came to, if it was done before and is not forgotten.

    Almost every request is newer than all that were kept, and then the store is not asked.
    """
    if request > _newest(state, session):
        return None
    kept = state.store.get(keys.outcome(session, request))
    return None if kept is None else unpack_outcome(kept)


def forget_undone(state: State, realm: RealmId, since: LogIndex) -> None:
    """What was done in a realm behind this index is undone: whoever asks for it again is to have it done again."""
    for key, raw in list(state.store.range(*keys.table(b"Q"))):
        outcome = unpack_outcome(raw)
        if isinstance(outcome, Done) and any(one.realm == realm and one.changed > since for one in outcome.inodes):
            state.delete(key)


def _newest(state: State, session: SessionId) -> RequestNumber:
    """The greatest request of which an outcome is kept; 0 if there is none."""
    known = state.newest_requests.get(session)
    if known is None:
        row = state.store.last(keys.outcome(session, RequestNumber(0)), keys.outcome(session, _LAST))
        known = RequestNumber(0 if row is None else int.from_bytes(row[0][-8:], "big"))
        state.newest_requests[session] = known
    return known


def recall(state: State, command: Command) -> Outcome | None:
    """What this request came to before, or None if it is new; a session that is closed or too far ahead is refused."""
    kept = find_outcome(state, command.session, command.request)
    if kept is not None:
        return kept
    record = find_session(state, command.session)
    if record is None or command.request < record.first_kept:
        return Refused(errno.ESTALE)
    if command.request - record.first_kept >= SESSION_OUTCOMES_MAX:
        return Refused(errno.EOVERFLOW)
    return None


def remember(state: State, command: Command, outcome: Outcome) -> None:
    """Keep the outcome, and drop those that the session has: some at a time, for it is work at every command."""
    record = find_session(state, command.session)
    if record is None:
        return
    state.put(keys.outcome(command.session, command.request), pack_outcome(outcome))
    if command.request > _newest(state, command.session):
        state.newest_requests[command.session] = command.request
    first = command.answered + 1 if command.answered < command.request else command.request
    if first - record.first_kept >= FORGET_LEAST:
        for key in _outcomes(state, command.session, record.first_kept, RequestNumber(first)):
            state.delete(key)
        state.put_session(command.session, replace(record, changed=state.index, first_kept=first))
