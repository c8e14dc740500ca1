"""The bytes of a small file set out at its open: they answer its first read, unless they may be old."""

import os

import pytest

from dwd.model.errors import Unreachable
from dwd.model.ids import InodeNumber
from dwd.statemachine.schema.commands import FileData, StoreData
from dwd.wire.messages import GetInode, Read
from dwfs.cache.blocks import BLOCK_BYTES
from dwfs.cache.prefetch_credit import CREDIT_MAX
from dwfs.engine.open_prefetch import HELD_MAX, UNANSWERED_MAX
from tests.unit.dwfs.engine.conftest import World

pytestmark = pytest.mark.usefixtures("autojump_clock")


def _write_elsewhere(world: World, number: InodeNumber, content: bytes) -> None:
    """Not even a time tells of it."""
    world.client.volume.do(StoreData(None, (FileData(number, (), ((0, content),)),)))


async def _cold(world: World, content: bytes = b"old", *, exclusive: bool = True) -> InodeNumber:
    number = (await world.make()).number
    _write_elsewhere(world, number, content)
    world.welcome(exclusive=exclusive)
    return number


async def _open(world: World, number: InodeNumber, flags: int = os.O_RDONLY) -> int:
    """As the kernel does it."""
    await world.namespace.attributes(number)
    return await world.files.open(number, flags, privileged=False)


@pytest.mark.parametrize("exclusive", [True, False])
@pytest.mark.parametrize("size", [1, BLOCK_BYTES])
async def test_the_first_read_asks_for_no_bytes(world: World, size: int, *, exclusive: bool) -> None:
    """Without a lease it asks whether the file is still so, and nothing else."""
    content = os.urandom(size)
    fh = await _open(world, await _cold(world, content, exclusive=exclusive))
    world.client.asked.clear()
    assert await world.read(fh) == content
    assert [type(request) for request in world.client.asked] == ([] if exclusive else [GetInode])


@pytest.mark.parametrize("was_alone", [True, False])
async def test_what_another_wrote_since_the_open_is_read(world: World, *, was_alone: bool) -> None:
    """Of the same length."""
    number = await _cold(world, exclusive=was_alone)
    fh = await _open(world, number)
    if was_alone:
        world.welcome(exclusive=False)
    _write_elsewhere(world, number, b"new")
    assert len(world.client.asked_ahead) == 1
    assert await world.read(fh) == b"new"


@pytest.mark.parametrize("lands", [True, False])
async def test_what_was_written_here_since_the_open_is_read(world: World, *, lands: bool) -> None:
    """Stored or not."""
    number = await _cold(world)
    fh = await _open(world, number)
    await world.files.write(await _open(world, number, os.O_WRONLY), 0, b"n")
    if lands:
        await world.flusher.drain()
    assert await world.read(fh) == b"nld"


async def test_opens_that_read_nothing_soon_ask_for_nothing(world: World) -> None:
    """Until a read needs the daemon again."""
    number = await _cold(world, exclusive=False)
    for _ in range(3 * CREDIT_MAX):
        world.files.release(await _open(world, number))
    assert len(world.client.asked_ahead) == CREDIT_MAX
    for _ in range(3 * CREDIT_MAX):
        assert await world.read(await _open(world, number)) == b"old"
    assert world.client.asked_for(Read) == 1


async def test_nothing_is_asked_for_what_is_here_or_large_or_to_be_written(world: World) -> None:
    """An open is as cheap as it was."""
    number = await _cold(world)
    await world.read(await _open(world, number, os.O_RDWR))
    await _open(world, number)
    _write_elsewhere(world, number, bytes(BLOCK_BYTES))
    world.client.volume.do(StoreData(None, (FileData(number, (), ((BLOCK_BYTES, b"x"),)),)))
    world.welcome(exclusive=True)
    await _open(world, number)
    assert not world.client.asked_ahead


async def test_a_failure_before_the_read_is_nobodys(world: World) -> None:
    """The daemon is back by then."""
    world.client.slow_reads = []
    fh = await _open(world, await _cold(world))
    world.client.slow_reads[0].failure = Unreachable("away")
    assert await world.read(fh) == b"old"


async def test_what_is_asked_and_held_is_bounded(world: World) -> None:
    """However many files stay open, and however slow the daemon is."""
    number, openings = await _cold(world, exclusive=False), world.files._reading._openings

    async def open_many() -> None:
        for _ in range(2 * HELD_MAX):
            openings._first_reads.needed()
            await _open(world, number)

    await open_many()
    assert len(openings._asked) == HELD_MAX
    world.client.slow_reads = []
    await open_many()
    assert len(world.client.slow_reads) == UNANSWERED_MAX
