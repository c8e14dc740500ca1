"""The bytes of segments that were written just now, for the answers that they go along with (ADR 26).

Rules: shards are written around the page cache, so each region's answer would wait for a disk to give them back. A
segment never changes and no id is used twice: what is here is never old. What is not here is read.
"""

from typing import Final

from dwd.codec.memory import Buffer
from dwd.model.ids import SegmentId
from dwd.model.units import MIB

_BYTES_MAX: Final = 4 * MIB  # drop the oldest
_SEGMENTS_MAX: Final = 64  # likewise


class FreshBytes:
    """Of this node."""

    def __init__(self) -> None:
        self._kept: dict[SegmentId, bytes] = {}  # the oldest first

    def note(self, segment: SegmentId, payload: Buffer) -> None:
        """It is on our bricks. A copy is kept: the buffer is the writer's."""
        kept = self._kept
        kept[segment] = bytes(payload)
        while len(kept) > _SEGMENTS_MAX or sum(map(len, kept.values())) > _BYTES_MAX:
            del kept[next(iter(kept))]

    def find(self, segment: SegmentId) -> bytes | None:
        """Its bytes, if they are still here."""
        return self._kept.get(segment)
