"""Certificates or CAs change on a running node: links are redialed, and distrusted peers are disconnected."""

import time
from pathlib import Path

import pytest
import trio
import trio.testing

from dwd.model.errors import BrickFault, NotTrusted, Unreachable
from dwd.model.ids import BrickId, LogIndex, NodeId
from dwd.storage.bricks.io.remote_brick import BrickConnectionPool
from dwd.system.net import peer_connections
from dwd.system.net.peer_dialer import PeerEndpoint, _connected, _greet, dial
from dwd.system.net.tls_stream import TlsStream
from dwd.system.pki import certificates
from dwd.system.pki.certificates import CertificateAuthority
from dwd.system.pki.credentials import Credentials
from dwd.wire.peer_messages import AdminAnswer, AdminCall, AskStateHash, PeerReply, Purpose, StateHash
from tests.harness.time_limits import HANG_S
from tests.peers.fake_nodes import ONE, TWO, VOLUME, Cluster, Linked, linking, serving


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """A cluster's certificates."""
    return Cluster(tmp_path)


def replace_ca(cluster: Cluster, node: NodeId, credentials: Credentials) -> CertificateAuthority:
    """Make a node trust only a new CA, and return that CA."""
    authority = certificates.make_authority(VOLUME, time.time_ns())
    cluster.directories[node].authorities.trust_only(authority.certificate)
    credentials.reload()
    return authority


class Calls:
    """Collects the replies to admin calls on a link."""

    def __init__(self, linked: Linked) -> None:
        self._linked = linked
        self.answers: list[object] = []

    def request(self, command: str) -> None:
        """Send an admin call without waiting for its reply."""
        self._linked.links.call(ONE, AdminCall(command, b""), self._done, 30)

    def _done(self, reply: PeerReply | Exception, _: bytes) -> None:
        self.answers.append(reply)


async def test_links_are_redialed_after_a_reload_without_failing_calls(cluster: Cluster) -> None:
    """Calls in flight complete on the old connection, and so do calls made during the switch."""
    credentials = cluster.node(TWO)
    async with serving(cluster, ONE) as served, linking(credentials, {ONE: served.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        two.links.renew()
        assert two.links.are_current
        calls = Calls(two)
        served.admin.hold = trio.Event()
        calls.request("under way")
        await trio.sleep(0.05)
        credentials.reload()
        assert not two.links.are_current
        two.links.renew()
        calls.request("meanwhile")
        await trio.sleep(0.3)
        assert not two.links.are_current
        assert calls.answers == []
        served.admin.hold.set()
        await two.until(lambda: two.links.are_current and len(calls.answers) == 2)
        assert set(calls.answers) == {AdminAnswer(b"under way "), AdminAnswer(b"meanwhile ")}
        assert two.links.connected() == {ONE}
        await two.until(lambda: len(served.gateway._established) == 2)


async def test_a_busy_link_is_redialed_after_the_drain_timeout(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The slow call is aborted, but other calls succeed."""
    monkeypatch.setattr(peer_connections, "_RETIRE_S_MAX", 0.2)
    credentials = cluster.node(TWO)
    async with serving(cluster, ONE) as served, linking(credentials, {ONE: served.address}) as two:
        served.admin.hold = trio.Event()
        calls = Calls(two)
        calls.request("long")
        await two.until(lambda: ONE in two.links.connected())
        credentials.reload()
        two.links.renew()
        assert await two.links.request(ONE, AskStateHash(LogIndex(7)), HANG_S) == (StateHash(b"hash of 7"), b"")
        await two.until(lambda: two.links.are_current)
        assert [type(reply) for reply in calls.answers] == [Unreachable]


async def test_a_link_serves_until_its_replacement_is_established(cluster, monkeypatch):
    credentials, attempts = cluster.node(TWO), []

    async def failing_dial(*arguments):
        attempts.append(arguments)
        raise Unreachable("too slow")

    async with serving(cluster, ONE) as served, linking(credentials, {ONE: served.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        before = two.links.states()
        monkeypatch.setattr(peer_connections, "dial", failing_dial)
        credentials.reload()
        two.links.renew()
        await two.until(lambda: len(attempts) >= 4)
        assert await two.links.request(ONE, AskStateHash(LogIndex(7)), HANG_S) == (StateHash(b"hash of 7"), b"")
        assert not two.links.are_current
        monkeypatch.setattr(peer_connections, "dial", dial)
        await two.until(lambda: two.links.are_current and len(served.gateway._established) == 2)
        assert two.links.states() == before


@pytest.mark.parametrize("stalls", [False, True])
async def test_a_link_to_a_distrusted_peer_ends_without_a_replacement(cluster, monkeypatch, stalls):
    credentials = cluster.node(TWO)
    async with serving(cluster, ONE) as served, linking(credentials, {ONE: served.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        if stalls:
            monkeypatch.setattr(peer_connections, "dial", lambda *_: trio.Event().wait())
            monkeypatch.setattr(peer_connections, "_RETIRE_S_MAX", 0.05)
        replace_ca(cluster, TWO, credentials)
        two.links.renew()
        await two.until(lambda: not served.gateway._established)


async def test_a_link_that_is_connecting_during_a_reload_is_redialed(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its handshake used the old credentials."""
    credentials, dialled, resume = cluster.node(TWO), list[Purpose](), trio.Event()

    async def slow_dial(endpoint: PeerEndpoint, presented: Credentials, purpose: Purpose, version: int) -> TlsStream:
        stream = await dial(endpoint, presented, purpose, version)
        dialled.append(purpose)
        await resume.wait()
        return stream

    monkeypatch.setattr(peer_connections, "dial", slow_dial)
    async with serving(cluster, ONE) as served, linking(credentials, {ONE: served.address}) as two:
        await two.until(lambda: len(dialled) == 2)
        credentials.reload()
        two.links.renew()
        assert not two.links.are_current
        resume.set()
        await two.until(lambda: two.links.are_current and ONE in two.links.connected())
        await two.until(lambda: len(served.gateway._established) == 2)


async def test_a_peer_whose_ca_is_no_longer_trusted_is_disconnected(cluster: Cluster) -> None:
    """It gets the reason when it reconnects. Peers that are still trusted keep their connections."""
    server_credentials, credentials = cluster.node(ONE), cluster.node(TWO)
    async with (
        serving(cluster, ONE, server_credentials) as server_node,
        linking(credentials, {ONE: server_node.address}) as two,
    ):
        await two.until(lambda: ONE in two.links.connected())
        before = set(server_node.gateway._established)
        server_node.gateway.hang_up_distrusted()
        await trio.sleep(0.05)
        assert set(server_node.gateway._established) == before
        replace_ca(cluster, ONE, server_credentials)
        server_node.gateway.hang_up_distrusted()
        await two.until(lambda: not server_node.gateway._established)
        await two.until(lambda: "must rejoin with an empty data directory" in (two.links.states()[ONE].problem or ""))
        assert isinstance(two.links.states()[ONE].refusal, NotTrusted)


async def test_a_hello_is_refused_if_the_ca_was_distrusted_after_the_handshake(cluster: Cluster) -> None:
    server_credentials, credentials = cluster.node(ONE), cluster.node(TWO)
    async with serving(cluster, ONE, server_credentials) as server_node:
        stream = TlsStream(await _connected(PeerEndpoint(ONE, server_node.address), "there"), credentials, "there", ONE)
        await stream.secure()
        await trio.testing.wait_all_tasks_blocked(0.05)  # the server completes its handshake
        replace_ca(cluster, ONE, server_credentials)
        with pytest.raises(NotTrusted, match="no longer trusted"):
            await _greet(stream, credentials, Purpose.CALLS)
        stream.close()


async def test_brick_connections_are_not_reused_after_a_reload(cluster: Cluster) -> None:
    """Idle connections are closed immediately, and a borrowed one when it is returned."""
    credentials, brick = cluster.node(TWO), BrickId(1)
    async with serving(cluster, ONE) as served:
        pool = BrickConnectionPool(credentials, ONE, lambda: served.address)
        used, idle = [await trio.to_thread.run_sync(pool.borrow, brick) for _ in range(2)]
        pool.give_back(brick, idle)
        assert pool.are_current
        credentials.reload()
        assert not pool.are_current
        pool.renew()
        assert (idle.is_usable, used.is_usable, pool.are_current) == (False, True, False)
        pool.give_back(brick, used)
        assert (used.is_usable, pool.are_current) == (False, True)
        fresh = await trio.to_thread.run_sync(pool.borrow, brick)
        pool.give_back(brick, fresh)
        assert await trio.to_thread.run_sync(pool.borrow, brick) is fresh
        pool.give_back(brick, fresh)
        pool.close()
    offline_pool = BrickConnectionPool(credentials, ONE, lambda: served.address)
    with pytest.raises(BrickFault):
        await trio.to_thread.run_sync(offline_pool.borrow, brick)
    assert offline_pool.are_current
