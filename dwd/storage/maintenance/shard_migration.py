"""Shard migration: shards are copied or reconstructed onto new bricks, then committed in batches.

The record points to a new brick only after the shard is durable there, and the old file is removed only after that
command is durable. A segment that changed concurrently is skipped, and the shards written for it are removed.

A crash leaves at most unreferenced shards, which the sweep removes (see `dwd.storage.maintenance.sweep`). The same
applies when leadership ends: nothing more is removed here, because the next leader may have recorded an identical
shard.
"""

from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import islice
from typing import Final, TypeAlias

import attrs
import trio

from dwd.model.cluster_version import BRICK_INDEX
from dwd.model.errors import BrickFault, NamespaceRefusal, NoSpace, SegmentLost
from dwd.model.ids import BrickId, SegmentId
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.commands import MigrateShards
from dwd.statemachine.schema.repair_commands import BATCH_MAX, MigrateSegments
from dwd.storage.consensus.leader_term import still_holds
from dwd.storage.maintenance.brick_throttle import BrickThrottle
from dwd.storage.maintenance.segment_locks import SegmentLocks
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.rebuilder import Rebuild
from dwd.storage.segments.segments import Segments

_PER_BRICK: Final = 1.5  # segments in transfer, for each online brick
_TRANSFERS_MIN: Final = 4
_TRANSFERS_MAX: Final = 256  # each has a thread on the leader
_PER_TARGET: Final = 4
_COMMITTING_MAX: Final = 2 * BATCH_MAX  # segments between their transfer and their end; then transfers wait
_GATHER_S: Final = 0.05  # how long a commit waits for the transfers that are running

MigrationOutcome: TypeAlias = bool | SegmentLost | NoSpace | BrickFault  # True if done, False if skipped, or the error


@attrs.define
class ShardMigrationStatus:
    """Shard migration totals since startup."""

    segments: int = 0
    shards: int = 0
    bytes: int = 0  # written
    passed_over: int = 0  # segments skipped because they changed concurrently


class ShardMigrator:
    """The shard migration service shared by healing and rebalancing."""

    def __init__(self, metadata: Metadata, segments: Segments, claims: SegmentLocks, throttle: BrickThrottle) -> None:
        self._metadata = metadata
        self._segments = segments
        self._claims = claims
        self.throttle: Final = throttle
        self._done = ShardMigrationStatus()
        self._targets = defaultdict[BrickId, trio.Semaphore](lambda: trio.Semaphore(_PER_TARGET))
        self._transfers = 0
        self._busy = Counter[BrickId]()  # the transfers that use each brick
        self._uncommitted: dict[SegmentId, Rebuild] = {}
        self._committing = trio.Lock()

    @asynccontextmanager
    async def pipeline(self) -> AsyncIterator["MigrationPipeline"]:
        """Yield a pipeline whose depth suits the number of bricks, and wait for its migrations at the end."""
        depth = min(_TRANSFERS_MAX, max(_TRANSFERS_MIN, round(_PER_BRICK * len(self._segments.bricks))))
        async with trio.open_nursery() as nursery:
            yield MigrationPipeline(self, nursery, trio.Semaphore(depth), trio.Semaphore(depth + _COMMITTING_MAX))

    async def perform(self, rebuild: Rebuild) -> bool:
        """Migrate a segment's shards within the budget; return False if the segment is locked or has changed.

        Raises:
            SegmentLost: too few of its shards are readable.
            NoSpace, BrickFault: a target brick did not accept its shard.
        """
        outcome = await self.perform_admitted(await self.admit(rebuild), lambda: None)
        if isinstance(outcome, bool):
            return outcome
        raise outcome

    async def admit(self, rebuild: Rebuild) -> Rebuild:
        """Choose the least busy sources for a migration, and wait until the budgets of all its bricks allow it."""
        preferred = sorted(rebuild.segment.bricks, key=lambda brick: (self.throttle.wait_s(brick), self._busy[brick]))
        rebuild = attrs.evolve(rebuild, preferred=tuple(preferred))
        await self.throttle.spend(self._segments.bricks_used(rebuild), rebuild.shard_length, margin=rebuild.margin)
        return rebuild

    async def perform_admitted(self, rebuild: Rebuild, on_transferred: Callable[[], None]) -> MigrationOutcome:
        """Migrate a segment's shards. `on_transferred` is called once the disks have done their part."""
        with self._claims.claim(rebuild.id) as is_claimed:
            try:
                written = await self._transfer(rebuild) if is_claimed and self._is_current(rebuild) else None
            except (SegmentLost, NoSpace, BrickFault) as failure:
                return failure
            finally:
                on_transferred()
            if written is None or not await self._finish(rebuild):
                self._done.passed_over += 1
                return False
        self._done.segments += written > 0
        self._done.shards += written
        self._done.bytes += written * rebuild.shard_length
        return True

    def _is_current(self, planned: Rebuild) -> bool:
        segment = self._metadata.state.find_segment(planned.id)
        return segment is not None and segment.bricks == planned.segment.bricks

    async def _transfer(self, rebuild: Rebuild) -> int:
        used = Counter(self._segments.bricks_used(rebuild))
        self._transfers += 1
        self._busy += used
        try:
            async with AsyncExitStack() as slots:
                for target in sorted(rebuild.targets.values()):
                    await slots.enter_async_context(self._targets[target])
                written = await self._segments.rebuild(rebuild)
        finally:
            self._transfers -= 1
            self._busy -= used
        self.throttle.note_transferred(list(used.elements()), rebuild.shard_length)
        return written

    async def _finish(self, rebuild: Rebuild) -> bool:
        """Commit the new bricks, remove the shards that the record then lacks, and return whether it has them."""
        if rebuild.bricks != rebuild.segment.bricks:
            await self._commit(rebuild)
        get = self._metadata.state.all_rows.get  # a segment that has died since may be retained for a backup
        raw = get(keys.segment(rebuild.id)) or get(keys.garbage(rebuild.id))
        recorded = () if raw is None else records.SEGMENT.decode(raw).bricks
        is_done = recorded == rebuild.bricks
        for index, target in rebuild.targets.items():
            brick = rebuild.segment.bricks[index] if is_done else target
            if recorded[index : index + 1] != (brick,) and brick in self._segments.bricks:
                await self._metadata.barrier()
                if still_holds():
                    with suppress(BrickFault):  # the sweep removes it later
                        await self._segments.remove_shard(rebuild.id, index, brick)
        return is_done

    async def _commit(self, rebuild: Rebuild) -> None:
        """Return once a command with this move has been applied. The first task to wait logs the moves of all."""
        if self._metadata.state.version < BRICK_INDEX:
            with suppress(NamespaceRefusal):  # the caller reads the result from the record
                await self._metadata.perform(MigrateShards(rebuild.id, rebuild.segment.bricks, rebuild.bricks))
            return
        self._uncommitted[rebuild.id] = rebuild
        try:
            async with self._committing:
                while rebuild.id in self._uncommitted:
                    await trio.sleep(_GATHER_S if self._transfers else 0.0)
                    batch = list(islice(self._uncommitted.values(), BATCH_MAX))
                    await self._metadata.perform(
                        MigrateSegments(tuple((r.id, r.segment.bricks, r.bricks) for r in batch))
                    )
                    for logged in batch:
                        if self._uncommitted.get(logged.id) is logged:
                            del self._uncommitted[logged.id]
        finally:
            self._uncommitted.pop(rebuild.id, None)

    def status(self) -> ShardMigrationStatus:
        """Return the current totals."""
        return attrs.evolve(self._done)


@attrs.frozen
class MigrationPipeline:
    """Migrations that run concurrently while one task plans the next ones."""

    _migrator: ShardMigrator
    _nursery: trio.Nursery
    _transfers: trio.Semaphore
    _unfinished: trio.Semaphore

    async def submit(self, rebuild: Rebuild, on_done: Callable[[MigrationOutcome], None]) -> None:
        """Start a migration as soon as there is room and budget for it."""
        await self._unfinished.acquire()
        await self._transfers.acquire()
        self._nursery.start_soon(self._perform, await self._migrator.admit(rebuild), on_done)

    async def _perform(self, rebuild: Rebuild, on_done: Callable[[MigrationOutcome], None]) -> None:
        on_done(await self._migrator.perform_admitted(rebuild, self._transfers.release))
        self._unfinished.release()
