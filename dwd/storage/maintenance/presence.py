"""The search for shards that are missing from online bricks, which fills the repair queue (ADR 83).

A *comparison* lists a brick and finds every missing shard. A small volume gets one whenever a brick appears, and
periodically, because files can vanish while the superblock stays valid. A large volume gets a *sample* instead: the
brick's first and latest shards, which an emptied disk or an older copy lacks, and a few others. Only a brick that fails
it is compared, beside the repairs that are already known. A listing has the shards of all groups, so a small group
beside large ones takes samples too.
"""

import math
from collections.abc import Callable, Collection, Iterator
from contextlib import aclosing
from itertools import islice
from typing import Final

import trio

from dwd.model.bitmaps import RUN_IDS, ids_in, locate
from dwd.model.buckets import BUCKET_LISTING_S, is_bucket
from dwd.model.errors import BrickFault
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.ports import Brick
from dwd.statemachine.cluster.holdings import (
    Holdings,
    find_segments,
    is_hidden,
    is_indexed,
    last_bitmap,
    runs_on,
    stored_bitmaps,
)
from dwd.statemachine.schema.brick_index import SetName
from dwd.statemachine.schema.repair_commands import ShardQueue
from dwd.statemachine.schema.shard_queue_rows import QueueRow
from dwd.storage.bricks.inventory import shards_on
from dwd.storage.maintenance.indexing import is_being_indexed, is_small
from dwd.storage.maintenance.shard_queues import ShardFile, StoredQueue
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.concurrency import for_each
from dwd.system.runtime.time_slicing import TimeSlicer
from dwd.system.runtime.waiting import Wakeup

_PERIOD_S: Final = 540.0
_RETRY_S: Final = 10.0
_CONCURRENCY: Final = 8  # bricks; a comparison has a brick's bitmaps in memory
_SAMPLED_RUNS: Final = 4  # besides the first and the latest; each sample continues where the last one ended
_FOREIGN_MAX: Final = 8192  # with more shards of other groups on a brick, the volume is large
_NO_INDEX: Final = ShardIndex(0)  # the queues of this module are by brick alone


class PresenceCheck:
    """The leader's knowledge of which shards are missing."""

    def __init__(self, metadata: Metadata, segments: Segments, on_compared: Callable[[], None]) -> None:
        self._state = metadata.state
        self._segments = segments
        self._bricks = segments.brick_set
        self._on_compared = on_compared
        self.missing: Final = StoredQueue(metadata, ShardQueue.MISSING)
        self._uncompared = StoredQueue(metadata, ShardQueue.UNCOMPARED)
        self._suspected: set[BrickId] = set()  # to be compared, whatever a sample shows
        self._routine: set[BrickId] = set()  # to be compared, although nothing suggests that they lack shards
        self._comparing: set[BrickId] = set()  # those for which no further cause has arisen since they were listed
        self._checked: dict[BrickId, tuple[int, float]] = {}  # the appearance count and the time
        self._sampled_to: dict[SetName, int] = {}
        self._failures: dict[BrickId, str] = {}
        self._awaits_index = False
        self._has_large_neighbors = False
        self._wakeup = Wakeup()
        self.resynced = 0  # shards on the bricks that have returned

    def expire(self) -> None:
        """Check all bricks again."""
        self._checked = {brick: (appearances, -math.inf) for brick, (appearances, _) in self._checked.items()}

    def suspect(self, bricks: Collection[BrickId]) -> None:
        """Have the next check compare these bricks."""
        self._suspected.update(bricks)

    @property
    def failure(self) -> str:
        """Why an online disk could not be checked, or ""."""
        return next((text for brick, text in self._failures.items() if brick in self._segments.bricks), "")

    def unfinished(self) -> str:
        """Return the work that may yet find missing shards, or ""."""
        if self._awaits_index:
            return "the index from bricks to segments is being built"
        bricks = [brick for brick in self._uncompared.bricks() if brick in self._segments.bricks]
        return f"brick {bricks[0]} may lack shards, and is being compared with the metadata" if bricks else ""

    async def check(self, holdings: Holdings) -> None:
        """Check the bricks that are due, with work that does not grow with the volume."""
        self._awaits_index = not is_small(holdings) and is_being_indexed(self._state)
        due = [] if self._awaits_index else list(filter(self._is_due, self._segments.bricks))
        suspected, appeared = self._suspected.intersection(due), self._note_checked(due, holdings)
        self._suspected -= suspected
        if is_small(holdings) and not self._has_large_neighbors:
            await self._compare(due, only_if_small=True)
            if not self._has_large_neighbors:
                return

        async def sample(brick: BrickId) -> None:
            if is_bucket(brick) or not is_indexed(self._state):
                (suspected if brick in appeared and not is_bucket(brick) else self._routine).add(brick)
            elif brick not in suspected and await self._fails_sample(brick, holdings):
                suspected.add(brick)

        await for_each(due, _CONCURRENCY, sample)
        self._comparing -= suspected
        await self._uncompared.add(map(_flag, sorted(suspected)))
        self._wakeup.set()

    def _is_due(self, brick: BrickId) -> bool:
        appearances, checked_at = self._checked.get(brick, (None, 0.0))
        is_old = trio.current_time() - checked_at >= (BUCKET_LISTING_S if is_bucket(brick) else _PERIOD_S)
        return is_old or brick in self._suspected or appearances != self._bricks.appearances(brick)

    def _note_checked(self, due: list[BrickId], holdings: Holdings) -> set[BrickId]:
        """Record the checks that begin. Return the bricks of which nothing current is known."""
        appeared = set()
        for brick in due:
            (known, checked_at), appearances = self._checked.get(brick, (None, 0.0)), self._bricks.appearances(brick)
            if known != appearances or checked_at == -math.inf:
                appeared.add(brick)
            self.resynced += 0 if known in {None, appearances} else holdings.on(brick).segments
            self._checked[brick] = appearances, trio.current_time()
        return appeared

    def _note_failure(self, brick: BrickId, fault: BrickFault) -> None:
        self._checked.pop(brick, None)
        if not is_bucket(brick):  # whose outage has its own finding
            self._failures[brick] = str(fault)

    async def _fails_sample(self, brick: BrickId, holdings: Holdings) -> bool:
        """Return whether a brick lacks a sampled shard that is not queued."""
        names = [(layout, brick) for layout in holdings.by_layout if (layout, brick) in holdings.by_set]
        sampled = {number for name in names for number in self._sample(name, holdings.by_set[name].latest)}
        for name in names:
            sampled.update(await self._first_unqueued(name))
        self._failures.pop(brick, None)
        try:
            for segment in find_segments(self._state, sorted(sampled)):
                is_expected = brick in segment.bricks and ShardFile(brick, segment.id, _NO_INDEX) not in self.missing
                if is_expected and await self._segments.lacks(
                    brick, segment.id, ShardIndex(segment.bricks.index(brick))
                ):
                    current = self._state.find_segment(segment.id)
                    if current is not None and brick in current.bricks:
                        return True
        except BrickFault as fault:
            self._note_failure(brick, fault)
        return False

    def _sample(self, name: SetName, latest: SegmentId) -> Iterator[SegmentId]:
        onward = list(stored_bitmaps(self._state, name, self._sampled_to.get(name, 0), limit=_SAMPLED_RUNS))
        self._sampled_to[name] = onward[-1][0] + 1 if onward else 0
        yield latest
        for run, bitmap in (*((row[0], row[2]) for row in onward), *last_bitmap(self._state, name, latest // RUN_IDS)):
            yield SegmentId(run * RUN_IDS + bitmap.bit_length() - 1)

    async def _first_unqueued(self, name: SetName) -> list[SegmentId]:
        """Return the first segment of a set that the brick should have now. It may have been partly rebuilt."""
        slicer = TimeSlicer()
        for run, _, bitmap, _ in stored_bitmaps(self._state, name, 0):
            if not is_hidden(self._state, run) and (left := bitmap & ~self.missing.bitmap(name[1], _NO_INDEX, run)):
                return [next(ids_in(run, left))]
            await slicer.pause_if_due()
        return []

    async def run(self) -> None:
        """Make the comparisons of a large volume, until cancelled."""
        await run_loop("brick-comparison", self._compare_or_wait)

    async def _compare_or_wait(self) -> None:
        waiting = dict.fromkeys([*self._uncompared.bricks(), *sorted(self._routine)])
        bricks = [brick for brick in waiting if brick in self._segments.bricks][:_CONCURRENCY]
        if not bricks:
            await self._wakeup.wait(_RETRY_S if waiting else math.inf)
            return
        self._routine.difference_update(bricks)
        self._comparing = set(bricks)
        compared = await self._compare(bricks)
        await self._uncompared.remove(map(_flag, sorted(compared & self._comparing & set(self._uncompared.bricks()))))
        self._on_compared()
        await trio.sleep(_RETRY_S if len(compared) < len(bricks) else 0.0)

    async def _compare(self, bricks: Collection[BrickId], *, only_if_small: bool = False) -> set[BrickId]:
        """Queue the missing shards of these bricks, and return the bricks that could be listed."""
        expected: dict[BrickId, dict[int, int]] = {brick: {} for brick in bricks}  # before the listing: all are written
        compared, slicer = set[BrickId](), TimeSlicer()
        for run in runs_on(self._state, expected):
            for (_, brick), bitmap in run.bitmaps.items():
                expected[brick][run.number] = expected[brick].get(run.number, 0) | bitmap
            await slicer.pause_if_due()

        async def compare(brick: BrickId) -> None:
            if (online := self._bricks.find(brick)) is None:
                return
            try:
                if expected[brick] and not await self._list(online, expected[brick], only_if_small=only_if_small):
                    return
            except BrickFault as fault:
                self._note_failure(brick, fault)
                return
            await self.missing.add(QueueRow(brick, _NO_INDEX, *row) for row in expected[brick].items() if row[1])
            self._failures.pop(brick, None)
            compared.add(brick)

        await for_each(bricks, _CONCURRENCY, compare)
        return compared

    async def _list(self, brick: Brick, left: dict[int, int], *, only_if_small: bool) -> bool:
        """Remove the shards that a brick has from `left`, and return whether the listing is complete."""
        foreign = 0
        async with aclosing(shards_on(brick)) as batches:
            async for batch in batches:
                foreign += sum(not self._segments.owns(number) for number, _ in batch)
                self._has_large_neighbors |= foreign > _FOREIGN_MAX
                if only_if_small and self._has_large_neighbors:
                    return False
                await self._cross_off(brick.id, batch, left)
        return True

    async def _cross_off(self, brick: BrickId, batch: list[tuple[SegmentId, ShardIndex]], left: dict[int, int]) -> None:
        slicer, listed = TimeSlicer(), set(batch)
        for segment in find_segments(self._state, (number for number, _ in batch)):
            run, bit = locate(segment.id)
            if run in left and brick in segment.bricks and (segment.id, segment.bricks.index(brick)) in listed:
                left[run] &= ~bit
        await slicer.pause()

    async def load(self) -> dict[int, dict[BrickId, int]]:
        """Return the queue's bitmaps by run and brick."""
        missing: dict[int, dict[BrickId, int]] = {}
        rows, slicer = (row for brick in self.missing.bricks() for row in self.missing.rows(brick)), TimeSlicer()
        while page := list(islice(rows, RUN_IDS)):
            for row in page:
                bitmaps = missing.setdefault(row.run, {})
                bitmaps[row.brick] = bitmaps.get(row.brick, 0) | row.bitmap
            await slicer.pause()
        return missing


def _flag(brick: BrickId) -> QueueRow:
    return QueueRow(brick, _NO_INDEX, 0, 1)
