"""A disk that is full, fails or hangs costs misses, and nothing else. What a real mount shows: tests/mount."""

import errno
import os
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.units import GIB, MIB
from dwd.statemachine.schema.commands import FileData, StoreData
from dwfs.cache.disk_index import DiskIndex
from dwfs.engine import disk_cache
from dwfs.engine.disk_cache import WAITING_BYTES_MAX, DiskCache
from tests.unit.dwfs.engine.conftest import World
from tests.unit.dwfs.engine.fake_client import FakeClient

_CONTENT = os.urandom(MIB)


@pytest.fixture
async def cache(tmp_path: Path) -> AsyncIterator[DiskCache]:
    """One that runs."""
    made = DiskCache(FakeClient(), DiskIndex(GIB))
    async with trio.open_nursery() as nursery:
        assert await nursery.start(made.run, tmp_path) == ()
        yield made
        nursery.cancel_scope.cancel()


async def _hits(cache: DiskCache, number: int = 2, start: int = 0, end: int = MIB) -> bool:
    """Whether a read, which must be right, needs no daemon."""
    fetched = []

    async def fetch() -> bytes:
        fetched.append(number)
        return _CONTENT[start:end]

    inode = Inode(LogIndex(5), InodeNumber(number), 0o100644, 1, 0, 0, 0, 0, 0, size=MIB)
    assert bytes(await cache.read(inode, start, end - start, fetch)) == _CONTENT[start:end]
    return not fetched


async def _written(cache: DiskCache) -> None:
    with trio.fail_after(20):
        while cache._waiting_bytes:  # noqa: ASYNC110 - nobody else waits for it
            await trio.sleep(0.001)


async def test_pieces_that_overlap_are_joined(cache: DiskCache) -> None:
    """Until there is another daemon, whose revisions may mean other bytes."""
    for start, end in ((1000, 5000), (3000, 100_000), (90_000, 200_000)):
        assert not await _hits(cache, 2, start, end)
    await _written(cache)
    assert await _hits(cache, 2, 2000, 199_999)
    cache._client.connections += 1
    assert not await _hits(cache, 2, 2000, 199_999)


@pytest.mark.parametrize(("call", "number"), [("pwrite", errno.ENOSPC), ("pread", errno.EIO)])
async def test_a_disk_that_fails(cache: DiskCache, monkeypatch: pytest.MonkeyPatch, call: str, number: int) -> None:
    """It is used again when it is well."""

    def fail(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(disk_cache, "REST_S", 0.0)
    with monkeypatch.context() as patch:
        patch.setattr(os, call, fail)
        for _ in range(2):
            assert not await _hits(cache)
            await _written(cache)
    await _hits(cache)
    await _written(cache)
    assert await _hits(cache)


async def test_a_folder_that_cannot_be_used_is_a_warning(tmp_path: Path) -> None:
    """A machine whose cache disk is gone still mounts."""
    cache = DiskCache(FakeClient(), DiskIndex(GIB))
    async with trio.open_nursery() as nursery:
        (problem,) = await nursery.start(cache.run, tmp_path / "gone" / "cache")
    assert "the disk cache is disabled" in problem
    assert not await _hits(cache)


async def test_a_disk_that_hangs(cache: DiskCache, monkeypatch: pytest.MonkeyPatch) -> None:
    """Little waits to be written, and one read waits for it, briefly."""
    await _hits(cache)
    await _written(cache)
    well, hanging = threading.Event(), list[int]()

    def hang(descriptor: int, *_: object) -> None:
        hanging.append(descriptor)
        well.wait(20)
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(disk_cache, "READ_S_MAX", 0.05)
    monkeypatch.setattr(disk_cache, "_write", hang)
    monkeypatch.setattr(disk_cache, "_read", hang)
    try:
        for number in range(3, 3 + 2 * WAITING_BYTES_MAX // MIB):
            await _hits(cache, number)
        assert cache._waiting_bytes == WAITING_BYTES_MAX
        assert not any([await _hits(cache) for _ in range(5)])
        assert len(hanging) <= 2, "one that writes, one that reads"
    finally:
        well.set()


@pytest.mark.parametrize("exclusive", [True, False])
async def test_a_time_of_access_is_followed_only_where_nobody_else_writes(
    world: World, tmp_path: Path, *, exclusive: bool
) -> None:
    """Another's bytes may come without a time: then nothing tells the revision that has them from one that has not."""
    await world.nursery.start(world.files._reading._disk.run, tmp_path)
    made, fh = await world.open(flags=os.O_RDWR)
    world.client.volume.do(StoreData(None, (FileData(made.number, (), ((0, b"old"),)),)))
    world.welcome(exclusive=exclusive)
    assert await world.read(fh) == b"old"
    await _written(world.files._reading._disk)
    world.inodes.cache.put(await world.inodes.get(made.number))  # as a lease that has run out leaves it
    if not exclusive:
        world.client.volume.do(StoreData(None, (FileData(made.number, (), ((0, b"new"),)),)))
    await world.flusher.drain()
    assert world.client.stores
    assert world.files._reading._disk.has(await world.inodes.get(made.number)) == exclusive
