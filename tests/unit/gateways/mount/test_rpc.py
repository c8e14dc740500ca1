"""What one connection of a mount may have in hand while its node does not know how fresh its state is."""

import errno
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import cast
from unittest.mock import Mock

import attrs
import pytest
import trio
import trio.testing

from dwd.codec.frame import Frame, FrameReader, encode_header
from dwd.files.api import FileApi
from dwd.files.cache_invalidation import ReplyInvalidator
from dwd.files.client_gate import ClientGate
from dwd.files.mounts import Mount, Mounts
from dwd.files.orphans import OrphanTracker
from dwd.files.reader import FileReader
from dwd.files.space import SpaceTracker
from dwd.gateways.mount.rpc import MountConnection
from dwd.gateways.mount.services import MountServices
from dwd.geo.replication.bounded_staleness import BoundedStaleness
from dwd.geo.replication.strong_reads import StrongReads
from dwd.host.wall_clock import BootClock, SystemClock
from dwd.metadata.metadata import Metadata
from dwd.metadata.read_consistency import ReadConsistency
from dwd.model.cluster import ReadLevel
from dwd.model.errors import Overloaded, Unreachable
from dwd.model.ids import Epoch, InodeNumber, RequestNumber, SessionId, VolumeId
from dwd.model.limits import FRAME_PAYLOAD_BYTES_MAX
from dwd.model.region import ROOT_REALM, RealmId
from dwd.model.units import MIB
from dwd.net.connection_slots import ConnectionSlot, ConnectionSlots
from dwd.ports import RegionCalls
from dwd.runtime.io_priority import SyncPressure
from dwd.runtime.tracing import Tracing
from dwd.statemachine.schema.commands import FileData, RemoveXattr
from dwd.statemachine.schema.state import State
from dwd.wire import messages as wire
from tests.unit.fixtures.fakes import NoSyncs
from tests.unit.statemachine.volume import Volume

SESSION = SessionId(bytes(16))
HELLO = wire.Hello(wire.PROTOCOL_VERSION, SESSION, "/mnt", RequestNumber(1), ())
WELCOME = wire.Welcome(wire.PROTOCOL_VERSION, VolumeId(bytes(16)), Epoch(1), exclusive=False, orphans=(), available=0)
READ = wire.Read(InodeNumber(2), 0, MIB)
MANY = 1000  # they fit in one read of the socket
_S_MAX = 5.0  # a connection that makes no room again waits for ever


def a_place() -> ConnectionSlot:
    """Nobody wants it."""
    return ConnectionSlot(ConnectionSlots(1), lambda: None)


@attrs.define
class Abroad:
    """The other regions."""

    realm: RealmId | None = None
    is_away: bool = False
    confirmed: trio.Event = attrs.Factory(trio.Event)

    def realm_of(self, _: InodeNumber) -> RealmId | None:
        """Of level Strong."""
        return self.realm

    @asynccontextmanager
    async def reading(self, _: RealmId) -> AsyncIterator[None]:
        """The other regions answer the second question when the test says so."""
        yield
        await self.confirmed.wait()
        if self.is_away:
            raise Unreachable("a region is away")


@attrs.define
class Services:
    """What a connection calls, on a node whose leader and disks answer when the test says so."""

    asked: list[tuple[Callable[[], None], Callable[[], None]]] = attrs.Factory(list)
    reading: int = 0
    reading_most: int = 0
    disks: trio.Event = attrs.Factory(trio.Event)
    is_overloaded: bool = False
    is_given: bool = False
    is_behind: bool = False
    keeps_order: bool = False
    lasting: ReplyInvalidator = attrs.Factory(ReplyInvalidator)
    syncs: NoSyncs = attrs.Factory(NoSyncs)
    caught_up: trio.Event = attrs.Factory(trio.Event)
    changes: int = 0
    state: State = attrs.Factory(lambda: Volume().state)
    abroad: Abroad = attrs.Factory(Abroad)
    haste: SyncPressure = attrs.Factory(SyncPressure)
    is_roomy: bool = True
    may_serve: Callable[[], bool] = lambda: True

    def level(self, _: InodeNumber) -> ReadLevel:
        """Everything is to be fresh."""
        return ReadLevel.STRONG

    def when_fresh(self, _: ReadLevel, done: Callable[[], None], failed: Callable[[], None]) -> None:
        """Ask the leader."""
        if self.is_overloaded:
            raise Overloaded("too many wait")
        self.asked.append((done, failed))

    def read_nowait(self, *_: object) -> bytes | None:
        """Nothing is in memory."""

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
        return ClientGate()

    async def hello(self, *_: object, **__: object) -> tuple[Mount, wire.Welcome]:
        """Let everybody in."""
        return Mount(SESSION, "/mnt"), WELCOME

    def disconnected(self, *_: object) -> None:
        """Nobody waits for it."""

    def when_told(self, action: Callable[[], None]) -> None:
        """Nothing is being told."""
        action()

    def is_sent(self, _: object) -> bool:
        """There are no regions."""
        return False

    is_far = is_sent

    @property
    def recalling(self) -> "Services":
        """No lease is in the way."""
        return self

    def lets_last(self, _: object) -> bool:
        """It is one of several."""
        return False

    def pump(self) -> None:
        """Nothing is logged."""

    def submit(self, *_: object, **__: object) -> None:
        """Take a change that has no outcome for a long time; then there are too many."""
        self.changes += 1
        self.is_behind = True

    def store_inline(self, *_: object) -> None:
        """Take bytes that have no outcome for a long time."""

    def when_durable(self, done: Callable[[], None]) -> None:
        """All is."""
        done()

    async def catch_up(self) -> None:
        """Until outcomes have made room."""
        await self.caught_up.wait()
        self.is_behind = False

    def bound(self) -> MountServices:
        """As the connection has them."""
        return MountServices(
            cast("Metadata", self),
            cast("Mounts", self),
            cast("OrphanTracker", None),
            cast("FileReader", self),
            FileApi(self, self, self, self, self, self),
            cast("SpaceTracker", self),
            cast("ReadConsistency", self),
            lambda _: 1,
            Tracing(SystemClock(), None, ""),
            cast("StrongReads", self.abroad),
            BoundedStaleness(cast("Metadata", self), cast("RegionCalls", None), BootClock(), None),
        )

    async def answer(self, *, is_fresh: bool) -> None:
        """The leader answers all who ask, those who ask after that as well."""
        while self.asked:
            done, failed = self.asked.pop(0)
            (done if is_fresh else failed)()
            await trio.testing.wait_all_tasks_blocked()


def _frame(correlation: int, message: wire.Request) -> bytes:
    body = wire.encode_message(message)
    return encode_header(correlation, len(body), 0) + body


async def _greet(services: Services, nursery: trio.Nursery) -> trio.SocketStream:
    """The mount's end of a connection that was let in; closed, it ends the other."""
    ours, theirs = trio.socket.socketpair()
    nursery.start_soon(MountConnection(trio.SocketStream(theirs), services.bound(), a_place()).run)
    mount = trio.SocketStream(ours)
    await mount.send_all(_frame(MANY + 1, HELLO))
    assert await _answers(mount, 1) == [WELCOME]
    return mount


async def _answers(mount: trio.SocketStream, count: int) -> list[wire.Reply | wire.Push]:
    reader = FrameReader()
    frames: list[Frame] = []
    while len(frames) < count:
        space = reader.space()
        data = await mount.receive_some(len(space))
        assert data
        space[: len(data)] = data
        frames += reader.received(len(data))
    return [wire.decode_answer(frame.body) for frame in frames]


@pytest.mark.parametrize(("held_max", "most"), [(MANY * MIB, 32), (4 * MIB, 4)])
async def test_queries_that_wait_for_freshness_are_within_the_bounds(
    monkeypatch: pytest.MonkeyPatch, held_max: int, most: int
) -> None:
    """However many came in one read of the socket, so many wait, and so many go on to the disks; all are answered."""
    monkeypatch.setattr("dwd.gateways.mount.inflight._HELD_BYTES_MAX", held_max)
    services = Services()
    with trio.fail_after(_S_MAX):
        async with trio.open_nursery() as nursery, await _greet(services, nursery) as mount:
            await mount.send_all(b"".join(_frame(number, READ) for number in range(1, MANY + 1)))
            await trio.testing.wait_all_tasks_blocked()
            await services.answer(is_fresh=True)
            assert services.reading == services.reading_most == most
            services.disks.set()
            await trio.testing.wait_all_tasks_blocked()
            await services.answer(is_fresh=True)
            assert await _answers(mount, MANY) == [wire.Bytes()] * MANY
            assert services.reading_most == most


@pytest.mark.parametrize("is_overloaded", [False, True])
async def test_queries_that_are_refused_make_room(*, is_overloaded: bool) -> None:
    """Each gets its refusal when no leader answers, or too many wait, and those behind it are taken in hand."""
    services = Services(is_overloaded=is_overloaded)
    with trio.fail_after(_S_MAX):
        async with trio.open_nursery() as nursery, await _greet(services, nursery) as mount:
            await mount.send_all(b"".join(_frame(number, READ) for number in range(1, MANY + 1)))
            await trio.testing.wait_all_tasks_blocked()
            await services.answer(is_fresh=False)
            answers = await _answers(mount, MANY)
            assert {type(answer) for answer in answers} == {wire.Failed}
            assert {cast("wire.Failed", answer).number for answer in answers} == {errno.EIO}


@pytest.mark.parametrize("is_away", [False, True])
async def test_what_was_read_at_level_strong_is_told_only_when_all_regions_have_it(*, is_away: bool) -> None:
    """Also bytes that come from the disks; if a region is away, a failure is told in their place."""
    services = Services(abroad=Abroad(ROOT_REALM, is_away))
    services.disks.set()
    with trio.fail_after(_S_MAX):
        async with trio.open_nursery() as nursery, await _greet(services, nursery) as mount:
            await mount.send_all(_frame(1, READ))
            await trio.testing.wait_all_tasks_blocked()
            assert (services.reading_most, mount.socket.is_readable()) == (1, False)
            services.abroad.confirmed.set()
            (answer,) = await _answers(mount, 1)
            assert type(answer) is (wire.Failed if is_away else wire.Bytes)


@pytest.mark.parametrize(("length", "most"), [(1, 256), (MIB, 128)])
async def test_reads_that_wait_for_regions_hold_up_nothing_else(length: int, most: int) -> None:
    """So many wait, the rest is refused, and what comes behind is answered; they take turns at the disks."""
    services = Services(abroad=Abroad(ROOT_REALM))
    reads = [_frame(number, wire.Read(InodeNumber(2), 0, length)) for number in range(1, most + 2)]
    with trio.fail_after(_S_MAX):
        async with trio.open_nursery() as nursery, await _greet(services, nursery) as mount:
            for _ in range(2):  # those that were answered have made room
                services.disks, services.abroad.confirmed = trio.Event(), trio.Event()
                await mount.send_all(b"".join(reads))
                (refusal,) = await _answers(mount, 1)
                assert cast("wire.Failed", refusal).code == Overloaded.code
                await trio.testing.wait_all_tasks_blocked()
                services.disks.set()
                await mount.send_all(_frame(MANY, wire.Recalled()))
                assert await _answers(mount, 1) == [wire.Acknowledged()]
                services.abroad.confirmed.set()
                assert await _answers(mount, most) == [wire.Bytes()] * most
            assert services.reading_most == 32


async def test_who_brings_changes_waits_while_too_many_have_no_outcome() -> None:
    """One read of the socket is taken, the next when there is room; who only reads is answered meanwhile."""
    services = Services(is_given=True)
    services.disks.set()
    change = wire.Mutate(RequestNumber(1), RequestNumber(0), RemoveXattr(InodeNumber(2), b"user.x"))
    with trio.fail_after(_S_MAX):
        async with (
            trio.open_nursery() as nursery,
            await _greet(services, nursery) as mount,
            await _greet(services, nursery) as reader,
        ):
            for number in (1, 2, 3):
                await mount.send_all(_frame(number, change))
                await trio.testing.wait_all_tasks_blocked()
            assert services.changes == 1
            await reader.send_all(_frame(1, READ))
            assert await _answers(reader, 1) == [wire.Bytes()]
            services.caught_up.set()
            await trio.testing.wait_all_tasks_blocked()
            assert services.changes == 3


async def test_only_a_durable_write_is_synced_while_it_is_applied() -> None:
    """Neither one before it nor one behind it costs a sync."""
    syncs = Mock(wraps=NoSyncs())
    files = (FileData(InodeNumber(2), (), ((0, b"x"),)),)
    with trio.fail_after(_S_MAX):
        async with trio.open_nursery() as nursery, await _greet(Services(syncs=syncs, is_given=True), nursery) as mount:
            for number, (durable, begun) in enumerate(((False, 0), (True, 1), (False, 1)), 1):
                await mount.send_all(
                    _frame(number, wire.Store(RequestNumber(number), RequestNumber(0), files, durable))
                )
                await trio.testing.wait_all_tasks_blocked()
                assert syncs.sync_beside.call_count == begun


@pytest.mark.parametrize("is_roomy", [False, True])
async def test_upkeep_gives_way_to_a_sync_only_while_there_is_room(
    mock_clock: trio.testing.MockClock, *, is_roomy: bool
) -> None:
    """Else a program that syncs would keep the room from coming back that it needs."""
    services = Services(is_given=True, is_roomy=is_roomy)
    async with trio.open_nursery() as nursery, await _greet(services, nursery) as mount:
        await mount.send_all(_frame(1, wire.Barrier()))
        await trio.testing.wait_all_tasks_blocked()
        assert services.haste.lasts == is_roomy


async def test_who_was_not_let_in_brings_no_payload() -> None:
    """Its header ends the connection, so nothing of the payload is taken; a mount that was let in may bring one."""
    body = wire.encode_message(READ)
    header = encode_header(1, len(body), FRAME_PAYLOAD_BYTES_MAX)
    with trio.fail_after(_S_MAX):
        async with trio.open_nursery() as nursery:
            ours, theirs = trio.socket.socketpair()
            nursery.start_soon(MountConnection(trio.SocketStream(theirs), Services().bound(), a_place()).run)
            async with trio.SocketStream(ours) as stranger:
                await stranger.send_all(header)
                assert not await stranger.receive_some()
            services = Services(is_given=True)
            services.disks.set()
            async with await _greet(services, nursery) as mount:
                await mount.send_all(header + body + bytes(FRAME_PAYLOAD_BYTES_MAX))
                assert await _answers(mount, 1) == [wire.Bytes()]
