"""Which segments are to be written anew at a narrower mode, as the bricks are too few for theirs for good (ADR 22).

Rules: a brick in service counts, however long it is missing; one that was ejected or removed does not. Nothing is
written anew unless it survives more losses afterwards, and never into the last of the volume's room.
"""

from dwd.model.protection import Protection
from dwd.placement.capacity import NEARLY_FULL, capacity
from dwd.placement.rendezvous import Chooser
from dwd.services.bricks.bricks import Bricks
from dwd.services.segments.diagnosis import Diagnosis


class Narrowing:
    """By the bricks as they are when it is made."""

    def __init__(self, bricks: Bricks) -> None:
        self._bricks = bricks
        self._in_service = bricks.in_service
        self._takers = Chooser(bricks.writable())

    def helps(self, diagnosis: Diagnosis, stored_bytes: int) -> bool:
        """Of a segment for whose shards there is no brick. `stored_bytes`: of all files of the volume."""
        segment = diagnosis.segment
        if diagnosis.away or not self._takers.bricks or self._in_service.holds(segment.protection):
            return False
        mode = self._takers.fitting(self._in_service.cap(segment.meant))
        is_safer = mode.m > diagnosis.margin - len(diagnosis.leaving) and mode.m >= diagnosis.margin
        return is_safer and self._has_room(mode, stored_bytes)

    def _has_room(self, mode: Protection, stored_bytes: int) -> bool:
        rooms = self._bricks.rooms()
        free = capacity([rooms[one.brick] for one in self._bricks.writable() if one.brick in rooms], mode).free
        return free > NEARLY_FULL * (stored_bytes + free)
