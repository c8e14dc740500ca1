"""Shard migration: shards are copied or reconstructed onto new bricks, then committed by a command.

The record points to a new brick only after the shard is durable there, and the old file is removed only after that
command is durable. A segment that changed concurrently is skipped, and the shards written for it are removed.

A crash leaves at most unreferenced shards, which the sweep removes (see `dwd.maintenance.gc`). The same
applies when leadership ends: nothing more is removed here, because the next leader may have recorded an identical
shard.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from itertools import islice
from typing import Final, TypeAlias, TypeVar

import attrs

from dwd.consensus.leader_term import still_holds
from dwd.maintenance.segment_locks import SegmentLocks
from dwd.maintenance.throttle import BackgroundThrottle
from dwd.metadata.metadata import Metadata
from dwd.model.errors import BrickFault, NamespaceRefusal, NoSpace, SegmentLost
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.segment import Segment
from dwd.segments.rebuild_batch import Rebuild
from dwd.segments.segments import Segments
from dwd.statemachine.schema.commands import MigrateShards

_T = TypeVar("_T")

_BATCH: Final = 4  # segments per sequential batch; a new foreground stream shares the disks with running batches

MigrationOutcome: TypeAlias = bool | SegmentLost | NoSpace | BrickFault  # True if done, False if skipped, or the error


@attrs.frozen
class ShardMigrationStatus:
    """Shard migration totals since startup."""

    segments: int
    shards: int
    bytes: int  # written
    passed_over: int  # segments skipped because they changed concurrently


class ShardMigrator:
    """The shard migration service shared by healing and rebalancing."""

    def __init__(self, metadata: Metadata, segments: Segments, claims: SegmentLocks, pacer: BackgroundThrottle) -> None:
        self._metadata = metadata
        self._segments = segments
        self._claims = claims
        self.pacer = pacer
        self._done = ShardMigrationStatus(0, 0, 0, 0)

    def batches(self, planned: Iterable[_T]) -> Iterator[list[_T]]:
        """Group planned work into batches: several segments while unthrottled, otherwise one at a time."""
        left = iter(planned)
        while batch := list(islice(left, _BATCH if self.pacer.is_unbounded else 1)):
            yield batch

    async def perform(self, planned: Rebuild) -> bool:
        """Migrate a segment's shards within the budget; return False if the segment is locked or has changed.

        Raises:
            SegmentLost: too few of its shards are readable.
            NoSpace, BrickFault: a target brick did not accept its shard.
        """
        (outcome,) = await self.perform_all([planned])
        if isinstance(outcome, bool):
            return outcome
        raise outcome

    async def perform_all(self, planned: Sequence[Rebuild]) -> list[MigrationOutcome]:
        """Migrate the shards of several segments and return the outcome for each."""
        for one in planned:
            await self.pacer.spend(*_cost(one))
        outcomes: dict[SegmentId, MigrationOutcome] = {one.id: False for one in planned}
        with ExitStack() as claims:
            ours = [
                one for one in planned if claims.enter_context(self._claims.claim(one.id)) and self._is_current(one)
            ]
            quick = await self._segments.rebuild_quickly(ours)
            for one, made in zip(ours, quick, strict=True):
                outcomes[one.id] = await self._finish(one, made)
            await self._remove_old([one for one in ours if outcomes[one.id] is True])
        self._done = attrs.evolve(
            self._done, passed_over=self._done.passed_over + sum(o is False for o in outcomes.values())
        )
        return [outcomes[one.id] for one in planned]

    def _is_current(self, planned: Rebuild) -> bool:
        segment = self._metadata.state.find_segment(planned.id)
        return segment is not None and segment.bricks == planned.segment.bricks

    async def _finish(self, rebuild: Rebuild, made: int | None) -> MigrationOutcome:
        try:
            if made is None:
                made = await self._segments.rebuild(rebuild)
        except (SegmentLost, NoSpace, BrickFault) as failure:
            return failure
        if not await self._name(rebuild.segment, rebuild.bricks):
            now = self._metadata.state.find_segment(rebuild.id)
            unnamed = [(i, brick) for i, brick in rebuild.targets.items() if now is None or now.bricks[i] != brick]
            await self._remove(rebuild.segment, unnamed)
            return False
        was = self._done
        self._done = ShardMigrationStatus(
            was.segments + (made > 0),
            was.shards + made,
            was.bytes + made * rebuild.segment.protection.shard_length(rebuild.segment.stored_length),
            was.passed_over,
        )
        return True

    async def _name(self, segment: Segment, bricks: tuple[BrickId, ...]) -> bool:
        """Commit the new brick list, and return whether the record now has it."""
        if bricks == segment.bricks:  # repaired in place
            now = self._metadata.state.find_segment(segment.id)
            return now is not None and now.bricks == bricks
        try:
            await self._metadata.perform(MigrateShards(segment.id, segment.bricks, bricks))
        except NamespaceRefusal:
            return False
        return True

    async def _remove_old(self, rebuilds: Iterable[Rebuild]) -> None:
        here = self._segments.bricks
        moved = [
            (one.segment, [(index, one.segment.bricks[index])])
            for one in rebuilds
            for index, target in one.targets.items()
            if one.segment.bricks[index] != target and one.segment.bricks[index] in here
        ]
        if moved:
            await self._metadata.barrier()
        for segment, shards in moved:
            await self._remove(segment, shards)

    async def _remove(self, segment: Segment, shards: Iterable[tuple[ShardIndex, BrickId]]) -> None:
        for index, brick in shards:
            if still_holds():
                with suppress(BrickFault):  # the sweep removes it later
                    await self._segments.remove_shard(segment.id, index, brick)

    def status(self) -> ShardMigrationStatus:
        """Return the current totals."""
        return self._done


def _cost(rebuild: Rebuild) -> tuple[int, int]:
    """Return the bytes and operations needed to reconstruct and write a segment's shards."""
    segment = rebuild.segment
    touched = segment.protection.k + len(rebuild.targets)
    return touched * segment.protection.shard_length(segment.stored_length), touched
