"""Read cache on a local disk for data fetched from the daemon. It outlasts the mount (ADR 60).

No read waits for a cache write. At most WAITING_BYTES_MAX are queued for writing; further data is not cached.

Native threads answer most hits of large files (dwfs.engine.cache_places).
"""

import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio

from dwd.codec.buffer_pool import Buffer, joined
from dwd.model.errors import DwError
from dwd.model.inode import Inode
from dwd.model.limits import CHUNK_BYTES
from dwd.model.units import MIB
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.concurrency import for_each
from dwd.system.runtime.waiting import Wakeup
from dwfs.cache.disk_index import ALLOCATION_BYTES
from dwfs.cache.fingerprints import Chunk, FingerprintTable, Revision
from dwfs.cache.inodes import SPECULATIVE
from dwfs.client.client import Client
from dwfs.engine.cache_file import CacheFile
from dwfs.engine.cache_store import CacheStore
from dwfs.engine.fingerprints import Fingerprinter
from dwfs.engine.metrics import DISK

WAITING_BYTES_MAX: Final = 16 * MIB
_OPEN_S_MAX: Final = 5.0
_CLOSE_S_MAX: Final = 1.0
_CONFIRMATIONS_MAX: Final = 16  # concurrent

log = logging.getLogger("dwfs.engine")


class _Unwritten(NamedTuple):
    inode: Inode
    number: int
    chunk: Chunk
    start: int
    data: memoryview


class DiskCache:
    """The disk cache of one mount. It is inactive until `run` has loaded its index."""

    def __init__(self, client: Client, table: FingerprintTable, size: int) -> None:
        self._size = size
        self._is_forbidden = False
        self.fingerprints: Final = Fingerprinter(client, table)
        self.store: CacheStore | None = None
        self.problem = "the mount has no disk cache; mount it with --cache-dir"  # why there is no store
        self._waiting: defaultdict[Revision, list[_Unwritten]] = defaultdict(list)
        self._waiting_bytes = 0  # including data being written
        self._wake, self._written = Wakeup(), Wakeup()

    async def run(
        self,
        directory: Path,
        volume: bytes,
        label: str,
        task_status: trio.TaskStatus[tuple[str, ...]] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Open the cache file of a volume and mount point, and write queued data until cancelled.

        `task_status.started` receives a warning if the directory cannot be used. A large index may load after it.
        """
        if self._is_forbidden:
            task_status.started((self.problem,))
            return
        try:
            with trio.fail_after(_OPEN_S_MAX):
                opening = partial(CacheFile, directory, volume, label, self._size)
                file = await trio.to_thread.run_sync(opening, abandon_on_cancel=True)
        except (OSError, trio.TooSlowError) as error:
            self._disable(directory, getattr(error, "strerror", f"timed out after {_OPEN_S_MAX:.0f} s"))
            task_status.started((self.problem,))
            return
        self.problem, loaded = "the disk cache is still loading its index and is not yet in use", trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._serve, directory, file, loaded)
            with trio.move_on_after(_OPEN_S_MAX):
                await loaded.wait()
            task_status.started((self.problem,) if self.store is None else ())

    async def _serve(self, directory: Path, file: CacheFile, loaded: trio.Event) -> None:
        try:
            store = CacheStore(file, await trio.to_thread.run_sync(file.index, abandon_on_cancel=True))
        except OSError as error:
            self._disable(directory, str(error.strerror))
            return
        finally:
            loaded.set()
        if not self._is_forbidden:
            self.store = store
            await run_loop("disk-cache", partial(self._write_when_woken, store))

    def forbid(self, reason: str) -> None:
        """Stop using the cache for the rest of this mount."""
        if self.store is not None:
            log.warning("%s", reason)
        self._is_forbidden, self.store, self.problem = True, None, reason

    def _disable(self, directory: Path, reason: str) -> None:
        DISK.errors += 1
        self.problem = (
            f"the disk cache is disabled because {directory} cannot be used: {reason}; fix the cause and mount again"
        )
        log.warning("%s", self.problem)

    async def close(self) -> None:
        """Wait briefly for the queued data to be written, and leave the file to the next mount."""
        with trio.move_on_after(_CLOSE_S_MAX):
            while self._waiting_bytes:
                await self._written.wait()
            if (store := self.store) is not None:
                self.store = None
                try:
                    await trio.to_thread.run_sync(store.file.unlock, abandon_on_cancel=True)
                except OSError as error:
                    log.info("the disk cache stays locked until this process exits: %s", error)

    @property
    def is_enabled(self) -> bool:
        """Whether the mount has a disk cache."""
        return self.store is not None

    def has(self, inode: Inode) -> bool:
        """Return whether the whole file may be cached."""
        return self.has_range(inode, 0, inode.size)

    def has_range(self, inode: Inode, offset: int, length: int) -> bool:
        """Return whether a range of a file may be cached, as far as is known without a request."""
        if (store := self.store) is None or store.is_bypassed or inode.changed >= SPECULATIVE:
            return False
        revision = self.fingerprints.revision(inode)
        for number, start, end in _parts(offset, length):
            chunk = self.fingerprints.known(revision, number)
            if not (self.fingerprints.is_durable if chunk is None else store.has(chunk, start, end)):
                return False
        return True

    async def read(self, inode: Inode, offset: int, length: int, fetch: Callable[[], Awaitable[Buffer]]) -> Buffer:
        """Read a range of a file at this revision from the cache, or else with `fetch`.

        Only the errors of `fetch` and of `Client.call` are raised.
        """
        if (store := self.store) is None:
            return await fetch()
        if store.is_bypassed or inode.changed >= SPECULATIVE:
            DISK.misses += 1
            return await fetch()
        revision = self.fingerprints.revision(inode)
        parts, found = list(_parts(offset, length)), list[memoryview]()
        chunks = [await self.fingerprints.chunk(inode, revision, number) for number, _, _ in parts]
        for chunk, (_, start, end) in zip(chunks, parts, strict=True):
            if chunk is None or (part := await store.read(chunk, start, end)) is None:
                break
            found.append(part)
        else:
            DISK.hits += 1
            return joined(found)
        DISK.misses += 1
        data = await fetch()
        for chunk, (number, start, end) in zip(chunks, parts, strict=True):
            if chunk is not None and len(data) == length:
                part = memoryview(data)[number * CHUNK_BYTES + start - offset :][: end - start]
                self._keep(revision, _Unwritten(inode, number, chunk, start, part))
        return data

    def _keep(self, revision: Revision, item: _Unwritten) -> None:
        if self._waiting_bytes + len(item.data) <= WAITING_BYTES_MAX:
            self._waiting[revision].append(item)
            self._waiting_bytes += max(len(item.data), ALLOCATION_BYTES)
            self._wake.set()

    async def _write_when_woken(self, store: CacheStore) -> None:
        await self._wake.wait()
        batch, batch_bytes, self._waiting = self._waiting, self._waiting_bytes, defaultdict(list)
        ranges: dict[tuple[Chunk, int, int], memoryview] = {}

        async def confirm(revision: Revision) -> None:
            items = batch[revision]
            try:
                current = await self.fingerprints.confirmed(items[0].inode, revision, {item.number for item in items})
            except DwError as error:
                log.debug("not caching inode %d: %s", items[0].inode.number, error)
                return
            for _, _, chunk, start, data in items:
                if chunk in current and not store.has(chunk, start, start + len(data)):
                    ranges[chunk, start, len(data)] = data

        try:
            await for_each(batch, min(len(batch), _CONFIRMATIONS_MAX), confirm)
            await store.write((chunk, start, data) for (chunk, start, _), data in ranges.items())
        finally:
            self._waiting_bytes -= batch_bytes
            self._written.set()


def _parts(offset: int, length: int) -> Iterator[tuple[int, int, int]]:
    """Yield the number of each chunk that a range touches, with the start and end of the range within it."""
    while length > 0:
        number, start = divmod(offset, CHUNK_BYTES)
        taken = min(length, CHUNK_BYTES - start)
        yield number, start, start + taken
        offset, length = offset + taken, length - taken
