"""The generations of a file's tombstones (ADR 79).

A truncation that covers many tombstones does not rewrite them. It starts a new generation for the offsets beyond the
new size, which makes the rows of earlier generations there obsolete. A generation is part of a tombstone's key.
"""

from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import TypeAlias

from dwd.model.ids import InodeNumber
from dwd.model.limits import FILE_BYTES_MAX
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.records import TombstoneRecord

Generations: TypeAlias = tuple[tuple[int, int], ...]  # as in GenerationsRecord


def generation_at(generations: Generations, end: int) -> int:
    """Return the generation of the current tombstone that ends at an offset."""
    return next((generation for start, generation in reversed(generations) if start < end), 0)


def current_ranges(generations: Generations, number: InodeNumber, offset: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key ranges of a file's current tombstones that end after `offset`."""
    for (start, generation), (stop, _) in pairwise(((0, 0), *generations, (FILE_BYTES_MAX, 0))):
        if offset < stop:
            yield (
                keys.tombstone_in(number, generation, max(start, offset) + 1),
                keys.tombstone_in(number, generation, stop + 1),
            )


class TombstoneDecoder:
    """A reader of table 5 without a `State`. It must be given the rows in key order."""

    def __init__(self) -> None:
        self._latest: tuple[InodeNumber, Generations] = (InodeNumber(0), ())

    def decode(self, key: bytes, raw: bytes) -> TombstoneRecord | None:
        """Return a row if it is a current tombstone."""
        number = InodeNumber(keys.number_of(key))
        if key == keys.tombstone_generations(number):
            self._latest = number, records.GENERATIONS.decode(raw).generations
            return None
        tombstone, generations = records.TOMBSTONE.decode(raw), self._latest[1] if self._latest[0] == number else ()
        is_current = key == keys.tombstone_in(number, generation_at(generations, tombstone.end), tombstone.end)
        return tombstone if is_current else None

    def current(self, rows: Iterable[tuple[bytes, bytes]]) -> Iterator[TombstoneRecord]:
        """Yield the current tombstones among some rows."""
        return filter(None, (self.decode(*row) for row in rows))
