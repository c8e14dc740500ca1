"""A real client and connection with one class of requests at its limit, in virtual time."""

import socket
from unittest.mock import AsyncMock, Mock

import attrs
import pytest
import trio
import trio.testing

from dwd.codec.frame import FrameReader
from dwd.model.cluster import ReadLevel
from dwd.model.cluster_version import NEWEST
from dwd.model.units import MIB
from dwd.servers.mount.authorization import Authorizer
from dwd.servers.mount.rpc import MountConnection
from dwd.statemachine.schema.commands import FileData, RemoveXattr, RenewLocks, ReturnLeases
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.state import State
from dwd.system.net.channel import Channel
from dwd.wire import messages as wire
from dwd.wire.request_classes import CREDITS, RequestClass, class_of
from dwfs.client.client import Client
from dwfs.client.fd_poller import FdPoller
from dwfs.client.handshake import ClientOptions
from tests.unit.servers.mount.stub_services import (
    HELLO,
    READ,
    SESSION,
    WELCOME,
    Services,
    connect,
    connection_slot,
    frame_of,
    read_replies,
)

CHANGE = wire.Mutate(1, 0, RemoveXattr(2, b"user.x"))
WAITING = {
    RequestClass.WRITE_BACK: wire.Store(1, 0, (FileData(2, ranges=((0, 1, 0),)),), durable=False),
    RequestClass.CHANGE: CHANGE,
    RequestClass.QUERY: wire.GetInode(9),
    RequestClass.READ: READ,
}
RENEWALS = (wire.Renew(), wire.Mutate(2, 0, RenewLocks()), wire.Mutate(3, 0, ReturnLeases(())))


@pytest.fixture(autouse=True)
def volume_with_locks(monkeypatch):
    monkeypatch.setattr(State, "version", NEWEST)


class Stalled(Services):
    """The requests in WAITING wait for `disks` or the leader. All others are answered."""

    def level(self, number):
        return ReadLevel.QUORUM if number == 9 else None

    def when_fresh(self, level, done, failed):
        if level is ReadLevel.QUORUM:
            super().when_fresh(level, done, failed)
        else:
            done()

    async def read_pieces(self, number, *_):
        return await super().read_pieces() if number == READ.number else [b"x"]

    def submit(self, request, done):
        done(Done(value=int(isinstance(request.operation, RemoveXattr))))

    def is_far(self, outcome):
        return bool(outcome.value)

    async def reached(self, _):
        await self.disks.wait()


def serve(services, nursery):
    ours, theirs = trio.socket.socketpair()
    nursery.start_soon(MountConnection(trio.SocketStream(theirs), services, connection_slot()).run)
    return trio.SocketStream(ours)


async def connect_through_relay(services, nursery):
    async def to_replica(_):
        return Channel(serve(services.bound(), nursery), lambda: None), trio.sleep_forever

    mount = serve(attrs.evolve(Services().bound(), partitions=Mock(connect=to_replica)), nursery)
    for request, reply in ((wire.OpenGroup(wire.PROTOCOL_VERSION, 1, "/mnt"), wire.Acknowledged()), (HELLO, WELCOME)):
        await mount.send_all(frame_of(1, request))
        assert await read_replies(mount, 1) == [reply]
    return mount


async def client_on(mount, nursery):
    client = Client(ClientOptions("mount.sock", SESSION, "/mnt", 30, AsyncMock()), Mock(), FdPoller())
    connected = socket.socket(fileno=mount.socket.detach())
    connected.setblocking(False)
    nursery.start_soon(client._serve, Mock(socket=connected, reader=FrameReader(), welcome=WELCOME, pushed=()))
    await trio.testing.wait_all_tasks_blocked()
    return client


async def assert_served(client, requests):
    calls = list(map(client.request, requests))
    await trio.testing.wait_all_tasks_blocked()
    assert [call.request for call in calls if call.reply is None or call.failure] == []


@pytest.mark.parametrize("route", [connect, connect_through_relay])
@pytest.mark.parametrize("saturated", sorted(set(RequestClass) - {RequestClass.RENEWAL}), ids=lambda kind: kind.name)
async def test_renewals_are_served_while_another_class_is_saturated(autojump_clock, nursery, saturated, route):
    services = Stalled()
    client = await client_on(await route(services, nursery), nursery)
    assert class_of(WAITING[saturated]) is saturated
    calls = [client.commit(WAITING[saturated], [b"x"]) for _ in range(CREDITS[saturated].requests + 50)]
    await trio.sleep(20)
    others = [
        other for other in (wire.GetInode(1), wire.Read(3, 0, 1), wire.Recalled()) if class_of(other) != saturated
    ]
    await assert_served(client, [*RENEWALS, *others])
    assert not any(call.is_over for call in calls)
    services.disks.set()
    await services.answer(is_fresh=True)
    await trio.sleep(1)
    assert all(call.is_over for call in calls)


@pytest.mark.parametrize("saturated", WAITING, ids=lambda kind: kind.name)
async def test_a_client_that_ignores_its_credit_is_no_longer_read(autojump_clock, nursery, saturated):
    services, count = Stalled(), CREDITS[saturated].requests + 1
    async with await connect(services, nursery) as mount:
        await mount.send_all(frame_of(1, WAITING[saturated], b"x") * count + frame_of(2, wire.Renew()))
        await trio.sleep(20)
        assert not mount.socket.is_readable()
        assert services.reading_most * READ.length <= 256 * MIB
        services.disks.set()
        await services.answer(is_fresh=True)
        assert wire.LeaseStatusReply((), ()) in await read_replies(mount, count + 1)


@pytest.mark.parametrize("cause", ["log", "audit record"])
async def test_only_renewals_overtake_a_change_that_pauses_the_connection(autojump_clock, nursery, monkeypatch, cause):
    services, answered = Stalled(is_behind=cause == "log"), []
    client = await client_on(await connect(services, nursery), nursery)
    if cause == "audit record":
        guard = Mock(unrecorded=lambda _, request: request == CHANGE, record=lambda *_: services.caught_up.wait())
        monkeypatch.setattr(Authorizer, "active_audit", guard)
    client.request(CHANGE)
    await trio.sleep(1)
    calls = [client.commit(wire.Barrier(), (), answered.append) for _ in range(300)]
    await assert_served(client, RENEWALS)
    assert answered == []
    services.caught_up.set()
    await trio.sleep(1)
    assert answered == calls


async def test_unsent_file_data_stops_reads_but_not_renewals(autojump_clock, nursery, monkeypatch):
    services, read = Services(is_always_fresh=True), Mock(return_value=bytes(MIB))
    monkeypatch.setattr(Services, "read_nowait", read)
    async with await connect(services, nursery) as mount:
        await mount.send_all(frame_of(1, READ) * 40 + frame_of(2, RENEWALS[1]))
        await trio.sleep(20)
        assert services.changes == 1
        assert read.call_count < 20, "the socket takes up to 8 MiB"
        assert await read_replies(mount, 40) == [wire.Bytes()] * 40


async def test_reads_that_wait_for_a_brick_do_not_delay_other_reads(autojump_clock, nursery):
    client = await client_on(await connect(Stalled(), nursery), nursery)
    calls = [client.request(READ) for _ in range(132)]  # all kernel requests, and the read-ahead
    for _ in range(30):
        await trio.sleep(1)
        await assert_served(client, [wire.Read(3, 0, MIB)] * 3)
    assert not any(call.is_over for call in calls)
