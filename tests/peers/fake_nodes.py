"""Fake nodes for peer tests: certificates, a loopback listener with a real gateway, and links to it."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import attrs
import trio
import xxhash

from dwd.codec.node_settings import NodeSettings
from dwd.model.cluster_version import BASELINE
from dwd.model.errors import BadToken, DwError, Fault, NotTrusted, Unreachable
from dwd.model.ids import BrickId, InodeNumber, LogIndex, NodeId, SegmentId, ShardIndex, VolumeId
from dwd.model.protection import Protection
from dwd.model.region import RegionId
from dwd.ports import Brick
from dwd.raft.types import Message
from dwd.servers.peer.bricks import BrickServer
from dwd.servers.peer.calls import CallServices
from dwd.servers.peer.clones import CloneGuard
from dwd.servers.peer.geo import RegionServices
from dwd.servers.peer.reads import TicketServer
from dwd.servers.peer.server import PeerGateway, PeerServices
from dwd.statemachine.schema.outcomes import Done
from dwd.storage.segments.prepared_shards import PreparedShards
from dwd.system.host.wall_clock import SystemClock
from dwd.system.net.group_sockets import DATA_GROUP
from dwd.system.net.peer_links import PeerLinks
from dwd.system.net.peer_listener import open_peer_listener
from dwd.system.pki import certificates
from dwd.system.pki.ca_files import Issuer
from dwd.system.pki.certificates import CertificateAuthority
from dwd.system.pki.cluster_dir import ClusterDirectory
from dwd.system.pki.credentials import Credentials
from dwd.system.runtime.tracing import Tracing
from dwd.wire.messages import TracingPolicy
from dwd.wire.peer_messages import (
    Accepted,
    CaStatusReply,
    Forward,
    JoinAccepted,
    JoinRequest,
    NotLeaderReply,
    TakeAuthority,
)
from dwd.wire.region_messages import (
    AskFeed,
    Feed,
    FetchSegment,
    ForwardedChangeReply,
    JoinRegion,
    LiveSessionsReply,
    RegionAccepted,
    SegmentBytes,
    StoreThere,
)
from tests.harness.time_limits import HANG_S
from tests.unit.fixtures.lone_hooks import ANY_HISTORY, ANY_LOGIN, proceed

VOLUME = VolumeId(b"v" * 16)
ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)
SETTINGS = NodeSettings("one", "127.0.0.1:7420", "127.0.0.1:7420", "default", "default", "default", witness=False)
SECRET = b"s" * 32


class Cluster:
    """A certificate authority and the nodes that it has issued certificates to."""

    def __init__(self, directory: Path, volume: VolumeId = VOLUME) -> None:
        self.directory = directory
        self.volume = volume
        first = ClusterDirectory(directory / "1")
        first.begin(volume, ONE, SETTINGS, SystemClock())
        self.directories = {ONE: first}

    def node(self, node: NodeId) -> Credentials:
        """Return a node's credentials. The node joins the cluster on first use."""
        if node not in self.directories:
            cluster_dir = ClusterDirectory(self.directory / str(node))
            cluster_dir.adopt(self.accept(node, cluster_dir.joining_request()), SETTINGS)
            self.directories[node] = cluster_dir
        return self.directories[node].credentials(run=b"", histories=None)

    @property
    def issuer(self) -> Issuer:
        """The issuer of the cluster's certificates."""
        return self.directories[ONE].issuer(self.volume, SystemClock())

    def accept(self, node: NodeId, csr: bytes) -> JoinAccepted:
        """Return the reply to a node's join request."""
        issuer = self.issuer
        certificate = issuer.issue(node, csr)
        addresses = ((ONE, "127.0.0.1:1"),)
        return JoinAccepted(node, self.volume, 7, Protection(4, 2), certificate, issuer.ca, issuer.ca_key, addresses)

    def forged(self, node: NodeId, volume: VolumeId, now_ns: int, directory: Path) -> Credentials:
        """Return credentials signed by this CA for an arbitrary node, volume and issue time."""
        key = certificates.make_key()
        authority = CertificateAuthority(self.issuer.ca, self.issuer.ca_key)
        directory.mkdir()
        (directory / "ca.pem").write_bytes(authority.certificate)
        (directory / "node.key").write_bytes(key)
        certificate = certificates.issue(authority, certificates.make_request(key), volume, node, now_ns)
        (directory / "node.pem").write_bytes(certificate)
        return Credentials(
            directory / "ca.pem", directory / "node.pem", directory / "node.key", run=b"", histories=None
        )


@attrs.define(eq=False)
class AdminNode:
    """The fake services behind a node's gateway. They record every request."""

    node: NodeId
    heard: list[Message] = attrs.field(factory=list)
    forwarded: list[tuple[NodeId, Forward]] = attrs.field(factory=list)
    turns: int = 0
    unwritten: list[Callable[[bool], None]] = attrs.field(factory=list)  # callers that wait for the log to be synced
    release_orphans: list[tuple[NodeId, tuple[InodeNumber, ...]]] = attrs.field(factory=list)
    damaged: list[tuple[SegmentId, ShardIndex]] = attrs.field(factory=list)
    verdicts: list[tuple[LogIndex, bytes]] = attrs.field(factory=list)
    taken: list[TakeAuthority] = attrs.field(factory=list)
    appeared: list[NodeId] = attrs.field(factory=list)
    removed: set[NodeId] = attrs.field(factory=set)
    unknown: set[NodeId] = attrs.field(factory=set)
    leader: NodeId | None = None  # None: this node
    content: bytes = b""
    hold: trio.Event | None = None  # if set, admin calls block on this event
    bricks: dict[BrickId, Brick] = attrs.field(factory=dict)
    joined: list[JoinRequest] = attrs.field(factory=list)
    admitted: list[JoinRegion] = attrs.field(factory=list)
    known_regions: dict[VolumeId, RegionId] = attrs.field(factory=dict)
    fed: list[AskFeed] = attrs.field(factory=list)
    is_cut_off: bool = False  # from the other nodes of its region
    hangs: bool = False  # never replies to a feed request
    mounts: Mock = attrs.field(factory=lambda: Mock(side_effect=Unreachable("no mounts")))
    has_data_connections: bool = True  # False imitates an older release
    news: trio.Event = attrs.field(factory=trio.Event)
    tracing: Tracing = attrs.field(factory=lambda: Tracing(SystemClock(), TracingPolicy(0.0, 1.0), "peer"))

    def hear(self, messages: Sequence[Message]) -> None:
        """Record incoming Raft messages."""
        self.heard.extend(messages)
        self.notify()

    def notify(self) -> None:
        """Wake the tasks that wait in `until`."""
        self.news.set()
        self.news = trio.Event()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition holds."""
        with trio.fail_after(HANG_S):
            while not condition():
                await self.news.wait()

    def forward(self, sender: NodeId, request: Forward) -> Accepted | NotLeaderReply:
        """Record forwarded operations if this node is the leader."""
        if self.leader is not None:
            return NotLeaderReply(self.leader)
        self.forwarded.append((sender, request))
        return Accepted()

    def when_written(self, done: Callable[[bool], None]) -> None:
        """Keep the callback for the test to invoke."""
        self.unwritten.append(done)

    def end_batch(self) -> None:
        """Count the end of a socket read."""
        self.turns += 1

    async def chunk(self, name: bytes, offset: int) -> bytes:
        """Return a chunk of a snapshot."""
        if name != b"newest":
            raise Fault("that snapshot is gone")
        return self.content[offset : offset + (1 << 20)]

    async def admin(self, command: str, arguments: bytes) -> bytes:
        """Run an admin command, which echoes its name and arguments."""
        if self.hold is not None:
            await self.hold.wait()
        return command.encode() + b" " + arguments

    async def ca_status(self) -> CaStatusReply:
        """Return the status of the trusted CAs."""
        return CaStatusReply((b"a",), b"a", (), current=False)

    async def take(self, _: NodeId, request: TakeAuthority) -> None:
        """Record a new CA that is offered."""
        self.taken.append(request)

    async def admit(self, request: JoinRegion) -> RegionAccepted:
        """Accept a region's join request if it has the right secret."""
        if request.secret != SECRET:
            raise BadToken("the token is unknown, or has expired")
        self.admitted.append(request)
        return RegionAccepted(RegionId(2), b"g" * 16, 7, (), ())

    @property
    def regions(self) -> RegionServices:
        """The services offered to other regions: the feed, segment fetches and forwarded writes."""

        def known(volume: VolumeId) -> RegionId:
            if volume not in self.known_regions:
                raise NotTrusted("no region of this group has that volume")
            return self.known_regions[volume]

        async def feed(_: RegionId, request: AskFeed) -> Feed:
            self.fed.append(request)
            if self.hangs:
                await trio.sleep_forever()
            if self.is_cut_off:
                raise Unreachable("no leader of the cluster has answered")
            return Feed((), request.after, 0, 0)

        async def segment(_: FetchSegment) -> tuple[SegmentBytes, bytes]:
            return SegmentBytes(xxhash.xxh3_64_intdigest(self.content)), self.content

        async def store(_: RegionId, request: StoreThere) -> ForwardedChangeReply:
            self.content = request.data
            return ForwardedChangeReply(Done(), LogIndex(7))

        async def no_wait(region: RegionId, asked: int, count: int, *, of_files: bool) -> None:
            """Return immediately."""

        async def unexpected_call(*_: object) -> Any:
            raise AssertionError

        first = (known, feed, segment, unexpected_call, unexpected_call, unexpected_call)
        return RegionServices(
            *first,
            unexpected_call,
            unexpected_call,
            unexpected_call,
            store,
            unexpected_call,
            self._sessions,
            *(unexpected_call,) * 11,
            no_wait,
            lambda *_: None,
        )

    async def _sessions(self, _):
        if self.is_cut_off:
            raise Unreachable("no leader of the cluster has answered")
        return LiveSessionsReply(())

    def peer_connected(self, node: NodeId) -> None:
        """Record that a peer has connected."""
        self.appeared.append(node)
        self.notify()

    def services(self, cluster: Cluster, credentials: Credentials) -> PeerServices:
        """Return the services for the gateway."""

        async def join(request: JoinRequest) -> JoinAccepted:
            if request.secret != SECRET:
                raise BadToken("the token is unknown, or has expired")
            self.joined.append(request)
            return cluster.accept(THREE, request.csr)

        calls = CallServices(
            self.forward,
            self.end_batch,
            lambda sender, numbers: self.release_orphans.append((sender, numbers)),
            self.damaged.extend,
            Mock(),
            self.chunk,
            lambda end: b"hash of %d" % end,
            lambda end, digest, _: self.verdicts.append((end, digest)),
            self.admin,
            self.tracing,
            self.ca_status,
            self.take,
            self.when_written,
            AsyncMock(),
            lambda: 0,
        )
        return PeerServices(
            cluster.volume,
            self.node,
            lambda node: node not in self.removed,
            lambda node: node not in self.unknown,
            self.peer_connected,
            self.hear,
            join,
            self.admit,
            self.regions,
            cluster.issuer,
            calls,
            BrickServer(
                cluster.volume,
                self.bricks.get,
                self.tracing,
                (tickets := TicketServer(credentials, b"", dict)).ticket_key,
                PreparedShards(cluster.volume, self.bricks.get),
            ),
            lambda: BASELINE,
            self.mounts,
            Mock(side_effect=Unreachable("no renewals")),
            CloneGuard(b"", AsyncMock(return_value=b"")),
            logins=ANY_LOGIN,
            groups=proceed,
            histories=ANY_HISTORY,
            credentials=credentials,
            tickets=tickets,
        )


@attrs.frozen
class Served:
    """A listening node."""

    admin: AdminNode
    gateway: PeerGateway
    address: str


@asynccontextmanager
async def serving(
    cluster: Cluster, node: NodeId, credentials: Credentials | None = None, host: str = "127.0.0.1"
) -> AsyncIterator[Served]:
    """Run a node's gateway on a free port."""
    admin = AdminNode(node)
    presented = credentials or cluster.node(node)
    gateway = PeerGateway(admin.services(cluster, presented))

    def divert(group: int, descriptor: int) -> None:
        if group != DATA_GROUP or not admin.has_data_connections:
            raise FileNotFoundError
        gateway.data.accept(descriptor)

    async with open_peer_listener(host, 0, presented, divert) as listener, trio.open_nursery() as nursery:
        await nursery.start(gateway.data.run)
        nursery.start_soon(gateway.serve, listener)
        yield Served(admin, gateway, f"{host}:{listener.port}")
        nursery.cancel_scope.cancel()


@attrs.frozen
class Linked:
    """A node's outgoing links, and the peers that they reported as unreachable."""

    links: PeerLinks
    unreachable: list[NodeId]

    async def until(self, condition: Callable[[], bool], within_s: float = HANG_S) -> None:
        """Poll until the condition holds."""
        with trio.fail_after(within_s):
            while not condition():  # noqa: ASYNC110 - links have no event for it
                await trio.sleep(0.005)


@asynccontextmanager
async def linking(credentials: Credentials, addresses: dict[NodeId, str]) -> AsyncIterator[Linked]:
    """Run a node's outgoing links to these addresses."""
    unreachable: list[NodeId] = []
    links = PeerLinks(credentials, unreachable.append, version=lambda: BASELINE, is_voter=lambda _: False)
    links.set_addresses(addresses)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(links.run)
        yield Linked(links, unreachable)
        nursery.cancel_scope.cancel()


async def failure_of(action: Callable[[], Awaitable[object]]) -> DwError:
    """Return the DwError that the action raises."""
    try:
        await action()
    except DwError as failure:
        return failure
    raise AssertionError("it did not fail")
