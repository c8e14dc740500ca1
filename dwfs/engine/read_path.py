"""The read path for files without dirty data.

The sources, in order, are the block cache, the disk cache, data prefetched at open or by read-ahead, a map and
the daemon. The block cache, read-ahead and maps are used only while the inode is trusted. The others are also
valid for a revision that was just fetched.
"""

from functools import partial

from dwd.codec.buffer_pool import Buffer
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwfs.cache.block_policy import BlockPolicy
from dwfs.cache.blocks import BLOCK_BYTES, SMALL_BYTES_MAX, BlockCache
from dwfs.cache.coherence import Coherence
from dwfs.cache.native_policy import FILE_BYTES_MIN
from dwfs.cache.readahead import Span
from dwfs.client.client import Client
from dwfs.client.replies import DaemonFault
from dwfs.client.waits import WaitRegistry
from dwfs.engine.disk_cache import DiskCache
from dwfs.engine.inodes import Inodes
from dwfs.engine.metrics import BLOCKS
from dwfs.engine.native_reads import NativeReads
from dwfs.engine.neighbor_prefetch import NeighborPrefetcher
from dwfs.engine.open_prefetch import OpenPrefetcher
from dwfs.engine.page_cache_fill import PageCacheFiller
from dwfs.engine.readahead import Predicted, ReadAhead


class ReadPath:
    """The read path shared by all handles of a mount."""

    def __init__(  # noqa: PLR0913  # connects the engine's components
        self,
        *,
        client: Client,
        coherence: Coherence,
        inodes: Inodes,
        blocks: BlockCache,
        disk: DiskCache,
        native: NativeReads,
        filler: PageCacheFiller,
        waits: WaitRegistry,
    ) -> None:
        self._client = client
        self._coherence = coherence
        self._inodes = inodes
        self._blocks = blocks
        self._disk = disk
        self._native = native
        self._filler = filler
        self._open_prefetcher = OpenPrefetcher(client, inodes)
        self._neighbors = NeighborPrefetcher(native, coherence, inodes, blocks)
        self._demand = filler.demand
        self._read_ahead = ReadAhead(client, inodes, waits, self._demand, native)
        self._policy = BlockPolicy()

    def opened(self, fh: int, number: InodeNumber) -> None:
        """Start prefetching a file that was opened for reading, if it is small and not cached."""
        inode = self._inodes.last_seen(number)
        if inode is None or not inode.allocated or inode.size > BLOCK_BYTES or self._disk.has(inode):
            return
        if self._coherence.trusts(number) and self._blocks.get(number, 0, inode.changed) is not None:
            return
        self._open_prefetcher.request(fh, inode)

    def closed(self, fh: int, number: InodeNumber) -> None:
        """Discard the prefetched data of a closed handle."""
        self._open_prefetcher.drop(fh)
        self._native.closed(fh, number)
        self._read_ahead.drop(fh)

    async def read(self, fh: int, inode: Inode, offset: int, length: int) -> Buffer:
        """Read a range of a file at this revision. A small read may also cache the surrounding block."""
        if not self._coherence.trusts(inode.number):
            self._read_ahead.drop(fh)
            return await self._fetch(fh, inode, offset, length)
        if inode.size >= FILE_BYTES_MIN and await self._native.take_over(fh, inode, offset, length):
            self._read_ahead.drop(fh)
            return await self._native.read(inode, offset, length)
        index = offset // BLOCK_BYTES
        start = index * BLOCK_BYTES
        if inode.size > BLOCK_BYTES and (length > SMALL_BYTES_MAX or offset + length > start + BLOCK_BYTES):
            return await self._disk.read(inode, offset, length, partial(self._read_stream, fh, inode, offset, length))
        block = self._blocks.get(inode.number, index, inode.changed)
        if block is not None:
            BLOCKS.hits += 1
            if not offset:
                self._neighbors.hit()
        else:
            BLOCKS.misses += 1
            block_span = Span(start, min(start + BLOCK_BYTES, inode.size))
            is_tracked = inode.size > BLOCK_BYTES and not self._disk.has_range(inode, offset, length)
            prefetched = self._read_ahead.predicted(fh, inode, Span(offset, offset + length)) if is_tracked else None
            if not self._policy.widens(inode.number, inode.size, index) and prefetched is None:
                self._filler.missed(inode)
                return await self._fetch(fh, inode, offset, length)
            fetch = partial(self._read_block, fh, inode, block_span, prefetched)
            try:
                block = bytes(await self._disk.read(inode, start, block_span.length, fetch))
            except DaemonFault:
                if length >= block_span.length:
                    raise
                return await self._fetch(fh, inode, offset, length)  # the lost data may lie outside the range
            self._blocks.put(inode.number, index, inode.changed, block)
            if inode.size <= BLOCK_BYTES and not self._disk.is_enabled:  # prefetched files would bypass that cache
                self._neighbors.missed(inode.number)
            self._filler.missed(inode)
        return block[offset - start : offset - start + length]

    async def _fetch(self, fh: int, inode: Inode, offset: int, length: int) -> Buffer:
        return await self._disk.read(inode, offset, length, partial(self._read_uncached, fh, inode, offset, length))

    async def _read_uncached(self, fh: int, inode: Inode, offset: int, length: int) -> Buffer:
        content = await self._open_prefetcher.take(fh, inode)
        if content is not None:
            return content[offset : offset + length]
        if length <= BLOCK_BYTES < inode.size:
            return await self._demand.read(fh, inode.number, offset, length)
        return await self._client.read(inode.number, offset, length)

    async def _read_block(self, fh: int, inode: Inode, block: Span, predicted: Predicted | None) -> Buffer:
        prefetched = None if predicted is None else await predicted(block)
        return await self._read_uncached(fh, inode, block.start, block.length) if prefetched is None else prefetched

    async def _read_stream(self, fh: int, inode: Inode, offset: int, length: int) -> Buffer:
        prefetched = await self._read_ahead.read(fh, inode, offset, length)
        return await self._demand.read_large(fh, inode.number, offset, length) if prefetched is None else prefetched
