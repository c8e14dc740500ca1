"""No reply raises a file's size while the kernel caches the zeros that follow its old end."""

import os
from unittest.mock import AsyncMock

import pytest
import trio

from dwd.model.ids import ROOT
from dwd.statemachine.schema.commands import FileData, SetAttributes

REPLIES = {
    "getattr": lambda world, number: world.files.attributes(number),
    "chmod": lambda world, number: world.namespace.set_attributes(SetAttributes(number, mode=0o600)),
    "link": lambda world, number: world.namespace.link(number, ROOT, b"link"),
}


async def append_remotely(world, number):
    await world.client.append(FileData(number, inline=((0, b"record"),), mtime=1), [], durable=False)


async def read_to_the_end(world, flags=os.O_RDONLY, *, exclusive=False):
    world.welcome(exclusive=exclusive)
    inode, writer = await world.open(flags=os.O_WRONLY | os.O_APPEND)
    await world.files.write(writer, 0, b"the first record")
    await world.files.attributes(inode.number)
    reader = await world.files.open(inode.number, flags, privileged=False)
    await world.read(reader)
    world.dropped.clear()
    return inode.number, reader, writer


@pytest.fixture
def slow_drops(world, autojump_clock):
    async def drop_pages(number):
        await trio.sleep(0.1)
        world.dropped.append(number)

    world.files._pages._drop_pages = drop_pages


@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_RDWR])
@pytest.mark.parametrize("reply", REPLIES)
async def test_pages_are_dropped_before_any_reply_shows_remote_growth(world, slow_drops, flags, reply):
    number, _, _ = await read_to_the_end(world, flags)
    await append_remotely(world, number)
    await REPLIES[reply](world, number)
    assert world.dropped == [number]


async def test_growth_is_measured_from_a_local_truncate(world, slow_drops):
    number, reader, _ = await read_to_the_end(world)
    await world.namespace.set_attributes(SetAttributes(number, size=1))
    await world.read(reader)
    await append_remotely(world, number)
    await world.files.attributes(number)
    assert world.dropped == [number]


async def test_a_direct_append_waits_for_a_drop_in_progress(world, slow_drops):
    number, _, writer = await read_to_the_end(world)
    await append_remotely(world, number)
    world.nursery.start_soon(world.files.attributes, number)
    await trio.sleep(0.01)
    await world.files.write(writer, 16, b"record")
    assert world.dropped == [number]


async def test_a_direct_append_drops_the_page_of_a_reader_that_has_closed(world, slow_drops):
    number, reader, writer = await read_to_the_end(world)
    world.files.release(reader)
    await world.files.write(writer, 16, b"record")
    assert world.dropped == [number]


async def test_attributes_wait_until_a_buffered_append_has_dropped_the_pages(world, slow_drops):
    number, _, writer = await read_to_the_end(world, exclusive=True)
    world.nursery.start_soon(world.files.write, writer, 16, b"record")
    await trio.sleep(0.01)
    assert (await world.files.attributes(number)).size == 22
    assert world.dropped == [number]


@pytest.mark.parametrize(("delay_s", "sizes"), [(0, []), (0.05, []), (1, [22])])
async def test_a_reply_does_not_raise_the_size_after_a_truncate(world, slow_drops, delay_s, sizes):
    number, _, _ = await read_to_the_end(world)
    await append_remotely(world, number)
    inode = await world.inodes.get(number)
    raise_size = world.files._pages.raise_size = AsyncMock()

    async def truncate():
        await trio.sleep(delay_s)
        await world.namespace.set_attributes(SetAttributes(number, size=1))

    world.nursery.start_soon(truncate)
    await trio.sleep(0.01)
    await world.files.published(inode)
    assert [call.args[1] for call in raise_size.call_args_list] == sizes
