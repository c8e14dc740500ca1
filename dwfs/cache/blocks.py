"""Blocks of files around what was read, in bounded memory: small reads come in company.

Blocks are bound to the log index of their inode's last change (DESIGN D3), so they are never stale: bytes that
landed since, here or by a truncate, gave the inode another index. Those of an older change, and of a file that is
gone, are let go at once: nobody will ask for them, and memory is for what is alive. Where it is known what the change
was, they follow it: a database reads its first page again after each transaction.
"""

from typing import Final

import attrs

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.units import KIB, MIB, div_ceil
from dwfs.cache.ranges import Ranges

BLOCK_BYTES: Final = 64 * KIB  # fetched for a small read; four times the least that the daemon verifies
SMALL_BYTES_MAX: Final = 32 * KIB  # a larger read fetches what it asks for and no more
CACHE_BYTES_MAX: Final = 96 * MIB  # unless told; shed the least recently used; beside 64 MiB of dirty data
KEEPING_BYTES: Final = 450  # what CPython takes for a small file with a block, beyond its content (measured)


@attrs.define(eq=False)
class _File:
    changed: LogIndex
    blocks: dict[int, bytes] = attrs.field(factory=dict)  # by their place, least recently used first


class BlockCache:
    """The blocks by file, least recently used first."""

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._files: dict[InodeNumber, _File] = {}
        self._held = 0
        self._bytes_max = bytes_max

    @property
    def held_bytes(self) -> int:
        """Memory that the blocks take, by the same estimate that the bound is held to."""
        return self._held

    def get(self, number: InodeNumber, index: int, changed: LogIndex) -> bytes | None:
        """A block of an inode as it is since its last change."""
        file = self._file(number, changed)
        block = None if file is None else file.blocks.pop(index, None)
        if file is None or block is None:
            return None
        file.blocks[index] = block
        return block

    def put(self, number: InodeNumber, index: int, changed: LogIndex, data: bytes) -> None:
        """Keep a block that was read when the inode's last change was at `changed`, or later."""
        file = self._file(number, changed)
        if file is None:
            file = self._files[number] = _File(changed)
        old = file.blocks.pop(index, None)
        self._held += _cost(data) - (0 if old is None else _cost(old))
        file.blocks[index] = data
        while self._held > self._bytes_max:
            self._shed()

    def follow(self, before: Inode, after: Inode, written: Ranges) -> None:
        """A file has become another by these bytes alone: its blocks become others with it."""
        file = self._files.get(before.number)
        if file is None or file.changed != before.changed:
            return
        file.changed = after.changed
        touched = {index for piece in written for index in range(*_indexes(piece.start, piece.end))}
        if after.size > before.size:
            touched.add(before.size // BLOCK_BYTES)  # it ended with the file
        for index in touched & file.blocks.keys():
            start, old = index * BLOCK_BYTES, file.blocks[index]
            block = bytearray(min(BLOCK_BYTES, after.size - start))
            block[: len(old)] = old
            written.overlay(block, start)
            file.blocks[index] = bytes(block)
            self._held += len(block) - len(old)
        while self._held > self._bytes_max:
            self._shed()

    def drop(self, number: InodeNumber) -> None:
        """Forget a file."""
        file = self._files.pop(number, None)
        if file is not None:
            self._held -= sum(map(_cost, file.blocks.values()))

    def _file(self, number: InodeNumber, changed: LogIndex) -> _File | None:
        """A file as it is since that change; it is now the most recently used."""
        file = self._files.get(number)
        if file is None or file.changed != changed:
            self.drop(number)
            return None
        del self._files[number]
        self._files[number] = file
        return file

    def _shed(self) -> None:
        number = next(iter(self._files))
        blocks = self._files[number].blocks
        self._held -= _cost(blocks.pop(next(iter(blocks))))
        if not blocks:
            del self._files[number]


def _cost(block: bytes) -> int:
    return KEEPING_BYTES + len(block)


def _indexes(start: int, end: int) -> tuple[int, int]:
    return start // BLOCK_BYTES, div_ceil(end, BLOCK_BYTES)
