"""Limits on the in-flight requests of a mount connection while the node confirms that its state is fresh."""

import errno
import tracemalloc
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import cast
from unittest.mock import Mock

import attrs
import pytest
import trio
import trio.testing

from dwd.codec.frame import Frame, FrameReader, encode_header
from dwd.geo.replication.bounded_staleness import BoundedStaleness
from dwd.geo.replication.strong_reads import StrongReads
from dwd.model.cluster import ReadLevel
from dwd.model.errors import NamespaceRefusal, Overloaded, SegmentLost, Unreachable
from dwd.model.ids import Epoch, InodeNumber, RequestNumber, SessionId, VolumeId
from dwd.model.limits import FRAME_PAYLOAD_BYTES_MAX
from dwd.model.region import ROOT_REALM, RealmId
from dwd.model.units import MIB
from dwd.ports import RegionCalls
from dwd.servers.mount.rpc import MountConnection
from dwd.servers.mount.scope_guard import ScopeGuard
from dwd.servers.mount.services import MountServices, Origin
from dwd.statemachine.schema.commands import FileData, RemoveXattr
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
from tests.unit.fixtures.fakes import NoSyncs
from tests.unit.fixtures.lone_hooks import ignore, no_auditing, no_partitions, open_gate
from tests.unit.statemachine.volume import Volume

SESSION = SessionId(bytes(16))
HELLO = wire.Hello(wire.PROTOCOL_VERSION, SESSION, "/mnt", RequestNumber(1), ())
WELCOME = wire.Welcome(wire.PROTOCOL_VERSION, VolumeId(bytes(16)), Epoch(1), exclusive=False, orphans=(), available=0)
READ = wire.Read(InodeNumber(2), 0, MIB)
MANY = 1000  # all of them fit in one socket read
_TIMEOUT_S = 5.0  # a connection that never frees capacity would hang forever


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
        )

    async def answer(self, *, is_fresh: bool) -> None:
        """Complete all freshness requests as the leader, including those queued meanwhile."""
        while self.asked:
            done, failed = self.asked.pop(0)
            (done if is_fresh else failed)()
            await trio.testing.wait_all_tasks_blocked()


def _frame(correlation: int, message: wire.Request, payload: bytes = b"") -> bytes:
    body = wire.encode_message(message)
    return encode_header(correlation, len(body), len(payload)) + body + payload


async def _connect(services: Services, nursery: trio.Nursery) -> trio.SocketStream:
    """Return the mount's end of an accepted connection. Closing it ends the server's end."""
    ours, theirs = trio.socket.socketpair()
    nursery.start_soon(MountConnection(trio.SocketStream(theirs), services.bound(), connection_slot()).run)
    mount = trio.SocketStream(ours)
    await mount.send_all(_frame(MANY + 1, HELLO))
    assert await _read_replies(mount, 1) == [WELCOME]
    return mount


async def _read_replies(mount: trio.SocketStream, count: int) -> list[wire.Reply | wire.Push]:
    reader = FrameReader()
    frames: list[Frame] = []
    while len(frames) < count:
        space = reader.space()
        data = await mount.receive_some(len(space))
        assert data
        space[: len(data)] = data
        frames += reader.received(len(data))
    return [wire.decode_reply(frame.body) for frame in frames]


@pytest.mark.parametrize(("held_max", "limit"), [(MANY * MIB, 32), (4 * MIB, 4)])
async def test_queries_waiting_for_freshness_respect_the_in_flight_limits(
    monkeypatch: pytest.MonkeyPatch, held_max: int, limit: int
) -> None:
    """The limits on waiting queries and disk reads hold however many arrive at once, and all get a reply."""
    monkeypatch.setattr("dwd.servers.mount.inflight._HELD_BYTES_MAX", held_max)
    services = Services()
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await _connect(services, nursery) as mount:
            await mount.send_all(b"".join(_frame(number, READ) for number in range(1, MANY + 1)))
            await trio.testing.wait_all_tasks_blocked()
            services.asked.pop()[0]()
            await trio.testing.wait_all_tasks_blocked()
            assert services.reading == limit
            await services.answer(is_fresh=True)
            assert services.reading == 32
            services.disks.set()
            await trio.testing.wait_all_tasks_blocked()
            await services.answer(is_fresh=True)
            assert await _read_replies(mount, MANY) == [wire.Bytes()] * MANY
            assert services.reading_most == 32


@pytest.mark.parametrize(("reads", "is_answered"), [(MANY, True), (2 * MANY, False)])
async def test_waiting_reads_delay_a_renewal_only_if_their_queue_is_full(reads, is_answered):
    services = Services(is_always_fresh=True)
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await _connect(services, nursery) as mount:
            requests = [*[READ] * reads, wire.Renew()]
            await mount.send_all(b"".join(_frame(number, request) for number, request in enumerate(requests, 1)))
            await trio.testing.wait_all_tasks_blocked()
            assert mount.socket.is_readable() == is_answered
            services.disks.set()
            replies = await _read_replies(mount, len(requests))
            assert replies.count(wire.Bytes()) == reads
            assert wire.LeaseStatusReply((), ()) in replies


@pytest.mark.parametrize(("writes", "size", "is_answered"), [(164, MIB, True), (256, 1, False), (22, 8 * MIB, False)])
async def test_all_writes_of_a_mount_can_wait_without_delaying_a_renewal(writes, size, is_answered):
    """A mount has at most its write buffer and 100 appends outstanding. Beyond that, backpressure applies."""
    services = Services(is_always_fresh=True)
    files = (FileData(InodeNumber(2), ranges=((0, size, 0),)),)
    with trio.fail_after(6 * _TIMEOUT_S):
        async with trio.open_nursery() as nursery, await _connect(services, nursery) as mount:
            for number in range(1, writes + 1):
                store = wire.Store(RequestNumber(number), RequestNumber(0), files, durable=False)
                await mount.send_all(_frame(number, store, bytes(size)))
            await mount.send_all(_frame(MANY, wire.Renew()))
            await trio.testing.wait_all_tasks_blocked()
            assert mount.socket.is_readable() == is_answered
            services.disks.set()
            assert wire.LeaseStatusReply((), ()) in await _read_replies(mount, writes + 1)


@pytest.mark.parametrize(("outage_s", "reply_type"), [(25, wire.Bytes), (60, wire.Failed)])
async def test_reads_wait_out_a_short_outage_without_delaying_other_reads(
    monkeypatch, autojump_clock, outage_s, reply_type
):
    async def read_pieces(_, number, *__):
        if number == READ.number and trio.current_time() < outage_s:
            await trio.sleep(4)
            failure = SegmentLost("no reply")
            failure.is_transient = True
            raise failure
        return [b"x"]

    monkeypatch.setattr(Services, "read_pieces", read_pieces)
    async with trio.open_nursery() as nursery, await _connect(Services(is_always_fresh=True), nursery) as mount:
        await mount.send_all(b"".join(_frame(number, READ) for number in range(1, 61)))
        await trio.sleep(10)
        await mount.send_all(_frame(MANY, wire.Read(InodeNumber(3), 0, MIB)))
        assert await _read_replies(mount, 1) == [wire.Bytes()]
        assert trio.current_time() == 10
        assert {type(reply) for reply in await _read_replies(mount, 60)} == {reply_type}


@pytest.mark.parametrize("wait", [lambda pending: pending.hold(), lambda pending: pending.start(trio.Event().wait())])
async def test_waiting_namespace_changes_do_not_delay_a_renewal(monkeypatch, wait):
    services, waiting = Services(is_always_fresh=True), []
    monkeypatch.setattr(type(services.bound().files), "change", lambda *arguments: waiting.append(wait(arguments[-1])))
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await _connect(services, nursery) as mount:
            for number in range(1, 101):
                change = wire.Mutate(RequestNumber(number), RequestNumber(0), RemoveXattr(InodeNumber(2), b"user.x"))
                await mount.send_all(_frame(number, change))
            await mount.send_all(_frame(MANY, wire.Renew()))
            assert await _read_replies(mount, 1) == [wire.LeaseStatusReply((), ())]
            assert len(waiting) == 100
            nursery.cancel_scope.cancel()


async def test_a_waiting_read_does_not_retain_an_unused_payload():
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await _connect(Services(is_always_fresh=True), nursery) as mount:
            tracemalloc.start()
            try:
                for number in range(1, 41):
                    await mount.send_all(_frame(number, READ, bytes(MIB)))
                assert tracemalloc.get_traced_memory()[0] < 20 * MIB
            finally:
                tracemalloc.stop()


async def test_a_queued_read_is_refused_if_its_file_has_left_the_scope():
    services, guard = Services(is_always_fresh=True), Mock(ScopeGuard, unknown_paths=lambda _: [])
    ours, theirs = trio.socket.socketpair()
    connection = MountConnection(trio.SocketStream(theirs), services.bound(), connection_slot())
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, trio.SocketStream(ours) as mount:
            nursery.start_soon(connection.run)
            await mount.send_all(_frame(MANY, HELLO))
            await _read_replies(mount, 1)
            connection._guard = guard
            await mount.send_all(b"".join(_frame(number, READ) for number in range(1, 101)))
            await trio.testing.wait_all_tasks_blocked()
            guard.search_and_check.side_effect = NamespaceRefusal(errno.EACCES)
            services.disks.set()
            assert (await _read_replies(mount, 100)).count(wire.Bytes()) == 32


@pytest.mark.parametrize("is_overloaded", [False, True])
async def test_refused_queries_release_their_in_flight_slots(*, is_overloaded: bool) -> None:
    """Without a leader, or under overload, each query fails and the queries behind it are processed."""
    services = Services(is_overloaded=is_overloaded)
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await _connect(services, nursery) as mount:
            await mount.send_all(b"".join(_frame(number, READ) for number in range(1, MANY + 1)))
            await trio.testing.wait_all_tasks_blocked()
            await services.answer(is_fresh=False)
            replies = await _read_replies(mount, MANY)
            assert {type(reply) for reply in replies} == {wire.Failed}
            assert {cast("wire.Failed", reply).number for reply in replies} == {errno.EIO}


@pytest.mark.parametrize("is_unreachable", [False, True])
async def test_a_strong_read_replies_only_after_all_regions_confirm(*, is_unreachable: bool) -> None:
    """This includes data read from disk. If a region is unreachable, the read fails instead."""
    services = Services(strong_reads=FakeStrongReads(ROOT_REALM, is_unreachable))
    services.disks.set()
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await _connect(services, nursery) as mount:
            await mount.send_all(_frame(1, READ))
            await trio.testing.wait_all_tasks_blocked()
            assert (services.reading_most, mount.socket.is_readable()) == (1, False)
            services.strong_reads.confirmed.set()
            (reply,) = await _read_replies(mount, 1)
            assert type(reply) is (wire.Failed if is_unreachable else wire.Bytes)


@pytest.mark.parametrize(("length", "limit"), [(1, 256), (MIB, 128)])
async def test_reads_waiting_for_regions_do_not_block_other_requests(length: int, limit: int) -> None:
    """Reads beyond the limit are refused, later requests are served, and disk concurrency stays limited."""
    services = Services(strong_reads=FakeStrongReads(ROOT_REALM))
    reads = [_frame(number, wire.Read(InodeNumber(2), 0, length)) for number in range(1, limit + 2)]
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await _connect(services, nursery) as mount:
            for _ in range(2):  # completed reads release their slots
                services.disks, services.strong_reads.confirmed = trio.Event(), trio.Event()
                await mount.send_all(b"".join(reads))
                (refusal,) = await _read_replies(mount, 1)
                assert cast("wire.Failed", refusal).code == Overloaded.code
                await trio.testing.wait_all_tasks_blocked()
                services.disks.set()
                await mount.send_all(_frame(MANY, wire.Recalled()))
                assert await _read_replies(mount, 1) == [wire.Acknowledged()]
                services.strong_reads.confirmed.set()
                assert await _read_replies(mount, limit) == [wire.Bytes()] * limit
            assert services.reading_most == 32


async def test_a_writer_is_throttled_while_too_many_changes_are_pending() -> None:
    """Its socket is not read again until the backlog clears; a read-only mount is served meanwhile."""
    services = Services(is_always_fresh=True)
    services.disks.set()
    change = wire.Mutate(RequestNumber(1), RequestNumber(0), RemoveXattr(InodeNumber(2), b"user.x"))
    with trio.fail_after(_TIMEOUT_S):
        async with (
            trio.open_nursery() as nursery,
            await _connect(services, nursery) as mount,
            await _connect(services, nursery) as reader,
        ):
            for number in (1, 2, 3):
                await mount.send_all(_frame(number, change))
                await trio.testing.wait_all_tasks_blocked()
            assert services.changes == 1
            await reader.send_all(_frame(1, READ))
            assert await _read_replies(reader, 1) == [wire.Bytes()]
            services.caught_up.set()
            await trio.testing.wait_all_tasks_blocked()
            assert services.changes == 3


async def test_only_a_durable_write_is_synced_while_it_is_applied() -> None:
    """The non-durable writes before and after it cause no sync."""
    syncs = Mock(wraps=NoSyncs())
    files = (FileData(InodeNumber(2), (), ((0, b"x"),)),)
    with trio.fail_after(_TIMEOUT_S):
        async with (
            trio.open_nursery() as nursery,
            await _connect(Services(syncs=syncs, is_always_fresh=True), nursery) as mount,
        ):
            for number, (durable, expected_syncs) in enumerate(((False, 0), (True, 1), (False, 1)), 1):
                await mount.send_all(
                    _frame(number, wire.Store(RequestNumber(number), RequestNumber(0), files, durable))
                )
                await trio.testing.wait_all_tasks_blocked()
                assert syncs.sync_while_logging.call_count == expected_syncs


@pytest.mark.parametrize("has_ample_space", [False, True])
async def test_maintenance_yields_to_a_sync_only_while_space_is_ample(
    mock_clock: trio.testing.MockClock, *, has_ample_space: bool
) -> None:
    """Otherwise a program that syncs often would block the reclamation of the space that it needs."""
    services = Services(is_always_fresh=True, has_ample_space=has_ample_space)
    async with trio.open_nursery() as nursery, await _connect(services, nursery) as mount:
        await mount.send_all(_frame(1, wire.Barrier()))
        await trio.testing.wait_all_tasks_blocked()
        assert services.haste.lasts == has_ample_space


async def test_a_payload_before_the_handshake_closes_the_connection() -> None:
    """The header alone closes it, so no payload is read. An accepted mount may send a payload."""
    body = wire.encode_message(READ)
    header = encode_header(1, len(body), FRAME_PAYLOAD_BYTES_MAX)
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            ours, theirs = trio.socket.socketpair()
            nursery.start_soon(MountConnection(trio.SocketStream(theirs), Services().bound(), connection_slot()).run)
            async with trio.SocketStream(ours) as unauthenticated:
                await unauthenticated.send_all(header)
                assert not await unauthenticated.receive_some()
            services = Services(is_always_fresh=True)
            services.disks.set()
            async with await _connect(services, nursery) as mount:
                await mount.send_all(header + body + bytes(FRAME_PAYLOAD_BYTES_MAX))
                assert await _read_replies(mount, 1) == [wire.Bytes()]


async def test_concurrent_small_reads_all_start_before_one_waits_for_the_disk(monkeypatch):
    polls = []

    def read_nowait(*_, poll=True):
        polls.append(poll)
        return b"x" if poll else None

    monkeypatch.setattr(Services, "read_nowait", read_nowait)
    monkeypatch.setattr(Services, "level", lambda *_: None)
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await _connect(Services(), nursery) as mount:
            await mount.send_all(b"".join(_frame(number, wire.Read(5, number, 1)) for number in (1, 2, 3)))
            assert await _read_replies(mount, 3) == [wire.Bytes()] * 3
    assert polls == [False] * 3 + [True] * 3


@pytest.mark.parametrize("end", ["mount", "node", "relay"])
async def test_a_remote_mount_is_taken_for_dead_only_if_it_has_closed_the_connection(end):
    services, (mount, served) = Services(), map(trio.SocketStream, trio.socket.socketpair())
    connection = MountConnection(served, services.bound(), connection_slot())
    connection._origin = Origin("" if end == "relay" else "host")
    async with mount, trio.open_nursery() as nursery:
        nursery.start_soon(connection.run)
        if end == "relay":
            await mount.send_all(_frame(1, wire.Identify(Origin().principal)))
        await mount.send_all(_frame(1, HELLO))
        await _read_replies(mount, 1)
        if end == "node":
            nursery.cancel_scope.cancel()
        else:
            await mount.aclose()
    assert services.has_hung_up == (end == "mount")
