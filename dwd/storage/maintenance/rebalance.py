"""Draining and rebalancing: moving intact shards off draining bricks and off bricks above their share.

The segments of those bricks are read in chunks, each planned against the current usage, so memory does not grow with
the backlog, and a changed admin state or weight takes effect at the next chunk. No progress is persisted, because the
brick index shows what remains to be done.

The healer handles shards on lost or ejected bricks. A brick that returns after the healer's grace period is as empty as
a new one, and triggers a rebalance. Data written while a failure domain was offline is spread too narrowly;
`dwd.storage.maintenance.crowding` finds it.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from math import inf
from types import MappingProxyType
from typing import Final

import attrs
import trio

from dwd.model.buckets import is_bucket
from dwd.model.ids import BrickId
from dwd.model.segment import Segment
from dwd.model.topology import BrickAdminState
from dwd.placement.balance import Move, overfull, plan_balance, plan_drain, plan_spread
from dwd.placement.rendezvous import ShardPlacer
from dwd.placement.usage import BrickUsage, shard_bytes
from dwd.statemachine.cluster.holdings import chunks_of, chunks_on, file_bytes
from dwd.storage.maintenance.bucket_migration import BucketMigrator
from dwd.storage.maintenance.crowding import CrowdedSegments
from dwd.storage.maintenance.healing import GRACE_S
from dwd.storage.maintenance.indexing import count_holdings
from dwd.storage.maintenance.loss_impact import disk_usage
from dwd.storage.maintenance.shard_migration import MigrationOutcome, ShardMigrator
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.diagnosis import candidates
from dwd.storage.segments.rebuilder import Rebuild
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.time_slicing import TimeSlicer
from dwd.system.runtime.waiting import Wakeup

_RETRY_S: Final = 60.0  # retry delay after a brick failed or was full
_PERIOD_S: Final = 600.0
_SPACE_POLL_S: Final = 15.0  # no event announces that a full brick has space again
_IN_FLIGHT_S: Final = 30.0  # time after a brick's return by which all nodes have seen it and committed older writes
_TOLERANCE: Final = 0.01  # of its share, by which a brick may differ before anything moves
_BALANCE_WALKS_MAX: Final = 3  # further scans would gain too little


@attrs.frozen
class RebalanceStatus:
    """Drain and rebalance progress, and totals since startup."""

    draining: Mapping[BrickId, int]  # bytes left on each draining brick
    balance_left: int  # bytes; 0 if as balanced as possible, or no rebalance is running
    bytes_moved: int
    problem: str  # the most recent failure


class Rebalancer:
    """The task that drains, spreads and, on request, rebalances shards, with tasks that watch the bricks."""

    def __init__(
        self,
        metadata: Metadata,
        segments: Segments,
        migration: ShardMigrator,
        crowding: CrowdedSegments,
        *,
        grace_s: float = GRACE_S,
        migrator: BucketMigrator | None = None,
    ) -> None:
        """Initialize the task. `grace_s` must match the healer's grace period."""
        self._metadata = metadata
        self._segments = segments
        self._bricks = segments.brick_set
        self._migration = migration
        self._crowding = crowding
        self._grace_s = grace_s
        self._migrator = migrator
        self._draining: Counter[BrickId] = Counter()
        self._balance_wanted = False
        self._balance_left = 0
        self._moved = 0
        self._failed = False
        self._problem = ""
        self._woken = Wakeup()

    def wake(self) -> None:
        """Start a round now, because an admin state or weight has changed."""
        self._woken.set()

    def balance(self) -> None:
        """Start a rebalance. A running one restarts with the current weights."""
        self._balance_wanted = True
        self.wake()

    def status(self) -> RebalanceStatus:
        """Return the current progress, including that of a migration to or from a bucket."""
        draining, moved, problem = dict(self._draining), self._moved, self._problem
        if (migrator := self._migrator) is not None:
            draining |= {} if migrator.backlog is None else +migrator.backlog.by_brick
            moved, problem = moved + migrator.bytes_moved, migrator.problem or problem
        return RebalanceStatus(MappingProxyType(draining), self._balance_left, moved, problem)

    async def run(self) -> None:
        """Move shards until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._fill_returned)
            nursery.start_soon(run_loop, "rebalance-records", self._follow_records)
            nursery.start_soon(self._follow_writable)
            nursery.start_soon(run_loop, "rebalance-spread", self._follow_crowding)
            await run_loop("rebalance", self._round)

    async def _follow_crowding(self) -> None:
        await self._crowding.grown.wait()
        self.wake()

    async def _round(self) -> None:
        self._woken.clear()
        self._failed = False
        await self.drain()
        if not self._balance_wanted:  # a rebalance starts by spreading anyway
            await self._spread()
        else:
            self._balance_wanted = False
            await self.rebalance()
        await self._woken.wait(_RETRY_S if self._failed else _PERIOD_S)

    async def _fill_returned(self) -> None:
        """Rebalance when a brick is added, or returns after its shards may have been rebuilt elsewhere."""
        known = {number: self._bricks.appearances(number) for number in self._bricks.records()}
        if any(self._bricks.absence(number) >= self._grace_s for number in known):
            self.balance()
        await run_loop("rebalance-returned", partial(self._await_returned, known))

    async def _await_returned(self, known: dict[BrickId, int]) -> None:
        await self._bricks.changed.wait()
        returned = False
        for number in self._bricks.records():
            before, appearances = known.get(number, 0), self._bricks.appearances(number)
            is_back = self._bricks.absence(number) >= self._grace_s
            returned = returned or (before != appearances and (before == 0 or is_back))
            known[number] = appearances
        if returned:
            self.balance()

    async def _follow_records(self) -> None:
        """Watch the brick records for drains and weight changes requested through another node."""
        before = self._bricks.records()
        await self._bricks.changed.wait()
        both = [(before[number], now) for number, now in self._bricks.records().items() if number in before]
        if any(was.weight != now.weight for was, now in both):
            self.balance()
        if any(was.admin_state is not now.admin_state for was, now in both):
            self.wake()

    async def _follow_writable(self) -> None:
        """Start a round whenever a brick becomes writable or has space again, and another one a little later."""
        again = inf

        async def step() -> None:
            nonlocal again
            writable, full = self._writable(), set(self._bricks.full())
            with trio.move_on_at(min(again, trio.current_time() + _SPACE_POLL_S)):
                await self._bricks.changed.wait()
            is_back = bool(self._writable() - writable or full.difference(self._bricks.full()))
            if is_back or trio.current_time() >= again:
                again = trio.current_time() + _IN_FLIGHT_S if is_back else inf
                self.wake()

        await run_loop("rebalance-writable", step)

    def _writable(self) -> set[BrickId]:
        return {candidate.brick for candidate in self._bricks.writable(within_reserve=True)}

    def _leaving(self) -> Collection[BrickId]:
        """Return the draining disks that are readable."""
        online_disks = {number for number in self._segments.bricks if not is_bucket(number)}
        return frozenset(
            n
            for n, r in self._bricks.records().items()
            if r.admin_state is BrickAdminState.DRAINING and n in online_disks
        )

    async def drain(self) -> None:
        """Empty the draining bricks as far as free space elsewhere allows."""
        if not (leaving := self._leaving()) or self._bricks.in_service.bucket is not None:
            self._draining = Counter(dict.fromkeys(leaving, 0))
            return
        holdings = await count_holdings(self._metadata.state)
        self._draining = Counter({brick: file_bytes(holdings.on(brick)) for brick in leaving})

        def plan(chunk: list[Segment]) -> Sequence[Move] | None:
            if self._leaving() != leaving:
                self.wake()
                return None
            return plan_drain(chunk, leaving, candidates(self._bricks, within_reserve=True), len(chunk)).moves

        await self._move(chunks_on(self._metadata.state, leaving), plan)
        for brick in self._draining.keys() - self._leaving():
            del self._draining[brick]

    async def rebalance(self) -> None:
        """Spread the segments that are concentrated in one failure domain, then balance the bricks."""
        await self._spread()
        for _ in range(_BALANCE_WALKS_MAX):
            if not await self._balance_once() or self._balance_wanted:
                break
        self._balance_left = 0

    async def _spread(self) -> None:
        placer, state, leaving = (
            ShardPlacer(self._bricks.writable(within_reserve=True)),
            self._metadata.state,
            self._leaving(),
        )
        if placer.domains in {1, placer.bricks}:
            return  # nothing could move
        await self._crowding.update(await count_holdings(state))

        def plan(chunk: list[Segment]) -> Sequence[Move] | None:
            is_overtaken = self._leaving() != leaving
            return None if is_overtaken else plan_spread(chunk, candidates(self._bricks, within_reserve=True))

        runs = self._crowding.by_run.items()
        await self._move((chunk for run, found in runs for chunk in chunks_of(state, run, found.crowded)), plan)

    async def _balance_once(self) -> int:
        """Walk once through the segments of the bricks above their share, and return the bytes moved."""
        counted, leaving = disk_usage(await count_holdings(self._metadata.state)), self._leaving()
        held, before = Counter(counted.by_brick), self._moved  # as it will be once the planned moves are done

        def plan(chunk: list[Segment]) -> Sequence[Move] | None:
            if self._leaving() != leaving:  # a drain goes first
                self.balance()
            usage, targets = BrickUsage(held, counted.of_one), candidates(self._bricks, within_reserve=False)
            if self._balance_wanted or not overfull(usage, targets, _TOLERANCE / 2):
                return None
            planned = plan_balance(chunk, usage, targets, len(chunk))
            self._balance_left = planned.least
            for move in planned.moves:
                for _, source, target in move.shards:
                    held[source] -= shard_bytes(move.segment)
                    held[target] += shard_bytes(move.segment)
            return planned.moves

        sources = overfull(counted, candidates(self._bricks, within_reserve=False), _TOLERANCE)
        await self._move(chunks_on(self._metadata.state, sources), plan)
        return self._moved - before

    async def _move(
        self, chunks: Iterator[list[Segment]], plan: Callable[[list[Segment]], Sequence[Move] | None]
    ) -> None:
        """Perform the moves for each chunk, until `plan` returns None or a bucket takes all data."""
        slicer = TimeSlicer()
        async with self._migration.pipeline() as pipeline:
            for chunk in chunks:
                if self._bricks.in_service.bucket is not None or (moves := plan(chunk)) is None:
                    return
                await slicer.pause()
                for move in moves:
                    rebuild = Rebuild(move.segment, {index: target for index, _, target in move.shards})
                    await pipeline.submit(rebuild, partial(self._note_outcome, move))
                slicer = TimeSlicer() if moves else slicer  # or it would be charged for the work of the pipeline

    def _note_outcome(self, move: Move, outcome: MigrationOutcome) -> None:
        if outcome is True:
            self._moved += move.bytes
            for source in self._draining.keys() & {source for _, source, _ in move.shards}:
                self._draining[source] = max(0, self._draining[source] - shard_bytes(move.segment))
        else:
            self._failed = True
            self._problem = self._problem if outcome is False else str(outcome)
