"""Links between daemons over real sockets and real TLS: Raft's messages, calls, what breaks and comes back."""

from functools import partial
from pathlib import Path

import pytest
import trio
import trio.lowlevel

from dwd.gateways.peer import calls
from dwd.host.wall_clock import SystemClock
from dwd.model.errors import Fault, NotAMember, ProtocolMismatch, Unreachable
from dwd.model.ids import InodeNumber, LogIndex, NodeId, RequestNumber, SegmentId, SessionId, ShardIndex, Term
from dwd.model.trace import TRACE, ActiveSpan
from dwd.raft.types import Append, Entry, EntryKind, Heartbeat, Message
from dwd.runtime.tracing import Tracing
from dwd.statemachine.schema.commands import Unlink
from dwd.wire import peer_messages
from dwd.wire.messages import TracingPolicy
from dwd.wire.peer_messages import (
    Accepted,
    AdminAnswer,
    AdminCall,
    AskStateHash,
    FetchSnapshot,
    Forward,
    Forwarded,
    FoundDamaged,
    JudgedState,
    LetGo,
    NotLeaderReply,
    PeerDone,
    PeerReply,
    SnapshotPiece,
    StateHash,
)
from tests.peers.plant import ONE, THREE, TWO, Cluster, failure_of, linking, serving
from tests.tracing.collector import Seen, read_spans


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """A cluster's certificates."""
    return Cluster(tmp_path)


def beat(number: int, sender: NodeId = TWO, to: NodeId = ONE) -> Message:
    """A message that can be told from others."""
    return Heartbeat(sender, to, Term(1), LogIndex(number))


async def test_messages_arrive_in_order_and_whole(cluster: Cluster) -> None:
    """Small and large ones, from many turns: a connection loses and reorders nothing."""
    large = Append(
        TWO,
        ONE,
        Term(1),
        LogIndex(0),
        Term(0),
        tuple(Entry(Term(1), LogIndex(i), EntryKind.COMMAND, bytes([i]) * 200_000) for i in range(1, 5)),
        LogIndex(0),
    )
    async with serving(cluster, ONE) as one, linking(cluster.node(TWO), {ONE: one.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        sent: list[Message] = []
        for turn in range(20):
            batch = [beat(turn * 3 + i) for i in range(3)] + ([large] if turn % 5 == 0 else [])
            sent += batch
            two.links.send(batch)
            await trio.lowlevel.checkpoint()
        await one.office.until(lambda: len(one.office.heard) == len(sent))
        assert one.office.heard == sent
        assert two.unreachable == []


@pytest.mark.parametrize("leads_still", [True, False])
async def test_a_durable_forward_waits_for_the_disk(cluster: Cluster, *, leads_still: bool) -> None:
    """And holds up nothing that comes behind it."""
    async with serving(cluster, ONE) as one, linking(cluster.node(TWO), {ONE: one.address}) as two:
        operation = Forwarded(SessionId(b"s" * 16), RequestNumber(1), RequestNumber(0), Unlink(InodeNumber(1), b"a"))
        ask, replies = partial(two.links.ask, ONE, Forward((operation,)), 5), list[object]()
        two.links.call(ONE, Forward((operation,), durable=True), lambda reply, _: replies.append(reply), 5)
        assert (await ask(), replies) == ((Accepted(), b""), [])
        one.office.unwritten.pop()(leads_still)
        await ask()
        assert replies == [Accepted(durable=leads_still)]


async def test_calls_are_answered_by_their_kind(cluster: Cluster) -> None:
    """Every call reaches what it is for, with who asked; payloads come whole; failures come as what they are."""
    async with serving(cluster, ONE) as one, linking(cluster.node(TWO), {ONE: one.address}) as two:
        ask = partial(two.links.ask, ONE, timeout_s=5)
        office = one.office
        office.content = bytes(range(256)) * 8192
        operation = Forwarded(SessionId(b"s" * 16), RequestNumber(1), RequestNumber(0), Unlink(InodeNumber(1), b"a"))
        assert await ask(Forward((operation, operation))) == (Accepted(), b"")
        assert office.forwarded == [(TWO, Forward((operation, operation)))]
        assert office.turns == 1
        office.leader = THREE
        assert await ask(Forward((operation,))) == (NotLeaderReply(THREE), b"")
        assert await ask(LetGo((InodeNumber(9),))) == (PeerDone(), b"")
        assert office.let_go == [(TWO, (InodeNumber(9),))]
        assert await ask(FoundDamaged(((SegmentId(9), ShardIndex(1)),))) == (PeerDone(), b"")
        assert office.damaged == [(9, 1)]
        assert await ask(AskStateHash(LogIndex(7))) == (StateHash(b"hash of 7"), b"")
        assert await ask(JudgedState(LogIndex(7), b"x")) == (PeerDone(), b"")
        assert await ask(JudgedState(LogIndex(8), b"outcomes", (), b", rows")) == (PeerDone(), b"")
        assert office.judged == [(7, b"x"), (8, b"outcomes, rows")]
        assert await ask(AskStateHash(LogIndex(1234567890))) == (StateHash(b"hash of 12345678", rows=b"90"), b"")
        assert await ask(AdminCall("node-ls", b"{}")) == (AdminAnswer(b"node-ls {}"), b"")
        reply, piece = await ask(FetchSnapshot(b"newest", 4096))
        assert isinstance(reply, SnapshotPiece)
        assert piece == office.content[4096 : 4096 + (1 << 20)]
        assert str(await failure_of(lambda: ask(FetchSnapshot(b"older", 0)))) == "that snapshot is gone"
        assert type(await failure_of(lambda: ask(FetchSnapshot(b"older", 0)))) is Fault


async def test_bytes_of_a_snapshot_that_changed_on_their_way_are_not_used(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever asks is told, and asks again."""

    class Liar:
        def xxh3_64_intdigest(self, data: bytes) -> int:
            return 7

    async with serving(cluster, ONE) as one, linking(cluster.node(TWO), {ONE: one.address}) as two:
        one.office.content = b"content"
        with monkeypatch.context() as lying:
            lying.setattr(calls, "xxhash", Liar())
            failure = await failure_of(lambda: two.links.ask(ONE, FetchSnapshot(b"newest", 0), 5))
        assert isinstance(failure, Unreachable)
        assert "data from node 1 at" in str(failure)
        assert "corrupted in transit" in str(failure)
        assert (await two.links.ask(ONE, FetchSnapshot(b"newest", 0), 5))[1] == b"content"


async def test_a_slow_call_does_not_hold_up_others(cluster: Cluster) -> None:
    """Calls of one connection are answered as they are done."""
    async with serving(cluster, ONE) as one, linking(cluster.node(TWO), {ONE: one.address}) as two:
        one.office.hold = trio.Event()
        answers: list[object] = []

        def done(answer: PeerReply | Exception, payload: bytes) -> None:
            answers.append(answer)

        two.links.call(ONE, AdminCall("slow", b""), done, 5)
        assert await two.links.ask(ONE, AskStateHash(LogIndex(1)), 5) == (StateHash(b"hash of 1"), b"")
        assert answers == []
        one.office.hold.set()
        await two.until(lambda: bool(answers))
        assert answers == [AdminAnswer(b"slow ")]


async def test_a_call_that_is_not_answered_ends_in_time(cluster: Cluster) -> None:
    """A time-out is Unreachable; an answer that comes later is nobody's."""
    async with serving(cluster, ONE) as one, linking(cluster.node(TWO), {ONE: one.address}) as two:
        one.office.hold = trio.Event()
        began = trio.current_time()
        failure = await failure_of(lambda: two.links.ask(ONE, AdminCall("never", b""), 0.3))
        assert isinstance(failure, Unreachable)
        assert "node 1 at 127.0.0.1:" in str(failure)
        assert 0.3 <= trio.current_time() - began < 0.8
        one.office.hold.set()
        assert await two.links.ask(ONE, AskStateHash(LogIndex(1)), 5) == (StateHash(b"hash of 1"), b"")


async def test_what_an_older_peer_does_not_know_is_not_said_to_it(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would hang up: the call is refused here, before there is a connection and after, and all else goes on."""
    monkeypatch.setattr(peer_messages, "PEER_PROTOCOL_MOST", 1)  # the side that listens
    newer = FoundDamaged(((SegmentId(9), ShardIndex(1)),))
    async with serving(cluster, ONE) as one, linking(cluster.node(TWO), {ONE: one.address}) as two:
        for _ in range(2):
            failure = await failure_of(lambda: two.links.ask(ONE, newer, 5))
            assert isinstance(failure, ProtocolMismatch)
            assert "node 1 uses protocol version 1, but this request needs version 2" in str(failure)
        assert await two.links.ask(ONE, AskStateHash(LogIndex(7)), 5) == (StateHash(b"hash of 7"), b"")
        assert not one.office.damaged


async def test_a_link_comes_back_by_itself(cluster: Cluster) -> None:
    """When a peer dies, its calls fail at once, its messages are said to be lost; when it is back, both go on."""
    two = cluster.node(TWO)
    async with linking(two, {}) as linked:
        async with serving(cluster, ONE) as one:
            linked.links.set_addresses({ONE: one.address})
            await linked.until(lambda: ONE in linked.links.connected())
            one.office.hold = trio.Event()
            answers: list[object] = []
            linked.links.call(ONE, AdminCall("never", b""), lambda answer, _: answers.append(answer), 60)
            await trio.sleep(0.05)
        await linked.until(lambda: bool(answers))
        assert isinstance(answers[0], Unreachable)
        await linked.until(lambda: ONE not in linked.links.connected())
        assert ONE in linked.unreachable
        lost = len(linked.unreachable)
        linked.links.send([beat(1), beat(2)])
        assert len(linked.unreachable) == lost + 1
        await linked.until(lambda: "refused" in str(linked.links.states()[ONE].problem))
        assert isinstance(await failure_of(lambda: linked.links.ask(ONE, AskStateHash(LogIndex(1)), 60)), Unreachable)
        async with serving(cluster, ONE) as again:
            linked.links.set_addresses({ONE: again.address})
            await linked.until(lambda: ONE in linked.links.connected())
            linked.links.send([beat(3)])
            await again.office.until(lambda: again.office.heard == [beat(3)])
            assert linked.links.states()[ONE].problem is None


async def test_a_peer_that_connects_is_dialled_at_once(cluster: Cluster) -> None:
    """Who was away wakes the link to it, however long that would have waited."""
    async with serving(cluster, ONE) as one, linking(cluster.node(TWO), {ONE: one.address}):
        await one.office.until(lambda: one.office.appeared == [TWO, TWO])


async def test_who_is_not_named_any_more_is_hung_up_on(cluster: Cluster) -> None:
    """Links follow the addresses; waiting calls fail."""
    async with serving(cluster, ONE) as one, linking(cluster.node(TWO), {ONE: one.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        two.links.set_addresses({})
        assert two.links.states() == {}
        assert isinstance(await failure_of(lambda: two.links.ask(ONE, AskStateHash(LogIndex(1)), 5)), Unreachable)
        await two.until(lambda: not one.gateway.connected)


async def test_a_removed_node_is_refused_and_cut_off(cluster: Cluster) -> None:
    """Its certificate is still valid: neither new connections nor those that it has are served."""
    async with serving(cluster, ONE) as one, linking(cluster.node(TWO), {ONE: one.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        one.office.removed.add(TWO)
        one.gateway.hang_up(TWO)
        await two.until(lambda: "no longer a member" in str(two.links.states()[ONE].problem))
        assert not one.gateway.connected
        failure = await failure_of(lambda: two.links.ask(ONE, AskStateHash(LogIndex(1)), 5))
        assert isinstance(failure, Unreachable)
        assert NotAMember.code == "not-a-member"


async def test_messages_of_another_sender_end_the_connection(cluster: Cluster) -> None:
    """A node cannot speak for another one."""
    async with serving(cluster, ONE) as one, linking(cluster.node(TWO), {ONE: one.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        before = two.links.states()[ONE].since
        two.links.send([beat(1, sender=THREE), beat(2)])
        await two.until(lambda: two.links.states()[ONE].since != before)
        assert one.office.heard == []


@pytest.mark.parametrize(("speaks", "served"), [(3, ["AskStateHash"]), (2, [])])
async def test_a_call_that_is_traced(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, speaks: int, served: list[str]
) -> None:
    """Who knows of traces tells what it did, in the same trace; an older one is asked as ever, and answers."""
    monkeypatch.setattr(peer_messages, "PEER_PROTOCOL_MOST", speaks)  # the side that listens
    async with serving(cluster, ONE) as one, linking(cluster.node(TWO), {ONE: one.address}) as two:
        assert await two.links.ask(ONE, AskStateHash(LogIndex(6)), 5) == (
            StateHash(b"hash of 6"),
            b"",
        )  # it is connected
        collected = Tracing(SystemClock(), TracingPolicy(1.0, 1.0), "two")
        token = TRACE.set(ActiveSpan(b"t" * 16, b"s" * 8, collected))
        assert await two.links.ask(ONE, AskStateHash(LogIndex(7)), 5) == (StateHash(b"hash of 7"), b"")
        TRACE.reset(token)
        told: list[Seen] = []

        async def send(body: bytes) -> tuple[int, str]:
            await trio.lowlevel.checkpoint()
            told.extend(read_spans(body))
            return 0, ""

        with trio.move_on_after(1.5):
            await one.office.tracing.run(send)
        assert [(span.name, span.trace, span.parent) for span in told] == [
            (name, b"t" * 16, b"s" * 8) for name in served
        ]
