"""What the daemon says unasked: welcomes, recalls, and orphans that others made."""

import trio
from trio.testing import MockClock

from dwd.model.ids import ROOT
from dwd.wire.messages import GetInode, Granted, Orphaned, Recall, Recalled, Release
from tests.unit.dwfs.engine.conftest import World
from tests.unit.dwfs.engine.test_kernel_cache import FakeInvalidator


async def test_a_recall_is_answered_when_nothing_is_cached_any_more(
    world: World, autojump_clock: MockClock, nursery
) -> None:
    """Dirty data is stored, the kernel's entries are invalidated and the pages of open files dropped, in that order."""
    kernel, invalidator = world.listener._known_parts()[-1], FakeInvalidator()
    kernel.attach(invalidator, nursery)
    invalidator.unlocked = trio.Event()
    made, fh = await world.open()
    await world.files.write(fh, 0, b"content")
    assert all(kernel.entry(ROOT, b"name", made, 1))
    world.listener.pushed(Recall())
    assert kernel.attributes(made, 1) == 0, "from this moment on"
    await trio.sleep(1)
    assert world.stored(made.number) == b"content"
    assert world.client.asked_for(Recalled) == 0
    invalidator.unlocked.set()
    await trio.sleep(0.1)
    assert set(world.dropped) == {made.number}
    assert world.client.asked_for(Recalled) == 1


async def test_a_recall_is_answered_although_the_daemon_takes_nothing(world: World, autojump_clock: MockClock) -> None:
    """Within the time that it gives: other mounts must not wait for ever."""
    _, fh = await world.open()
    world.client.open = trio.Event()
    await world.files.write(fh, 0, b"content")
    world.listener.pushed(Recall())
    await trio.sleep(20)
    assert world.client.asked_for(Recalled) == 1
    world.client.open.set()


async def test_after_a_new_connection_nothing_that_was_known_is_relied_on(
    world: World, autojump_clock: MockClock
) -> None:
    """Others may have changed everything meanwhile; and the room is what the daemon says now."""
    made = await world.make()
    world.client.available = 12345
    world.welcome(exclusive=True)
    await world.namespace.attributes(made.number)
    assert world.client.asked_for(GetInode) == 1
    assert world.flusher.available == 12345


async def test_exclusive_before_and_shared_after_a_lost_connection_is_a_recall(
    world: World, autojump_clock: MockClock
) -> None:
    """The daemon need not send one, and does not wait for an answer: that could pass for one to a later recall."""
    made, _ = await world.open()
    world.welcome(exclusive=False)
    await trio.sleep(10)
    assert set(world.dropped) == {made.number}
    assert world.client.asked_for(Recalled) == 0


async def test_a_grant_is_as_good_as_being_alone(world: World, autojump_clock: MockClock) -> None:
    """What was known before is asked for anew, and then kept."""
    made = await world.make()
    world.welcome(exclusive=False)
    await trio.sleep(10)
    world.listener.pushed(Granted())
    assert not world.coherence.exclusive, "an answer of before may still be on its way to the kernel"
    await trio.sleep(1)
    asked = world.client.asked_for(GetInode)
    for _ in range(3):
        await world.namespace.attributes(made.number)
    assert world.client.asked_for(GetInode) == asked + 1
    world.listener.pushed(Recall())
    await trio.sleep(2)
    assert world.client.asked_for(Recalled) == 1


async def test_a_grant_that_is_recalled_at_once_never_counts(world: World, autojump_clock: MockClock) -> None:
    """The recall is answered all the same."""
    world.welcome(exclusive=False)
    await trio.sleep(10)
    world.listener.pushed(Granted())
    world.listener.pushed(Recall())
    await trio.sleep(1)
    assert not world.coherence.exclusive
    assert world.client.asked_for(Recalled) == 1


async def test_a_change_that_may_have_happened_makes_the_caches_void(world: World, autojump_clock: MockClock) -> None:
    """It was given up without an answer."""
    made = await world.make()
    world.listener.abandoned()
    await world.namespace.attributes(made.number)
    assert world.client.asked_for(GetInode) == 1


async def test_an_orphan_that_another_mount_made(world: World, autojump_clock: MockClock) -> None:
    """Is held while it is open here, and released when it is closed."""
    made, fh = await world.open()
    await world.namespace.unlink(ROOT, b"file")
    world.listener.pushed(Orphaned((made.number,)))
    world.orphans.forgotten([(made.number, 1)])
    await trio.sleep(1)
    assert world.client.asked_for(Release) == 0
    world.files.release(fh)
    await trio.sleep(1)
    assert world.client.asked_for(Release) == 1
