"""Level Eventual in a mount: fsync and close return when bytes are logged; all else waits until they have landed."""

import errno
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from dwd.model.errors import Fault, NamespaceRefusal, NoSpace, Unreachable
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.units import KIB, MIB
from dwd.statemachine.schema.commands import Rename
from tests.unit.dwfs.engine.conftest import World


async def _synced_early(world: World, data: bytes = b"first") -> tuple[InodeNumber, int]:
    """A file beside other mounts, whose bytes a leader has that no majority follows."""
    world.welcome(exclusive=False)
    made, fh = await world.open()
    world.client.open, world.client.is_eventual = trio.Event(), True
    await world.files.write(fh, 0, data)
    await world.files.fsync(fh)
    return made.number, fh


@pytest.mark.parametrize("size", [KIB, MIB])
async def test_fsync_and_close_return_and_the_bytes_stay(world: World, autojump_clock: MockClock, size: int) -> None:
    """One behind the other; they are read from here until they land."""
    number, fh = await _synced_early(world, b"a" * size)
    await world.files.write(fh, size, b"b")
    await world.files.fsync(fh)
    await world.files.write(fh, size + 1, b"c")
    await world.files.flush(fh)
    assert (world.stored(number), await world.read(fh, size - 1)) == (b"", b"abc")
    world.client.open.set()
    await world.flusher.drain()
    assert world.stored(number) == b"a" * size + b"bc"


async def test_bytes_over_those_that_fly_are_not_passed_over(world: World, autojump_clock: MockClock) -> None:
    """They cannot leave yet, so fsync waits: also when others of the file have left, and are logged."""
    number, fh = await _synced_early(world)
    await world.files.write(fh, 0, b"F")
    await world.files.write(fh, 6, b"beside")
    with pytest.raises(Unreachable):
        await world.files.fsync(fh)
    world.client.open.set()
    await world.files.fsync(fh)
    await world.flusher.drain()
    assert world.stored(number) == b"First\0beside"


@pytest.mark.parametrize("is_moved", [True, False], ids=["rename", "link"])
async def test_a_name_does_not_overtake_them(world: World, autojump_clock: MockClock, *, is_moved: bool) -> None:
    """The next leader may get the name first."""
    number, _ = await _synced_early(world)
    rename = partial(world.namespace.rename, Rename(ROOT, b"file", ROOT, b"new", replace=True))
    with pytest.raises(Unreachable):
        await (rename() if is_moved else world.namespace.link(number, ROOT, b"new"))


async def test_a_late_refusal_is_told_by_the_next_fsync(world: World, autojump_clock: MockClock) -> None:
    """As that of a store in the background."""
    _, fh = await _synced_early(world)
    world.client.failures.append(NoSpace("full"))
    world.client.open.set()
    await world.flusher.drain()
    with pytest.raises(NamespaceRefusal) as told:
        await world.files.fsync(fh)
    assert told.value.number == errno.ENOSPC


async def test_the_word_ends_with_its_request(world: World, autojump_clock: MockClock) -> None:
    """While a store that has failed waits for its next try, no leader has the bytes."""
    number, fh = await _synced_early(world)
    world.client.failures.append(Fault("once"))
    world.client.is_eventual = False
    world.client.open.set()
    await trio.testing.wait_all_tasks_blocked()
    await world.files.fsync(fh)
    assert world.stored(number) == b"first"
