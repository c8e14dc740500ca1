"""A flush has a timeout of its own, so that the other steps of a request take no time from it, nor it from them."""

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
