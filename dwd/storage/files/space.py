"""Free space accounting and admission of writes.

It provides accurate statfs values and a clean ENOSPC, and keeps deletion possible on a full volume. Because a disk may
hang, a background task measures the bricks; callers get the last measurement minus what was stored since.

Deleted data stops counting as used before its space on the bricks is reclaimed. So that the volume does not appear to
shrink meanwhile, its size is at least that of the last measurement taken with no deletion pending.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import attrs
import trio

from dwd.model.buckets import BUCKET_CAPACITY
from dwd.model.display import shown_bytes
from dwd.model.errors import NoSpace
from dwd.model.ids import SessionId
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.protection import Protection
from dwd.model.topology import BrickAdminState
from dwd.model.units import GIB, KIB, MIB
from dwd.placement.capacity import WritableSpace, writable_space
from dwd.ports import BrickSpace
from dwd.statemachine.namespace.sessions import granted_to_others, grants
from dwd.statemachine.schema.shared_rows import used_bytes
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.bricks import Bricks
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Wakeup

# Reserved on the data directory's device. New WAL files, store growth and a compaction must fit even when files can no
# longer grow, or nothing could be deleted.
METADATA_RESERVE_BYTES = 48 * MIB
METADATA_FLOOR_BYTES = 20 * MIB  # below this nothing new is created, but deletion still works
_METADATA_FLOOR_INODES = 16  # likewise
_GRANTED_PER_SEGMENT = 512 * KIB  # buffered data may be stored in small segments, each of which takes inodes
_FLUSH_COST = 3  # pending bytes are written to the WAL, the store's own log and the store
_FRESH_S = 0.1
_PLENTY_BYTES = 16 * GIB  # with this much free space, the longer maximum age below applies
_FRESH_WITH_PLENTY_S = 1.0  # no disk fills that much in this time, and measuring six bricks takes milliseconds
_AMPLE_BYTES = 2 * GIB  # several seconds of the fastest write stream
_TRASH_FREE_BYTES = (32 * MIB, 4 * GIB)  # the range of the free space that the trash leaves
_TRASH_FREE_PARTS = 20  # within that range, it leaves this fraction of the volume
_PURGE_WAIT_S = 20.0  # the longest that a write waits for the trash to be purged
_RECLAIM_S = 8.0  # from the end of a purge until its space is free
_PERIOD_S = 10.0  # interval between unrequested measurements


@attrs.frozen
class AvailableSpace:
    """Free bytes for file data at the volume's protection, and for metadata."""

    available: int
    metadata_free: int
    bricks_lack_inodes: bool = False  # inodes, and not bytes, limit `available`
    metadata_lacks_inodes: bool = False  # `metadata_free` is then 0


@attrs.frozen
class UsageElsewhere:
    """What the other groups of the volume store, as far as this node knows."""

    used: int = 0
    inodes: int = 0
    has_garbage: bool = False
    trash_bytes: int = 0  # included in `used`
    trash_inodes: int = 0  # included in `inodes`
    trash_saved: int = 0  # included in `trash_bytes`


def own_trash_bytes(state: State) -> int:
    """Return the part of a group's used bytes that its trash holds."""
    return min(state.trash_usage.bytes, used_bytes(state))


class SpaceTracker:
    """The tracker of free space on the brick and metadata devices."""

    def __init__(  # noqa: PLR0913 - keyword-only hooks
        self,
        bricks: Bricks,
        protection: Protection,
        state: State,
        metadata_space: Callable[[], BrickSpace],
        pending_bytes: Callable[[], int],
        *,
        elsewhere: Callable[[], UsageElsewhere],
        may_rely_on_peers: Callable[[], bool],
        on_report: Callable[[], None],
    ) -> None:
        self._bricks = bricks
        self._protection = protection
        self._state = state
        self._metadata_space = metadata_space
        self._pending_bytes = pending_bytes
        self._metadata_measured_at = self._requested_at = self._accounted_at = float("-inf")
        self._measurement_requested = Wakeup()  # set to request a new measurement
        self._being_stored = 0
        self._trash_seen_at = self._purging_at = float("-inf")
        self._stored = 0  # total since startup
        self._stored_before = 0  # value of _stored at the last measurement
        self._metadata_free = 0
        self._metadata_lacks_inodes = self._bricks_lack_inodes = self._was_written = False
        self._segments = self._segments_before = 0  # like _stored, but a count that includes the writes in progress
        self._writable = WritableSpace()
        self._stable_total = 0
        self._before_purge = (0, 0)  # the size of the volume and `trash_gain`, before space became short
        self._outdated = bricks.changed
        self.elsewhere: Final = elsewhere
        self.may_rely_on_peers: Final = may_rely_on_peers  # a quorum without this node has metadata space
        self.on_report: Final = on_report  # called when the capacity is asked for
        self.space()
        self._recompute()

    def space(self) -> AvailableSpace:
        """Return the free space, and request a new measurement if the last one is old.

        This node's writes are reflected immediately, other use of the devices after the next measurement. While there
        are callers, measurements are about 0.1 s apart (1 s if space is plentiful); otherwise they are 10 s apart.
        """
        now = trio.current_time()
        has_plenty = self._bufferable(self._writable.until_first_full) >= _PLENTY_BYTES
        if now - self._requested_at > (_FRESH_WITH_PLENTY_S if has_plenty else _FRESH_S):
            self._requested_at = now
            self._measurement_requested.set()
        return self.cached_space()

    def cached_space(self) -> AvailableSpace:
        """Return the free space without requesting a measurement, so the value may be ten seconds old."""
        self._measure_metadata(trio.current_time())
        if self._outdated.is_set():  # a write just after a brick with free space returns must not be refused
            self._outdated = self._bricks.changed
            self._recompute()
        return AvailableSpace(
            self._remaining_bytes, self._metadata_free, self._bricks_lack_inodes, self._metadata_lacks_inodes
        )

    def total(self) -> int:
        """Return the volume's capacity in bytes of file data: used, free and still being reclaimed."""
        if self._bricks.in_service.bucket is not None:
            return BUCKET_CAPACITY
        self.on_report()
        return max(self._stable_total, self.used() + self.free())

    def used(self) -> int:
        """Return the bytes of file data in the volume, without the trash."""
        return used_bytes(self._state) + self.elsewhere().used - self.trash_bytes()

    def free(self) -> int:
        """Return the free space as users see it, which includes the trash, and what a purge is about to return."""
        available, (size, gain) = self.space().available, self._before_purge
        returning = min(gain, size - self.used() - available) if self._is_purging() else 0
        return available + max(self.trash_gain(), returning)

    def _is_purging(self) -> bool:
        return trio.current_time() - self._trash_seen_at < _RECLAIM_S and self.data_shortfall() > 0

    def _note_trash(self) -> None:
        """Remember the size of the trash, so that purged files count as free until their space returns."""
        gain, now = self.trash_gain(), trio.current_time()
        if self._is_purging():
            self._purging_at = now
        if now - self._purging_at >= _RECLAIM_S or gain >= self._before_purge[1]:
            self._before_purge = self.used() + self._remaining_bytes + self._being_stored + gain, gain
        if self.trash_inodes():
            self._trash_seen_at = now

    @property
    def overhead(self) -> float:
        """The bytes on the bricks for each byte of new data, while all of them accept it."""
        return self._bricks.in_service.fitting(self._protection).overhead

    def trash_gain(self) -> int:
        """Return the bytes of new data that emptying the trash would make space for."""
        return max(0, self.trash_bytes() - self._state.trash_usage.saved - self.elsewhere().trash_saved)

    def trash_bytes(self) -> int:
        """Return the file data that only the trash holds."""
        return own_trash_bytes(self._state) + self.elsewhere().trash_bytes

    def trash_inodes(self) -> int:
        """Return the number of inodes in the trash."""
        return self._state.trash_usage.inodes + self.elsewhere().trash_inodes

    def shortfall(self, planned: int = 0) -> int:
        """Return the bytes that the trash must give up after `planned` more are stored, or 0 during a brick outage."""
        for_data, for_metadata = self.data_shortfall(planned), METADATA_RESERVE_BYTES - self._metadata_free
        if for_metadata <= for_data or self._metadata_lacks_inodes or self.may_rely_on_peers() or self._has_outage():
            return for_data
        return for_metadata

    def data_shortfall(self, planned: int = 0) -> int:
        """Return `shortfall` without regard to the space for metadata."""
        available, (least, most) = self.cached_space().available, _TRASH_FREE_BYTES
        wanted = min(max((self.used() + self.trash_gain() + available) // _TRASH_FREE_PARTS, least), most)
        missing = wanted + planned + sum(grants(self._state).values()) - available
        return 0 if missing <= 0 or self._has_outage() else missing

    def _has_outage(self) -> bool:
        in_service = sum(brick.admin_state is BrickAdminState.ACTIVE for brick in self._state.bricks())
        return len(self._bricks.spaces()) < max(1, min(in_service, self._protection.k))

    def lacks_inodes_for(self, segments: int) -> bool:
        """Return whether the bricks have too few free inodes for this many segments."""
        return segments > self._writable.segments

    async def wait_for_purge(self, length: int, session: SessionId) -> None:
        """Wait while a write does not fit only because the leaders have yet to purge the trash or truncated data."""
        if self._bricks_lack_inodes and self._may_gain_space():
            await self.measure()  # a segment takes the same inodes whatever its length, so the estimate is too high
        deadline = trio.current_time() + _PURGE_WAIT_S
        while self._may_gain_space() and length > self._admitted(session) and trio.current_time() < deadline:  # noqa: ASYNC110 - other nodes free it
            await trio.sleep(_FRESH_S)

    def _may_gain_space(self) -> bool:
        state = self._state
        if self.trash_inodes() or (state.trash_period_s and not state.partitions.is_root):  # it knows only its own
            self._trash_seen_at = trio.current_time()
        return state.has_tombstones or trio.current_time() - self._trash_seen_at < _RECLAIM_S

    def inodes(self) -> int:
        """Return the number of inodes in the volume, without the trash."""
        return self._state.volume.inodes + self.elsewhere().inodes - self.trash_inodes()

    @property
    def has_ample_space(self) -> bool:
        """Whether there is so much free space that reclaiming more can wait."""
        return min(self._remaining_bytes, self._metadata_free) >= _AMPLE_BYTES

    @property
    def _remaining_bytes(self) -> int:
        unseen = self._being_stored + self._stored - self._stored_before
        return max(0, self._writable.bytes - unseen)

    def _bufferable(self, available: int) -> int:
        """Return the part of some free bytes that is there even if it is written in small segments."""
        segments = self._writable.segments - self._segments + self._segments_before
        return int(max(0, min(available, segments * _GRANTED_PER_SEGMENT)))

    def _measure_metadata(self, now: float) -> None:
        """Measure the free space for metadata, unless that was just done."""
        if now - self._metadata_measured_at > _FRESH_S:
            self._metadata_measured_at = now
            metadata = self._metadata_space()  # the data directory's disk, which holds the log
            self._bricks.withhold(metadata.device, METADATA_RESERVE_BYTES)
            self._metadata_lacks_inodes = metadata.inodes is not None and metadata.inodes < _METADATA_FLOOR_INODES
            self._metadata_free = 0 if self._metadata_lacks_inodes else metadata.free

    def forget(self) -> None:
        """Request a new measurement because space was freed."""
        self._metadata_measured_at = float("-inf")
        self._measurement_requested.set()

    async def run(self) -> None:
        """Measure periodically and on request until cancelled."""
        await run_loop("free-space", self._measure_when_due)

    async def _measure_when_due(self) -> None:
        # The last writes of a burst request no measurement, and may have taken more than their length.
        await self._measurement_requested.wait_for_tick(_FRESH_WITH_PLENTY_S if self._was_written else _PERIOD_S)
        self._was_written = self._segments != self._segments_before
        self._requested_at = trio.current_time()  # also serves requests in this tick
        await self.measure()

    async def measure(self) -> None:
        """Measure the bricks now."""
        stored, was_removing = self._stored, self._state.has_garbage or self.elsewhere().has_garbage
        segments = self._segments
        expected = self._writable.bytes - stored + self._stored_before
        # Outdated values lack the recent writes. A device that hangs is offline before the period ends.
        if await self._bricks.measure() or trio.current_time() - self._accounted_at > _PERIOD_S:
            self._stored_before, self._segments_before, self._accounted_at = stored, segments, trio.current_time()
        self._recompute()
        if self._writable.bytes > max(0, expected) and self._is_purging():  # compaction may outlast the trash
            self._trash_seen_at = trio.current_time()
        self._note_trash()
        if not (was_removing or self._state.has_garbage) and self._bricks.in_service.bucket is None:
            self._stable_total = self.used() + self.trash_gain() + self._remaining_bytes

    def fits(self, length: int) -> bool:
        """Return whether `length` bytes of file data fit now."""
        return length <= self.space().available

    def available_to(self, session: SessionId) -> int:
        """Return the free bytes against which a session may buffer writes."""
        return self._bufferable(self._admitted(session))

    def _admitted(self, session: SessionId) -> int:
        """Return the free bytes that have not been granted to other sessions.

        Free space is measured in whole segments, so one more is kept for their grants. Otherwise the next measurement
        could round a grant down to 0.
        """
        available, others = self.space().available, granted_to_others(self._state, session)
        own = min(available - others, grants(self._state).get(session, 0))
        return max(0, own, self._bufferable(available) - others - SEGMENT_BYTES_MAX if others else available)

    def grantable(self, *, measure: bool = True) -> int:
        """Return the free bytes from which grants are made: none if the metadata device is nearly full."""
        space = self.space() if measure else self.cached_space()
        return self._bufferable(space.available) if space.metadata_free >= METADATA_RESERVE_BYTES else 0

    @contextmanager
    def reserve(self, length: int, session: SessionId | None = None) -> Iterator[None]:
        """Reserve space for `length` bytes of file data while they are written. Raises NoSpace.

        A session cannot use the grants of others.
        """
        available = self.space().available if session is None else self._admitted(session)
        if length > available:
            free = "too few inodes" if self._bricks_lack_inodes else shown_bytes(available)
            raise NoSpace(f"{shown_bytes(length)} do not fit: the bricks have {free} free; delete files or add a brick")
        self._segments += length > 0
        self._being_stored += length
        try:
            yield
        except NoSpace:
            self._recompute()  # the bricks that refused are now marked as full
            self.forget()
            raise
        finally:
            self._being_stored -= length
            self._stored += length

    def check_metadata(self) -> None:
        """Raise NoSpace if there is too little metadata space to create anything new."""
        self._measure_metadata(trio.current_time())  # skips the bricks: remote ones would cost RPCs
        free = self._metadata_free
        if free < METADATA_FLOOR_BYTES + _FLUSH_COST * self._pending_bytes() and not self.may_rely_on_peers():
            left = "a few inodes" if self._metadata_lacks_inodes else shown_bytes(free)
            raise NoSpace(
                f"the data directory's device has only {left} left, "
                "which are reserved for deletions; free some "
                "space on it"
            )

    def _recompute(self) -> None:
        """Compute the space that writes can use, at the modes that they will get as the bricks fill.

        It is zero if too few bricks have space for the required redundancy. If no brick is writable for other reasons,
        the volume is not full: the value is kept, and a write fails with the actual brick error.
        """
        spaces, writable = self._bricks.spaces(), self._bricks.writable()
        candidates = [candidate for candidate in writable if candidate.brick in spaces]
        margin, full = self._bricks.margin_due(self._protection), self._bricks.full()
        if self._bricks.in_service.bucket is not None:
            free = BUCKET_CAPACITY - used_bytes(self._state)
            self._writable, self._stable_total = WritableSpace(free, free), 0
        elif full and len(writable) <= margin:
            lacks_inodes = any(spaces[brick].inodes == 0 for brick in full if brick in spaces)
            self._writable = WritableSpace(segments=0) if lacks_inodes else WritableSpace()
        elif candidates:
            wanted = self._bricks.in_service.cap(self._protection)
            self._writable = writable_space(candidates, spaces, wanted, min(margin, len(candidates) - 1))
        self._bricks_lack_inodes = self.lacks_inodes_for(self._writable.bytes // SEGMENT_BYTES_MAX + 1)
