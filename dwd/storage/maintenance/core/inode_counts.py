"""A counter for every inode or segment of a volume, at about ten bytes each where their numbers are dense."""

from array import array
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final, Protocol

_BLOCK: Final = 64  # consecutive numbers; small enough for a volume in which most files have been deleted
_EMPTY: Final = bytes(8 * _BLOCK)
_CACHED_BLOCKS_MAX: Final = 8192  # about 6 MiB; the oldest then moves to the overflow


class Overflow(Protocol):
    """The blocks of one counter that are not cached. A dict will do."""

    def get(self, key: int, /) -> bytes | None:
        """Return a block, or None."""

    def __setitem__(self, key: int, block: bytes, /) -> None: ...

    def items(self) -> Iterable[tuple[int, bytes]]:
        """Return all blocks."""


class InodeCounts:
    """Counts by number, which are 0 until they are set."""

    def __init__(self, overflow: Overflow | None = None) -> None:
        self._overflow: Overflow = dict[int, bytes]() if overflow is None else overflow
        self._blocks: OrderedDict[int, array[int]] = OrderedDict()
        self._changed: set[int] = set()
        self._total = 0

    def __getitem__(self, number: int) -> int:
        return (self._blocks.get(number // _BLOCK) or self._load(number // _BLOCK))[number % _BLOCK]

    def __setitem__(self, number: int, count: int) -> None:
        key, position = divmod(number, _BLOCK)
        block = self._blocks.get(key) or self._load(key)
        self._total += count - block[position]
        block[position] = count
        self._changed.add(key)

    def total(self) -> int:
        """Return the sum of all counts."""
        return self._total

    def nonzero(self) -> Iterator[int]:
        """Yield the numbers whose count is not 0."""
        stored = ((key, array("q", raw)) for key, raw in self._overflow.items() if key not in self._blocks)
        for key, block in chain(stored, self._blocks.items()):
            yield from (number for number, count in enumerate(block, key * _BLOCK) if count)

    def _load(self, key: int) -> "array[int]":
        if len(self._blocks) >= _CACHED_BLOCKS_MAX:
            self._evict()
        block = self._blocks[key] = array("q", self._overflow.get(key) or _EMPTY)
        return block

    def _evict(self) -> None:
        key, block = self._blocks.popitem(last=False)
        if key in self._changed:
            self._changed.remove(key)
            self._overflow[key] = block.tobytes()
