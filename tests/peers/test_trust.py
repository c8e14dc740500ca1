"""Who is let in: certificates of this cluster, that say the same as the greeting, of members, now. Over real TLS."""

import time
from functools import partial
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from dwd.codec.join_token import JoinToken
from dwd.gateways.peer import server
from dwd.model.cluster_version import NEWEST
from dwd.model.errors import BadToken, DwError, NotAMember, NotTrusted, ProtocolMismatch, Unreachable, VolumeMismatch
from dwd.model.ids import LogIndex, NodeId, VolumeId
from dwd.net.blocking_connection import BlockingConnection
from dwd.net.join_client import ask_to_join
from dwd.net.peer_dialer import PeerEndpoint, dial
from dwd.security.pki.credentials import Credentials, joining_context
from dwd.wire import peer_messages
from dwd.wire.failures import revived
from dwd.wire.peer_messages import (
    AskStateHash,
    JoinAccepted,
    JoinRequest,
    PeerFailed,
    PeerHello,
    PeerWelcome,
    Purpose,
    StateHash,
    decode_peer_reply,
    encode_peer,
)
from tests.peers.plant import ONE, SECRET, THREE, TWO, VOLUME, Cluster, Served, failure_of, linking, serving

DAY_NS = 86_400 * 1_000_000_000


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """A cluster's certificates."""
    return Cluster(tmp_path)


def greeting(**fields: object) -> PeerHello:
    """What node 2 says first, or something else."""
    return replace(PeerHello(1, 1, VOLUME, TWO, Purpose.CALLS), **fields)


def told(served: Served, credentials: Credentials | None, hello: PeerHello) -> DwError | PeerWelcome:
    """In a thread: greet, and say what comes back."""
    context = joining_context(None) if credentials is None else credentials.client
    line = BlockingConnection(served.address, "it", context, lambda _: None)
    try:
        line.send(encode_peer(hello), (), 5)
        answer = decode_peer_reply(line.receive(4096, 0)[0])
    finally:
        line.close()
    if isinstance(answer, PeerFailed):
        return revived(answer)
    assert isinstance(answer, PeerWelcome)
    return answer


async def ask(served: Served, credentials: Credentials | None, hello: PeerHello) -> DwError | PeerWelcome:
    """The same, not in a thread of ours."""
    return await trio.to_thread.run_sync(partial(told, served, credentials, hello))


async def test_a_member_is_welcome(cluster: Cluster) -> None:
    """What all the others differ from."""
    async with serving(cluster, ONE) as one:
        assert await ask(one, cluster.node(TWO), greeting()) == PeerWelcome(1, ONE, NEWEST)
        assert await ask(one, cluster.node(TWO), greeting(least=0, most=99)) == PeerWelcome(9, ONE, NEWEST)


async def test_a_greeting_must_agree_with_the_certificate(cluster: Cluster) -> None:
    """Another node's number, another volume, no certificate, a removed node: each is told what is wrong."""
    two = cluster.node(TWO)
    async with serving(cluster, ONE) as one:

        async def refusal(credentials: Credentials | None, hello: PeerHello) -> DwError:
            found = await ask(one, credentials, hello)
            assert isinstance(found, DwError)
            return found

        other = await refusal(two, greeting(node=THREE))
        assert isinstance(other, NotTrusted)
        assert "claims to be node 3, but its certificate is for node 2" in str(other)
        assert isinstance(await refusal(two, greeting(volume=VolumeId(b"w" * 16))), VolumeMismatch)
        assert "presented no certificate" in str(await refusal(None, greeting()))
        one.office.removed.add(TWO)
        assert isinstance(await refusal(two, greeting()), NotAMember)
        for purpose in (Purpose.RAFT, Purpose.BRICKS):
            assert isinstance(await refusal(two, greeting(purpose=purpose)), NotAMember)


async def test_a_node_without_a_record_is_only_heard(cluster: Cluster) -> None:
    """It may be a leader that this node is too far behind to know; it calls nobody, and reaches no brick."""
    two = cluster.node(TWO)
    async with serving(cluster, ONE) as one:
        one.office.unknown.add(TWO)
        assert await ask(one, two, greeting(purpose=Purpose.RAFT)) == PeerWelcome(1, ONE, NEWEST)
        for purpose in (Purpose.CALLS, Purpose.BRICKS):
            refused = await ask(one, two, greeting(purpose=purpose))
            assert isinstance(refused, NotTrusted)
            assert "node 2 is not known here" in str(refused)
        one.office.unknown.clear()
        assert await ask(one, two, greeting()) == PeerWelcome(1, ONE, NEWEST)


async def test_nobody_is_told_the_volume(cluster: Cluster) -> None:
    """Who wants another one learns that it is not here, and not which is."""
    async with serving(cluster, ONE) as one:
        for purpose in Purpose:
            refused = await ask(one, None, greeting(node=NodeId(0), volume=VolumeId(b"w" * 16), purpose=purpose))
            assert isinstance(refused, VolumeMismatch)
            assert VOLUME.hex() not in str(refused)


async def test_a_version_out_of_range_is_refused_with_both_ranges(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither side guesses; the message says which is the older."""
    async with serving(cluster, ONE) as one:
        two = cluster.node(TWO)
        newer = await ask(one, two, greeting(least=10, most=11))
        assert isinstance(newer, ProtocolMismatch)
        assert "versions 10 to 11, but the node that answers supports 1 to 9: upgrade the node that answers" in str(
            newer
        )
        assert isinstance(await ask(one, two, greeting(least=0, most=0)), ProtocolMismatch)
        monkeypatch.setattr(peer_messages, "PEER_PROTOCOL_MOST", 6)
        assert await ask(one, two, greeting(least=1, most=3)) == PeerWelcome(3, ONE, NEWEST)


async def test_certificates_of_another_cluster_are_refused_by_both(cluster: Cluster, tmp_path: Path) -> None:
    """Even one for the same volume and node number: its authority is another."""
    stranger = Cluster(tmp_path / "other").node(TWO)
    async with serving(cluster, ONE) as one:
        failure = await failure_of(lambda: dial(PeerEndpoint(ONE, one.address), stranger, Purpose.CALLS))
        assert isinstance(failure, NotTrusted)
        assert "its certificate does not belong to this cluster" in str(failure)
    async with serving(cluster, ONE, stranger) as wrong:
        failure = await failure_of(lambda: dial(PeerEndpoint(ONE, wrong.address), cluster.node(TWO), Purpose.CALLS))
        assert isinstance(failure, NotTrusted)
        assert not wrong.gateway.connected


async def test_a_server_refuses_a_client_of_another_cluster(cluster: Cluster, tmp_path: Path) -> None:
    """Also when that client would trust anybody: nothing of the connection is served."""
    stranger = Cluster(tmp_path / "other").node(TWO)
    context = stranger.client
    context.verify_mode = joining_context(None).verify_mode

    def intrude(address: str) -> None:
        line = BlockingConnection(address, "it", context, lambda _: None)
        try:
            line.send(encode_peer(greeting()), (), 5)
            line.receive(4096, 0)
        finally:
            line.close()

    async with serving(cluster, ONE) as one:
        failure = await failure_of(lambda: trio.to_thread.run_sync(intrude, one.address))
        assert isinstance(failure, (NotTrusted, Unreachable))  # it may hang up before its alert is read
        assert one.office.appeared == []


async def test_an_address_that_changed_hands_is_noticed(cluster: Cluster) -> None:
    """Who dials node 3 does not talk to node 1, though both are of the cluster."""
    async with serving(cluster, ONE) as one:
        failure = await failure_of(lambda: dial(PeerEndpoint(THREE, one.address), cluster.node(TWO), Purpose.CALLS))
        assert isinstance(failure, NotTrusted)
        assert "node 1 responded at that address instead of node 3" in str(failure)


async def test_clocks_may_differ_but_certificates_end(cluster: Cluster, tmp_path: Path) -> None:
    """One issued by a clock some hours ahead is good; one that ended is not; one for another volume is not."""
    now = time.time_ns()
    async with serving(cluster, ONE) as one:

        async def attempt(name: str, at: int, volume: VolumeId = VOLUME) -> DwError | None:
            shown = cluster.forged(TWO, volume, at, tmp_path / name)
            try:
                (await dial(PeerEndpoint(ONE, one.address), shown, Purpose.CALLS)).close()
            except DwError as failure:
                return failure
            return None

        assert await attempt("ahead", now + DAY_NS // 4) is None
        assert await attempt("ended", now - 91 * DAY_NS) is not None
        assert await attempt("future", now + 3 * DAY_NS) is not None
        assert await attempt("volume", now, VolumeId(b"w" * 16)) is not None
        shown = cluster.forged(TWO, VolumeId(b"w" * 16), now, tmp_path / "liar")
        assert isinstance(await ask(one, shown, greeting()), NotTrusted)


async def test_a_renewed_certificate_is_used_from_then_on(cluster: Cluster) -> None:
    """The key stays; a certificate for another key, or another node, is not taken."""
    credentials = cluster.node(TWO)
    folder = cluster.folders[TWO]
    before = credentials.ends_ns

    class Later:
        def now_ns(self) -> int:
            return time.time_ns() + 61 * DAY_NS

    assert folder.renewal_request(type("Now", (), {"now_ns": lambda _: time.time_ns()})()) is None
    request = folder.renewal_request(Later())
    assert request is not None
    with pytest.raises(DwError, match="a different node"):
        folder.renew(cluster.issuer.issue(THREE, request))
    other = cluster.folders[ONE].renewal_request(Later())
    assert other is not None
    with pytest.raises(DwError, match="does not match this node's key"):
        folder.renew(cluster.issuer.issue(TWO, other))
    folder.renew(cluster.issuer.issue(TWO, request))
    credentials.reload()
    assert credentials.ends_ns >= before
    async with serving(cluster, ONE) as one, linking(credentials, {ONE: one.address}) as two:
        assert await two.links.ask(ONE, AskStateHash(LogIndex(1)), 5) == (StateHash(b"hash of 1"), b"")


# -- Joining -----------------------------------------------------------------------------------------------------------


def token_for(cluster: Cluster, *addresses: str) -> JoinToken:
    """A token of this cluster."""
    return JoinToken(cluster.volume, cluster.issuer.fingerprint, SECRET, addresses)


def request_of(csr: bytes, secret: bytes = SECRET) -> JoinRequest:
    """What a new node asks."""
    return JoinRequest(secret, csr, "three", "127.0.0.1:7", "r", "z", "k", witness=False)


async def join(token: JoinToken, request: JoinRequest) -> JoinAccepted:
    """The blocking client, in a thread."""
    return await trio.to_thread.run_sync(ask_to_join, token, request)


async def test_a_node_joins_with_a_token_and_is_known_from_then_on(cluster: Cluster) -> None:
    """It gets a certificate for its key, and may greet as the node that it was made; the secret is told once only."""
    folder = type(cluster.folders[ONE])(cluster.folder / "three")
    csr = folder.joining_request()
    async with serving(cluster, ONE) as one:
        dead = "127.0.0.1:1"
        accepted = await join(token_for(cluster, dead, one.address), request_of(csr))
        assert accepted.node == THREE
        assert one.office.joined == [request_of(csr)]
        folder.adopt(accepted, cluster.folders[ONE].settings())
        credentials = folder.credentials()
        assert (credentials.node, credentials.volume) == (THREE, VOLUME)
        (await dial(PeerEndpoint(ONE, one.address), credentials, Purpose.RAFT)).close()


async def test_a_joiner_gives_its_secret_to_nobody_but_the_tokens_cluster(cluster: Cluster, tmp_path: Path) -> None:
    """An impostor with another authority is found out before anything is asked of it."""
    stranger = Cluster(tmp_path / "other")
    csr = cluster.folders[ONE].joining_request()
    async with serving(stranger, ONE) as impostor:
        failure = await failure_of(lambda: join(token_for(cluster, impostor.address), request_of(csr)))
        assert isinstance(failure, NotTrusted)
        assert "it belongs to another cluster, or the CA was rotated" in str(failure)
        assert impostor.office.joined == []


async def test_an_impostor_that_shows_the_right_authority_fails_too(cluster: Cluster, tmp_path: Path) -> None:
    """Anybody may show the authority's certificate; nobody else can answer with a certificate of it."""
    stranger = Cluster(tmp_path / "other")
    csr = cluster.folders[ONE].joining_request()
    async with serving(cluster, ONE, stranger.node(TWO)) as impostor:  # the right words behind a wrong key
        failure = await failure_of(lambda: join(token_for(cluster, impostor.address), request_of(csr)))
        assert isinstance(failure, NotTrusted)
        assert impostor.office.joined == []


async def test_the_clusters_refusal_reaches_the_joiner(cluster: Cluster) -> None:
    """A wrong secret is BadToken, not a failed connection; no address at all says each reason."""
    csr = cluster.folders[ONE].joining_request()
    async with serving(cluster, ONE) as one:
        wrong = await failure_of(lambda: join(token_for(cluster, one.address), request_of(csr, b"x" * 32)))
        assert isinstance(wrong, BadToken)
        dead = await failure_of(lambda: join(token_for(cluster, "127.0.0.1:1", "127.0.0.1:2"), request_of(csr)))
        assert isinstance(dead, Unreachable)
        assert "127.0.0.1:1: Connection refused" in str(dead)
        assert "127.0.0.1:2: Connection refused" in str(dead)


async def test_who_says_that_it_joins_and_does_not_keeps_nobody_out(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It needs no token for that: the longest silent makes room for the next."""
    monkeypatch.setattr(server, "_JOINING_MAX", 2)
    csr = cluster.folders[ONE].joining_request()
    async with serving(cluster, ONE) as one:

        def idle() -> BlockingConnection:
            line = BlockingConnection(one.address, "it", joining_context(None), lambda _: None)
            line.send(encode_peer(greeting(node=NodeId(0), purpose=Purpose.JOIN)), (), 5)
            assert isinstance(decode_peer_reply(line.receive(4096, 0)[0]), PeerWelcome)
            return line

        crowd = [await trio.to_thread.run_sync(idle) for _ in range(4)]
        wrong = await failure_of(lambda: join(token_for(cluster, one.address), request_of(csr, b"x" * 32)))
        assert isinstance(wrong, BadToken)  # it was heard
        for line in crowd:
            line.close()


async def test_without_a_certificate_one_may_only_join(cluster: Cluster) -> None:
    """Calls on such a connection are refused; so is a member that says it joins."""
    async with serving(cluster, ONE) as one:

        def call() -> DwError:
            line = BlockingConnection(one.address, "it", joining_context(None), lambda _: None)
            line.send(encode_peer(greeting(node=NodeId(0), purpose=Purpose.JOIN)), (), 5)
            assert isinstance(decode_peer_reply(line.receive(4096, 0)[0]), PeerWelcome)
            line.send(encode_peer(AskStateHash(LogIndex(1))), (), 5)
            answer = decode_peer_reply(line.receive(4096, 0)[0])
            line.close()
            assert isinstance(answer, PeerFailed)
            return revived(answer)

        assert isinstance(await trio.to_thread.run_sync(call), NotTrusted)
        again = await ask(one, cluster.node(TWO), greeting(purpose=Purpose.JOIN))
        assert "has already joined" in str(again)
