"""How much room there is, and who may still use it.

True figures for statfs, a clean ENOSPC, and a volume that stays deletable when it is full. Whoever asks gets the
figures of the last measurement, less what was stored since: bricks are measured by a task, for a disk may hang.

What is removed is no file any more, and its room on the bricks is free a while later. So that the volume does not seem
to shrink meanwhile, its size is at least that of the last measurement when nothing was being removed.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import attrs
import trio

from dwd.model.errors import NoSpace
from dwd.model.protection import Protection
from dwd.model.units import GIB, MIB
from dwd.namespace.state import State
from dwd.placement.capacity import capacity
from dwd.placement.rendezvous import Chooser
from dwd.ports import BrickSpace
from dwd.services.bricks.bricks import Bricks
from dwd.services.timing.beats import until_next_beat

# On the device of DATA: the next WAL files, the store's growth and a compaction must fit even when files may
# not grow any more, or nothing could be deleted.
METADATA_RESERVE_BYTES = 48 * MIB
METADATA_FLOOR_BYTES = 20 * MIB  # below this nothing new is named; removing goes on
_FLUSH_COST = 3  # times what is pending: in the log, in the store's own log, and in the store
_FRESH_S = 0.1
_PLENTY_BYTES = 16 * GIB  # with so much left, figures may be
_FRESH_WITH_PLENTY_S = 1.0  # old: no disk takes that much meanwhile, and to measure six bricks costs milliseconds
_ROOMY_BYTES = 2 * GIB  # some seconds of the quickest stream
_PERIOD_S = 10.0  # between two measurements that nobody asked for


@attrs.frozen
class Room:
    """Bytes of file data at the volume's protection, and what metadata has."""

    available: int
    metadata_free: int


class SpaceKeeper:
    """Watches the devices of bricks and metadata."""

    def __init__(
        self,
        bricks: Bricks,
        protection: Protection,
        state: State,
        metadata_space: Callable[[], BrickSpace],
        pending_bytes: Callable[[], int],
    ) -> None:
        self._bricks = bricks
        self._protection = protection
        self._state = state
        self._metadata_space = metadata_space
        self._pending_bytes = pending_bytes
        self._looked = self._asked_at = float("-inf")
        self._asked = trio.Event()  # somebody wants figures that are younger
        self._being_stored = 0
        self._stored = 0  # ever
        self._stored_before = 0  # the bricks were measured
        self._metadata_free = 0
        self._available = 0
        self._settled_total = 0
        self._outdated = bricks.changed
        self.room()
        self._count()

    def room(self) -> Room:
        """What is there now, as far as it is ours; what others put on the devices shows once they are measured.

        That is hardly more than a tenth of a second ago while somebody asks (a second where there is plenty), and ten
        otherwise.
        """
        now = trio.current_time()
        if now - self._asked_at > (_FRESH_S if self._available < _PLENTY_BYTES else _FRESH_WITH_PLENTY_S):
            self._asked_at = now
            self._asked.set()
        return self.last_room()

    def last_room(self) -> Room:
        """The same for who only watches: bricks are not measured for it, so it may be ten seconds old."""
        self._look(trio.current_time())
        if self._outdated.is_set():  # the first store after a roomy brick came back must not be refused
            self._outdated = self._bricks.changed
            self._count()
        return Room(self._left, self._metadata_free)

    def total(self) -> int:
        """Bytes of file data that there are and that still fit, with what is being removed."""
        return max(self._settled_total, self._state.volume.used + self.room().available)

    @property
    def is_roomy(self) -> bool:
        """Whether nobody will miss it if room is won back somewhat later."""
        return min(self._left, self._metadata_free) >= _ROOMY_BYTES

    @property
    def _left(self) -> int:
        unseen = self._being_stored + self._stored - self._stored_before
        return max(0, self._available - unseen)

    def _look(self, now: float) -> None:
        """See what metadata has, unless that was just done."""
        if now - self._looked > _FRESH_S:
            self._looked = now
            metadata = self._metadata_space()  # the data folder's own disk: the log is on it
            self._bricks.keep_back(metadata.device, METADATA_RESERVE_BYTES)
            self._metadata_free = metadata.free

    def forget(self) -> None:
        """Measure afresh now: something was freed."""
        self._looked = float("-inf")
        self._asked.set()

    async def run(self) -> None:
        """Measure for ever."""
        while True:
            with until_next_beat(_PERIOD_S):
                await self._asked.wait()
            self._asked, self._asked_at = trio.Event(), trio.current_time()  # who asks at this beat is served, too
            await self.measure()

    async def measure(self) -> None:
        """Measure the bricks now."""
        stored, was_removing = self._stored, self._state.has_garbage
        await self._bricks.measure()
        self._stored_before = stored
        self._count()
        if not (was_removing or self._state.has_garbage):
            self._settled_total = self._state.volume.used + self._left

    def fits(self, length: int) -> bool:
        """Whether there is room for so many bytes of file data now."""
        return length <= self.room().available

    @contextmanager
    def room_for(self, length: int) -> Iterator[None]:
        """Claim room for so many bytes of file data while they are stored. Raises NoSpace."""
        available = self.room().available
        if length > available:
            raise NoSpace(
                f"{length} bytes do not fit: the bricks have room for {available} more; delete files or add a brick"
            )
        self._being_stored += length
        try:
            yield
        finally:
            self._being_stored -= length
            self._stored += length

    def check_metadata(self) -> None:
        """May something new be named? Raises NoSpace."""
        self._look(trio.current_time())  # bricks are not asked: those of other nodes cost calls
        free = self._metadata_free
        if free < METADATA_FLOOR_BYTES + _FLUSH_COST * self._pending_bytes():
            raise NoSpace(f"the device of the data folder has {free} bytes left, which removing needs; free some there")

    def _count(self) -> None:
        """What fits at the strongest protection that the bricks with room allow now, which is what write() takes.

        Nothing fits where too few have room for the margin. Where no brick takes anything, and not for want of room,
        the volume is not full: the figure stays, and who stores is told what is wrong with the bricks.
        """
        rooms, writable = self._bricks.rooms(), self._bricks.writable()
        takers = [candidate for candidate in writable if candidate.brick in rooms]
        if self._bricks.full() and len(writable) <= self._bricks.margin_due(self._protection):
            self._available = 0
        elif takers:
            fitting = Chooser(takers).fitting(self._bricks.in_service.cap(self._protection))
            self._available = capacity([rooms[taker.brick] for taker in takers], fitting).free
