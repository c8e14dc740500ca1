"""Mount sessions: exclusive access, recalls, and exactly-once retries."""

import threading
import time

import msgspec
import pytest

from dwd.model.errors import BadRequest, VolumeMismatch
from dwd.model.ids import ROOT, InodeNumber, RequestNumber
from dwd.statemachine.schema.commands import FileData, ReturnLeases, TakeLease, TakeNumbers, Unlink
from dwd.wire.messages import (
    PROTOCOL_VERSION,
    Acknowledged,
    Changed,
    Failed,
    Found,
    Goodbye,
    Granted,
    Hello,
    Leased,
    LeasesRecalled,
    Lookup,
    Mutate,
    Orphaned,
    Recall,
    Recalled,
    Store,
    Stored,
    Welcome,
)
from tests.harness.time_limits import HANG_S, time_limit
from tests.integration.daemon import Daemon, wait_until
from tests.integration.mount_client import MountClient, Refused, frame, make_file


@pytest.mark.long
def test_a_single_mount_is_exclusive(daemon: Daemon) -> None:
    client = daemon.client()
    assert client.welcome is not None
    assert client.welcome.exclusive
    assert client.welcome.protocol == PROTOCOL_VERSION


def test_a_second_mount_waits_until_the_first_is_recalled(daemon: Daemon) -> None:
    """The first mount flushes its dirty data before the second is admitted, and then neither is exclusive."""
    first = daemon.client()
    second = daemon.connect()
    hello = second.send_hello()
    assert first.wait_for_push() == Recall()
    second.socket.settimeout(0.2)
    with pytest.raises(TimeoutError):
        second.wait_for_reply(hello)
    made = first.make(b"sent at the recall")
    second.socket.settimeout(HANG_S)
    assert first.call(Recalled()).reply == Acknowledged()
    welcome = second.wait_for_reply(hello).reply
    assert isinstance(welcome, Welcome)
    assert not welcome.exclusive
    assert second.lookup(b"sent at the recall") == made


@pytest.mark.long
def test_the_last_remaining_mount_regains_exclusive_access(daemon: Daemon) -> None:
    """The grant comes a few seconds after the other mount's Goodbye, and not while that mount may reconnect."""
    first, second = daemon.connect(), daemon.connect()
    first.takes_grants = True
    first.hello()
    hello = second.send_hello()
    assert first.wait_for_push() == Recall()
    first.call(Recalled())
    second.wait_for_reply(hello)
    second.close()
    first.socket.settimeout(7)
    with pytest.raises(TimeoutError):
        first.wait_for_push()
    second.reconnect()
    second.call(Goodbye())
    first.socket.settimeout(time_limit(15))
    assert first.wait_for_push() == Granted()
    other = daemon.connect()
    other.send_hello()
    assert first.wait_for_push() == Recall()


@pytest.mark.long
def test_goodbye_during_a_recall_unblocks_the_waiting_mount(daemon: Daemon) -> None:
    first, second = daemon.client(), daemon.connect()
    hello = second.send_hello()
    assert first.wait_for_push() == Recall()
    first.call(Goodbye())
    began = time.monotonic()
    second.wait_for_reply(hello)
    assert time.monotonic() - began < time_limit(5)


@pytest.mark.long
def test_disconnect_during_a_recall_unblocks_the_waiting_mount(daemon: Daemon) -> None:
    """The disconnected session can still reconnect."""
    first = daemon.client()
    second = daemon.connect()
    hello = second.send_hello()
    assert first.wait_for_push() == Recall()
    first.close()
    welcome = second.wait_for_reply(hello).reply
    assert isinstance(welcome, Welcome)
    assert welcome.exclusive
    correlation = reconnect_session(daemon, first)
    assert second.wait_for_push() == Recall()
    second.call(Recalled())
    reply = correlation[0].wait_for_reply(correlation[1]).reply
    assert isinstance(reply, Welcome)
    assert not reply.exclusive


def reconnect_session(daemon: Daemon, first: MountClient) -> tuple[MountClient, int]:
    """Reconnect the first mount, and return its new client and the correlation id of its Hello."""
    again = daemon.connect(first.session, first.next_request)
    return again, again.send_hello()


@pytest.mark.slow
@pytest.mark.long
def test_a_mount_that_ignores_the_recall_is_evicted(daemon: Daemon) -> None:
    """After the timeout its connection is closed and its session is refused."""
    first = daemon.client()
    first.make(b"before")
    second = daemon.connect()
    hello = second.send_hello()
    assert first.wait_for_push() == Recall()
    welcome = second.wait_for_reply(hello).reply
    assert isinstance(welcome, Welcome)
    assert welcome.exclusive
    with pytest.raises(ConnectionError):
        first.wait_for_push()
    reconnected, correlation = reconnect_session(daemon, first)
    refusal = reconnected.wait_for_reply(correlation).reply
    assert isinstance(refusal, Failed)
    assert refusal.code == VolumeMismatch.code
    assert second.lookup(b"before") is not None


def test_goodbye_ends_the_session(daemon: Daemon) -> None:
    """The session cannot be resumed, and the next mount is exclusive immediately."""
    first = daemon.client()
    first.make(b"a")
    first.goodbye()
    with pytest.raises(Refused, match=VolumeMismatch.code):
        daemon.client(first.session, first.next_request)
    other = daemon.client()
    assert other.welcome is not None
    assert other.welcome.exclusive


@pytest.mark.long
def test_disconnect_right_after_goodbye_releases_orphans(daemon: Daemon) -> None:
    client = daemon.client()
    for round_ in range(20):
        client.make(b"held")
        client.unlink(b"held")
        client.socket.sendall(frame(99_999, Goodbye()))
        client.close()
        client = daemon.connect() if round_ == 19 else daemon.client()
    client.hello()
    wait_until(lambda: daemon.statistics()["orphans.waiting"] == 0)
    daemon.assert_fsck_clean()


@pytest.mark.long
def test_hello_may_be_repeated_after_a_lost_connection(daemon: Daemon) -> None:
    """A mount that got no reply to its Hello sends it again with the same session id."""
    for _ in range(30):
        aborted = daemon.connect(b"s" * 16)
        aborted.send_hello()
        aborted.close()
    client = daemon.client(b"s" * 16)
    assert client.make(b"works").size == 0


@pytest.mark.long
def test_a_second_hello_ends_the_connection(daemon: Daemon) -> None:
    """A connection carries exactly one session."""
    client = daemon.client()
    client.send_hello()
    with pytest.raises(ConnectionError):
        client.wait_for_push()
    other = daemon.client()
    assert other.welcome is not None
    assert other.welcome.exclusive


@pytest.mark.long
def test_hello_with_an_unknown_protocol_version_is_refused(daemon: Daemon) -> None:
    """The error message names the version."""
    client = daemon.connect()
    correlation = client.send(Hello(99, client.session, "/test", RequestNumber(1), ()))
    reply = client.wait_for_reply(correlation).reply
    assert isinstance(reply, Failed)
    assert reply.code == BadRequest.code
    assert "protocol 99" in reply.message


def test_a_session_survives_a_reconnect_and_a_daemon_restart(daemon: Daemon) -> None:
    client = daemon.client()
    client.make(b"1")
    client.reconnect()
    client.make(b"2")
    daemon.restart()
    client.reconnect()
    client.make(b"3")
    assert all(client.lookup(name) for name in (b"1", b"2", b"3"))
    daemon.assert_fsck_clean()


def test_a_retried_mutation_is_applied_once(daemon: Daemon) -> None:
    """The retry gets the original reply, even after the daemon is killed."""
    client = daemon.client()
    request = client.mutation(make_file(b"once"))
    first = client.call(request).reply
    assert isinstance(first, Changed)
    client.reconnect()
    assert client.call(request).reply == first
    daemon.restart()
    client.reconnect()
    assert client.call(request).reply == first
    refused = client.mutation(make_file(b"once"))
    with pytest.raises(Refused) as refusal:
        client.call(refused)
    client.reconnect()
    with pytest.raises(Refused) as again:
        client.call(refused)
    assert again.value.number == refusal.value.number
    daemon.assert_fsck_clean()


@pytest.mark.long
def test_a_pipelined_request_sees_all_earlier_requests(daemon: Daemon) -> None:
    """A mount does not wait for its changes before a query, so both can arrive in one socket read."""
    client = daemon.client()
    make, lookup, remove = client.mutation(make_file(b"a")), Lookup(ROOT, b"a"), client.mutation(Unlink(ROOT, b"a"))
    made, found, removed, gone = (
        client.wait_for_reply(c).reply for c in client.send_many([make, lookup, remove, lookup])
    )
    assert isinstance(made, Changed)
    assert isinstance(removed, Changed)
    assert found == Found(made.done.inodes[0])
    assert gone == Found(None)


@pytest.mark.long
def test_preallocated_inode_numbers_survive_a_daemon_restart(daemon: Daemon) -> None:
    """Only the owning session can use them, and a new file gets the timestamp that the mount supplied."""
    client = daemon.client()
    assert client.welcome is not None
    assert client.welcome.lends
    allocated = client.call(client.mutation(TakeNumbers(InodeNumber(0), 100))).reply
    assert isinstance(allocated, Changed)
    first = allocated.done.value
    daemon.restart()
    client.reconnect()
    assert client.make(b"by the daemon").number >= first + 100
    mine = msgspec.structs.replace(make_file(b"mine"), number=InodeNumber(first + 7))
    made = client.call(msgspec.structs.replace(client.mutation(mine), stamp=5)).reply
    assert isinstance(made, Changed)
    inode = made.done.inodes[0]
    assert (inode.number, inode.mtime, inode.ctime) == (first + 7, 5, 5)
    client.close()
    other = daemon.client()
    with pytest.raises(Refused):
        other.mutate(msgspec.structs.replace(mine, name=b"taken", number=InodeNumber(first + 8)))
    assert other.make(b"other").mtime > 5
    daemon.assert_fsck_clean()


@pytest.mark.long
def test_a_retried_store_leaves_no_unreferenced_shards(daemon: Daemon) -> None:
    """Retries get the same reply and leave one segment, even after a kill or with both requests in flight."""
    client = daemon.client()
    inode = client.make(b"f")
    data = b"x" * 100_000
    request = client.store_request(inode.number, 0, data)
    first = client.call(request, data).reply
    assert isinstance(first, Stored)
    twice = [client.send(request, data), client.send(request, data)]
    assert all(_inodes(client.wait_for_reply(c).reply) == first.inodes for c in twice)
    together = client.store_request(inode.number, 0, data)
    pair = [client.send(together, data), client.send(together, data)]
    replies = [_inodes(client.wait_for_reply(c).reply) for c in pair]
    assert replies[0] == replies[1]
    daemon.restart()
    client.reconnect()
    assert _inodes(client.call(together, data).reply) == replies[0]
    wait_until(lambda: len(daemon.shards()) == 6)
    daemon.assert_fsck_clean()


def _inodes(reply: object) -> object:
    assert isinstance(reply, Stored), reply
    return reply.inodes


@pytest.mark.long
def test_disconnect_during_a_store_leaves_no_unreferenced_shards(daemon: Daemon) -> None:
    """The shards of interrupted stores are removed without a restart."""
    client = daemon.client()
    inode = client.make(b"f")
    data = b"y" * (4 << 20)
    for _ in range(8):
        client.send(client.store_request(inode.number, 0, data), data)
        client.send(client.store_request(inode.number, 0, data), data)
        client.reconnect()
    client.store(inode.number, 0, data)
    wait_until(lambda: len(daemon.shards()) == 6, 20)
    assert client.read_all(inode.number) == data
    daemon.assert_fsck_clean()


@pytest.mark.long
def test_an_interrupted_store_does_not_degrade_the_next_one(daemon: Daemon) -> None:
    """Its bricks are not considered slow, so the next store succeeds with full protection."""
    client = daemon.client()
    inode = client.make(b"f")
    data = b"y" * (4 << 20)
    for i in range(8):
        client.send(client.store_request(inode.number, 0, data), data)
        time.sleep(0.01 * i)  # so that some disconnects happen during the brick writes
        client.reconnect()
        client.store(inode.number, 0, data)
    statistics = daemon.statistics()
    assert (statistics["segments.fallbacks"], statistics["segments.shards_failed"]) == (0, 0)
    assert client.read_all(inode.number) == data


@pytest.mark.long
def test_a_session_cannot_run_far_ahead_of_its_acknowledgements(daemon: Daemon) -> None:
    """Retry state is bounded: a huge request number is refused, and the daemon does not count up to it."""
    client = daemon.client()
    with pytest.raises(Refused):
        client.call(Mutate(RequestNumber(1 << 60), RequestNumber((1 << 60) - 1), make_file(b"wild")))
    with pytest.raises(Refused):
        client.call(Store(RequestNumber(1 << 61), RequestNumber(0), (FileData(client.make(b"f").number),), False))
    assert client.lookup(b"wild") is None


@pytest.mark.long
def test_other_mounts_are_notified_of_an_orphan(daemon: Daemon) -> None:
    """An unlinked file exists until every mount that may hold it has released it."""
    first = daemon.client()
    second = daemon.connect()
    hello = second.send_hello()
    first.wait_for_push()
    first.call(Recalled())
    second.wait_for_reply(hello)
    inode = first.make(b"f")
    first.store(inode.number, 0, b"still here")
    assert first.unlink(b"f").orphans == (inode.number,)
    assert second.wait_for_push() == Orphaned((inode.number,))
    first.release(inode.number)
    assert second.read(inode.number, 0, 100) == b"still here"
    second.release(inode.number)
    wait_until(lambda: first.inode(inode.number) is None)


@pytest.mark.long
def test_no_lease_is_granted_until_earlier_mounts_have_reconnected(daemon: Daemon) -> None:
    """A mount from before the restart may have been exclusive, with acknowledged changes still to send."""
    first = daemon.client()
    daemon.kill()
    daemon.start()
    second = daemon.client()

    def take() -> object:
        request = Mutate(second.number(), second.answered(), TakeLease((ROOT,), writes=False))
        return second.wait_for_reply(second.send(request)).reply

    assert isinstance(take(), Failed)
    hello = threading.Thread(target=first.reconnect)
    hello.start()
    assert second.wait_for_push() == Recall()
    assert isinstance(take(), Failed)
    second.call(Recalled())
    hello.join()
    wait_until(lambda: isinstance(take(), Leased))


@pytest.mark.long
def test_queries_that_wait_for_a_lease_are_bounded(daemon: Daemon) -> None:
    """The limit is per connection, so one cannot use every slot. Queued queries complete when the lease returns."""
    holder, other = daemon.client(), daemon.connect()
    hello = other.send_hello()
    holder.wait_for_push()
    holder.call(Recalled())
    other.wait_for_reply(hello)
    lease = holder.call(Mutate(holder.number(), holder.answered(), TakeLease((ROOT,), writes=True))).reply
    assert isinstance(lease, Leased)
    *waiting, last = other.send_many([Lookup(ROOT, b"a")] * 257)
    assert isinstance(other.wait_for_reply(last).reply, Failed)
    assert holder.wait_for_push() == LeasesRecalled((lease.id,))
    holder.call(Mutate(holder.number(), holder.answered(), ReturnLeases((lease.id,))))
    assert {other.wait_for_reply(correlation).reply for correlation in waiting} == {Found(None)}
