"""Rows that changed lately, newer than those of a file: a map whose keys are put in order when a range is asked for.

Most rows are never asked for by range before they are in the file. So order is made late, and of many keys at once:
kept at every change it was a tenth of what a command costs. And only in the tables (first bytes) that are asked for:
small ones are looked at each second. Keys never leave; a removed row is a None.
"""

from collections import defaultdict
from collections.abc import Iterator
from itertools import islice
from typing import Final

from sortedcontainers import SortedList

_RUN_ROWS: Final = 24_576  # sorted at a time: 5 ms, as long as any thread may run alone


class RowOverlay:
    """One batch. Only its owner's thread may change it or ask for ranges; in_order() is for any."""

    def __init__(self) -> None:
        self.rows: Final[dict[bytes, bytes | None]] = {}  # its owner sets them
        self._ordered: SortedList[bytes] = SortedList()
        self._unordered: defaultdict[bytes, list[bytes]] = defaultdict(list)  # by table
        self._seen = 0  # so many keys are in these two: the first of `rows`, which keeps them as they came

    def __len__(self) -> int:
        return len(self.rows)

    def page(self, start: bytes, end: bytes, rows_max: int, *, reverse: bool) -> list[tuple[bytes, bytes | None]]:
        """The first rows of [start, end), or the last ones from the end backwards."""
        for key in islice(reversed(self.rows), len(self.rows) - self._seen):
            self._unordered[key[:1]].append(key)
        self._seen = len(self.rows)
        for table in [table for table in self._unordered if start[:1] <= table < end]:
            self._ordered.update(self._unordered.pop(table))
        keys = self._ordered.irange(start, end, (True, False), reverse=reverse)
        return [(key, self.rows[key]) for key in islice(keys, rows_max)]

    def in_order(self) -> Iterator[tuple[bytes, bytes | None]]:
        """All rows by key, for a file that takes them quickest so."""
        keys = iter(self.rows)
        ordered: list[bytes] = []
        while run := sorted(islice(keys, _RUN_ROWS)):
            ordered += run
        ordered.sort()  # it finds the runs, and only merges them
        return zip(ordered, map(self.rows.get, ordered), strict=True)
