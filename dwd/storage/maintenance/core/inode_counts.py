"""A counter for every inode of a volume, at about ten bytes each where their numbers are dense."""

from array import array
from typing import Final

_BLOCK: Final = 64  # consecutive inode numbers; small enough for a volume in which most files have been deleted


class InodeCounts:
    """Counts by inode number, which are 0 until they are set."""

    def __init__(self) -> None:
        self._blocks: dict[int, array[int]] = {}

    def __getitem__(self, number: int) -> int:
        block = self._blocks.get(number // _BLOCK)
        return 0 if block is None else block[number % _BLOCK]

    def __setitem__(self, number: int, count: int) -> None:
        if (block := self._blocks.get(number // _BLOCK)) is None:
            block = self._blocks[number // _BLOCK] = array("q", [0]) * _BLOCK
        block[number % _BLOCK] = count
