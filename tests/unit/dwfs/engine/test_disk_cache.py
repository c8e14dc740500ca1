"""A full, failing or hung cache disk causes only misses. tests/mount covers real mounts."""

import errno
import os
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import trio

from dwd.model.cluster_version import FINGERPRINTS
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.units import GIB, MIB
from dwd.statemachine.schema.commands import FileData, StoreData
from dwd.wire.messages import Fingerprints
from dwfs.cache.fingerprints import FingerprintTable, chunk_of
from dwfs.engine import cache_store
from dwfs.engine.cache_file import CacheFile
from dwfs.engine.disk_cache import WAITING_BYTES_MAX, DiskCache
from tests.harness.time_limits import HANG_S
from tests.unit.dwfs.engine.conftest import World
from tests.unit.dwfs.engine.fake_client import FakeClient

_CONTENT = os.urandom(MIB)


@pytest.fixture
async def cache(tmp_path: Path) -> AsyncIterator[DiskCache]:
    """A running disk cache."""
    made = DiskCache(FakeClient(), FingerprintTable(GIB), GIB)
    async with trio.open_nursery() as nursery:
        assert await nursery.start(made.run, tmp_path, b"volume", "/mnt") == ()
        yield made
        nursery.cancel_scope.cancel()


async def _hits(cache: DiskCache, number: int = 2, start: int = 0, end: int = MIB) -> bool:
    """Read a range, check its content, and return whether it was a cache hit."""
    fetched = []

    async def fetch() -> bytes:
        fetched.append(number)
        return _CONTENT[start:end]

    inode = Inode(LogIndex(5), InodeNumber(number), 0o100644, 1, 0, 0, 0, 0, 0, size=MIB)
    assert bytes(await cache.read(inode, start, end - start, fetch)) == _CONTENT[start:end]
    return not fetched


async def _written(cache: DiskCache) -> None:
    with trio.fail_after(20):
        while cache._waiting_bytes:  # noqa: ASYNC110  # no event signals this
            await trio.sleep(0.001)


async def test_pieces_that_overlap_are_joined(cache: DiskCache) -> None:
    """Below cluster version 7 a new connection invalidates them, since its revisions may mean other bytes."""
    for start, end in ((1000, 5000), (3000, 100_000), (90_000, 200_000)):
        assert not await _hits(cache, 2, start, end)
    await _written(cache)
    assert await _hits(cache, 2, 2000, 199_999)
    cache.fingerprints._client.connections += 1
    assert not await _hits(cache, 2, 2000, 199_999)


@pytest.mark.parametrize(("call", "number"), [("pwrite", errno.ENOSPC), ("preadv", errno.EIO)])
async def test_a_failing_disk_causes_misses_until_it_recovers(
    cache: DiskCache, monkeypatch: pytest.MonkeyPatch, call: str, number: int
) -> None:

    def fail(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(cache_store, "BYPASS_S", 0.0)
    with monkeypatch.context() as patch:
        patch.setattr(os, call, fail)
        for _ in range(2):
            assert not await _hits(cache)
            await _written(cache)
    await _hits(cache)
    await _written(cache)
    assert await _hits(cache)


async def test_an_unusable_cache_directory_is_only_a_warning(tmp_path: Path) -> None:
    """A machine whose cache disk is gone still mounts."""
    cache = DiskCache(FakeClient(), FingerprintTable(GIB), GIB)
    async with trio.open_nursery() as nursery:
        (problem,) = await nursery.start(cache.run, tmp_path / "gone" / "cache", b"volume", "/mnt")
    assert "the disk cache is disabled" in problem
    assert not await _hits(cache)


async def test_a_hung_disk_delays_only_one_read(cache: DiskCache, monkeypatch: pytest.MonkeyPatch) -> None:
    """That read times out quickly, and the write queue is bounded."""
    await _hits(cache)
    await _written(cache)
    recovered, hanging = threading.Event(), list[CacheFile]()

    def hang(file: CacheFile, *arguments: object) -> None:
        if arguments[4:] == (os.RWF_NOWAIT,):
            raise BlockingIOError
        hanging.append(file)
        recovered.wait(20)
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(cache_store, "READ_S_MAX", 0.05)
    monkeypatch.setattr(CacheFile, "write", hang)
    monkeypatch.setattr(CacheFile, "read", hang)
    try:
        for number in range(3, 3 + 2 * WAITING_BYTES_MAX // MIB):
            await _hits(cache, number)
        assert cache._waiting_bytes == WAITING_BYTES_MAX
        assert not any([await _hits(cache) for _ in range(5)])
        assert len(hanging) <= 2, "one writer and one reader"
    finally:
        recovered.set()


@pytest.mark.parametrize("exclusive", [True, False])
async def test_cached_data_survives_an_atime_update_only_when_exclusive(
    world: World, tmp_path: Path, *, exclusive: bool
) -> None:
    """Another mount may write without changing a timestamp, so the new revision could have other content."""
    await world.nursery.start(world.files._read_path._disk.run, tmp_path, b"volume", "/mnt")
    made, fh = await world.open(flags=os.O_RDWR)
    world.client.volume.do(StoreData(None, (FileData(made.number, (), ((0, b"old"),)),)))
    world.welcome(exclusive=exclusive)
    assert await world.read(fh) == b"old"
    await _written(world.files._read_path._disk)
    world.inodes.cache.put(await world.inodes.get(made.number))  # as an expired lease leaves it
    if not exclusive:
        world.client.volume.do(StoreData(None, (FileData(made.number, (), ((0, b"new"),)),)))
    await world.flusher.drain()
    assert world.client.stores
    assert world.files._read_path._disk.has(await world.inodes.get(made.number)) == exclusive


async def test_a_range_beyond_the_cached_part_is_not_reported_as_cached(cache: DiskCache) -> None:
    inode = Inode(LogIndex(5), InodeNumber(2), 0o100644, 1, 0, 0, 0, 0, 0, size=MIB)
    with trio.fail_after(HANG_S):
        while not await _hits(cache, end=MIB // 4):  # noqa: ASYNC110  # nothing announces the write
            await trio.sleep(0.01)
    assert cache.has_range(inode, 4096, 4096)
    assert not cache.has_range(inode, MIB // 2, 4096)


@pytest.mark.parametrize("later", [Fingerprints(1, (b"a" * 32,)), Fingerprints(0, (b"b" * 32,)), None])
async def test_data_is_cached_only_if_its_file_was_unchanged_during_the_fetch(cache: DiskCache, later) -> None:
    client, first = cache.fingerprints._client, Fingerprints(0, (b"a" * 32,))
    client.version, client.call = FINGERPRINTS, AsyncMock(side_effect=[first, later or first])
    assert not await _hits(cache)
    await _written(cache)
    assert cache.store.index.data_bytes == (0 if later else MIB)


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_failed_large_read_is_a_miss(cache: DiskCache, monkeypatch: pytest.MonkeyPatch, *, hangs: bool) -> None:
    store, chunk, recovered = cache.store, chunk_of(bytes(32)), threading.Event()
    await store.write([(chunk, 0, memoryview(_CONTENT))])

    def fail(*_: object) -> None:
        recovered.wait(20 * hangs)
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(cache_store, "READ_S_MAX", 0.05)
    monkeypatch.setattr(CacheFile, "read", fail)
    assert await store.read(chunk, 0, MIB) is None
    assert store.is_bypassed
    recovered.set()
