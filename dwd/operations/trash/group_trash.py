"""One group's part of the trash: access to its rows, and the leader's task that purges them."""

import heapq
import logging
import math
from collections.abc import Iterator, Sequence
from itertools import islice, takewhile
from typing import Final

import attrs
import trio

from dwd.model.errors import DwError
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.operations.trash.reclaimable import TrashCounter
from dwd.operations.trash.removals import with_purged
from dwd.statemachine.namespace.trash import first_keys
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.commands import PurgeTrash
from dwd.storage.files.space import SpaceTracker
from dwd.storage.maintenance.compaction import run_time_sliced
from dwd.storage.maintenance.gc import GarbageCollector
from dwd.storage.maintenance.guarded_clock import GuardedClock
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_periodic
from dwd.system.runtime.time_slicing import TimeSlicer
from dwd.wire import health
from dwd.wire.admin.trash import GroupTrashReport, GroupTrashRequest, PurgedRemovals
from dwd.wire.health import Symptom

PAGE_ROWS: Final = 1024
_BATCH: Final = 128  # rows purged by one command
_POLL_S: Final = 1.0
_EXPIRY_S: Final = 5.0  # between searches for expired rows
_ROW_BYTES: Final = 512  # about what the metadata of a file takes
_COLLECTION_S: Final = 1.25  # longer than a round of the garbage collector
_COLLECTIONS_MAX: Final = 6
_WARNING_S: Final = 3600.0
_DOCUMENT: Final = "group"

log = logging.getLogger("dwd.maintenance")


@attrs.define(eq=False)
class GroupTrash:
    """The trash of the group that this process serves."""

    _metadata: Metadata
    _space: SpaceTracker
    _garbage: GarbageCollector
    _clock: GuardedClock
    _expiry_due: float = attrs.field(default=-math.inf, init=False)
    _purged_early_at: float = attrs.field(default=-math.inf, init=False)

    async def handle(self, request: GroupTrashRequest) -> GroupTrashReport:
        """Perform a request. Raises Unreachable, Overloaded."""
        state = self._metadata.state
        await self._metadata.refresh()
        if request.purge or request.hide:
            await self._purge(request.purge, request.hide)
            await self._metadata.barrier()
        start, end = keys.table(b"0")
        rows = tuple(state.store.range(max(start, request.start), end, PAGE_ROWS)) if request.start else ()
        names, purged = await self._names(request.directories), self._purged.get(_DOCUMENT) or PurgedRemovals()
        return GroupTrashReport(period_s=state.trash_period_s, rows=rows, names=names, purged=purged)

    @property
    def _purged(self) -> Documents[PurgedRemovals]:
        return Documents(self._metadata, "purged removals", PurgedRemovals, 1)

    async def _names(self, numbers: Sequence[int]) -> dict[int, tuple[int, bytes]]:
        state, slicer, names = self._metadata.state, TimeSlicer(), dict[int, tuple[int, bytes]]()
        children: dict[int, set[int]] = {}
        for inode in filter(None, (state.find_inode(InodeNumber(number)) for number in numbers)):
            if inode.links and (state.partitions.is_root or inode.parent != ROOT):
                children.setdefault(inode.parent, set()).add(inode.number)
        for parent, sought in children.items():
            start, end = keys.rows_of(b"D", parent)
            while sought and (page := list(state.store.range(start, end, PAGE_ROWS))):
                for key, raw in page:
                    if (number := records.ENTRY.decode(raw).number) in sought:
                        names[number] = parent, keys.entry_name(key)
                        sought.remove(number)
                start = page[-1][0] + b"\0"
                await slicer.pause()
        return names

    async def _purge(self, purged: Sequence[bytes], hidden: Sequence[bytes] = ()) -> None:
        for first in range(0, max(len(purged), len(hidden)), _BATCH):
            command = PurgeTrash(tuple(purged[first : first + _BATCH]), tuple(hidden[first : first + _BATCH]))
            remaining = 1
            while remaining:
                began = trio.current_time()
                remaining = (await self._metadata.perform(command)).value
                await self._metadata.catch_up()
                await trio.sleep(trio.current_time() - began)  # half of the time is left to applications

    async def run(self) -> None:
        """Purge what has expired, and the oldest of the rest while space is short. Runs on the leader."""
        await run_periodic("trash-purge", _POLL_S, self._round, retry_on=DwError)

    async def _round(self) -> None:
        if trio.current_time() >= self._expiry_due:
            # Rows are ordered by date, which a wrong clock has separated from their age.
            for after in (0, *self._clock.timeline().after_jumps()):
                while any(map(self._has_expired, self._oldest(after, 1))):
                    await self._purge_oldest(list(takewhile(self._has_expired, self._oldest(after))))
            self._expiry_due = trio.current_time() + _EXPIRY_S
        if self._metadata.state.trash_usage.inodes:
            if not self._space.has_ample_space:
                await self._space.measure()
            if self._space.shortfall():
                await self._free_space()

    def _has_expired(self, row: tuple[bytes, bytes]) -> bool:
        return self._clock.has_elapsed(records.REMOVAL.decode(row[1]).time, keys.removal_expiry(row[0]))

    async def _purge_oldest(self, rows: list[tuple[bytes, bytes]]) -> None:
        """Purge rows that nobody asked to delete, after recording that, so that a restore reports the gap."""
        lost, now = [records.REMOVAL.decode(raw) for _, raw in rows], self._metadata.state.logged
        await self._purged.update(_DOCUMENT, lambda known: with_purged(known or PurgedRemovals(), lost, now))
        await self._purge([key for key, _ in rows])

    def _oldest(self, after: int = 0, count: int = _BATCH) -> list[tuple[bytes, bytes]]:
        """Return the rows that expire first, but not before `after`."""
        state = self._metadata.state

        def rows_from(key: bytes, limit: int) -> Iterator[tuple[bytes, bytes]]:
            partition = InodeNumber(keys.number_of(key))
            start = keys.removal(partition, after, InodeNumber(0), 0)
            return state.store.range(start, keys.rows_of(b"0", partition)[1], limit)

        firsts = (key for first in first_keys(state) for key, _ in rows_from(first, 1))
        parts = (rows_from(key, count) for key in heapq.nsmallest(count, firsts, key=keys.removal_expiry))
        return list(islice(heapq.merge(*parts, key=lambda row: keys.removal_expiry(row[0])), count))

    async def _free_space(self) -> None:
        await self._space.measure()
        wanted, count = self._space.shortfall(), 0
        while wanted > 0 and (rows := self._oldest()):
            batch, counter = [], TrashCounter(self._metadata.state, self._space.overhead)
            for key, raw in rows:
                if wanted > 0:
                    batch.append((key, raw))
                    wanted -= await self._gain(counter, key, records.REMOVAL.decode(raw).number)
            await self._purge_oldest(batch)
            count += len(batch)
        if count:
            self._purged_early_at = trio.current_time()
            log.warning("free space is low: purged %d entries from the trash before their expiry", count)
            await self._wait_for_collection()

    async def _gain(self, counter: TrashCounter, key: bytes, number: InodeNumber) -> int:
        """Return the free space that purging a row gives. The recorded count may not have been corrected yet."""
        orphan = self._metadata.state.find_orphan(number)
        if orphan is None or orphan.expires != keys.removal_expiry(key):  # a name or a later row keeps the file
            return _ROW_BYTES
        freed = await run_time_sliced(counter.counting(number))
        by_inodes = int(freed.segments * SEGMENT_BYTES_MAX) if self._space.cached_space().bricks_lack_inodes else 0
        return _ROW_BYTES + max(freed.bytes - freed.saved, by_inodes)

    async def _wait_for_collection(self) -> None:
        """Wait while the freed space is returning, so that the next round does not purge more than is needed."""
        state = self._metadata.state
        for _ in range(_COLLECTIONS_MAX):
            removed = self._garbage.segments_removed
            await trio.sleep(_COLLECTION_S)
            is_compacting = state.space_hints.partly_dead and self._garbage.wants_compaction()
            if not is_compacting and (self._garbage.segments_removed == removed or not state.has_garbage):
                return

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a warning for an hour after files were purged early, unless the trash is off."""
        if trio.current_time() - self._purged_early_at < _WARNING_S and self._metadata.state.trash_period_s:
            yield Symptom(health.TRASH_PURGED_EARLY, "trash", "removed files were purged early because space was short")
