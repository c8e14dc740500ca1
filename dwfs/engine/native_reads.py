"""The mount's use of native reads (ADR 77).

A read of a large, clean and trusted file that comes to Python obtains maps and a grant, so that the next ones do not.
With a disk cache, native threads answer only its hits, because Python must store what they would otherwise fetch.
"""

import errno
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import Final, TypeAlias

import trio

from dwd.codec.buffer_pool import Buffer
from dwd.model.errors import DwError
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX
from dwd.system.native._native import KernelReads
from dwd.system.runtime.background import run_periodic
from dwd.wire.messages import Bytes, Read, ReadNeighbors, Reply, Request
from dwfs.cache.blocks import SMALL_BYTES_MAX
from dwfs.cache.coherence import Coherence
from dwfs.cache.inodes import SPECULATIVE
from dwfs.cache.native_policy import FILE_BYTES_MIN, STREAM_BYTES_MIN, WINDOW_BYTES, Usage, is_worth_mapping
from dwfs.cache.readahead import PIECE_BYTES
from dwfs.client.calls import Call
from dwfs.client.client import Client
from dwfs.client.mapped_ranges import MappedRanges
from dwfs.client.tracing import is_sampled
from dwfs.engine.cache_places import map_cached
from dwfs.engine.disk_cache import DiskCache
from dwfs.engine.file_maps import FileMaps, MappedFile
from dwfs.engine.handles import FileHandle, Handles
from dwfs.engine.inodes import Inodes
from dwfs.engine.metrics import DISK, METERS, NATIVE
from dwfs.engine.page_cache import PageCache
from dwfs.engine.page_cache_fill import PageCacheFiller
from dwfs.engine.read_grants import GrantRules, ReadGrants

_GRANT_S: Final = 1.0
_EXPIRY_S: Final = 10.0

_Perform: TypeAlias = Callable[[], Awaitable[tuple[Reply, memoryview]]]


class NativeReads:
    """The native reads of a mount. There are none outside `serving`."""

    _nursery: trio.Nursery
    _stored: FileMaps
    _cached: FileMaps

    def __init__(  # noqa: PLR0913  # connects the engine's components
        self,
        *,
        client: Client,
        coherence: Coherence,
        inodes: Inodes,
        handles: Handles,
        disk: DiskCache,
        pages: PageCache,
        filler: PageCacheFiller,
        unchecked_until: Callable[[FileHandle], float],
        is_enabled: bool,
    ) -> None:
        self._is_enabled = is_enabled
        self._client, self._coherence, self._inodes, self._handles = client, coherence, inodes, handles
        self._disk, self._pages, self._filler, self._unchecked_until = disk, pages, filler, unchecked_until
        self.ranges: Final = MappedRanges(client)
        self._grants: ReadGrants | None = None

    @asynccontextmanager
    async def serving(self, device: int, repeat: Callable[[bytes], None]) -> AsyncIterator[KernelReads]:
        """Yield the object to which the kernel's requests are offered. `repeat` gets those that it gives back."""
        rules = GrantRules(self._coherence.leases.clock, self._until, self._record, self._record_returned)
        with closing(ReadGrants(self.ranges, self._coherence.watch, rules, device, repeat)) as grants:
            async with trio.open_nursery() as self._nursery:
                self._stored = FileMaps(self.ranges.map, grants.window_changed, rules.clock, self._nursery)
                self._cached = FileMaps(
                    partial(map_cached, self._disk), grants.window_changed, rules.clock, self._nursery
                )
                self._nursery.start_soon(grants.run)
                self._nursery.start_soon(self.ranges.run)
                self._nursery.start_soon(run_periodic, "map-expiry", _EXPIRY_S, self._expire)
                self._grants = grants
                try:
                    yield grants.kernel
                finally:
                    self._grants = None
                    self._nursery.cancel_scope.cancel()

    async def _expire(self) -> None:
        self._stored.expire()
        self._cached.expire()

    async def take_over(self, fh: int, inode: Inode, offset: int, length: int) -> bool:
        """Record a read of a clean file. Return whether native threads will fetch the data around it."""
        if self._grants is None or not self._is_mappable(inode):
            return False
        maps, index = self._cached if self._disk.is_enabled else self._stored, offset // WINDOW_BYTES
        file, is_written = self._file(maps, inode), self._handles.is_open_for_writing(inode.number)
        file.reads += 1
        file.window_reads[index] = window_reads = file.window_reads.get(index, 0) + 1
        if not is_worth_mapping(inode.size, length, file.reads, window_reads, is_written=is_written):
            return False
        if not self._grants.grant(fh, self._handles.file(fh).opener, maps, file):
            return False
        self._pages.filled(inode.number, FILE_BYTES_MAX)
        maps.want(file, index)
        if length >= STREAM_BYTES_MIN and window_reads > 1:
            maps.want(file, index + 1)
        places = await maps.wait_for(file, index)
        if places is None or not places.covers(offset, min(length, WINDOW_BYTES - offset % WINDOW_BYTES)):
            maps.missed(file, index)
        return places is not None and maps is self._stored

    def closed(self, fh: int, number: InodeNumber) -> None:
        """Forget a handle that has been closed."""
        if self._grants is not None:
            self._grants.withdraw(fh)
            if not self._handles.is_open(number):
                self._stored.forget(number)
                self._cached.forget(number)

    async def read(self, inode: Inode, offset: int, length: int) -> Buffer:
        """Read a range of an open file by its map if possible, and else from the daemon. Raises as `Client.read`."""
        if self._is_mappable(inode):
            data = await self._stored.read(self.ranges, self._file(self._stored, inode), offset, length)
            if data is not None:
                return data
        return await self._client.read(inode.number, offset, length)

    def request(self, inode: Inode, offset: int, length: int) -> Call:
        """Start `read` for a piece of a stream, like `Client.request`."""
        request = Read(inode.number, offset, length)
        if self._grants is None or not (length == PIECE_BYTES or self._client.locates(length)):
            return self._client.request(request)
        return self._start(request, partial(self._read_piece, inode, request))

    def request_neighbors(self, number: InodeNumber) -> Call:
        """Start the equivalent of ReadNeighbors, like `Client.request`."""
        if not self._uses_maps:
            return self._client.request(ReadNeighbors(number))
        return self._start(ReadNeighbors(number), partial(self.ranges.read_neighbors, number))

    async def _read_piece(self, inode: Inode, request: Read) -> tuple[Reply, memoryview]:
        return Bytes(), memoryview(await self.read(inode, request.offset, request.length))

    def _start(self, request: Request, perform: _Perform) -> Call:
        call = Call(0, request, [], trio.current_time(), math.inf, 0)
        self._nursery.start_soon(self._complete, call, perform)
        return call

    async def _complete(self, call: Call, perform: _Perform) -> None:
        try:
            call.reply, call.payload = await perform()
        except DwError as failure:
            call.failure = failure
        if call.on_complete is not None:
            call.on_complete(call)

    @property
    def _uses_maps(self) -> bool:
        return self._is_enabled and self._grants is not None and self.ranges.is_usable

    def _is_mappable(self, inode: Inode) -> bool:
        if not self._uses_maps or inode.size < FILE_BYTES_MIN or inode.changed >= SPECULATIVE or is_sampled():
            return False
        known = self._inodes.known(inode.number)
        return known is not None and known.changed == inode.changed and self._handles.is_open(inode.number)

    def _file(self, maps: FileMaps, inode: Inode) -> MappedFile:
        return maps.file(inode, self._coherence.period(inode.number))

    def _until(self, fh: int) -> float:
        handle, leases = self._handles.file(fh), self._coherence.leases
        if not (self._client.is_connected and self.ranges.is_usable):
            return -math.inf
        trusted_until = leases.clock() + _GRANT_S if self._coherence.exclusive else leases.valid_until(handle.number)
        return min(trusted_until, self._unchecked_until(handle))

    def _record(self, opener: int, maps: FileMaps, file: MappedFile, usage: Usage) -> None:
        NATIVE.reads += usage.reads
        NATIVE.bytes += usage.bytes
        METERS["read"].record(opener, usage.seconds / usage.reads, usage.reads)
        if maps is self._cached:
            DISK.hits += usage.reads
        else:
            self.ranges.count(file.inode.number, usage.bytes)
            self.ranges.congestion.record_timely(usage.reads)
        if self._coherence.exclusive and usage.bytes <= usage.reads * SMALL_BYTES_MAX:
            self._filler.missed(self._inodes.known(file.inode.number) or file.inode, usage.reads)

    def _record_returned(self, maps: FileMaps | None, error: int) -> None:
        if maps is not self._cached:  # a full disk cache overwrites mapped chunks, which is an ordinary miss
            NATIVE.returned += 1
            if error == errno.ETIMEDOUT:
                self.ranges.congestion.record_late(trio.current_time())
