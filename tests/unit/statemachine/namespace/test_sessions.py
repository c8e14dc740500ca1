"""Sessions: every request is done once, however often it is sent."""

import errno

from dwd.model.ids import ROOT, InodeNumber, NodeId, SessionId
from dwd.model.limits import SESSION_OUTCOMES_MAX
from dwd.statemachine.namespace.sessions import FORGET_LEAST, find_session
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.commands import CloseSession, MakeNode, OpenSession, TakeNumbers, Unlink
from dwd.statemachine.schema.outcomes import Done, Refused
from tests.unit.statemachine.volume import FILE, Volume

ME, OTHER = SessionId(b"m" * 16), SessionId(b"n" * 16)


def opened(volume: Volume, *sessions: SessionId) -> None:
    """Open sessions."""
    for session in sessions:
        volume.do(OpenSession(session, "/mnt"))


def make(volume: Volume, name: bytes) -> MakeNode:
    """A new file."""
    return MakeNode(ROOT, name, volume.next_number, FILE, 0, 0)


def kept(volume: Volume, session: SessionId = ME) -> list[int]:
    """The requests whose outcomes are kept."""
    return [int.from_bytes(k[17:], "big") for k, _ in volume.store.range(*keys.table(b"Q")) if k[1:17] == session]


def test_retry_gets_the_first_outcome(volume: Volume) -> None:
    """A request sent again is answered as the first time and changes nothing, whatever happened since."""
    opened(volume, ME)
    first = volume.outcome(make(volume, b"f"), ME, 1)
    volume.do(Unlink(ROOT, b"f"))
    before = volume.rows()
    assert volume.outcome(make(volume, b"f"), ME, 1) == first
    assert volume.rows() == before


def test_refusals_are_remembered(volume: Volume) -> None:
    """A retry of what was refused is refused, even where it would succeed by now."""
    opened(volume, ME)
    assert volume.outcome(Unlink(ROOT, b"f"), ME, 1) == Refused(errno.ENOENT)
    volume.make(b"f")
    assert volume.outcome(Unlink(ROOT, b"f"), ME, 1) == Refused(errno.ENOENT)
    assert volume.find(b"f") is not None


def test_sessions_are_apart(volume: Volume) -> None:
    """The same number of another session is another request."""
    opened(volume, ME, OTHER)
    assert isinstance(volume.outcome(make(volume, b"f"), ME, 1), Done)
    assert volume.outcome(make(volume, b"f"), OTHER, 1) == Refused(errno.EEXIST)


def test_watermark(volume: Volume) -> None:
    """What the session says it has is forgotten in steps, but never this request; a late retry is ESTALE."""
    opened(volume, ME)
    last = FORGET_LEAST + 2
    for request in range(1, last + 1):
        volume.outcome(make(volume, b"%d" % request), ME, request, answered=FORGET_LEAST - 1)
    assert kept(volume) == list(range(1, last + 1))
    volume.outcome(make(volume, b"a"), ME, last + 1, answered=FORGET_LEAST)
    assert kept(volume) == [last - 1, last, last + 1]
    assert volume.outcome(make(volume, b"x"), ME, FORGET_LEAST) == Refused(errno.ESTALE)
    assert isinstance(volume.outcome(make(volume, b"x"), ME, last - 1), Done)
    assert volume.find(b"x") is None
    volume.outcome(make(volume, b"b"), ME, 3 * last, answered=9999)
    assert kept(volume) == [3 * last]


def test_watermark_never_falls(volume: Volume) -> None:
    """A request that says less than an earlier one brings nothing back."""
    opened(volume, ME)
    far = FORGET_LEAST + 5
    volume.outcome(make(volume, b"a"), ME, far, answered=far - 1)
    volume.outcome(make(volume, b"b"), ME, far + 1, answered=0)
    record = find_session(volume.state, ME)
    assert record is not None
    assert (record.first_kept, kept(volume)) == (far, [far, far + 1])


def test_watermark_rises_far(volume: Volume) -> None:
    """A watermark that leaps costs the rows that are there, not the numbers between."""
    opened(volume, ME)
    for request in (*range(1, 100), SESSION_OUTCOMES_MAX):
        volume.outcome(Unlink(ROOT, b"none"), ME, request)
    far = SESSION_OUTCOMES_MAX - 1
    assert isinstance(volume.outcome(make(volume, b"a"), ME, far, answered=far), Done)
    assert kept(volume) == [far, far + 1]


def test_requests_are_bounded(volume: Volume) -> None:
    """A session that runs further ahead than its bound is refused, and nothing of it is kept."""
    opened(volume, ME)
    for request in (SESSION_OUTCOMES_MAX + 1, 1 << 62):
        outcome = volume.outcome(make(volume, b"a"), ME, request, answered=request - 1)
        assert outcome == Refused(errno.EOVERFLOW)
    assert kept(volume) == []


def test_closed_session(volume: Volume) -> None:
    """A session that is closed, or never was, is refused with ESTALE; its outcomes are gone, others' are not."""
    opened(volume, ME, OTHER)
    volume.outcome(make(volume, b"f"), ME, 1)
    volume.outcome(make(volume, b"g"), OTHER, 1)
    volume.do(CloseSession(ME))
    assert (kept(volume), kept(volume, OTHER)) == ([], [1])
    assert volume.outcome(make(volume, b"f"), ME, 1) == Refused(errno.ESTALE)
    assert volume.outcome(make(volume, b"h"), ME, 2) == Refused(errno.ESTALE)
    assert kept(volume) == []
    volume.do(CloseSession(ME))


def test_opened_twice(volume: Volume) -> None:
    """An id can be given once while it lives."""
    opened(volume, ME)
    assert volume.refused(OpenSession(ME, "/other")) == errno.EEXIST
    record = find_session(volume.state, ME)
    assert record is not None
    assert (record.label, record.opened, record.first_kept) == ("/mnt", volume.log[1].time, 1)
    before = volume.rows()
    volume.do(OpenSession(ME, "/mnt"))
    assert volume.rows() == before


def test_session_hangs_on_a_node(volume: Volume) -> None:
    """It goes on at the node that opened it last, with all that it remembers; a daemon's is none of a mount."""
    volume.do(OpenSession(ME, "/mnt", NodeId(1)))
    first = volume.outcome(make(volume, b"f"), ME, 1)
    for request in range(2, FORGET_LEAST + 3):
        volume.outcome(Unlink(ROOT, b"none"), ME, request)
    volume.do(OpenSession(ME, "/mnt", NodeId(2)))
    assert volume.outcome(make(volume, b"f"), ME, 1) == first
    volume.outcome(Unlink(ROOT, b"none"), ME, FORGET_LEAST + 3, answered=FORGET_LEAST + 2)
    assert volume.refused(OpenSession(ME, "/mnt", NodeId(2), daemon=True)) == errno.EEXIST
    volume.do(OpenSession(OTHER, "daemon", NodeId(1), daemon=True))
    found = {session: (record.node, record.daemon) for session, record in volume.state.sessions()}
    assert found == {ME: (2, False), OTHER: (1, True)}


def test_numbers_are_lent_to_one_session(volume: Volume) -> None:
    """It makes what it likes under them, once each, in rising order; nobody else is given any of them."""
    opened(volume, ME, OTHER)
    first = volume.next_number
    lent = volume.outcome(TakeNumbers(first, 4), ME, 1)
    assert isinstance(lent, Done)
    assert (lent.value, volume.next_number) == (first, first + 4)

    def use(number: int, name: bytes, session: SessionId, request: int) -> Done | Refused:
        return volume.outcome(MakeNode(ROOT, name, InodeNumber(number), FILE, 0, 0), session, request)

    assert use(first, b"stranger", OTHER, 1) == Refused(errno.ESTALE)
    assert use(first + 1, b"a", ME, 2).inodes[0].number == first + 1  # type: ignore[union-attr]
    assert use(first + 1, b"again", ME, 3) == Refused(errno.ESTALE)
    assert use(first, b"back", ME, 4) == Refused(errno.ESTALE)
    assert use(first + 2, b"a", ME, 5) == Refused(errno.EEXIST)
    assert isinstance(use(first + 2, b"b", ME, 6), Done), "a refusal uses no number"
    assert volume.make(b"by the daemon").number == first + 4
    volume.outcome(TakeNumbers(volume.next_number, 4), ME, 7)
    assert use(first + 3, b"late", ME, 8) == Refused(errno.ESTALE), "what was left of the range before is void"
    volume.check()


def test_nobody_is_lent_numbers_without_a_session(volume: Volume) -> None:
    """They would be nobody's."""
    assert volume.refused(TakeNumbers(volume.next_number, 4)) == errno.ESTALE
