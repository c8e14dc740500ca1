"""Limits on the in-flight requests of a mount connection while the node confirms that its state is fresh."""

import errno
import tracemalloc
from typing import cast
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from dwd.codec.frame import encode_header
from dwd.model.errors import NamespaceRefusal, Overloaded, SegmentLost
from dwd.model.ids import InodeNumber, RequestNumber
from dwd.model.limits import FRAME_PAYLOAD_BYTES_MAX
from dwd.model.region import ROOT_REALM
from dwd.model.units import MIB
from dwd.servers.mount.authorization import Authorizer
from dwd.servers.mount.rpc import MountConnection
from dwd.servers.mount.services import Origin
from dwd.statemachine.schema.commands import FileData, RemoveXattr
from dwd.wire import messages as wire
from tests.unit.fixtures.fakes import NoSyncs
from tests.unit.servers.mount.stub_services import (
    HELLO,
    MANY,
    READ,
    FakeStrongReads,
    Services,
    connect,
    connection_slot,
    frame_of,
    read_replies,
)

_TIMEOUT_S = 5.0  # a connection that never frees capacity would hang forever


@pytest.fixture(autouse=True)
def without_threads(monkeypatch):
    """Receive payloads in the event loop, because these tests' clock would jump while a thread works."""
    monkeypatch.setattr("dwd.system.net.channel._THREAD_BYTES_MIN", float("inf"))


async def test_reads_waiting_for_freshness_respect_the_in_flight_limits(autojump_clock) -> None:
    """The limit on disk reads holds however many arrive at once, and all get a reply."""
    services = Services()
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await connect(services, nursery) as mount:
            await mount.send_all(b"".join(frame_of(number, READ) for number in range(1, MANY + 1)))
            await trio.testing.wait_all_tasks_blocked()
            await services.answer(is_fresh=True)
            assert services.reading == 32
            services.disks.set()
            await trio.testing.wait_all_tasks_blocked()
            await services.answer(is_fresh=True)
            assert await read_replies(mount, MANY) == [wire.Bytes()] * MANY
            assert services.reading_most == 32


@pytest.mark.parametrize(("reads", "is_answered"), [(MANY, True), (2 * MANY, False)])
async def test_waiting_reads_delay_a_renewal_only_if_their_queue_is_full(autojump_clock, reads, is_answered):
    services = Services(is_always_fresh=True)
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await connect(services, nursery) as mount:
            requests = [*[READ] * reads, wire.Renew()]
            await mount.send_all(b"".join(frame_of(number, request) for number, request in enumerate(requests, 1)))
            await trio.testing.wait_all_tasks_blocked()
            assert mount.socket.is_readable() == is_answered
            services.disks.set()
            replies = await read_replies(mount, len(requests))
            assert replies.count(wire.Bytes()) == reads
            assert wire.LeaseStatusReply((), ()) in replies


@pytest.mark.parametrize(
    ("writes", "size", "is_answered"), [(164, MIB, True), (64 + 257, 1, False), (10, 8 * MIB, False)]
)
async def test_all_writes_of_a_mount_can_wait_without_delaying_a_renewal(autojump_clock, writes, size, is_answered):
    """A mount has at most its write buffer and 100 appends outstanding. Beyond that, backpressure applies."""
    services = Services(is_always_fresh=True)
    files = (FileData(InodeNumber(2), ranges=((0, size, 0),)),)
    with trio.fail_after(6 * _TIMEOUT_S):
        async with trio.open_nursery() as nursery, await connect(services, nursery) as mount:
            for number in range(1, writes + 1):
                store = wire.Store(RequestNumber(number), RequestNumber(0), files, durable=False, append=number > 64)
                await mount.send_all(frame_of(number, store, bytes(size)))
            await mount.send_all(frame_of(MANY, wire.Renew()))
            await trio.testing.wait_all_tasks_blocked()
            assert mount.socket.is_readable() == is_answered
            services.disks.set()
            assert wire.LeaseStatusReply((), ()) in await read_replies(mount, writes + 1)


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
    async with trio.open_nursery() as nursery, await connect(Services(is_always_fresh=True), nursery) as mount:
        await mount.send_all(b"".join(frame_of(number, READ) for number in range(1, 61)))
        await trio.sleep(10)
        await mount.send_all(frame_of(MANY, wire.Read(InodeNumber(3), 0, MIB)))
        assert await read_replies(mount, 1) == [wire.Bytes()]
        assert trio.current_time() == 10
        assert {type(reply) for reply in await read_replies(mount, 60)} == {reply_type}


@pytest.mark.parametrize("wait", [lambda pending: pending.hold(), lambda pending: pending.start(trio.Event().wait())])
async def test_waiting_namespace_changes_do_not_delay_a_renewal(autojump_clock, monkeypatch, wait):
    services, waiting = Services(is_always_fresh=True), []
    monkeypatch.setattr(type(services.bound().files), "change", lambda *arguments: waiting.append(wait(arguments[-1])))
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await connect(services, nursery) as mount:
            for number in range(1, 101):
                change = wire.Mutate(RequestNumber(number), RequestNumber(0), RemoveXattr(InodeNumber(2), b"user.x"))
                await mount.send_all(frame_of(number, change))
            await mount.send_all(frame_of(MANY, wire.Renew()))
            assert await read_replies(mount, 1) == [wire.LeaseStatusReply((), ())]
            assert len(waiting) == 100
            nursery.cancel_scope.cancel()


async def test_a_waiting_read_does_not_retain_an_unused_payload(autojump_clock):
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await connect(Services(is_always_fresh=True), nursery) as mount:
            tracemalloc.start()
            try:
                for number in range(1, 41):
                    await mount.send_all(frame_of(number, READ, bytes(MIB)))
                assert tracemalloc.get_traced_memory()[0] < 20 * MIB
            finally:
                tracemalloc.stop()


async def test_a_queued_read_is_refused_if_its_file_has_left_the_scope(autojump_clock, monkeypatch):
    services, check = Services(is_always_fresh=True), Mock()
    monkeypatch.setattr(Authorizer, "check", check)
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await connect(services, nursery) as mount:
            await mount.send_all(b"".join(frame_of(number, READ) for number in range(1, 101)))
            await trio.testing.wait_all_tasks_blocked()
            check.side_effect = NamespaceRefusal(errno.EACCES)
            services.disks.set()
            assert (await read_replies(mount, 100)).count(wire.Bytes()) == 32


@pytest.mark.parametrize("is_overloaded", [False, True])
async def test_refused_queries_release_their_in_flight_slots(autojump_clock, *, is_overloaded: bool) -> None:
    """Without a leader, or under overload, each query fails and the queries behind it are processed."""
    services = Services(is_overloaded=is_overloaded)
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await connect(services, nursery) as mount:
            await mount.send_all(b"".join(frame_of(number, READ) for number in range(1, MANY + 1)))
            await trio.testing.wait_all_tasks_blocked()
            await services.answer(is_fresh=False)
            replies = await read_replies(mount, MANY)
            assert {type(reply) for reply in replies} == {wire.Failed}
            assert {cast("wire.Failed", reply).number for reply in replies} == {errno.EIO}


@pytest.mark.parametrize("is_unreachable", [False, True])
async def test_a_strong_read_replies_only_after_all_regions_confirm(autojump_clock, *, is_unreachable: bool) -> None:
    """This includes data read from disk. If a region is unreachable, the read fails instead."""
    services = Services(strong_reads=FakeStrongReads(ROOT_REALM, is_unreachable))
    services.disks.set()
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await connect(services, nursery) as mount:
            await mount.send_all(frame_of(1, READ))
            await trio.testing.wait_all_tasks_blocked()
            assert (services.reading_most, mount.socket.is_readable()) == (1, False)
            services.strong_reads.confirmed.set()
            (reply,) = await read_replies(mount, 1)
            assert type(reply) is (wire.Failed if is_unreachable else wire.Bytes)


@pytest.mark.parametrize(("length", "limit"), [(1, 256), (MIB, 128)])
async def test_reads_waiting_for_regions_do_not_block_other_requests(autojump_clock, length: int, limit: int) -> None:
    """Reads beyond the limit are refused, later requests are served, and disk concurrency stays limited."""
    services = Services(strong_reads=FakeStrongReads(ROOT_REALM))
    reads = [frame_of(number, wire.Read(InodeNumber(2), 0, length)) for number in range(1, limit + 2)]
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await connect(services, nursery) as mount:
            for _ in range(2):  # completed reads release their slots
                services.disks, services.strong_reads.confirmed = trio.Event(), trio.Event()
                await mount.send_all(b"".join(reads))
                (refusal,) = await read_replies(mount, 1)
                assert cast("wire.Failed", refusal).code == Overloaded.code
                await trio.testing.wait_all_tasks_blocked()
                services.disks.set()
                await mount.send_all(frame_of(MANY, wire.Recalled()))
                assert await read_replies(mount, 1) == [wire.Acknowledged()]
                services.strong_reads.confirmed.set()
                assert await read_replies(mount, limit) == [wire.Bytes()] * limit
            assert services.reading_most == 32


async def test_a_writer_is_throttled_while_too_many_changes_are_pending(autojump_clock) -> None:
    """Its requests are held until the backlog clears; a read-only mount is served meanwhile."""
    services = Services(is_always_fresh=True)
    services.disks.set()
    change = wire.Mutate(RequestNumber(1), RequestNumber(0), RemoveXattr(InodeNumber(2), b"user.x"))
    with trio.fail_after(_TIMEOUT_S):
        async with (
            trio.open_nursery() as nursery,
            await connect(services, nursery) as mount,
            await connect(services, nursery) as reader,
        ):
            for number in (1, 2, 3):
                await mount.send_all(frame_of(number, change))
                await trio.testing.wait_all_tasks_blocked()
            assert services.changes == 1
            await reader.send_all(frame_of(1, READ))
            assert await read_replies(reader, 1) == [wire.Bytes()]
            services.caught_up.set()
            await trio.testing.wait_all_tasks_blocked()
            assert services.changes == 3


async def test_only_a_durable_write_is_synced_while_it_is_applied(autojump_clock) -> None:
    """The non-durable writes before and after it cause no sync."""
    syncs = Mock(wraps=NoSyncs())
    files = (FileData(InodeNumber(2), (), ((0, b"x"),)),)
    with trio.fail_after(_TIMEOUT_S):
        async with (
            trio.open_nursery() as nursery,
            await connect(Services(syncs=syncs, is_always_fresh=True), nursery) as mount,
        ):
            for number, (durable, expected_syncs) in enumerate(((False, 0), (True, 1), (False, 1)), 1):
                await mount.send_all(
                    frame_of(number, wire.Store(RequestNumber(number), RequestNumber(0), files, durable))
                )
                await trio.testing.wait_all_tasks_blocked()
                assert syncs.sync_while_logging.call_count == expected_syncs


@pytest.mark.parametrize("has_ample_space", [False, True])
async def test_maintenance_yields_to_a_sync_only_while_space_is_ample(
    mock_clock: trio.testing.MockClock, *, has_ample_space: bool
) -> None:
    """Otherwise a program that syncs often would block the reclamation of the space that it needs."""
    services = Services(is_always_fresh=True, has_ample_space=has_ample_space)
    async with trio.open_nursery() as nursery, await connect(services, nursery) as mount:
        await mount.send_all(frame_of(1, wire.Barrier()))
        await trio.testing.wait_all_tasks_blocked()
        assert services.haste.lasts == has_ample_space


async def test_a_payload_before_the_handshake_closes_the_connection(autojump_clock) -> None:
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
            async with await connect(services, nursery) as mount:
                await mount.send_all(header + body + bytes(FRAME_PAYLOAD_BYTES_MAX))
                assert await read_replies(mount, 1) == [wire.Bytes()]


async def test_concurrent_small_reads_all_start_before_one_waits_for_the_disk(autojump_clock, monkeypatch):
    polls = []

    def read_nowait(*_, poll=True):
        polls.append(poll)
        return b"x" if poll else None

    monkeypatch.setattr(Services, "read_nowait", read_nowait)
    monkeypatch.setattr(Services, "level", lambda *_: None)
    with trio.fail_after(_TIMEOUT_S):
        async with trio.open_nursery() as nursery, await connect(Services(), nursery) as mount:
            await mount.send_all(b"".join(frame_of(number, wire.Read(5, number, 1)) for number in (1, 2, 3)))
            assert await read_replies(mount, 3) == [wire.Bytes()] * 3
    assert polls == [False] * 3 + [True] * 3


@pytest.mark.parametrize("end", ["mount", "node", "relay"])
async def test_a_remote_mount_is_taken_for_dead_only_if_it_has_closed_the_connection(autojump_clock, end):
    services, (mount, served) = Services(), map(trio.SocketStream, trio.socket.socketpair())
    connection = MountConnection(served, services.bound(), connection_slot())
    connection._authorizer.origin = Origin("" if end == "relay" else "host")
    async with mount, trio.open_nursery() as nursery:
        nursery.start_soon(connection.run)
        if end == "relay":
            await mount.send_all(frame_of(1, wire.Identify(Origin().principal)))
        await mount.send_all(frame_of(1, HELLO))
        await read_replies(mount, 1)
        if end == "node":
            nursery.cancel_scope.cancel()
        else:
            await mount.aclose()
    assert services.has_hung_up == (end == "mount")
