"""Records that are read ahead: they answer reads, never with bytes that may be old, and their failures are nobody's."""

import os
import random

import pytest
import trio
import trio.testing
from trio.testing import MockClock

from dwd.model.errors import Unreachable
from dwd.model.inode import Inode
from dwd.model.units import KIB, MIB
from dwd.statemachine.schema.commands import SetAttributes
from dwd.wire.messages import Bytes, Read, Recall
from dwfs.cache.strides import STEPS_LEAST
from dwfs.client.calls import Call
from tests.unit.dwfs.engine.conftest import World

_STEP = 512 * KIB
_CONTENT = random.Random(1).randbytes(6 * MIB + 100)
_SEEN = STEPS_LEAST + 1  # reads that ask for themselves
_NEXT = _SEEN * _STEP

pytestmark = pytest.mark.parametrize("length", [4 * KIB, 64 * KIB], ids=["by its block", "by itself"])


async def _stored(world: World) -> tuple[Inode, int]:
    made, fh = await world.open(flags=os.O_RDWR)
    await world.files.write(fh, 0, _CONTENT)
    await world.flusher.drain()
    return made, fh


async def _stride(world: World, fh: int, length: int, starts: range = range(0, _NEXT, _STEP)) -> None:
    for start in starts:
        assert await world.read(fh, start, length) == _CONTENT[start : start + length]


def _held(world: World) -> int:
    return world.files._reading._ahead._held_bytes


@pytest.mark.parametrize("starts", [range(0, len(_CONTENT), _STEP), range(5 * MIB + 8 * KIB, 0, -_STEP)])
async def test_records_answer_reads(world: World, autojump_clock: MockClock, length: int, starts: range) -> None:
    """Also the last, which the end of the file cuts; nothing is asked for twice or in vain."""
    _, fh = await _stored(world)
    await _stride(world, fh, length, starts)
    assert (world.client.asked_for(Read), len(world.client.asked_ahead)) == (_SEEN, len(starts) - _SEEN)
    assert _held(world) == 0


@pytest.mark.parametrize("closes", [False, True])
async def test_who_leaves_the_stride_holds_nothing(
    world: World, autojump_clock: MockClock, length: int, *, closes: bool
) -> None:
    """And is not given the record in place of what he asks for."""
    _, fh = await _stored(world)
    await _stride(world, fh, length, range(0, 2 * _NEXT, _STEP))
    assert _held(world)
    if closes:
        world.files.release(fh)
    else:
        await _stride(world, fh, length, range(2 * _NEXT + 64 * KIB, 3 * _NEXT, _NEXT))
    assert _held(world) == 0


@pytest.mark.parametrize("lands", [False, True])
async def test_a_write_since_is_seen(world: World, autojump_clock: MockClock, length: int, *, lands: bool) -> None:
    """While it is dirty, and when it is stored."""
    _, fh = await _stored(world)
    await _stride(world, fh, length)
    assert _held(world)
    await world.files.write(fh, _NEXT, b"new")
    if lands:
        await world.flusher.drain()
    assert await world.read(fh, _NEXT, length) == b"new" + _CONTENT[_NEXT + 3 : _NEXT + length]


async def test_a_truncate_since_is_seen(world: World, autojump_clock: MockClock, length: int) -> None:
    """Though the file is as long as before."""
    made, fh = await _stored(world)
    await _stride(world, fh, length)
    for size in (_NEXT + 1, len(_CONTENT)):
        await world.namespace.set_attributes(SetAttributes(made.number, size=size))
    assert await world.read(fh, _NEXT, length) == _CONTENT[_NEXT : _NEXT + 1] + bytes(length - 1)


@pytest.mark.parametrize("comes_back", [False, True])
async def test_what_another_mount_wrote_is_seen(
    world: World, autojump_clock: MockClock, length: int, *, comes_back: bool
) -> None:
    """Also by who waits for his record meanwhile, and when the volume is ours again by the time that it comes."""
    made, fh = await _stored(world)
    slow: list[Call] = []
    world.client.slow_reads = slow
    await _stride(world, fh, length)

    async def read() -> None:
        assert await world.read(fh, _NEXT, length) == b"new" + _CONTENT[_NEXT + 3 : _NEXT + length]

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        await trio.testing.wait_all_tasks_blocked()
        world.listener.pushed(Recall())
        world.client.volume.write(made.number, _NEXT, b"new")
        if comes_back:
            world.welcome(exclusive=True)
            await world.inodes.get(made.number)
        old = slow[0]
        assert isinstance(old.request, Read)
        assert old.heard is not None
        old.reply, old.payload = Bytes(), memoryview(_CONTENT)[_NEXT : _NEXT + old.request.length]
        old.heard(old)


async def test_who_waits_for_a_record_that_fails_asks_for_himself(
    world: World, autojump_clock: MockClock, length: int
) -> None:
    """And no more is asked ahead."""
    _, fh = await _stored(world)
    slow: list[Call] = []
    world.client.slow_reads = slow
    await _stride(world, fh, length)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_stride, world, fh, length, range(_NEXT, len(_CONTENT), _STEP))
        await trio.testing.wait_all_tasks_blocked()
        while slow:
            world.client.fail(slow.pop(), Unreachable("no answer"))
    assert (slow, _held(world)) == ([], 0)
