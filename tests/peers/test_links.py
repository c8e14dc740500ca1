"""Links between daemons over real sockets and TLS: Raft messages, calls, failures and reconnection."""

from functools import partial
from pathlib import Path

import pytest
import trio
import trio.lowlevel

from dwd.model.errors import Fault, NotAMember, ProtocolMismatch, Unreachable
from dwd.model.ids import InodeNumber, LogIndex, NodeId, RequestNumber, SegmentId, SessionId, ShardIndex, Term
from dwd.model.trace import TRACE, ActiveSpan
from dwd.raft.types import Append, Entry, EntryKind, Heartbeat, Message
from dwd.servers.peer import calls
from dwd.statemachine.schema.commands import Unlink
from dwd.system.host.wall_clock import SystemClock
from dwd.system.net import peer_connections
from dwd.system.runtime.tracing import Tracing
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
    NotLeaderReply,
    PeerDone,
    PeerReply,
    ReleaseOrphans,
    SnapshotPiece,
    StateHash,
)
from tests.harness.time_limits import HANG_S, time_limit
from tests.harness.trace_collector import ReceivedSpan, read_spans
from tests.peers.fake_nodes import ONE, THREE, TWO, Cluster, failure_of, linking, serving


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """A cluster's certificates."""
    return Cluster(tmp_path)


def heartbeat(number: int, sender: NodeId = TWO, to: NodeId = ONE) -> Message:
    """Return a numbered heartbeat."""
    return Heartbeat(sender, to, Term(1), LogIndex(number))


async def test_messages_arrive_intact_and_in_order(cluster: Cluster) -> None:
    """Small and large messages are sent in many batches, and none is lost or reordered."""
    large = Append(
        TWO,
        ONE,
        Term(1),
        LogIndex(0),
        Term(0),
        tuple(Entry(Term(1), LogIndex(i), EntryKind.COMMAND, bytes([i]) * 200_000) for i in range(1, 5)),
        LogIndex(0),
    )
    async with serving(cluster, ONE) as served, linking(cluster.node(TWO), {ONE: served.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        sent: list[Message] = []
        for turn in range(20):
            batch = [heartbeat(turn * 3 + i) for i in range(3)] + ([large] if turn % 5 == 0 else [])
            sent += batch
            two.links.send(batch)
            await trio.lowlevel.checkpoint()
        await served.admin.until(lambda: len(served.admin.heard) == len(sent))
        assert served.admin.heard == sent
        assert two.unreachable == []


async def test_a_backlog_of_small_messages_is_received_in_a_few_turns(cluster):
    async with serving(cluster, ONE) as served, linking(cluster.node(TWO), {ONE: served.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        for number in range(200):
            two.links.send([heartbeat(number)])
        counts = set()
        while len(served.admin.heard) < 200:
            counts.add(len(served.admin.heard))
            await trio.lowlevel.checkpoint()
        assert len(counts) < 50


@pytest.mark.parametrize("is_still_leader", [True, False])
async def test_a_durable_forward_waits_for_the_disk(cluster: Cluster, *, is_still_leader: bool) -> None:
    """It does not block later requests on the connection."""
    async with serving(cluster, ONE) as served, linking(cluster.node(TWO), {ONE: served.address}) as two:
        operation = Forwarded(SessionId(b"s" * 16), RequestNumber(1), RequestNumber(0), Unlink(InodeNumber(1), b"a"))
        request, replies = partial(two.links.request, ONE, Forward((operation,)), 5), list[object]()
        two.links.call(ONE, Forward((operation,), durable=True), lambda reply, _: replies.append(reply), HANG_S)
        assert (await request(), replies) == ((Accepted(), b""), [])
        served.admin.unwritten.pop()(is_still_leader)
        await request()
        assert replies == [Accepted(durable=is_still_leader)]


async def test_accepting_a_forward_does_not_wake_the_follower_at_once(cluster, monkeypatch):
    monkeypatch.setattr("dwd.servers.peer.calls._ACCEPTED_DELAY_S", 3600)
    async with serving(cluster, ONE) as served, linking(cluster.node(TWO), {ONE: served.address}) as two:
        forward, replies = Forward((Forwarded(b"s" * 16, 1, 0, Unlink(1, b"a")),)), []
        two.links.call(ONE, forward, lambda reply, _: replies.append(reply), 60)
        await two.links.request(ONE, ReleaseOrphans(()), 60)
        assert (served.admin.forwarded, replies) == ([(TWO, forward)], [])


async def test_each_call_is_dispatched_to_its_handler(cluster: Cluster) -> None:
    """The handler gets the caller's ID, payloads arrive intact, and errors keep their type."""
    async with serving(cluster, ONE) as served, linking(cluster.node(TWO), {ONE: served.address}) as two:
        request = partial(two.links.request, ONE, timeout_s=HANG_S)
        admin = served.admin
        admin.content = bytes(range(256)) * 8192
        operation = Forwarded(SessionId(b"s" * 16), RequestNumber(1), RequestNumber(0), Unlink(InodeNumber(1), b"a"))
        assert await request(Forward((operation, operation))) == (Accepted(), b"")
        assert admin.forwarded == [(TWO, Forward((operation, operation)))]
        assert admin.turns == 1
        admin.leader = THREE
        assert await request(Forward((operation,))) == (NotLeaderReply(THREE), b"")
        assert await request(ReleaseOrphans((InodeNumber(9),))) == (PeerDone(), b"")
        assert admin.release_orphans == [(TWO, (InodeNumber(9),))]
        assert await request(FoundDamaged(((SegmentId(9), ShardIndex(1)),))) == (PeerDone(), b"")
        assert admin.damaged == [(9, 1)]
        assert await request(AskStateHash(LogIndex(7))) == (StateHash(b"hash of 7"), b"")
        assert await request(JudgedState(LogIndex(7), b"x")) == (PeerDone(), b"")
        assert await request(JudgedState(LogIndex(8), b"outcomes", (), b", rows")) == (PeerDone(), b"")
        assert admin.verdicts == [(7, b"x"), (8, b"outcomes, rows")]
        assert await request(AskStateHash(LogIndex(1234567890))) == (StateHash(b"hash of 12345678", rows=b"90"), b"")
        assert await request(AdminCall("node-ls", b"{}")) == (AdminAnswer(b"node-ls {}"), b"")
        reply, piece = await request(FetchSnapshot(b"newest", 4096))
        assert isinstance(reply, SnapshotPiece)
        assert piece == admin.content[4096 : 4096 + (1 << 20)]
        assert str(await failure_of(lambda: request(FetchSnapshot(b"older", 0)))) == "that snapshot is gone"
        assert type(await failure_of(lambda: request(FetchSnapshot(b"older", 0)))) is Fault


async def test_a_snapshot_chunk_corrupted_in_transit_is_rejected(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The caller gets an error, and a retry succeeds."""

    class WrongHash:
        def xxh3_64_intdigest(self, data: bytes) -> int:
            return 7

    async with serving(cluster, ONE) as served, linking(cluster.node(TWO), {ONE: served.address}) as two:
        served.admin.content = b"content"
        with monkeypatch.context() as patched:
            patched.setattr(calls, "xxhash", WrongHash())
            failure = await failure_of(lambda: two.links.request(ONE, FetchSnapshot(b"newest", 0), 5))
        assert isinstance(failure, Unreachable)
        assert "data from node 1 at" in str(failure)
        assert "corrupted in transit" in str(failure)
        assert (await two.links.request(ONE, FetchSnapshot(b"newest", 0), HANG_S))[1] == b"content"


async def test_a_slow_call_does_not_block_other_calls(cluster: Cluster) -> None:
    """Replies on one connection are sent in order of completion."""
    async with serving(cluster, ONE) as served, linking(cluster.node(TWO), {ONE: served.address}) as two:
        served.admin.hold = trio.Event()
        replies: list[object] = []

        def done(reply: PeerReply | Exception, payload: bytes) -> None:
            replies.append(reply)

        two.links.call(ONE, AdminCall("slow", b""), done, HANG_S)
        assert await two.links.request(ONE, AskStateHash(LogIndex(1)), HANG_S) == (StateHash(b"hash of 1"), b"")
        assert replies == []
        served.admin.hold.set()
        await two.until(lambda: bool(replies))
        assert replies == [AdminAnswer(b"slow ")]


async def test_a_call_without_a_reply_times_out(cluster: Cluster) -> None:
    """A timeout raises Unreachable, and a late reply is discarded."""
    async with serving(cluster, ONE) as served, linking(cluster.node(TWO), {ONE: served.address}) as two:
        served.admin.hold = trio.Event()
        started = trio.current_time()
        failure = await failure_of(lambda: two.links.request(ONE, AdminCall("never", b""), 0.3))
        assert isinstance(failure, Unreachable)
        assert "node 1 at 127.0.0.1:" in str(failure)
        assert 0.3 <= trio.current_time() - started < time_limit(0.8)
        served.admin.hold.set()
        assert await two.links.request(ONE, AskStateHash(LogIndex(1)), HANG_S) == (StateHash(b"hash of 1"), b"")


async def test_a_request_that_an_older_peer_does_not_support_is_not_sent(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer would disconnect. The call is refused locally, connected or not, and other calls still work."""
    monkeypatch.setattr(peer_messages, "PEER_PROTOCOL_MOST", 1)  # the listening side
    newer = FoundDamaged(((SegmentId(9), ShardIndex(1)),))
    async with serving(cluster, ONE) as served, linking(cluster.node(TWO), {ONE: served.address}) as two:
        for _ in range(2):
            failure = await failure_of(lambda: two.links.request(ONE, newer, 5))
            assert isinstance(failure, ProtocolMismatch)
            assert "node 1 uses protocol version 1, but this request needs version 2" in str(failure)
        assert await two.links.request(ONE, AskStateHash(LogIndex(7)), HANG_S) == (StateHash(b"hash of 7"), b"")
        assert not served.admin.damaged


async def test_a_link_reconnects_automatically(cluster: Cluster) -> None:
    """When a peer dies, calls fail immediately and messages are reported as lost. Both resume when it returns."""
    two = cluster.node(TWO)
    async with linking(two, {}) as linked:
        async with serving(cluster, ONE) as served:
            linked.links.set_addresses({ONE: served.address})
            await linked.until(lambda: ONE in linked.links.connected())
            served.admin.hold = trio.Event()
            replies: list[object] = []
            linked.links.call(ONE, AdminCall("never", b""), lambda reply, _: replies.append(reply), 60)
            await trio.sleep(0.05)
        await linked.until(lambda: bool(replies))
        assert isinstance(replies[0], Unreachable)
        await linked.until(lambda: ONE not in linked.links.connected())
        assert ONE in linked.unreachable
        lost = len(linked.unreachable)
        linked.links.send([heartbeat(1), heartbeat(2)])
        assert len(linked.unreachable) == lost + 1
        await linked.until(lambda: "refused" in str(linked.links.states()[ONE].problem))
        assert isinstance(
            await failure_of(lambda: linked.links.request(ONE, AskStateHash(LogIndex(1)), 60)), Unreachable
        )
        async with serving(cluster, ONE) as restarted:
            linked.links.set_addresses({ONE: restarted.address})
            await linked.until(lambda: ONE in linked.links.connected())
            linked.links.send([heartbeat(3)])
            await restarted.admin.until(lambda: restarted.admin.heard == [heartbeat(3)])
            assert linked.links.states()[ONE].problem is None


async def test_a_node_is_notified_of_each_connection_from_a_peer(cluster: Cluster) -> None:
    """The notification lets it redial a peer that was offline without waiting for the backoff."""
    async with serving(cluster, ONE) as served, linking(cluster.node(TWO), {ONE: served.address}):
        await served.admin.until(lambda: served.admin.appeared == [TWO, TWO])


async def test_a_peer_removed_from_the_addresses_is_disconnected(cluster: Cluster) -> None:
    """Its link is dropped, and calls to it fail."""
    async with serving(cluster, ONE) as served, linking(cluster.node(TWO), {ONE: served.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        two.links.set_addresses({})
        assert two.links.states() == {}
        assert isinstance(await failure_of(lambda: two.links.request(ONE, AskStateHash(LogIndex(1)), 5)), Unreachable)
        await two.until(lambda: not served.gateway.connected)


async def test_a_removed_node_is_refused_and_disconnected(cluster: Cluster) -> None:
    """Its certificate is still valid, but neither new nor existing connections are served."""
    async with serving(cluster, ONE) as served, linking(cluster.node(TWO), {ONE: served.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        served.admin.removed.add(TWO)
        served.gateway.hang_up(TWO)
        await two.until(lambda: "no longer a member" in str(two.links.states()[ONE].problem))
        assert not served.gateway.connected
        failure = await failure_of(lambda: two.links.request(ONE, AskStateHash(LogIndex(1)), 5))
        assert isinstance(failure, Unreachable)
        assert NotAMember.code == "not-a-member"


async def test_a_message_with_a_forged_sender_closes_the_connection(cluster: Cluster) -> None:
    """A node cannot impersonate another."""
    async with serving(cluster, ONE) as served, linking(cluster.node(TWO), {ONE: served.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        before = two.links.states()[ONE].since
        two.links.send([heartbeat(1, sender=THREE), heartbeat(2)])
        await two.until(lambda: two.links.states()[ONE].since != before)
        assert served.admin.heard == []


@pytest.mark.parametrize(("peer_version", "expected_spans"), [(3, ["AskStateHash"]), (2, [])])
async def test_a_traced_call_creates_a_span_only_on_a_peer_that_supports_tracing(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, peer_version: int, expected_spans: list[str]
) -> None:
    """The peer's span joins the caller's trace. An older peer gets a plain request and replies to it."""
    monkeypatch.setattr(peer_messages, "PEER_PROTOCOL_MOST", peer_version)  # the listening side
    async with serving(cluster, ONE) as server_node, linking(cluster.node(TWO), {ONE: server_node.address}) as two:
        # the link is now connected
        assert await two.links.request(ONE, AskStateHash(LogIndex(6)), HANG_S) == (
            StateHash(b"hash of 6"),
            b"",
        )
        collected = Tracing(SystemClock(), TracingPolicy(1.0, 1.0), "two")
        token = TRACE.set(ActiveSpan(b"t" * 16, b"s" * 8, collected))
        assert await two.links.request(ONE, AskStateHash(LogIndex(7)), HANG_S) == (StateHash(b"hash of 7"), b"")
        TRACE.reset(token)
        spans: list[ReceivedSpan] = []

        async def send(body: bytes) -> tuple[int, str]:
            await trio.lowlevel.checkpoint()
            spans.extend(read_spans(body))
            exporting.cancel()
            return 0, ""

        with trio.move_on_after(HANG_S if expected_spans else 1.5) as exporting:
            await server_node.admin.tracing.run(send)
        assert [(span.name, span.trace, span.parent) for span in spans] == [
            (name, b"t" * 16, b"s" * 8) for name in expected_spans
        ]


@pytest.mark.parametrize(("peers", "least", "most"), [(2, 50, 110), (40, 10, 30)])
async def test_many_offline_learners_are_dialed_less_often(cluster, monkeypatch, autojump_clock, peers, least, most):
    dialed = []

    async def refuse(peer, *_):
        dialed.append(peer.node)
        raise Unreachable("refused")

    monkeypatch.setattr(peer_connections, "dial", refuse)
    async with linking(cluster.node(ONE), dict.fromkeys(range(2, 2 + peers), "127.0.0.1:1")) as linked:
        linked.links.is_voter = lambda node: node == 3
        await trio.sleep(100)
    assert dialed.count(3) / 2 >= 50
    assert least <= dialed.count(TWO) / 2 <= most  # a link has two connections
