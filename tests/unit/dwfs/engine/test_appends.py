"""The first part of an append that the kernel may have split."""

import errno
import os

import pytest
import trio

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT
from dwd.statemachine.schema.commands import Rename


async def hold_and_delay_the_rest(world, monkeypatch, failure=None):
    world.welcome(exclusive=False)
    inode, fh = await world.open(flags=os.O_RDWR)
    await world.files.write(fh, 4094, b"ab", os.O_APPEND, 1)
    get_to_write = world.inodes.get_to_write

    async def delayed(number):
        await trio.sleep(1)
        if failure is not None:
            raise failure
        return await get_to_write(number)

    monkeypatch.setattr(world.inodes, "get_to_write", delayed)
    return inode.number, fh


async def test_a_delayed_rest_is_stored_with_its_start_before_a_close_returns(world, autojump_clock, monkeypatch):
    number, fh = await hold_and_delay_the_rest(world, monkeypatch)
    world.nursery.start_soon(world.files.write, fh, 4096, b"cd", os.O_APPEND, 2)
    await trio.sleep(0.5)
    await world.files.flush(fh, 1)
    assert (world.stored(number), len(world.client.stores)) == (b"abcd", 1)


async def test_the_start_is_stored_if_the_rest_exceeds_a_quota(world, autojump_clock, monkeypatch):
    number, fh = await hold_and_delay_the_rest(world, monkeypatch, NamespaceRefusal(errno.EDQUOT))

    async def write_rest():
        with pytest.raises(NamespaceRefusal):
            await world.files.write(fh, 4096, b"cd", os.O_APPEND, 2)

    world.nursery.start_soon(write_rest)
    await trio.sleep(0.5)
    await world.files.flush(fh, 1)
    assert world.stored(number) == b"ab"


@pytest.mark.parametrize("continues", [False, True])
async def test_no_signal_can_interrupt_the_storing_of_a_held_part(world, autojump_clock, monkeypatch, continues):
    """Its write may have returned, so killing the process must not lose it."""
    _, fh = await hold_and_delay_the_rest(world, monkeypatch)
    task, append, callers = trio.lowlevel.current_task(), world.inodes.append, []

    def record_caller(*arguments, **options):
        callers.append(world.handles.callers[task])
        return append(*arguments, **options)

    monkeypatch.setattr(world.inodes, "append", record_caller)
    world.handles.callers[task] = 1
    await (world.files.write(fh, 4096, b"cd", os.O_APPEND, 1) if continues else world.files.flush(fh, 1))
    assert (callers, world.handles.callers) == ([0], {task: 1})


@pytest.mark.parametrize(
    ("offset", "length", "expected"),
    [(4092, 9, b"xyab"), (4092, 3, b"xya"), (4094, 9, b"ab"), (4095, 9, b"b"), (4096, 9, b"")],
)
async def test_a_read_includes_a_held_part_without_waiting(world, autojump_clock, offset, length, expected):
    world.welcome(exclusive=False)
    _, fh = await world.open(flags=os.O_RDWR)
    await world.files.write(fh, 4092, b"xy")
    await world.files.write(fh, 4094, b"ab", os.O_APPEND, 1)
    assert (await world.read(fh, offset, length), world.client.stores) == (expected, [])
    await world.files.flush(fh, 1)
    assert await world.read(fh, offset, length) == expected


@pytest.mark.parametrize("operation", ["rename", "link"])
async def test_a_held_part_is_stored_before_its_file_is_published(world, autojump_clock, operation):
    world.welcome(exclusive=False)
    inode, fh = await world.open(flags=os.O_RDWR)
    await world.files.write(fh, 4094, b"ab", os.O_APPEND, 1)
    if operation == "rename":
        world.nursery.start_soon(world.namespace.rename, Rename(ROOT, b"file", ROOT, b"published"))
    else:
        world.nursery.start_soon(world.namespace.link, inode.number, ROOT, b"published")
    with trio.fail_after(1):
        while world.client.volume.state.find_entry(ROOT, b"published") is None:  # noqa: ASYNC110 - it has no event
            await trio.sleep(0.001)
    assert world.stored(inode.number) == b"ab"
