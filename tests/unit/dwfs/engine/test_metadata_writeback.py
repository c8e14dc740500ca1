"""Changes that the mount answers before the daemon has them."""

import errno
import os

import pytest
import trio
import trio.testing
from trio.testing import MockClock

from dwd.model.errors import NamespaceRefusal, NoSpace, Unreachable
from dwd.model.ids import ROOT
from dwd.statemachine.schema.commands import Rename, SetAttributes, TakeNumbers
from dwd.wire import messages as wire
from dwfs.config import MountOptions
from dwfs.engine.metadata_writeback import LATE_S, UNANSWERED_MAX
from tests.unit.dwfs.engine.conftest import TIMEOUT_S, World, _introduced
from tests.unit.dwfs.engine.fake_client import FakeClient


async def see_root(world: World) -> None:
    """As the kernel does before it makes anything there."""
    await world.namespace.attributes(ROOT)


def waiting(world: World) -> int:
    """Changes that the daemon has not come to."""
    return len(world.client.told)


async def test_changes_are_answered_at_once_and_happen_in_order(world: World, autojump_clock: MockClock) -> None:
    """What is seen here in between is what the daemon has afterwards, times and numbers too."""
    await see_root(world)
    made = await world.make(b"a")
    await world.make(b"b")
    await world.namespace.rename(Rename(ROOT, b"a", ROOT, b"c"))
    changed = await world.namespace.set_attributes(SetAttributes(made.number, mode=0o600))
    await world.namespace.unlink(ROOT, b"b")
    assert waiting(world) == 5
    assert await world.namespace.lookup(ROOT, b"b") is None
    assert (await world.namespace.lookup(ROOT, b"c")) == changed
    assert waiting(world) == 5, "and nothing was asked"
    stored = world.client.volume.inode(made.number)
    assert stored == await world.namespace.attributes(made.number)
    assert (stored.mode, stored.ctime, stored.mtime) == (changed.mode, changed.ctime, made.mtime)
    assert world.client.volume.find(b"b") is None


async def test_a_file_is_durable_with_all_that_it_depends_on(world: World, autojump_clock: MockClock) -> None:
    """An fsync comes behind the changes before it, whether or not there are bytes to send."""
    await see_root(world)
    for data in (b"", b"x"):
        made, fh = await world.open(b"f" + data, os.O_WRONLY)
        if data:
            await world.files.write(fh, 0, data)
        assert waiting(world)
        await world.files.fsync(fh)
        assert not waiting(world)
        assert world.stored(made.number) == data


async def test_what_is_stored_meanwhile_is_not_hidden(world: World, autojump_clock: MockClock) -> None:
    """Bytes land while a later change of their file has no answer: neither knows of the other."""
    await see_root(world)
    made, fh = await world.open(b"f", os.O_WRONLY)
    await world.files.write(fh, 0, b"x" * 100)
    world.client.open = trio.Event()
    await trio.sleep(2)  # they are in the air
    await world.namespace.set_attributes(SetAttributes(made.number, mode=0o600))
    assert waiting(world) == 1
    world.client.open.set()
    await trio.testing.wait_all_tasks_blocked()
    assert waiting(world) == 1
    shown = await world.namespace.attributes(made.number)
    assert (shown.size, shown.mode & 0o777) == (100, 0o600)


async def test_what_the_daemon_declines_is_told_once(world: World, autojump_clock: MockClock) -> None:
    """To who has the file open; else at the next change of that directory. Then nothing goes ahead for a while."""
    await see_root(world)
    _, fh = await world.open(b"open", os.O_WRONLY)
    world.client.declines.append(NoSpace("full"))
    with pytest.raises(NamespaceRefusal) as raised:
        await world.files.fsync(fh)
    assert raised.value.number == errno.ENOSPC
    await world.files.fsync(fh)
    assert await world.namespace.lookup(ROOT, b"open") is None, "what was foreseen is forgotten"
    await world.make(b"while it is waited for")
    assert not waiting(world)
    await trio.sleep(20)
    await world.make(b"closed")
    assert waiting(world) == 1
    world.client.declines.append(Unreachable("the session is closed"))
    world.client.catch_up()
    await world.namespace.unlink(ROOT, b"while it is waited for")
    with pytest.raises(NamespaceRefusal) as raised:
        await world.make(b"next")
    assert raised.value.number == errno.EIO
    await world.make(b"next")


async def test_only_what_was_foreseen_wrongly_is_an_error_of_ours(
    world: World, autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    """A full disk is none, nor what is refused behind it because the file that it names was never made."""
    await see_root(world)
    missing = NamespaceRefusal(errno.ENOENT)
    world.client.declines.extend([NoSpace("full"), missing])
    await world.make(b"one")
    await world.make(b"two")
    world.client.catch_up()
    assert [record.levelname for record in caplog.records] == ["WARNING", "WARNING"]
    await trio.sleep(20)
    await see_root(world)
    with pytest.raises(NamespaceRefusal):
        await world.make(b"three")
    world.client.declines.append(missing)
    await world.make(b"three")
    world.client.catch_up()
    assert [record.levelname for record in caplog.records][2:] == ["ERROR"]


async def test_what_is_told_is_the_cause(world: World, autojump_clock: MockClock) -> None:
    """The disk was full; that a name could not be removed which was therefore never made is nobody's concern."""
    await see_root(world)
    world.client.declines.extend([NoSpace("full"), NamespaceRefusal(errno.ENOENT), NamespaceRefusal(errno.ENOENT)])
    made = await world.make(b"one")
    await world.namespace.set_attributes(SetAttributes(made.number, mode=0o600))
    await world.namespace.unlink(ROOT, b"one")
    world.client.catch_up()
    with pytest.raises(NamespaceRefusal) as raised:
        await world.make(b"two")
    assert raised.value.number == errno.ENOSPC
    await world.make(b"two")


async def test_who_syncs_a_directory_hears_of_its_failures(world: World, autojump_clock: MockClock) -> None:
    """Once."""
    await see_root(world)
    await world.make()
    world.client.declines.append(NoSpace("full"))
    fh = world.namespace._directories.open(ROOT)
    with pytest.raises(NamespaceRefusal):
        await world.namespace._directories.sync(fh)
    await world.namespace._directories.sync(fh)


async def test_too_many_unanswered_changes_wait(world: World, autojump_clock: MockClock) -> None:
    """Until the daemon has done half of them, or for as long as a mount is patient."""
    await see_root(world)
    for number in range(UNANSWERED_MAX):
        await world.make(b"%d" % number)
    assert waiting(world) == UNANSWERED_MAX
    began = trio.current_time()
    with pytest.raises(Unreachable):
        await world.make(b"one more")
    assert trio.current_time() - began == TIMEOUT_S
    world.client.catch_up()
    await world.make(b"one more")


async def test_several_may_wait_for_the_daemon_at_once(world: World, autojump_clock: MockClock) -> None:
    """They all go on when it has done half of what it was told."""
    await see_root(world)
    for number in range(UNANSWERED_MAX):
        await world.make(b"%d" % number)
    async with trio.open_nursery() as nursery:
        for name in (b"one", b"two", b"three"):
            nursery.start_soon(world.make, name)
        await _answer_late(world)
    world.client.catch_up()
    assert all(world.client.volume.find(name) for name in (b"0", b"one", b"two", b"three"))


async def test_a_daemon_that_is_slow_is_waited_for(world: World, autojump_clock: MockClock) -> None:
    """Who asks hears what becomes of it, rather than nobody."""
    await see_root(world)
    await world.make(b"a")
    await trio.sleep(LATE_S)
    await world.make(b"b")
    assert not waiting(world), "the daemon has made both"


async def test_a_directory_that_is_new_to_the_mount_is_learnt(world: World, autojump_clock: MockClock) -> None:
    """After two free names in it were asked for, the third is not."""
    for name in (b"a", b"b"):
        world.client.volume.make(name)
    await see_root(world)
    for name in (b"c", b"d", b"e"):
        assert await world.namespace.lookup(ROOT, name) is None
    assert world.client.asked_for(wire.Lookup) == 2
    assert (await world.make(b"e")).number
    assert waiting(world) == 1


async def test_a_recall_ships_everything(world: World, autojump_clock: MockClock) -> None:
    """Before it is answered; from then on the daemon is asked for everything."""
    await see_root(world)
    made = await world.make()
    world.listener.pushed(wire.Recall())
    world.nursery.start_soon(_answer_late, world)
    await trio.sleep(10)
    assert isinstance(world.client.asked[-1], wire.Recalled)
    assert world.client.volume.inode(made.number).links == 1
    await world.make(b"shared")
    assert not waiting(world)


async def _answer_late(world: World) -> None:
    await trio.sleep(0.5)
    world.client.catch_up()


async def test_numbers_are_taken_anew_with_each_connection(world: World, autojump_clock: MockClock) -> None:
    """What the log of another daemon lent is not relied on."""
    await see_root(world)
    first = await world.make(b"a")
    second = await world.make(b"b")
    assert second.number == first.number + 1
    world.welcome(exclusive=True)
    await see_root(world)
    assert await world.namespace.lookup(ROOT, b"c") is None
    third = await world.make(b"c")
    assert third.number > second.number + 1
    taken = [one.operation for one in world.client.volume.log if isinstance(one.operation, TakeNumbers)]
    assert third.number == taken[-1].number


async def test_a_synchronous_mount_waits_for_everything(autojump_clock: MockClock) -> None:
    """That is what it is for."""
    async with trio.open_nursery() as nursery:
        world = await _introduced(FakeClient(), MountOptions(sync=True), nursery)
        world.welcome(exclusive=True)
        await world.make()
        assert not waiting(world)
        assert world.client.asked_for(wire.Barrier) == 1
        nursery.cancel_scope.cancel()
