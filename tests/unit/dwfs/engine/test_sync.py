"""Syncing the whole mount: on request, and when it becomes idle."""

import errno

import pytest
import trio

from dwd.model.errors import NamespaceRefusal, NoSpace
from dwd.wire.messages import ALL_INODES, Barrier
from dwfs.engine.sync import IDLE_S


async def test_an_idle_mount_syncs_by_itself(world, autojump_clock):
    world.nursery.start_soon(world.sync.run)
    made, fh = await world.open()
    for offset in range(5):
        await world.files.write(fh, offset, b"x")
        await trio.sleep(IDLE_S / 2)
    assert world.stored(made.number) == b""
    await trio.sleep(2 * IDLE_S)
    assert world.stored(made.number) == b"xxxxx"
    await trio.sleep(60)
    assert world.client.asked.count(Barrier()) == 1


async def test_syncfs_stores_everything_and_reports_a_loss_once(world, autojump_clock):
    made, fh = await world.open()
    await world.files.write(fh, 0, b"kept")
    await world.sync.sync()
    assert (world.stored(made.number), world.client.asked[-1]) == (b"kept", Barrier(ALL_INODES))
    world.client.failures.append(NoSpace("full"))
    await world.files.write(fh, 0, b"lost")
    with pytest.raises(NamespaceRefusal, check=lambda refusal: refusal.number == errno.EIO):
        await world.sync.sync()
    await world.sync.sync()


async def test_an_unmount_needs_other_regions_only_for_an_outcome_that_is_still_unknown(world):
    world.client.unknown_outcomes += 1
    await world.sync.finish()
    assert world.client.asked[-1] == Barrier(ALL_INODES)
    await world.sync.sync()
    await world.sync.finish()
    assert world.client.asked[-1] == Barrier()
