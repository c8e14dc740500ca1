"""Unsolicited messages from the daemon: welcomes, recalls, and orphans created by other mounts."""

import trio
from trio.testing import MockClock

from dwd.model.ids import ROOT
from dwd.wire.messages import GetInode, Granted, Orphaned, Recall, Recalled, Release
from tests.unit.dwfs.engine.conftest import World
from tests.unit.dwfs.engine.kernel import FakeInvalidator


async def test_a_recall_is_acknowledged_after_the_caches_are_emptied(
    world: World, autojump_clock: MockClock, nursery
) -> None:
    """Dirty data is stored, the kernel's entries are invalidated and the pages of open files dropped, in that order."""
    kernel, invalidator = world.listener._require_components()[-1], FakeInvalidator()
    kernel.attach(invalidator, nursery)
    invalidator.unlocked = trio.Event()
    made, fh = await world.open()
    await world.files.write(fh, 0, b"content")
    assert all(kernel.entry(ROOT, b"name", made, 1))
    world.listener.pushed(Recall())
    assert kernel.attributes(made, 1) == 0, "from this moment on"
    await trio.sleep(1)
    assert world.stored(made.number) == b"content"
    assert world.client.count_requests(Recalled) == 0
    invalidator.unlocked.set()
    await trio.sleep(0.1)
    assert set(world.dropped) == {made.number}
    assert world.client.count_requests(Recalled) == 1


async def test_a_recall_is_acknowledged_even_if_the_flush_hangs(world: World, autojump_clock: MockClock) -> None:
    """It must meet the daemon's deadline, because other mounts are waiting."""
    _, fh = await world.open()
    world.client.open = trio.Event()
    await world.files.write(fh, 0, b"content")
    world.listener.pushed(Recall())
    await trio.sleep(20)
    assert world.client.count_requests(Recalled) == 1
    world.client.open.set()


async def test_a_new_connection_invalidates_the_caches(world: World, autojump_clock: MockClock) -> None:
    """Other mounts may have changed anything. The free space is taken from the new welcome."""
    made = await world.make()
    world.client.available = 12345
    world.welcome(exclusive=True)
    await world.namespace.attributes(made.number)
    assert world.client.count_requests(GetInode) == 1
    assert world.flusher.grant.available == 12345


async def test_reconnecting_without_exclusive_access_acts_as_a_recall(world: World, autojump_clock: MockClock) -> None:
    """No acknowledgment is sent: the daemon expects none, and could mistake it for that of a later recall."""
    made, _ = await world.open()
    world.welcome(exclusive=False)
    await trio.sleep(10)
    assert set(world.dropped) == {made.number}
    assert world.client.count_requests(Recalled) == 0


async def test_a_grant_restores_exclusive_caching(world: World, autojump_clock: MockClock) -> None:
    """Inodes are fetched once more and then cached."""
    made = await world.make()
    world.welcome(exclusive=False)
    await trio.sleep(10)
    world.listener.pushed(Granted())
    assert not world.coherence.exclusive, "an earlier reply may still be on its way to the kernel"
    await trio.sleep(1)
    before = world.client.count_requests(GetInode)
    for _ in range(3):
        await world.namespace.attributes(made.number)
    assert world.client.count_requests(GetInode) == before + 1
    world.listener.pushed(Recall())
    await trio.sleep(2)
    assert world.client.count_requests(Recalled) == 1


async def test_a_grant_that_is_recalled_at_once_never_takes_effect(world: World, autojump_clock: MockClock) -> None:
    """The recall is still acknowledged."""
    world.welcome(exclusive=False)
    await trio.sleep(10)
    world.listener.pushed(Granted())
    world.listener.pushed(Recall())
    await trio.sleep(1)
    assert not world.coherence.exclusive
    assert world.client.count_requests(Recalled) == 1


async def test_an_abandoned_mutation_invalidates_the_caches(world: World, autojump_clock: MockClock) -> None:
    """It got no reply and may have been applied."""
    made = await world.make()
    world.listener.abandoned()
    await world.namespace.attributes(made.number)
    assert world.client.count_requests(GetInode) == 1


async def test_a_remotely_orphaned_file_is_held_until_it_is_closed(world: World, autojump_clock: MockClock) -> None:
    made, fh = await world.open()
    await world.namespace.unlink(ROOT, b"file")
    world.listener.pushed(Orphaned((made.number,)))
    world.orphans.forgotten([(made.number, 1)])
    await trio.sleep(1)
    assert world.client.count_requests(Release) == 0
    world.files.release(fh)
    await trio.sleep(1)
    assert world.client.count_requests(Release) == 1
