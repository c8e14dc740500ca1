"""Late replies and refused speculative changes never show stale state or hide a loss.

The lease simulator found each of these cases. They are scripted because a seed's history changes with the code.
"""

import errno
import os

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber, LeaseId
from dwd.model.inode import Inode
from dwd.model.limits import LEASE_TERM_S
from dwd.wire.messages import LeasesRecalled, Reply, Stored
from dwfs.cache.leases import Lease
from dwfs.client.calls import Call
from tests.unit.dwfs.engine.conftest import World
from tests.unit.dwfs.engine.kernel import listed

_LEASE = LeaseId(7)
_DATA = b"written"


def _share_with_write_lease(world: World, *numbers: InodeNumber) -> None:
    world.client.catch_up()
    world.welcome(exclusive=False)
    now = trio.current_time()
    world.coherence.leases.add(Lease(_LEASE, True, numbers, 0, now, InodeNumber(0), InodeNumber(0)), now)


async def _store_with_late_reply(world: World, fh: int) -> trio.Event:
    """Write and store data. The daemon applies it at once, and replies when the returned event is set."""
    commit, may_reply = world.client.commit, trio.Event()

    def late(request, payload, on_complete):
        async def reply(call: Call) -> None:
            await may_reply.wait()
            on_complete(call)

        return commit(request, payload, lambda call: world.nursery.start_soon(reply, call))

    await world.files.write(fh, 0, _DATA)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(world.client, "commit", late)
        world.nursery.start_soon(world.flusher.drain)
        await wait_all_tasks_blocked()
    return may_reply


async def _written_outside_the_journal(world: World) -> Inode:
    """Write to an open file on a shared volume, and get exclusive access before the data is sent."""
    made, fh = await world.open(flags=os.O_WRONLY)
    world.client.catch_up()
    world.welcome(exclusive=False)
    await wait_all_tasks_blocked()
    await world.files.write(fh, 0, _DATA)
    world.welcome(exclusive=True)
    return made


async def test_a_late_store_reply_does_not_restore_the_link_of_a_removed_file(
    world: World, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reply describes the file as it was before the unlink."""
    made = await _written_outside_the_journal(world)
    store, may_reply = world.client.store, trio.Event()

    async def late(*arguments, **options) -> Stored:
        reply = await store(*arguments, **options)
        await may_reply.wait()
        return reply

    monkeypatch.setattr(world.client, "store", late)
    world.nursery.start_soon(world.flusher.send_file, made.number)
    await wait_all_tasks_blocked()
    assert world.stored(made.number) == _DATA
    await world.namespace.unlink(ROOT, b"file")
    may_reply.set()
    await wait_all_tasks_blocked()
    assert (await world.namespace.attributes(made.number)).links == 0


async def test_a_read_after_the_lease_expired_waits_for_writes_in_flight(
    world: World, autojump_clock: MockClock
) -> None:
    """They were stored long ago, and another mount has overwritten them."""
    made, fh = await world.open(flags=os.O_RDWR)
    _share_with_write_lease(world, made.number)
    may_reply = await _store_with_late_reply(world, fh)
    assert world.stored(made.number) == _DATA
    await trio.sleep(LEASE_TERM_S)
    world.client.volume.write(made.number, 0, b"another")

    async def reply() -> None:
        await wait_all_tasks_blocked()
        may_reply.set()

    world.nursery.start_soon(reply)
    assert await world.read(fh) == b"another"


async def test_a_refused_unlink_reports_the_loss_of_the_discarded_data(world: World, autojump_clock: MockClock) -> None:
    """The file still exists, without that data."""
    made, fh = await world.open(flags=os.O_WRONLY)
    world.client.catch_up()
    await world.namespace.attributes(ROOT)
    await world.files.write(fh, 0, _DATA)
    world.files.release(fh)
    world.client.mutation_failures.append(NamespaceRefusal(errno.EPERM))
    await world.namespace.unlink(ROOT, b"file")
    world.client.journal.seal_all()
    await wait_all_tasks_blocked()
    assert world.client.volume.find(b"file") is not None
    assert not world.client.mutation_failures, "the refusal arrives while the file is closed"
    assert world.stored(made.number) == b""
    with pytest.raises(NamespaceRefusal) as loss:
        await world.files.fsync(await world.files.open(made.number, os.O_WRONLY, privileged=False))
    assert loss.value.number == errno.EPERM


async def test_data_of_a_file_whose_creation_was_refused_fails_with_that_error(
    world: World, autojump_clock: MockClock
) -> None:
    """The log then drops the data too, but ESTALE would hide the cause."""
    await world.namespace.attributes(ROOT)
    await world.make(b"first")  # obtains inode numbers
    world.client.catch_up()
    world.client.mutation_failures.append(NamespaceRefusal(errno.EDQUOT))
    _, fh = await world.open(flags=os.O_WRONLY)
    await world.files.write(fh, 0, _DATA)
    with pytest.raises(NamespaceRefusal) as loss:
        await world.files.fsync(fh)
    assert loss.value.number == errno.EDQUOT


async def test_a_listing_older_than_an_uncached_store_reply_is_not_cached(
    world: World, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store was sent before a reconnection, so its reply is not cached. The listing was requested afterward."""
    made = await _written_outside_the_journal(world)
    world.client.open = trio.Event()
    world.nursery.start_soon(world.flusher.send_file, made.number)
    await wait_all_tasks_blocked()
    world.welcome(exclusive=True)

    async def after_the_store(call: Call) -> Reply:
        world.client.open.set()
        await wait_all_tasks_blocked()
        return call.result()

    monkeypatch.setattr(world.client, "wait_for_reply", after_the_store)
    await listed(world, world.namespace._directories.open(ROOT), cookie=2)
    assert world.stored(made.number) == _DATA
    assert (await world.namespace.attributes(made.number)).size == len(_DATA)


async def test_a_directory_page_does_not_outlive_a_write_lease(world: World, autojump_clock: MockClock) -> None:
    """The page has two names of one file, which is written and recalled between them."""
    made, fh = await world.open(flags=os.O_WRONLY)
    await world.namespace.link(made.number, ROOT, b"second")
    _share_with_write_lease(world, made.number)
    directory = world.namespace._directories.open(ROOT)
    *_, (_, first, cookie) = await listed(world, directory, entries_max=3)
    await world.files.write(fh, 0, _DATA)
    await world.files.fsync(fh)
    world.files.release(fh)
    world.listener.pushed(LeasesRecalled((_LEASE,)))
    await wait_all_tasks_blocked()
    ((_, second, _),) = await listed(world, directory, cookie)
    assert (first.size, second.size) == (0, len(_DATA))
