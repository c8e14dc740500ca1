"""Who may open a data connection, what each client may send, and when the node closes it."""

import os
import socket
import time
from contextlib import closing, suppress
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dwd.codec.frame import HEADER_BYTES, Frame, decode_header
from dwd.model.cluster import parse_address
from dwd.model.errors import NotTrusted, Unauthenticated, Unreachable
from dwd.model.identity import Role
from dwd.security.audit.logins import LoginMonitor
from dwd.servers.mount.uploads import Uploads
from dwd.servers.peer import data
from dwd.servers.peer.remote_mounts import RemoteMountServer
from dwd.system.native._native import Connection, TlsContext
from dwd.system.native.frames import send_frame
from dwd.system.net import tls_connection
from dwd.system.net.group_sockets import DATA_GROUP, PREAMBLE, PREAMBLE_MAGIC
from dwd.system.net.peer_dialer import hello
from dwd.system.pki import certificates
from dwd.wire.admin.audit import WRONG_CREDENTIAL
from dwd.wire.brick_messages import ProbeBrick, encode_brick
from dwd.wire.peer_messages import Purpose, encode_peer
from dwd.wire.remote_mount import REMOTE_PROTOCOL, UPLOAD_BYTES_MIN, Attach, Attached, Enrolled
from dwfs.client.data_identity import DataIdentity
from dwfs.client.uploads import Uploader, UploadTarget
from tests.harness.time_limits import HANG_S
from tests.peers.fake_nodes import ONE, THREE, TWO, VOLUME, Cluster, serving


class Node:
    """A serving node, and the clients of its data connections."""

    def __init__(self, cluster, credentials, served):
        self.cluster, self.credentials, self.served = cluster, credentials, served
        self.address, self.server = parse_address(served.address), served.gateway.data
        self.lookup = AsyncMock(return_value=Mock(identity=Mock(role=Role.MOUNT)))
        self.events = []
        logins = LoginMonitor(self.events.append, Mock(), time.time, owner_of=str)
        self.mounts = RemoteMountServer(Mock(lookup=self.lookup), Mock(), Mock(), Mock(), logins)
        served.admin.mounts.side_effect = lambda: self.mounts

    def context(self, kind):
        issuer, key = self.cluster.issuer, certificates.make_key()
        if kind == "node":
            return self.cluster.node(TWO).data_client
        if kind == "reader":
            return TlsContext(issuer.ca, *issuer.issue_reader(TWO))
        if kind == "metrics":
            authority = certificates.CertificateAuthority(issuer.ca, issuer.ca_key)
            return TlsContext(
                issuer.ca, *certificates.issue_metrics(authority, VOLUME, time.time_ns(), 1, server_name=None)
            )
        return TlsContext(issuer.ca, issuer.issue_mount(kind, certificates.make_request(key)), key)

    async def connect(self, kind):
        """Return a connection once the node has admitted or closed it."""
        arguments = (self.context(kind), self.address.host, self.address.port, time.monotonic() + HANG_S)
        connection = await trio.to_thread.run_sync(Connection.dial, *arguments)
        await until(lambda: not self.server._strangers)
        return connection

    def hello(self, node=TWO, purpose=Purpose.BRICKS):
        return encode_peer(hello(self.cluster.node(node), purpose))


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setattr(data, "_REVIEW_S", 0.01)
    cluster = Cluster(tmp_path)
    credentials = cluster.node(ONE)
    async with serving(cluster, ONE, credentials) as served:
        yield Node(cluster, credentials, served)


async def until(condition):
    with trio.fail_after(HANG_S):
        while not condition():  # noqa: ASYNC110 - other threads change it
            await trio.sleep(0.002)


async def until_closed(*connections):
    await until(lambda: not any(connection.is_quiet() for connection in connections))


async def is_answered(connection, body):
    def ask():
        deadline = time.monotonic() + HANG_S
        with suppress(ConnectionError):
            send_frame(connection, 0, body, (), deadline)
            return connection.receive(decode_header(connection.receive(HEADER_BYTES, deadline), 4096, 0)[1], deadline)

    return await trio.to_thread.run_sync(ask) is not None


async def test_only_a_node_sends_brick_requests_and_only_after_its_own_hello(node):
    probe = encode_brick(ProbeBrick(1, b"u"))
    for kind in ("reader", "KEY"):
        for body in (node.hello(), probe):
            connection = await node.connect(kind)
            assert connection.is_quiet()
            assert not await is_answered(connection, body)
    for body in (probe, node.hello(THREE), node.hello(purpose=Purpose.RAFT)):
        assert not await is_answered(await node.connect("node"), body)
    connection = await node.connect("node")
    assert [await is_answered(connection, body) for body in (node.hello(), probe)] == [True, True]


async def test_a_certificate_serves_only_its_purpose(node):
    await until_closed(await node.connect("metrics"))
    certificate, key = node.cluster.issuer.issue_reader(TWO)
    context = tls_connection.mounting_context(key, Enrolled(certificate, node.cluster.issuer.ca))
    with await tls_connection.connect(node.address, context) as secured, pytest.raises(NotTrusted):
        await tls_connection.ask(secured, Attach(REMOTE_PROTOCOL), Attached)


async def test_removing_a_node_closes_its_connections_and_those_of_its_mounts(node):
    other, *own = [await node.connect(kind) for kind in ("KEY", "node", "reader")]
    assert node.served.gateway.connected == {TWO}
    node.served.admin.removed.add(TWO)
    node.served.gateway.hang_up(TWO)
    await until_closed(*own, await node.connect("node"), await node.connect("reader"))
    assert other.is_quiet()


@pytest.mark.parametrize("failure", [Unauthenticated("revoked"), Unreachable("no leader")])
async def test_a_connection_ends_when_its_credential_fails_the_check(node, failure):
    def lookup(request):
        if request.access_key == "KEY":
            raise failure
        return node.lookup.return_value

    revoked, other = await node.connect("KEY"), await node.connect("OTHER")
    node.lookup.side_effect = lookup
    await until_closed(revoked, await node.connect("KEY"))
    assert other.is_quiet()


async def test_only_a_refused_credential_is_audited(node):
    assert (await node.connect("KEY")).is_quiet()
    node.lookup.side_effect = Unauthenticated("revoked")
    await until_closed(await node.connect("OTHER"))
    assert [(event.kind, event.outcome, event.source) for event in node.events] == [
        ("auth", WRONG_CREDENTIAL, "127.0.0.1")
    ]


async def test_distrusting_a_ca_closes_its_connections(node):
    connections = [await node.connect(kind) for kind in ("KEY", "node", "reader")]
    node.served.gateway.hang_up_distrusted()
    assert all(connection.is_quiet() for connection in connections)
    node.credentials._trusted = (certificates.make_authority(VOLUME, time.time_ns()).certificate,)
    node.served.gateway.hang_up_distrusted()
    await until_closed(*connections, await node.connect("node"))  # its handshake still had the old context


async def test_limits_apply_to_each_credential_and_mounts_never_displace_nodes(node, monkeypatch):
    monkeypatch.setattr(data, "_PEER_CONNECTIONS_MAX", 1)
    monkeypatch.setattr(data, "_CONNECTIONS_MAX", 2)
    monkeypatch.setattr(data, "_IDLE_S_MIN", float("inf"))
    kept, idlest = [await node.connect("node")], await node.connect("A")
    await until_closed(await node.connect("A"))
    kept.append(await node.connect("B"))
    await until_closed(await node.connect("C"))
    monkeypatch.setattr(data, "_IDLE_S_MIN", 0)
    kept.append(await node.connect("C"))
    await until_closed(idlest)
    assert all(connection.is_quiet() for connection in kept)
    connections, _, refusals, *_ = node.server.readings()
    assert (connections.series, refusals.series["limit",]) == ({("node",): 1, ("mount",): 2}, 2)


async def test_a_new_handshake_replaces_a_silent_client(node, monkeypatch):
    monkeypatch.setattr(data, "_HANDSHAKES_MAX", 1)
    monkeypatch.setattr(data, "_GREETING_S_MAX", 2 * HANG_S)
    with socket.create_connection((node.address.host, node.address.port)) as silent:
        silent.sendall(PREAMBLE.pack(PREAMBLE_MAGIC, DATA_GROUP))
        await until(lambda: node.server._strangers)
        assert await is_answered(await node.connect("node"), node.hello())
        await trio.lowlevel.wait_readable(silent)


@pytest.mark.parametrize(("kind", "key"), [("KEY", b"own"), ("KEY", b"unknown"), ("OTHER", b"own"), ("reader", b"own")])
async def test_an_upload_needs_the_key_and_the_credential_of_its_mount(node, kind, key):
    uploads = node.mounts._uploads["KEY", b"own"] = Uploads()
    payload, is_own = os.urandom(UPLOAD_BYTES_MIN), (kind, key) == ("KEY", b"own")
    source = Mock(identity=DataIdentity(node.context(kind), b""))
    with closing(Uploader(UploadTarget(node.address, key, source))) as uploader:
        assert await uploader.upload(7, (payload[:5], payload[5:])) is is_own
    frame = uploads.attach(Frame(7, b"", bytearray(), 0))
    assert frame.payload[: frame.payload_length] == (payload if is_own else b"")
