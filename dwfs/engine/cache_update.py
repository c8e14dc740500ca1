"""Read cache updates after a completed write, so that the data need not be fetched again."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwfs.cache.blocks import BLOCK_BYTES, BlockCache
from dwfs.cache.dirty import InflightWrite
from dwfs.cache.fingerprints import FingerprintTable
from dwfs.engine.inodes import Inodes


class CacheUpdater:
    """Updater of the block cache and the disk cache's fingerprints."""

    def __init__(self, inodes: Inodes, blocks: BlockCache, on_disk: FingerprintTable) -> None:
        self._inodes = inodes
        self._blocks = blocks
        self._on_disk = on_disk
        self._truncating: Counter[InodeNumber] = Counter()  # number of O_TRUNC opens in progress

    @contextmanager
    def emptying(self, number: InodeNumber) -> Iterator[None]:
        """Mark a file as being truncated by open, during which the kernel allows concurrent writes."""
        self._truncating[number] += 1
        try:
            yield
        finally:
            self._truncating[number] -= 1
            if not self._truncating[number]:
                del self._truncating[number]

    def update(self, inflight: InflightWrite, inodes: Sequence[Inode]) -> None:
        """Update the cached data of files that only this batch has changed since they were cached.

        The reply may already reflect another batch, or a truncate whose own reply has not been processed yet.
        truncate(2) waits for in-flight writes, but the file's remaining data may be sent after it; the size check
        detects that case.
        """
        stored = {inode.number: inode for inode in inodes}
        for write in inflight.writes:
            before, after = self._inodes.cache.get(write.file.number), stored.get(write.file.number)
            if (
                before is None
                or after is None
                or write.file.inflight_writes != [inflight]
                or after.number in self._truncating
            ):
                continue
            if after.size == max(before.size, write.ranges.end):
                self._blocks.follow(before, after, write.ranges)
            # otherwise another mount may have written
            if not len(write.ranges) and self._inodes.known(after.number) is not None:
                self._on_disk.follow(before, after)

    def remember(self, inflight: InflightWrite, inodes: Sequence[Inode]) -> None:
        """Cache small files that were written whole, since cp, compilers and linkers soon read them back."""
        stored = {inode.number: inode for inode in inodes if 0 < inode.size <= BLOCK_BYTES}
        for write in inflight.writes:
            inode = stored.get(write.file.number)
            if inode is None or inode is not self._inodes.cache.get(inode.number):
                continue  # it has changed since, or it is not cached
            if write.ranges.covers(0, inode.size):
                content = bytearray(inode.size)
                write.ranges.overlay(content, 0)
                self._blocks.put(inode.number, 0, inode.changed, bytes(content))
