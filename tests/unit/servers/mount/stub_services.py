"""Stub services for a real mount connection, and the mount's end of it."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import cast
from unittest.mock import Mock

import attrs
import trio
import trio.testing

from dwd.codec.frame import Frame, FrameReader, encode_header
from dwd.geo.replication.bounded_staleness import BoundedStaleness
from dwd.geo.replication.strong_reads import StrongReads
from dwd.model.cluster import ReadLevel
from dwd.model.errors import Overloaded, Unreachable
from dwd.model.ids import Epoch, InodeNumber, RequestNumber, SessionId, VolumeId
from dwd.model.region import RealmId
from dwd.model.units import MIB
from dwd.ports import RegionCalls
from dwd.servers.mount.rpc import MountConnection
from dwd.servers.mount.services import MountServices
from dwd.statemachine.schema.state import State
from dwd.storage.files.api import FileApi
from dwd.storage.files.cache_invalidation import ReplyInvalidator
from dwd.storage.files.client_gate import ClientGate
from dwd.storage.files.mounts import Mount, Mounts
from dwd.storage.files.orphans import OrphanTracker
from dwd.storage.files.reader import FileReader
from dwd.storage.files.space import SpaceTracker
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_consistency import ReadConsistency
from dwd.system.host.wall_clock import BootClock, SystemClock
from dwd.system.net.connection_slots import ConnectionSlot, ConnectionSlots
from dwd.system.runtime.io_priority import SyncPressure
from dwd.system.runtime.tracing import Tracing
from dwd.wire import messages as wire
from dwd.wire.messages import DataCertificate
from tests.unit.fixtures.fakes import NoSyncs
from tests.unit.fixtures.lone_hooks import ignore, no_auditing, no_partitions, open_gate
from tests.unit.statemachine.volume import Volume

SESSION = SessionId(bytes(16))
HELLO = wire.Hello(wire.PROTOCOL_VERSION, SESSION, "/mnt", RequestNumber(1), ())
WELCOME = wire.Welcome(wire.PROTOCOL_VERSION, VolumeId(bytes(16)), Epoch(1), exclusive=False, orphans=(), available=0)
READ = wire.Read(InodeNumber(2), 0, MIB)
MANY = 1000  # all of them fit in one socket read


def connection_slot() -> ConnectionSlot:
    """Return an uncontended connection slot."""
    return ConnectionSlot(ConnectionSlots(1), lambda: None)


@attrs.define
class FakeStrongReads:
    """Stands in for the confirmation of strong reads by remote regions."""

    realm: RealmId | None = None
    is_unreachable: bool = False
    confirmed: trio.Event = attrs.Factory(trio.Event)

    def realm_of(self, _: InodeNumber) -> RealmId | None:
        """Return the realm with consistency level Strong, if any."""
        return self.realm

    @asynccontextmanager
    async def reading(self, _: RealmId) -> AsyncIterator[None]:
        """Block after the read until the test lets the remote regions confirm it."""
        yield
        await self.confirmed.wait()
        if self.is_unreachable:
            raise Unreachable("a region is away")


@attrs.define
class Services:
    """Stub services of a mount connection; the test decides when the leader and the disks respond."""

    asked: list[tuple[Callable[[], None], Callable[[], None]]] = attrs.Factory(list)
    reading: int = 0
    reading_most: int = 0
    disks: trio.Event = attrs.Factory(trio.Event)
    is_overloaded: bool = False
    is_always_fresh: bool = False
    is_behind: bool = False
    keeps_order: bool = False
    invalidator: ReplyInvalidator = attrs.Factory(ReplyInvalidator)
    syncs: NoSyncs = attrs.Factory(NoSyncs)
    caught_up: trio.Event = attrs.Factory(trio.Event)
    changes: int = 0
    state: State = attrs.Factory(lambda: Volume().state)
    strong_reads: FakeStrongReads = attrs.Factory(FakeStrongReads)
    haste: SyncPressure = attrs.Factory(SyncPressure)
    has_ample_space: bool = True
    has_standbys: bool = False
    has_hung_up: bool | None = None
    may_serve: Callable[[], bool] = lambda: True

    def level(self, _: InodeNumber) -> ReadLevel:
        """Require a strong read for every inode."""
        return ReadLevel.STRONG

    def when_fresh(self, _: ReadLevel, done: Callable[[], None], failed: Callable[[], None]) -> None:
        """Queue a freshness request for the leader."""
        if self.is_overloaded:
            raise Overloaded("too many wait")
        self.asked.append((done, failed))

    def read_nowait(self, *_: object, **__: object) -> bytes | None:
        """Simulate a cache miss."""

    async def read_pieces(self, *_: object) -> list[bytes]:
        """Wait for the disks."""
        self.reading += 1
        self.reading_most = max(self.reading, self.reading_most)
        await self.disks.wait()
        self.reading -= 1
        return [b"x"]

    @property
    def gate(self) -> ClientGate:
        """No profile is enabled."""
        return open_gate()

    async def hello(self, *_: object, **__: object) -> tuple[Mount, wire.Welcome]:
        """Accept every mount."""
        return Mount(SESSION, "/mnt"), WELCOME

    def disconnected(self, *_: object, has_hung_up: bool) -> None:
        """Record who ended the connection."""
        self.has_hung_up = has_hung_up

    def after_outcomes(self, action: Callable[[], None]) -> None:
        """Run the action at once, because no outcomes are being delivered."""
        action()

    def is_sent(self, _: object) -> bool:
        """Return False, because there are no other regions."""
        return False

    is_far = is_sent

    @property
    def recalling(self) -> "Services":
        """Act as the lease recaller; no lease conflicts."""
        return self

    def may_cache_replies(self, _: object) -> bool:
        """Do not let the mount cache replies."""
        return False

    def pump(self) -> None:
        """Do nothing, because there is no log."""

    def submit(self, *_: object, **__: object) -> None:
        """Accept a change that stays pending, and report a backlog from then on."""
        self.changes += 1
        self.is_behind = True

    async def store(self, *_: object) -> None:
        """Wait for the disks, and fail."""
        await self.disks.wait()
        raise Unreachable("the bucket is offline")

    def store_inline(self, *_: object) -> None:
        """Accept inline data that stays pending."""

    def when_durable(self, done: Callable[[], None]) -> None:
        """Call back at once, because everything is durable."""
        done()

    async def catch_up(self) -> None:
        """Wait until the test clears the backlog."""
        await self.caught_up.wait()
        self.is_behind = False

    def bound(self) -> MountServices:
        """Return the stubs as the `MountServices` of a connection."""
        return MountServices(
            cast("Metadata", self),
            cast("Mounts", self),
            cast("OrphanTracker", None),
            cast("FileReader", self),
            FileApi(self, self, self, self, self, self, check_log_space=ignore),
            cast("SpaceTracker", self),
            cast("ReadConsistency", self),
            lambda _: 1,
            Tracing(SystemClock(), None, ""),
            cast("StrongReads", self.strong_reads),
            BoundedStaleness(cast("Metadata", self), cast("RegionCalls", None), BootClock(), None),
            partitions=no_partitions(),
            auditing=no_auditing(),
            maps=Mock(node=1),
            data_certificate=DataCertificate,
        )

    async def answer(self, *, is_fresh: bool) -> None:
        """Complete all freshness requests as the leader, including those queued meanwhile."""
        while self.asked:
            done, failed = self.asked.pop(0)
            (done if is_fresh else failed)()
            await trio.testing.wait_all_tasks_blocked()


def frame_of(correlation: int, message: wire.Request, payload: bytes = b"") -> bytes:
    body = wire.encode_message(message)
    return encode_header(correlation, len(body), len(payload)) + body + payload


async def connect(services: Services, nursery: trio.Nursery) -> trio.SocketStream:
    """Return the mount's end of an accepted connection. Closing it ends the server's end."""
    ours, theirs = trio.socket.socketpair()
    nursery.start_soon(MountConnection(trio.SocketStream(theirs), services.bound(), connection_slot()).run)
    mount = trio.SocketStream(ours)
    await mount.send_all(frame_of(MANY + 1, HELLO))
    assert await read_replies(mount, 1) == [WELCOME]
    return mount


async def read_replies(mount: trio.SocketStream, count: int) -> list[wire.Reply | wire.Push]:
    reader = FrameReader()
    frames: list[Frame] = []
    while len(frames) < count:
        space = reader.space()
        data = await mount.receive_some(len(space))
        assert data
        space[: len(data)] = data
        frames += reader.received(len(data))
    return [wire.decode_reply(frame.body) for frame in frames]
