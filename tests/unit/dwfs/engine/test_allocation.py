"""The mount's side of fallocate, lseek and clones."""

import errno
import os

import pytest

from dwd.model.cluster_version import SHARED_FILES
from dwd.model.errors import NamespaceRefusal, NoSpace
from dwd.model.segment import NOWHERE
from dwd.model.units import MIB
from dwd.statemachine.schema.commands import FileData, RaiseVersion, StoreData
from dwd.wire.messages import Barrier, VersionRaised
from dwfs.engine.allocation import KEEP_SIZE, PUNCH_HOLE
from tests.unit.dwfs.engine.conftest import World


def _finalize(world: World) -> None:
    world.client.volume.do(RaiseVersion(SHARED_FILES))
    world.listener.pushed(VersionRaised(SHARED_FILES))


async def test_version_1_sends_no_allocation_requests(world: World) -> None:
    """An older daemon would close the connection. Finalizing the upgrade takes effect without a remount."""
    _, fh = await world.open(flags=os.O_RDWR)
    await world.files.write(fh, MIB, b"x")
    world.client.asked.clear()
    assert await world.allocation.seek(fh, 0, os.SEEK_DATA) == 0
    assert await world.allocation.seek(fh, 0, os.SEEK_HOLE) == MIB + 1
    with pytest.raises(NamespaceRefusal) as allocating:
        await world.allocation.allocate(fh, 0, 0, 1, privileged=False)
    with pytest.raises(NamespaceRefusal) as cloning:
        await world.allocation.clone(fh, 2 * MIB, fh, 0, MIB, privileged=False)
    assert (allocating.value.number, cloning.value.number) == (errno.EOPNOTSUPP, errno.EOPNOTSUPP)
    assert not world.client.asked
    _finalize(world)
    assert await world.allocation.seek(fh, 0, os.SEEK_DATA) == MIB


async def test_only_holes_need_space(world: World) -> None:
    """Data in the range does not count, and punching works on a full volume."""
    _finalize(world)
    _, fh = await world.open(flags=os.O_RDWR)
    await world.files.write(fh, 100, b"x" * 800)
    world.client.available = 200
    await world.allocation.allocate(fh, 0, 0, 1000, privileged=False)
    with pytest.raises(NoSpace):
        await world.allocation.allocate(fh, KEEP_SIZE, 0, 1001, privileged=False)
    world.client.available = 0
    await world.allocation.allocate(fh, PUNCH_HOLE | KEEP_SIZE, 0, 1000, privileged=False)
    assert await world.read(fh) == bytes(1000)


@pytest.mark.parametrize("flags", [0, os.O_SYNC])
async def test_a_synchronous_file_is_made_durable(world: World, flags: int) -> None:
    """Other files do not wait for the disk."""
    _finalize(world)
    _, fh = await world.open(flags=os.O_RDWR | flags)
    await world.allocation.allocate(fh, 0, 0, 10, privileged=False)
    assert world.client.count_requests(Barrier) == bool(flags)


async def test_a_long_run_of_missing_data_is_not_a_hole(world: World) -> None:
    """The mount follows a run over several replies. Extents without data stand for data in another region."""
    _finalize(world)
    inode, fh = await world.open()
    ranges = tuple((offset, 1, NOWHERE) for offset in (*range(3000), 4000))
    world.client.volume.do(StoreData(None, (FileData(inode.number, ranges),)))
    world.inodes.drop(inode.number)
    assert await world.allocation.seek(fh, 0, os.SEEK_HOLE) == 3000
