"""What is cached of a file's bytes follows a flight that has landed, so that it need not be read again."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwfs.cache.blocks import BLOCK_BYTES, BlockCache
from dwfs.cache.dirty import Flight
from dwfs.cache.disk_index import DiskIndex
from dwfs.engine.inodes import Inodes


class Following:
    """Of the blocks in memory, and of the disk cache."""

    def __init__(self, inodes: Inodes, blocks: BlockCache, on_disk: DiskIndex) -> None:
        self._inodes = inodes
        self._blocks = blocks
        self._on_disk = on_disk
        self._emptied: Counter[InodeNumber] = Counter()  # by how many opens now

    @contextmanager
    def emptying(self, number: InodeNumber) -> Iterator[None]:
        """A file is cut to nothing by opening it: the kernel lets others write to it meanwhile."""
        self._emptied[number] += 1
        try:
            yield
        finally:
            self._emptied[number] -= 1
            if not self._emptied[number]:
                del self._emptied[number]

    def update(self, flight: Flight, inodes: Sequence[Inode]) -> None:
        """Of files that nothing but this flight has changed since their blocks were read.

        Another flight may be in the answer already, or a truncation whose own answer nobody has looked at yet. One by
        truncate(2) waits for flights, but what is left of the file may take off behind it, and then the size tells.
        """
        stored = {inode.number: inode for inode in inodes}
        for cargo in flight.cargo:
            before, after = self._inodes.cache.get(cargo.file.number), stored.get(cargo.file.number)
            if before is None or after is None or cargo.file.flights != [flight] or after.number in self._emptied:
                continue
            if after.size == max(before.size, cargo.ranges.end):
                self._blocks.follow(before, after, cargo.ranges)
            if not len(cargo.ranges) and self._inodes.known(after.number) is not None:  # else others may have written
                self._on_disk.follow(before, after)

    def remember(self, flight: Flight, inodes: Sequence[Inode]) -> None:
        """Keep small files that flew whole: what was just written is soon read, by cp, a compiler, a linker."""
        stored = {inode.number: inode for inode in inodes if 0 < inode.size <= BLOCK_BYTES}
        for cargo in flight.cargo:
            inode = stored.get(cargo.file.number)
            if inode is None or inode is not self._inodes.cache.get(inode.number):
                continue  # it has changed since, or it is not cached
            if cargo.ranges.covers(0, inode.size):
                content = bytearray(inode.size)
                cargo.ranges.overlay(content, 0)
                self._blocks.put(inode.number, 0, inode.changed, bytes(content))
