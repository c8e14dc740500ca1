"""Peer authentication over real TLS: a current member's valid certificate that matches its hello."""

import time
from functools import partial
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from dwd.codec.join_token import JoinToken
from dwd.model.cluster_version import NEWEST
from dwd.model.errors import BadToken, DwError, NotAMember, NotTrusted, ProtocolMismatch, Unreachable, VolumeMismatch
from dwd.model.ids import LogIndex, NodeId, VolumeId
from dwd.servers.peer import server
from dwd.system.net.blocking_connection import BlockingConnection
from dwd.system.net.join_client import request_join
from dwd.system.net.peer_dialer import PeerEndpoint, dial
from dwd.system.pki.credentials import Credentials, joining_context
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
from tests.harness.time_limits import HANG_S
from tests.peers.fake_nodes import ONE, SECRET, THREE, TWO, VOLUME, Cluster, Served, failure_of, linking, serving

DAY_NS = 86_400 * 1_000_000_000


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """A cluster's certificates."""
    return Cluster(tmp_path)


def make_hello(**fields: object) -> PeerHello:
    """Return node 2's hello, with these fields replaced."""
    return replace(PeerHello(1, 1, VOLUME, TWO, Purpose.CALLS), **fields)


def send_hello_blocking(served: Served, credentials: Credentials | None, hello: PeerHello) -> DwError | PeerWelcome:
    """Send a hello and return the welcome or the error."""
    context = joining_context(None) if credentials is None else credentials.client
    connection = BlockingConnection(served.address, "it", context, lambda _: None)
    try:
        connection.send(encode_peer(hello), (), 5)
        reply = decode_peer_reply(connection.receive(4096, 0)[0])
    finally:
        connection.close()
    if isinstance(reply, PeerFailed):
        return revived(reply)
    assert isinstance(reply, PeerWelcome)
    return reply


async def send_hello(served: Served, credentials: Credentials | None, hello: PeerHello) -> DwError | PeerWelcome:
    """Run `send_hello_blocking` in a worker thread."""
    return await trio.to_thread.run_sync(partial(send_hello_blocking, served, credentials, hello))


async def test_a_member_is_accepted(cluster: Cluster) -> None:
    """This is the baseline that the other tests vary."""
    async with serving(cluster, ONE) as served:
        assert await send_hello(served, cluster.node(TWO), make_hello()) == PeerWelcome(1, ONE, NEWEST)
        assert await send_hello(served, cluster.node(TWO), make_hello(least=0, most=99)) == PeerWelcome(9, ONE, NEWEST)


async def test_a_hello_must_match_the_certificate(cluster: Cluster) -> None:
    """Another node's ID, another volume, a missing certificate and a removed node each get their own error."""
    two = cluster.node(TWO)
    async with serving(cluster, ONE) as served:

        async def refusal(credentials: Credentials | None, hello: PeerHello) -> DwError:
            found = await send_hello(served, credentials, hello)
            assert isinstance(found, DwError)
            return found

        other = await refusal(two, make_hello(node=THREE))
        assert isinstance(other, NotTrusted)
        assert "claims to be node 3, but its certificate is for node 2" in str(other)
        assert isinstance(await refusal(two, make_hello(volume=VolumeId(b"w" * 16))), VolumeMismatch)
        assert "presented no certificate" in str(await refusal(None, make_hello()))
        served.admin.removed.add(TWO)
        assert isinstance(await refusal(two, make_hello()), NotAMember)
        for purpose in (Purpose.RAFT, Purpose.BRICKS):
            assert isinstance(await refusal(two, make_hello(purpose=purpose)), NotAMember)


async def test_an_unknown_node_may_only_send_raft_messages(cluster: Cluster) -> None:
    """It may be a leader that this lagging node does not know yet. Its calls and brick requests are refused."""
    two = cluster.node(TWO)
    async with serving(cluster, ONE) as served:
        served.admin.unknown.add(TWO)
        assert await send_hello(served, two, make_hello(purpose=Purpose.RAFT)) == PeerWelcome(1, ONE, NEWEST)
        for purpose in (Purpose.CALLS, Purpose.BRICKS):
            refused = await send_hello(served, two, make_hello(purpose=purpose))
            assert isinstance(refused, NotTrusted)
            assert "node 2 is not known here" in str(refused)
        served.admin.unknown.clear()
        assert await send_hello(served, two, make_hello()) == PeerWelcome(1, ONE, NEWEST)


async def test_a_volume_mismatch_does_not_reveal_the_volume_id(cluster: Cluster) -> None:
    async with serving(cluster, ONE) as served:
        for purpose in Purpose:
            refused = await send_hello(
                served, None, make_hello(node=NodeId(0), volume=VolumeId(b"w" * 16), purpose=purpose)
            )
            assert isinstance(refused, VolumeMismatch)
            assert VOLUME.hex() not in str(refused)


async def test_a_version_out_of_range_is_refused_with_both_ranges(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The message says which side must be upgraded."""
    async with serving(cluster, ONE) as served:
        two = cluster.node(TWO)
        newer = await send_hello(served, two, make_hello(least=10, most=11))
        assert isinstance(newer, ProtocolMismatch)
        assert "versions 10 to 11, but the node that answers supports 1 to 9: upgrade the node that answers" in str(
            newer
        )
        assert isinstance(await send_hello(served, two, make_hello(least=0, most=0)), ProtocolMismatch)
        monkeypatch.setattr(peer_messages, "PEER_PROTOCOL_MOST", 6)
        assert await send_hello(served, two, make_hello(least=1, most=3)) == PeerWelcome(3, ONE, NEWEST)


async def test_certificates_of_another_cluster_are_refused_in_both_directions(cluster: Cluster, tmp_path: Path) -> None:
    """The volume and node ID are the same. Only the CA differs."""
    foreign = Cluster(tmp_path / "other").node(TWO)
    async with serving(cluster, ONE) as served:
        failure = await failure_of(lambda: dial(PeerEndpoint(ONE, served.address), foreign, Purpose.CALLS))
        assert isinstance(failure, NotTrusted)
        assert "its certificate does not belong to this cluster" in str(failure)
    async with serving(cluster, ONE, foreign) as wrong:
        failure = await failure_of(lambda: dial(PeerEndpoint(ONE, wrong.address), cluster.node(TWO), Purpose.CALLS))
        assert isinstance(failure, NotTrusted)
        assert not wrong.gateway.connected


async def test_a_server_refuses_a_client_of_another_cluster(cluster: Cluster, tmp_path: Path) -> None:
    """This holds even if the client does not verify the server, and no request is served."""
    foreign = Cluster(tmp_path / "other").node(TWO)
    context = foreign.client
    context.verify_mode = joining_context(None).verify_mode

    def intrude(address: str) -> None:
        connection = BlockingConnection(address, "it", context, lambda _: None)
        try:
            connection.send(encode_peer(make_hello()), (), 5)
            connection.receive(4096, 0)
        finally:
            connection.close()

    async with serving(cluster, ONE) as served:
        failure = await failure_of(lambda: trio.to_thread.run_sync(intrude, served.address))
        assert isinstance(failure, (NotTrusted, Unreachable))  # the connection may close before the TLS alert is read
        assert served.admin.appeared == []


async def test_dialing_fails_if_another_node_responds_at_the_address(cluster: Cluster) -> None:
    """A caller that wants node 3 rejects node 1, although both are members."""
    async with serving(cluster, ONE) as served:
        failure = await failure_of(lambda: dial(PeerEndpoint(THREE, served.address), cluster.node(TWO), Purpose.CALLS))
        assert isinstance(failure, NotTrusted)
        assert "node 1 responded at that address instead of node 3" in str(failure)


async def test_clock_skew_is_tolerated_but_expired_certificates_are_refused(cluster: Cluster, tmp_path: Path) -> None:
    """A certificate issued hours ahead is accepted. One issued days ahead or for another volume is not."""
    now = time.time_ns()
    async with serving(cluster, ONE) as served:

        async def attempt(name: str, at: int, volume: VolumeId = VOLUME) -> DwError | None:
            presented = cluster.forged(TWO, volume, at, tmp_path / name)
            try:
                (await dial(PeerEndpoint(ONE, served.address), presented, Purpose.CALLS)).close()
            except DwError as failure:
                return failure
            return None

        assert await attempt("ahead", now + DAY_NS // 4) is None
        assert await attempt("ended", now - 91 * DAY_NS) is not None
        assert await attempt("future", now + 3 * DAY_NS) is not None
        assert await attempt("volume", now, VolumeId(b"w" * 16)) is not None
        presented = cluster.forged(TWO, VolumeId(b"w" * 16), now, tmp_path / "liar")
        assert isinstance(await send_hello(served, presented, make_hello()), NotTrusted)


async def test_a_renewed_certificate_is_validated_and_then_used(cluster: Cluster) -> None:
    """The key does not change. A certificate for another key or another node is rejected."""
    credentials = cluster.node(TWO)
    cluster_dir = cluster.directories[TWO]
    before = credentials.ends_ns

    assert not credentials.is_renewal_due(time.time_ns())
    assert credentials.is_renewal_due(time.time_ns() + 61 * DAY_NS)
    request = cluster_dir.new_request()
    with pytest.raises(DwError, match="a different node"):
        cluster_dir.renew(cluster.issuer.issue(THREE, request))
    other = cluster.directories[ONE].new_request()
    with pytest.raises(DwError, match="does not match this node's key"):
        cluster_dir.renew(cluster.issuer.issue(TWO, other))
    cluster_dir.renew(cluster.issuer.issue(TWO, request))
    credentials.reload()
    assert credentials.ends_ns >= before
    async with serving(cluster, ONE) as served, linking(credentials, {ONE: served.address}) as two:
        assert await two.links.request(ONE, AskStateHash(LogIndex(1)), HANG_S) == (StateHash(b"hash of 1"), b"")


# -- Joining -----------------------------------------------------------------------------------------------------------


def token_for(cluster: Cluster, *addresses: str) -> JoinToken:
    """Return a join token for this cluster."""
    return JoinToken(cluster.volume, cluster.issuer.fingerprint, SECRET, addresses)


def request_of(csr: bytes, secret: bytes = SECRET) -> JoinRequest:
    """Return a new node's join request."""
    return JoinRequest(secret, csr, "three", "127.0.0.1:7", "r", "z", "k", witness=False)


async def join(token: JoinToken, request: JoinRequest) -> JoinAccepted:
    """Run the blocking join client in a worker thread."""
    return await trio.to_thread.run_sync(request_join, token, request)


async def test_a_node_joins_with_a_token_and_can_then_connect(cluster: Cluster) -> None:
    """It gets a certificate for its key and its new node ID, and sends the secret only once."""
    cluster_dir = type(cluster.directories[ONE])(cluster.directory / "three")
    csr = cluster_dir.joining_request()
    async with serving(cluster, ONE) as served:
        dead = "127.0.0.1:1"
        accepted = await join(token_for(cluster, dead, served.address), request_of(csr))
        assert accepted.node == THREE
        assert served.admin.joined == [request_of(csr)]
        cluster_dir.adopt(accepted, cluster.directories[ONE].settings())
        credentials = cluster_dir.credentials(run=b"", histories=None)
        assert (credentials.node, credentials.volume) == (THREE, VOLUME)
        (await dial(PeerEndpoint(ONE, served.address), credentials, Purpose.RAFT)).close()


async def test_a_joining_node_sends_its_secret_only_to_the_cluster_in_the_token(
    cluster: Cluster, tmp_path: Path
) -> None:
    """An impostor with another CA is detected before the request is sent."""
    foreign = Cluster(tmp_path / "other")
    csr = cluster.directories[ONE].joining_request()
    async with serving(foreign, ONE) as impostor:
        failure = await failure_of(lambda: join(token_for(cluster, impostor.address), request_of(csr)))
        assert isinstance(failure, NotTrusted)
        assert "it belongs to another cluster, or the CA was rotated" in str(failure)
        assert impostor.admin.joined == []


async def test_an_impostor_that_presents_the_real_ca_certificate_is_rejected(cluster: Cluster, tmp_path: Path) -> None:
    """The CA certificate is public, but only a member has a certificate that it has signed."""
    foreign = Cluster(tmp_path / "other")
    csr = cluster.directories[ONE].joining_request()
    async with serving(cluster, ONE, foreign.node(TWO)) as impostor:  # the real CA certificate, but a foreign node key
        failure = await failure_of(lambda: join(token_for(cluster, impostor.address), request_of(csr)))
        assert isinstance(failure, NotTrusted)
        assert impostor.admin.joined == []


async def test_a_failed_join_reports_its_cause(cluster: Cluster) -> None:
    """A wrong secret raises BadToken, not a connection error. If no address responds, each failure is listed."""
    csr = cluster.directories[ONE].joining_request()
    async with serving(cluster, ONE) as served:
        wrong = await failure_of(lambda: join(token_for(cluster, served.address), request_of(csr, b"x" * 32)))
        assert isinstance(wrong, BadToken)
        dead = await failure_of(lambda: join(token_for(cluster, "127.0.0.1:1", "127.0.0.1:2"), request_of(csr)))
        assert isinstance(dead, Unreachable)
        assert "127.0.0.1:1: Connection refused" in str(dead)
        assert "127.0.0.1:2: Connection refused" in str(dead)


async def test_idle_join_connections_do_not_lock_out_a_joining_node(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Opening one needs no token, so the connection that has been idle longest is evicted for a new one."""
    monkeypatch.setattr(server, "_JOINING_MAX", 2)
    csr = cluster.directories[ONE].joining_request()
    async with serving(cluster, ONE) as served:

        def idle() -> BlockingConnection:
            connection = BlockingConnection(served.address, "it", joining_context(None), lambda _: None)
            connection.send(encode_peer(make_hello(node=NodeId(0), purpose=Purpose.JOIN)), (), 5)
            assert isinstance(decode_peer_reply(connection.receive(4096, 0)[0]), PeerWelcome)
            return connection

        idle_connections = [await trio.to_thread.run_sync(idle) for _ in range(4)]
        wrong = await failure_of(lambda: join(token_for(cluster, served.address), request_of(csr, b"x" * 32)))
        assert isinstance(wrong, BadToken)  # the request was processed
        for connection in idle_connections:
            connection.close()


async def test_a_client_without_a_certificate_may_only_join(cluster: Cluster) -> None:
    """Calls on its connection are refused, and so is a join by an existing member."""
    async with serving(cluster, ONE) as served:

        def call() -> DwError:
            connection = BlockingConnection(served.address, "it", joining_context(None), lambda _: None)
            connection.send(encode_peer(make_hello(node=NodeId(0), purpose=Purpose.JOIN)), (), 5)
            assert isinstance(decode_peer_reply(connection.receive(4096, 0)[0]), PeerWelcome)
            connection.send(encode_peer(AskStateHash(LogIndex(1))), (), 5)
            reply = decode_peer_reply(connection.receive(4096, 0)[0])
            connection.close()
            assert isinstance(reply, PeerFailed)
            return revived(reply)

        assert isinstance(await trio.to_thread.run_sync(call), NotTrusted)
        again = await send_hello(served, cluster.node(TWO), make_hello(purpose=Purpose.JOIN))
        assert "has already joined" in str(again)
