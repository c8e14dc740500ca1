"""Nodes for tests: certificates, a listener on loopback with the whole gateway behind it, and links to it."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import attrs
import trio
import xxhash

from dwd.codec.node_settings import NodeSettings
from dwd.gateways.peer.bricks import BrickServer
from dwd.gateways.peer.calls import CallServices
from dwd.gateways.peer.geo import RegionServices
from dwd.gateways.peer.server import PeerGateway, PeerServices
from dwd.host.wall_clock import SystemClock
from dwd.model.cluster_version import BASELINE
from dwd.model.errors import BadToken, DwError, Fault, NotTrusted, Unreachable
from dwd.model.ids import BrickId, InodeNumber, LogIndex, NodeId, SegmentId, ShardIndex, VolumeId
from dwd.model.protection import Protection
from dwd.model.region import RegionId
from dwd.net.peer_links import PeerLinks
from dwd.net.peer_listener import open_peer_listener
from dwd.ports import Brick
from dwd.raft.types import Message
from dwd.runtime.tracing import Tracing
from dwd.security.pki import certificates
from dwd.security.pki.ca_files import Issuer
from dwd.security.pki.certificates import CertificateAuthority
from dwd.security.pki.cluster_dir import ClusterDirectory
from dwd.security.pki.credentials import Credentials
from dwd.statemachine.schema.outcomes import Done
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
    RegionAccepted,
    SegmentBytes,
    StoreThere,
)

VOLUME = VolumeId(b"v" * 16)
ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)
SETTINGS = NodeSettings("one", "127.0.0.1:7420", "127.0.0.1:7420", "default", "default", "default", witness=False)
SECRET = b"s" * 32


class Cluster:
    """An authority, and nodes that it vouches for."""

    def __init__(self, folder: Path, volume: VolumeId = VOLUME) -> None:
        self.folder = folder
        self.volume = volume
        first = ClusterDirectory(folder / "1")
        first.begin(volume, ONE, SETTINGS, SystemClock())
        self.folders = {ONE: first}

    def node(self, node: NodeId) -> Credentials:
        """The credentials of a node, which joins when it is asked for first."""
        if node not in self.folders:
            made = ClusterDirectory(self.folder / str(node))
            made.adopt(self.accept(node, made.joining_request()), SETTINGS)
            self.folders[node] = made
        return self.folders[node].credentials()

    @property
    def issuer(self) -> Issuer:
        """The authority."""
        return self.folders[ONE].issuer(self.volume, SystemClock())

    def accept(self, node: NodeId, csr: bytes) -> JoinAccepted:
        """What a node that joins is told."""
        issuer = self.issuer
        certificate = issuer.issue(node, csr)
        addresses = ((ONE, "127.0.0.1:1"),)
        return JoinAccepted(node, self.volume, 7, Protection(4, 2), certificate, issuer.ca, issuer.ca_key, addresses)

    def forged(self, node: NodeId, volume: VolumeId, now_ns: int, folder: Path) -> Credentials:
        """Credentials of this authority that say something else, or were made at another time."""
        key = certificates.make_key()
        authority = CertificateAuthority(self.issuer.ca, self.issuer.ca_key)
        folder.mkdir()
        (folder / "ca.pem").write_bytes(authority.certificate)
        (folder / "node.key").write_bytes(key)
        made = certificates.issue(authority, certificates.make_request(key), volume, node, now_ns)
        (folder / "node.pem").write_bytes(made)
        return Credentials(folder / "ca.pem", folder / "node.pem", folder / "node.key")


@attrs.define(eq=False)
class Office:
    """What stands behind a node's gateway in a test: it notes what it is told."""

    node: NodeId
    heard: list[Message] = attrs.field(factory=list)
    forwarded: list[tuple[NodeId, Forward]] = attrs.field(factory=list)
    turns: int = 0
    unwritten: list[Callable[[bool], None]] = attrs.field(factory=list)  # who waits for the disk
    let_go: list[tuple[NodeId, tuple[InodeNumber, ...]]] = attrs.field(factory=list)
    damaged: list[tuple[SegmentId, ShardIndex]] = attrs.field(factory=list)
    judged: list[tuple[LogIndex, bytes]] = attrs.field(factory=list)
    taken: list[TakeAuthority] = attrs.field(factory=list)
    appeared: list[NodeId] = attrs.field(factory=list)
    removed: set[NodeId] = attrs.field(factory=set)
    unknown: set[NodeId] = attrs.field(factory=set)
    leader: NodeId | None = None  # None: this node
    content: bytes = b""
    hold: trio.Event | None = None  # admin calls wait for it
    bricks: dict[BrickId, Brick] = attrs.field(factory=dict)
    joined: list[JoinRequest] = attrs.field(factory=list)
    admitted: list[JoinRegion] = attrs.field(factory=list)
    known_regions: dict[VolumeId, RegionId] = attrs.field(factory=dict)
    fed: list[AskFeed] = attrs.field(factory=list)
    is_cut_off: bool = False  # from the other nodes of its region
    hangs: bool = False  # it answers no question for its feed
    news: trio.Event = attrs.field(factory=trio.Event)
    tracing: Tracing = attrs.field(factory=lambda: Tracing(SystemClock(), TracingPolicy(0.0, 1.0), "peer"))

    def hear(self, messages: Sequence[Message]) -> None:
        """Raft's messages."""
        self.heard.extend(messages)
        self.tell()

    def tell(self) -> None:
        """Something happened."""
        self.news.set()
        self.news = trio.Event()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for something to have happened."""
        with trio.fail_after(10):
            while not condition():
                await self.news.wait()

    def forward(self, sender: NodeId, request: Forward) -> Accepted | NotLeaderReply:
        """Log operations, if this node leads."""
        if self.leader is not None:
            return NotLeaderReply(self.leader)
        self.forwarded.append((sender, request))
        return Accepted()

    def when_written(self, done: Callable[[bool], None]) -> None:
        """The test says when that is."""
        self.unwritten.append(done)

    def end_turn(self) -> None:
        """A socket read is over."""
        self.turns += 1

    async def chunk(self, name: bytes, offset: int) -> bytes:
        """Bytes of a snapshot."""
        if name != b"newest":
            raise Fault("that snapshot is gone")
        return self.content[offset : offset + (1 << 20)]

    async def admin(self, verb: str, arguments: bytes) -> bytes:
        """A verb."""
        if self.hold is not None:
            await self.hold.wait()
        return verb.encode() + b" " + arguments

    async def standing(self) -> CaStatusReply:
        """Which authorities count."""
        return CaStatusReply((b"a",), b"a", (), current=False)

    async def take(self, _: NodeId, request: TakeAuthority) -> None:
        """One that is to come."""
        self.taken.append(request)

    async def admit(self, request: JoinRegion) -> RegionAccepted:
        """Another region."""
        if request.secret != SECRET:
            raise BadToken("the token is unknown, or has expired")
        self.admitted.append(request)
        return RegionAccepted(RegionId(2), b"g" * 16, 7, (), ())

    @property
    def regions(self) -> RegionServices:
        """What another region may ask: it has one command for it."""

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

        async def at_once(region: RegionId, asked: int, count: int, *, of_files: bool) -> None:
            """Nothing has to wait."""

        async def never(*_: object) -> Any:
            raise AssertionError

        first = (known, feed, segment, never, never, never)
        return RegionServices(*first, never, never, never, store, *(never,) * 9, at_once)

    def appear(self, node: NodeId) -> None:
        """A peer has connected."""
        self.appeared.append(node)
        self.tell()

    def services(self, cluster: Cluster) -> PeerServices:
        """For the gateway."""

        async def join(request: JoinRequest) -> JoinAccepted:
            if request.secret != SECRET:
                raise BadToken("the token is unknown, or has expired")
            self.joined.append(request)
            return cluster.accept(THREE, request.csr)

        calls = CallServices(
            self.forward,
            self.end_turn,
            lambda sender, numbers: self.let_go.append((sender, numbers)),
            self.damaged.extend,
            self.chunk,
            lambda end: b"hash of %d" % end,
            lambda end, digest, _: self.judged.append((end, digest)),
            self.admin,
            self.tracing,
            self.standing,
            self.take,
            self.when_written,
            AsyncMock(),
        )
        return PeerServices(
            cluster.volume,
            self.node,
            lambda node: node not in self.removed,
            lambda node: node not in self.unknown,
            self.appear,
            self.hear,
            join,
            self.admit,
            self.regions,
            cluster.issuer,
            calls,
            BrickServer(cluster.volume, self.bricks.get, self.tracing),
            lambda: BASELINE,
            Mock(side_effect=Unreachable("no mounts")),
        )


@attrs.frozen
class Served:
    """A node that listens."""

    office: Office
    gateway: PeerGateway
    address: str


@asynccontextmanager
async def serving(
    cluster: Cluster, node: NodeId, credentials: Credentials | None = None, host: str = "127.0.0.1"
) -> AsyncIterator[Served]:
    """A node's port."""
    office = Office(node)
    gateway = PeerGateway(office.services(cluster))
    shown = credentials or cluster.node(node)
    async with open_peer_listener(host, 0, shown) as listener, trio.open_nursery() as nursery:
        nursery.start_soon(gateway.serve, listener)
        yield Served(office, gateway, f"{host}:{listener.port}")
        nursery.cancel_scope.cancel()


@attrs.frozen
class Linked:
    """A node's links, and whom it could not reach."""

    links: PeerLinks
    unreachable: list[NodeId]

    async def until(self, condition: Callable[[], bool], within_s: float = 10.0) -> None:
        """Wait for something about the links."""
        with trio.fail_after(within_s):
            while not condition():  # noqa: ASYNC110 - links have no event for it
                await trio.sleep(0.005)


@asynccontextmanager
async def linking(credentials: Credentials, addresses: dict[NodeId, str]) -> AsyncIterator[Linked]:
    """The links of a node."""
    unreachable: list[NodeId] = []
    links = PeerLinks(credentials, unreachable.append)
    links.set_addresses(addresses)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(links.run)
        yield Linked(links, unreachable)
        nursery.cancel_scope.cancel()


async def failure_of(asking: Callable[[], Awaitable[object]]) -> DwError:
    """What it raises."""
    try:
        await asking()
    except DwError as failure:
        return failure
    raise AssertionError("it did not fail")
