"""Filling the tables behind the views `segments` and `shards`."""

from collections.abc import Iterable, Iterator

import apsw

from dwd.catalog.core.messages import Row
from dwd.model.ids import BrickId
from dwd.model.limits import SEGMENT_BYTES_MAX, SHARDS_MAX
from dwd.model.protection import Protection
from dwd.model.segment import Segment


class SegmentTables:
    """The segments of all groups."""

    def __init__(self, database: apsw.Connection) -> None:
        self._database = database
        self._modes: dict[tuple[Protection, Protection], int] = {}
        self._codes: dict[BrickId, str] = {}

    def add(self, segments: Iterable[Segment]) -> None:
        """Add the segments of one group."""
        self._database.executemany("REPLACE INTO _segments VALUES (?, ?, ?, ?, ?, ?)", self._rows(segments))

    def _rows(self, segments: Iterable[Segment]) -> Iterator[Row]:
        modes, codes = self._modes, self._codes
        for segment in segments:
            mode, length = modes.setdefault((segment.protection, segment.meant), len(modes)), segment.length
            bricks = "".join([codes.get(brick) or self._new_code(brick) for brick in segment.bricks])
            yield (
                segment.id,
                mode,
                SEGMENT_BYTES_MAX - length,
                length - segment.stored_length,
                length - segment.live,
                bricks,
            )

    def _new_code(self, brick: BrickId) -> str:
        number = len(self._codes) + 1
        self._codes[brick] = chr(number if number < 0xD800 else number + 0x10000)  # noqa: PLR2004 - past the surrogates
        return self._codes[brick]

    def finish(self) -> None:
        """Write what the numbers and characters stand for."""
        insert = self._database.executemany
        insert(
            "INSERT INTO _modes VALUES (?, ?, ?)",
            [(n, has.name, meant.name) for (has, meant), n in self._modes.items()],
        )
        insert("INSERT INTO _brick_codes VALUES (?, ?)", [(ord(code), brick) for brick, code in self._codes.items()])
        insert("INSERT INTO _positions VALUES (?)", [(position,) for position in range(SHARDS_MAX)])
