"""Reading ahead: it answers reads, never with bytes that may be old, and its failures are nobody's."""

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
from dwd.wire.messages import Read
from dwfs.cache.readahead import PIECE_BYTES, STREAM_BYTES_LEAST
from dwfs.client.calls import Call
from dwfs.engine.demand_reads import RECENT_S, STEP_BYTES
from dwfs.engine.readahead import HELD_BYTES_MAX, IDLE_S
from tests.unit.dwfs.engine.conftest import TIMEOUT_S, World

_CONTENT = random.Random(1).randbytes(16 * MIB + 100 * KIB)
_NEXT = STREAM_BYTES_LEAST  # where the first piece begins


async def _stored(world: World) -> tuple[Inode, int]:
    made, fh = await world.open(flags=os.O_RDWR)
    await world.files.write(fh, 0, _CONTENT)
    await world.flusher.drain()
    return made, fh


async def _stream(world: World, fh: int, start: int = 0, end: int = _NEXT, step: int = MIB) -> None:
    for offset in range(start, end, step):
        assert await world.read(fh, offset, step) == _CONTENT[offset : offset + step]


def _held(world: World) -> int:
    return world.files._reading._ahead._held_bytes


@pytest.mark.parametrize("step", [MIB, 768 * KIB])
async def test_a_stream_is_answered_from_its_pieces(world: World, autojump_clock: MockClock, step: int) -> None:
    """Also reads that lie in two of them; nothing is left at its end."""
    _, fh = await _stored(world)
    await _stream(world, fh, 0, len(_CONTENT), step)
    assert world.client.asked_for(Read) <= (_NEXT + PIECE_BYTES) // step
    assert _held(world) == 0


@pytest.mark.parametrize("lands", [False, True])
async def test_a_write_since_is_seen(world: World, autojump_clock: MockClock, *, lands: bool) -> None:
    """While it is dirty, and when it is stored."""
    _, fh = await _stored(world)
    await _stream(world, fh)
    await world.files.write(fh, _NEXT, b"new")
    if lands:
        await world.flusher.drain()
    assert await world.read(fh, _NEXT) == b"new" + _CONTENT[_NEXT + 3 : _NEXT + MIB]


async def test_a_truncate_since_is_seen(world: World, autojump_clock: MockClock) -> None:
    """Though the file is as long as before."""
    made, fh = await _stored(world)
    await _stream(world, fh)
    for size in (_NEXT + 1, len(_CONTENT)):
        await world.namespace.set_attributes(SetAttributes(made.number, size=size))
    assert await world.read(fh, _NEXT) == _CONTENT[_NEXT : _NEXT + 1] + bytes(MIB - 1)


@pytest.mark.parametrize("exclusive", [False, True])
async def test_nothing_is_used_after_a_new_connection(
    world: World, autojump_clock: MockClock, *, exclusive: bool
) -> None:
    """Whether the inode is trusted then or not."""
    _, fh = await _stored(world)
    await _stream(world, fh)
    asked = world.client.asked_for(Read)
    world.welcome(exclusive=exclusive)
    await _stream(world, fh, _NEXT, _NEXT + MIB)
    assert (world.client.asked_for(Read), _held(world)) == (asked + 1, 0)


async def test_who_waits_for_a_piece_that_fails_asks_for_himself(world: World, autojump_clock: MockClock) -> None:
    """Both who wait for it; no more is asked ahead, for a daemon that is older refuses every piece."""
    _, fh = await _stored(world)
    slow: list[Call] = []
    world.client.slow_reads = slow
    await _stream(world, fh)
    async with trio.open_nursery() as nursery:
        for offset in (_NEXT, _NEXT + MIB):
            nursery.start_soon(_stream, world, fh, offset, offset + MIB)
            await trio.testing.wait_all_tasks_blocked()
        while slow:
            world.client.fail(slow.pop(), Unreachable("no answer"))
    await _stream(world, fh, _NEXT + 2 * MIB, len(_CONTENT))
    assert (slow, _held(world)) == ([], 0)


async def test_waiting_is_bounded_and_what_is_on_its_way_counts(world: World, autojump_clock: MockClock) -> None:
    """Also after the close, until it is answered."""
    _, fh = await _stored(world)
    slow: list[Call] = []
    world.client.slow_reads = slow
    await _stream(world, fh)
    with trio.fail_after(TIMEOUT_S + 1), pytest.raises(Unreachable):
        await world.read(fh, _NEXT)
    world.files.release(fh)
    assert _held(world) == len(slow) * PIECE_BYTES > 0
    for call in slow:
        world.client.fail(call, Unreachable("no answer"))
    assert _held(world) == 0


async def test_all_handles_share_one_bound(world: World, autojump_clock: MockClock) -> None:
    """Who stands still leaves his pieces to who reads; a close lets them go."""
    made, fh = await _stored(world)
    others = [await world.files.open(made.number, os.O_RDONLY, privileged=False) for _ in range(10)]
    for other in others:
        await _stream(world, other)
    assert _held(world) == HELD_BYTES_MAX
    await trio.sleep(2 * IDLE_S)
    asked = world.client.asked_for(Read)
    await _stream(world, fh, 0, 2 * _NEXT)
    assert world.client.asked_for(Read) == asked + _NEXT // MIB
    for one in (fh, *others):
        world.files.release(one)
    assert _held(world) == 0


async def test_a_stream_gives_way_to_small_reads_of_another_handle(world: World, autojump_clock: MockClock) -> None:
    made, fh = await _stored(world)
    other = await world.files.open(made.number, os.O_RDWR, privileged=False)
    await world.read(other, 15 * MIB, 4 * KIB)
    before = world.client.asked_for(Read)
    await _stream(world, fh)
    assert (_held(world), world.client.asked_for(Read) - before) == (0, _NEXT // STEP_BYTES)
    await trio.sleep(2 * RECENT_S)
    await _stream(world, fh, _NEXT, _NEXT + MIB)
    assert _held(world) > 0
