"""A flush has a timeout of its own, so that the other steps of a request take no time from it, nor it from them."""

import pytest
import trio

from dwd.model.units import MIB
from dwfs.client.operation_deadlines import operation_deadline
from dwfs.fuse.errno_map import fuse_handler


async def test_a_slow_flush_does_not_count_toward_the_deadline_of_its_request(autojump_clock, world):
    inode, fh = await world.open()
    timeout, data, world.client.open = world.options.timeout, b"x" * MIB, trio.Event()
    await world.files.write(fh, 0, data)

    async def store_late():
        await trio.sleep(1.5 * timeout)
        world.client.open.set()

    @fuse_handler
    async def fsync():
        deadline = operation_deadline(timeout)
        await trio.sleep(0.75 * timeout)
        await world.flusher.flush_file(inode.number, durable=True)
        assert deadline < trio.current_time() < operation_deadline(timeout)

    world.nursery.start_soon(store_late)
    await fsync()
    assert world.stored(inode.number) == data


@pytest.mark.parametrize("step", ["read", "call"])
async def test_a_read_that_other_flushes_outdate_does_not_time_out(autojump_clock, world, monkeypatch, step):
    inode, fh = await world.open()
    await world.files.write(fh, 0, b"x" * MIB)
    await world.flusher.flush_file(inode.number, durable=True)
    await world.files.write(fh, 0, b"y" * (MIB // 2))
    answer, completions = getattr(world.client, step), [1, 1, 1]

    async def answer_slowly(*arguments):
        with trio.fail_at(operation_deadline(0.003)):
            await trio.sleep(0.002)
        world.dirty.completions += completions.pop() if completions else 0
        return await answer(*arguments)

    @fuse_handler
    async def read():
        return await world.files.read(fh, 0, MIB)

    monkeypatch.setattr(world.client, step, answer_slowly)
    world.inodes.cache.drop(inode.number)
    assert await read() == b"y" * (MIB // 2) + b"x" * (MIB // 2)
    assert not completions
