"""Where operations go while the lead changes, links fail and replies are lost; the log itself is a list here."""

import errno
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

import attrs
import msgspec
import pytest
import trio
import trio.testing

from dwd.consensus.leader_term import ANYBODYS
from dwd.metadata import routing
from dwd.metadata.routing import Router, SessionOperation
from dwd.model.errors import DwError, NotLeader, Overloaded, Unreachable
from dwd.model.ids import ROOT, NodeId, RequestNumber, SessionId, Term
from dwd.statemachine.schema.commands import Command, FileData, OpenSession, StoreData, Unlink
from dwd.statemachine.schema.outcomes import Done, Outcome, Refused

SESSION = SessionId(b"s" * 16)


@attrs.define
class Group:
    """Who leads."""

    node_id: NodeId
    leader: NodeId
    term: Term
    leads: bool = False
    applied_term: Term = ANYBODYS
    waits: list[float] = attrs.Factory(list)

    def waited(self, seconds: float, *, still: bool = False) -> None:
        """Note those that have ended."""
        if not still:
            self.waits.append(seconds)


@attrs.define
class Wire:
    """What was sent, and to whom; nothing is answered unless a test does."""

    sent: list[tuple[NodeId, list[SessionOperation]]] = attrs.Factory(list)
    answers: list[Callable[[DwError | None], None]] = attrs.Factory(list)

    def forward(
        self, leader: NodeId, asked: Sequence[SessionOperation], done: Callable[[DwError | None], None]
    ) -> None:
        """Note it."""
        self.sent.append((leader, list(asked)))
        self.answers.append(done)


class Plant:
    """A router, and what it did."""

    def __init__(self) -> None:
        self.group = Group(NodeId(1), NodeId(2), Term(1))
        self.wire = Wire()
        self.logged: list[SessionOperation] = []
        self.refusal: DwError | None = None
        self.outcomes: list[Outcome] = []
        self.kept: dict[tuple[SessionId, RequestNumber], Outcome] = {}
        self.router = Router(self.group, self.wire, self._propose, lambda *key: self.kept.get(key))

    def _propose(self, asked: Sequence[SessionOperation]) -> None:
        if self.refusal is not None:
            raise self.refusal
        self.logged += asked

    def lead(self, term: int) -> None:
        """This node leads, and has applied an entry of its own."""
        self.group.leader, self.group.leads = self.group.node_id, True
        self.group.term = self.group.applied_term = Term(term)

    def ask(self, number: int, decided: int = 0) -> SessionOperation:
        """Ask for something, and send it."""
        asked = msgspec.structs.replace(_asked(number), decided=Term(decided))
        self.router.submit(asked, self.outcomes.append)
        self.router.pump()
        return asked

    def apply(self, asked: SessionOperation, value: int = 0) -> None:
        """Our own apply has come to it."""
        self.router.applied(Command(1, asked.operation, asked.session, asked.request), Done(value=value))


def _asked(number: int) -> SessionOperation:
    return SessionOperation(Unlink(ROOT, b"%d" % number), SESSION, RequestNumber(number), RequestNumber(0))


@asynccontextmanager
async def _running(plant: Plant) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(plant.router.run)
        yield
        nursery.cancel_scope.cancel()


async def test_one_turn_is_one_message() -> None:
    """What was asked for before a pump() goes to the leader together and in order."""
    plant = Plant()
    asked = [_asked(number) for number in (1, 2, 3)]
    for one in asked:
        plant.router.submit(one, plant.outcomes.append)
    plant.router.pump()
    assert plant.wire.sent == [(2, asked)]


async def test_the_outcome_is_that_of_our_own_apply() -> None:
    """The leader's word that it is logged is no outcome; each who asked is told once."""
    plant = Plant()
    asked = plant.ask(1)
    plant.wire.answers[0](None)
    assert not plant.outcomes
    plant.apply(asked, 7)
    plant.apply(asked, 7)
    assert plant.outcomes == [Done(value=7)]
    assert not len(plant.router)


async def test_asked_twice_it_is_sent_once() -> None:
    """A mount that connects anew asks again: both connections hear of it, and the leader only of the first."""
    plant = Plant()
    asked = plant.ask(1)
    plant.ask(1)
    assert len(plant.wire.sent) == 1
    plant.apply(asked)
    assert len(plant.outcomes) == 2


async def test_a_leader_logs_it_itself() -> None:
    """Nothing goes over the wire."""
    plant = Plant()
    plant.group.leader, plant.group.leads = NodeId(1), True
    asked = plant.ask(1)
    assert plant.logged == [asked]
    assert not plant.wire.sent


async def test_a_new_leader_gets_all_that_has_no_outcome(autojump_clock: trio.testing.MockClock) -> None:
    """Also what the one before had logged: nobody knows whether it counts."""
    plant = Plant()
    asked = [plant.ask(number) for number in (1, 2)]
    plant.wire.answers[0](None)
    async with _running(plant):
        plant.apply(asked[0])
        plant.group.leader, plant.group.term = NodeId(3), Term(2)
        plant.router.look()
        await trio.sleep(0.1)
    assert plant.wire.sent[2:] == [(3, [asked[1]])]


async def test_without_a_leader_it_waits(autojump_clock: trio.testing.MockClock) -> None:
    """It is sent once there is one; a leader that has not applied what was before it logs nothing yet."""
    plant = Plant()
    plant.group.leader = NodeId(0)
    asked = plant.ask(1)
    async with _running(plant):
        plant.group.leader = NodeId(1)
        await trio.sleep(1)
        assert not plant.logged
        plant.group.leads = True
        await trio.sleep(1)
    assert plant.logged == [asked]
    assert not plant.wire.sent


@pytest.mark.parametrize("failure", [Unreachable("gone"), NotLeader("not I"), Overloaded("busy")])
async def test_a_message_that_failed_goes_again(failure: DwError, autojump_clock: trio.testing.MockClock) -> None:
    """Whatever kept it from being logged, or its answer from coming."""
    plant = Plant()
    asked = plant.ask(1)
    async with _running(plant):
        plant.wire.answers[0](failure)
        await trio.sleep(1)
    assert plant.wire.sent == [(2, [asked]), (2, [asked])]


async def test_what_our_own_log_refuses_goes_again(autojump_clock: trio.testing.MockClock) -> None:
    """A log that is full, or a lead that is lost in this very moment, loses nothing."""
    plant = Plant()
    plant.group.leader, plant.group.leads = NodeId(1), True
    plant.refusal = Overloaded("full")
    asked = plant.ask(1)
    async with _running(plant):
        await trio.sleep(1)
        plant.refusal = None
        await trio.sleep(1)
    assert plant.logged == [asked]


async def test_what_is_long_in_coming_goes_again(autojump_clock: trio.testing.MockClock) -> None:
    """A reply that says that it was logged is no promise that it counts."""
    plant = Plant()
    asked = plant.ask(1)
    plant.wire.answers[0](None)
    async with _running(plant):
        await trio.sleep(routing._AGAIN_S - 1)
        assert len(plant.wire.sent) == 1
        await trio.sleep(2)
    assert plant.wire.sent[1:] == [(2, [asked])]


async def test_too_many_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of mounts; what the daemon itself asks for is bounded by what it does."""
    monkeypatch.setattr(routing, "_OUTSTANDING_MAX", 2)
    plant = Plant()
    plant.ask(1)
    plant.ask(2)
    with pytest.raises(Overloaded):
        plant.ask(3)
    plant.router.submit(_asked(4), plant.outcomes.append, bounded=False)


async def test_too_many_bytes_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Few operations may be long: what waits is bounded in bytes, too, and outcomes make room again."""
    monkeypatch.setattr(routing, "_OUTSTANDING_BYTES_MAX", 3 << 20)
    plant = Plant()
    asked = [_long(number) for number in (1, 2, 3, 4)]
    for one in asked[:2]:
        plant.router.submit(one, plant.outcomes.append)
    with pytest.raises(Overloaded, match=r"2 operations .2099"):
        plant.router.submit(asked[2], plant.outcomes.append)
    plant.router.submit(asked[3], plant.outcomes.append, bounded=False)
    for one in (asked[0], asked[3]):
        plant.apply(one)
    plant.router.submit(asked[2], plant.outcomes.append)


async def test_who_can_wait_waits_at_half_of_a_bound(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    """Nothing is refused to one that waits until outcomes have made room."""
    monkeypatch.setattr(routing, "_OUTSTANDING_BYTES_MAX", 4 << 20)
    plant = Plant()
    asked = [_long(number) for number in (1, 2)]
    plant.router.submit(asked[0], plant.outcomes.append)
    await plant.router.eased()
    assert not plant.router.is_full
    plant.router.submit(asked[1], plant.outcomes.append)
    assert plant.router.is_full
    with trio.move_on_after(60) as scope:
        await plant.router.eased()
    assert scope.cancelled_caught
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(plant.router.eased)
        await trio.testing.wait_all_tasks_blocked()
        plant.apply(asked[1])


async def test_how_long_the_oldest_waits_is_known(autojump_clock: trio.testing.MockClock) -> None:
    """From when it was asked for, however often it was sent."""
    plant = Plant()
    assert not plant.router.oldest_s
    asked = [plant.ask(1)]
    async with _running(plant):
        await trio.sleep(7)
        asked.append(plant.ask(2))
        await trio.sleep(4)
        assert plant.router.oldest_s == 11
        plant.apply(asked[0])
        assert plant.router.oldest_s == 4
        plant.apply(asked[1])
    assert not plant.router.oldest_s


def _long(number: int) -> SessionOperation:
    data = StoreData(None, (FileData(ROOT, inline=((0, bytes(1 << 20)),)),))
    return SessionOperation(data, SESSION, RequestNumber(number), RequestNumber(0))


async def test_long_operations_go_in_several_messages() -> None:
    """No message is longer than its receiver takes."""
    plant = Plant()
    for number in range(1, 6):
        plant.router.submit(_long(number), plant.outcomes.append)
    plant.router.pump()
    assert [len(asked) for _, asked in plant.wire.sent] == [3, 2]


async def test_the_opening_of_a_session_is_known_by_it() -> None:
    """It belongs to no session yet, and still its outcome finds who asked."""
    plant = Plant()
    opening = SessionOperation(
        OpenSession(SESSION, "daemon", NodeId(1), daemon=True), SessionId(b""), RequestNumber(0), RequestNumber(0)
    )
    plant.router.submit(opening, plant.outcomes.append)
    plant.apply(opening)
    assert plant.outcomes == [Done()]


async def test_what_a_leader_decides_it_logs_itself() -> None:
    """In the term in which it decided it, as anything else."""
    plant = Plant()
    plant.lead(3)
    asked = plant.ask(1, decided=3)
    assert plant.logged == [asked]
    plant.apply(asked)
    assert plant.outcomes == [Done()]


async def test_a_decision_of_a_lead_that_is_over_goes_nowhere(autojump_clock: trio.testing.MockClock) -> None:
    """Not to the next leader, nor into our own log when we lead again; it is refused once nothing of it can come."""
    plant = Plant()
    plant.lead(3)
    plant.refusal = NotLeader("")  # it was lost a moment ago
    async with _running(plant):
        plant.ask(1, decided=3)
        plant.refusal = None
        plant.group.leader, plant.group.leads, plant.group.term = NodeId(2), False, Term(4)
        await trio.sleep(10)
        assert not plant.wire.sent
        assert not plant.outcomes  # somebody may have it in a log
        plant.lead(5)
        await trio.sleep(1)
    assert not plant.logged
    assert plant.outcomes == [Refused(errno.ESTALE)]
    assert not len(plant.router)


async def test_a_decision_that_counted_in_time_is_no_refusal(autojump_clock: trio.testing.MockClock) -> None:
    """A snapshot took the place of our state, which was not told of it: the session's memory knows."""
    plant = Plant()
    plant.lead(3)
    async with _running(plant):
        asked = plant.ask(1, decided=3)
        plant.kept[asked.key] = Done(value=9)
        plant.group.leader, plant.group.leads, plant.group.term = NodeId(2), False, Term(4)
        plant.group.applied_term = Term(4)
        await trio.sleep(1)
    assert plant.outcomes == [Done(value=9)]


async def test_what_a_mount_has_answered_itself_keeps_its_order(autojump_clock: trio.testing.MockClock) -> None:
    """None leaves while an earlier message may be lost, and what is sent again begins with the first that is open."""
    plant = Plant()
    first, second, third = (msgspec.structs.replace(_asked(number), stamp=9) for number in (1, 2, 3))
    async with _running(plant):
        for asked in (first, second):
            plant.router.submit(asked, plant.outcomes.append)
        plant.router.pump()
        plant.router.submit(third, plant.outcomes.append)
        other = plant.ask(4)
        plant.apply(other)
        plant.wire.answers[0](Unreachable("the link has failed"))
        await trio.sleep(1)
        plant.apply(first)
        plant.group.term = Term(2)
        await trio.sleep(1)
        plant.apply(second)
        await trio.sleep(0.001)
    assert [sent for _, sent in plant.wire.sent] == [[first, second], [other], [first, second], [second], [third]]


async def test_of_waits_that_end_together_the_longest_is_told(autojump_clock: trio.testing.MockClock) -> None:
    """Hundreds end in one turn, and each would push an older delay out of what is kept for `dwfs why-slow`."""
    plant = Plant()
    asked: list[SessionOperation] = []
    for number in range(1, 5):
        asked.append(plant.ask(number))
        await trio.sleep(1)
    for one in (asked[1], asked[2], asked[0]):
        plant.apply(one)
    await trio.sleep(1)
    plant.apply(asked[3])
    assert plant.group.waits == [3, 4, 2]
