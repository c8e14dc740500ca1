"""What a node shows or takes has changed while it talks: links are dialled anew, and who is not taken any more goes."""

import time
from pathlib import Path

import pytest
import trio

from dwd.bricks.io.remote_brick import BrickConnectionPool
from dwd.model.errors import BrickFault, NotTrusted, Unreachable
from dwd.model.ids import LogIndex, NodeId
from dwd.net import peer_connections
from dwd.net.peer_dialer import PeerEndpoint, _connected, _greet, dial
from dwd.net.tls_stream import TlsStream
from dwd.security.pki import certificates
from dwd.security.pki.certificates import CertificateAuthority
from dwd.security.pki.credentials import Credentials
from dwd.wire.peer_messages import AdminAnswer, AdminCall, AskStateHash, PeerReply, Purpose, StateHash
from tests.peers.plant import ONE, TWO, VOLUME, Cluster, Linked, linking, serving


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """An authority."""
    return Cluster(tmp_path)


def another(cluster: Cluster, node: NodeId, credentials: Credentials) -> CertificateAuthority:
    """From now on a node takes a new authority's certificates only."""
    made = certificates.make_authority(VOLUME, time.time_ns())
    cluster.folders[node].authorities.trust_only(made.certificate)
    credentials.reload()
    return made


class Calls:
    """What a link answers."""

    def __init__(self, linked: Linked) -> None:
        self._linked = linked
        self.answers: list[object] = []

    def ask(self, verb: str) -> None:
        """Without waiting."""
        self._linked.links.call(ONE, AdminCall(verb, b""), self._done, 30)

    def _done(self, answer: PeerReply | Exception, _: bytes) -> None:
        self.answers.append(answer)


async def test_links_are_dialled_anew_and_no_call_fails(cluster: Cluster) -> None:
    """Calls under way are answered on the old connection, those that come meanwhile on the new one."""
    credentials = cluster.node(TWO)
    async with serving(cluster, ONE) as one, linking(credentials, {ONE: one.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        two.links.renew()
        assert two.links.are_current
        calls = Calls(two)
        one.office.hold = trio.Event()
        calls.ask("under way")
        await trio.sleep(0.05)
        credentials.reload()
        assert not two.links.are_current
        two.links.renew()
        calls.ask("meanwhile")
        await trio.sleep(0.3)
        assert not two.links.are_current
        assert calls.answers == []
        one.office.hold.set()
        await two.until(lambda: two.links.are_current and len(calls.answers) == 2)
        assert calls.answers == [AdminAnswer(b"under way "), AdminAnswer(b"meanwhile ")]
        assert two.links.connected() == {ONE}
        assert len(one.gateway._greeted) == 2


async def test_a_link_that_is_always_busy_is_dialled_anew_too(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A call that takes too long is broken off; nothing that waited for the new connection is."""
    monkeypatch.setattr(peer_connections, "_DRAIN_S_MAX", 0.2)
    credentials = cluster.node(TWO)
    async with serving(cluster, ONE) as one, linking(credentials, {ONE: one.address}) as two:
        one.office.hold = trio.Event()
        calls = Calls(two)
        calls.ask("long")
        await two.until(lambda: ONE in two.links.connected())
        credentials.reload()
        two.links.renew()
        assert await two.links.ask(ONE, AskStateHash(LogIndex(7)), 5) == (StateHash(b"hash of 7"), b"")
        assert [type(answer) for answer in calls.answers] == [Unreachable]
        assert two.links.are_current


async def test_a_link_that_was_being_dialled(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """With what was shown before: it is dialled once more."""
    credentials, dialled, go = cluster.node(TWO), list[Purpose](), trio.Event()

    async def slow(whom: PeerEndpoint, shown: Credentials, purpose: Purpose, version: int) -> TlsStream:
        stream = await dial(whom, shown, purpose, version)
        dialled.append(purpose)
        await go.wait()
        return stream

    monkeypatch.setattr(peer_connections, "dial", slow)
    async with serving(cluster, ONE) as one, linking(credentials, {ONE: one.address}) as two:
        await two.until(lambda: len(dialled) == 2)
        credentials.reload()
        two.links.renew()
        assert not two.links.are_current
        go.set()
        await two.until(lambda: two.links.are_current and ONE in two.links.connected())
        await two.until(lambda: len(one.gateway._greeted) == 2)


async def test_who_showed_what_counts_no_more_is_hung_up_on(cluster: Cluster) -> None:
    """And told why when it calls again; nobody else loses a connection."""
    served, credentials = cluster.node(ONE), cluster.node(TWO)
    async with serving(cluster, ONE, served) as one, linking(credentials, {ONE: one.address}) as two:
        await two.until(lambda: ONE in two.links.connected())
        before = set(one.gateway._greeted)
        one.gateway.hang_up_distrusted()
        await trio.sleep(0.05)
        assert set(one.gateway._greeted) == before
        another(cluster, ONE, served)
        one.gateway.hang_up_distrusted()
        await two.until(lambda: not one.gateway._greeted)
        await two.until(lambda: "must rejoin with an empty data directory" in (two.links.states()[ONE].problem or ""))
        assert isinstance(two.links.states()[ONE].refusal, NotTrusted)


async def test_a_greeting_that_comes_after_the_change(cluster: Cluster) -> None:
    """The handshake was before it: that is not enough."""
    served, credentials = cluster.node(ONE), cluster.node(TWO)
    async with serving(cluster, ONE, served) as one:
        stream = TlsStream(await _connected(PeerEndpoint(ONE, one.address), "there"), credentials, "there", ONE)
        await stream.secure()
        await trio.sleep(0.05)
        another(cluster, ONE, served)
        with pytest.raises(NotTrusted, match="no longer trusted"):
            await _greet(stream, credentials, Purpose.CALLS)
        stream.close()


async def test_connections_to_bricks(cluster: Cluster) -> None:
    """Those that nobody uses are closed at once, one in use when it is given back; nothing old is used again."""
    credentials = cluster.node(TWO)
    async with serving(cluster, ONE) as one:
        lines = BrickConnectionPool(credentials, ONE, lambda: one.address)
        used, idle = [await trio.to_thread.run_sync(lines.borrow) for _ in range(2)]
        lines.give_back(idle)
        assert lines.are_current
        credentials.reload()
        assert not lines.are_current
        lines.renew()
        assert (idle.is_usable, used.is_usable, lines.are_current) == (False, True, False)
        lines.give_back(used)
        assert (used.is_usable, lines.are_current) == (False, True)
        fresh = await trio.to_thread.run_sync(lines.borrow)
        lines.give_back(fresh)
        assert await trio.to_thread.run_sync(lines.borrow) is fresh
        lines.give_back(fresh)
        lines.close()
    away = BrickConnectionPool(credentials, ONE, lambda: one.address)
    with pytest.raises(BrickFault):
        await trio.to_thread.run_sync(away.borrow)
    assert away.are_current
