"""Healing: restoring every segment to its intended protection, least redundant first.

Damage found by a read or the scrub is repaired immediately (see `dwd.storage.maintenance.read_repair`). Everything else
is found through the brick index (`dwd.storage.maintenance.repair_backlog`). A round counts the problems, and then works
through each urgency level. It ends early when priorities may have changed, and the next round continues from there.

A shard without a target brick waits for one, unless a narrower mode helps (see `dwd.storage.maintenance.restripe`). An
unreadable segment blocks nothing and is retried at long intervals.
"""

from collections.abc import Callable
from functools import partial
from itertools import islice
from time import thread_time
from types import MappingProxyType
from typing import Final, Literal, NamedTuple

import attrs
import trio
from msgspec.structs import replace

from dwd.model.display import shown_bytes
from dwd.model.errors import BrickFault, NoSpace, SegmentLost
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.placement.balance import plan_drain
from dwd.placement.repair import DamagedSegment, Repair, plan_repairs
from dwd.statemachine.cluster.holdings import find_segments
from dwd.statemachine.schema.shard_queue_rows import QueueRow
from dwd.storage.maintenance.compaction import Compactor
from dwd.storage.maintenance.core.conversion_plan import plan_upgrade
from dwd.storage.maintenance.crowding import CrowdedSegments
from dwd.storage.maintenance.healing_status import HealingCounters, HealingStatus
from dwd.storage.maintenance.indexing import count_holdings, run_indexing
from dwd.storage.maintenance.loss_impact import BadShards
from dwd.storage.maintenance.presence import PresenceCheck
from dwd.storage.maintenance.read_repair import ReadRepairer
from dwd.storage.maintenance.repair_backlog import RepairBacklog
from dwd.storage.maintenance.restripe import RestripePolicy
from dwd.storage.maintenance.shard_migration import MigrationOutcome, MigrationPipeline, ShardMigrator
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.diagnosis import FALLBACK, Diagnosis, SegmentDiagnoser, candidates
from dwd.storage.segments.rebuilder import Rebuild
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.concurrency import for_each
from dwd.system.runtime.time_slicing import TimeSlicer

GRACE_S: Final = 600.0  # how long an offline brick is expected to return
QUICK_SCAN_S: Final = 5.0  # a scan that ends within this time is awaited instead of being reported
_SCAN_POLL_S: Final = 0.05
_CHUNK: Final = 64  # segments examined between yields
_CONCURRENCY: Final = 4  # segments whose suspect shards are verified at once
_PERIOD_S: Final = 600.0  # interval between rounds when no problem is known
_RETRY_S: Final = 10.0  # interval when a repair failed or is waiting
_POLL_S: Final = 15.0  # poll interval for writes that were stored with missing shards
_ROUND_S: Final = 60.0  # then a round that makes progress is followed by a new count
_WORK_FACTOR: Final = 4  # a round works this many times as long as its count took, however often the bricks change
_PAUSE_FACTOR: Final = 20  # the pause after a round without progress, as a multiple of the processor time that it took
_MEASURED_S: Final = 10.0  # the rate says nothing about the deadline before this
_SETTLE_S: Final = 0.5  # brick changes tend to come in bursts
_UNREADABLE_MAX: Final = 10_000  # unreadable segments remembered so that rounds skip them
_UNREADABLE_S: Final = 600.0
_DEADLINE_FRACTION: Final = 0.8  # fraction of the deadline by which all repairs should have started
_LATE_S: Final = 0.1  # time allowed for the remaining work once late; in effect, full speed
_EXAMPLES: Final = 10  # unreadable segments listed in the status


class _Failures(NamedTuple):
    """What has kept writes from storing all their shards."""

    shards: int  # that this node could not write
    weak_segments: int  # of any node
    full_bricks: frozenset[BrickId]


class Healer:
    """The healing rounds, with the tasks that find their work and the immediate repair of reported damage."""

    def __init__(
        self,
        metadata: Metadata,
        segments: Segments,
        migration: ShardMigrator,
        compactor: Compactor,
        *,
        grace_s: float = GRACE_S,
    ) -> None:
        self._metadata = metadata
        self._segments = segments
        self._bricks = segments.brick_set
        self._migration = migration
        self._compactor = compactor
        self._throttle = migration.throttle.total
        self._diagnoser = SegmentDiagnoser(self._bricks, grace_s)
        self._presence = PresenceCheck(metadata, segments, self._recount)
        self.crowding: Final = CrowdedSegments(metadata, self._bricks)
        self._positions: dict[int, int] = {}  # by urgency: the run at which a round has ended early
        self._unreadable: dict[SegmentId, float] = {}
        self._latest_appearance = 0
        self._tally = HealingCounters()
        self._active = False
        self._is_cut_short = False  # the last round has ended early
        self._upgraded = 0
        self._surveyed = False  # since this node became the leader
        self._scanned_appearance = 0  # the latest appearance of a brick that the counts reflect
        self._scanned_weak = 0  # likewise for `State.weak_segments`
        self._scan_due_at: float | None = None  # when the counts were first found to be out of date
        self._woken = False
        self._waits_after: _Failures | None = None  # while waiting for work: the last round's `_failures()`
        self._idle = trio.CancelScope()  # of the wait between rounds
        self._must_recount = False
        self._unfinished_check = ""  # that may find shards to be missing which the counts do not show
        self._bricks_changed: trio.Event | None = None  # set once the bricks have changed since the last round
        self.repairer = ReadRepairer(metadata, segments, migration, self._suspect)
        self.damaged = self.repairer.damaged  # for Segments.on_damage

    async def run(self) -> None:
        """Repair and heal until cancelled."""
        self._presence.expire()  # the results of an earlier term are obsolete
        self._diagnoser.crossed_off.clear()
        self._tally, self._must_recount = HealingCounters(), True
        self._surveyed, self._scan_due_at = False, trio.current_time()
        async with trio.open_nursery() as nursery:
            for service in (self.repairer, self._presence, self.crowding):
                nursery.start_soon(service.run)
            nursery.start_soon(run_indexing, self._metadata, self._recount)
            nursery.start_soon(run_loop, "healing-spread", self._follow_crowding)
            await run_loop("healing", self._round)

    async def _follow_crowding(self) -> None:
        await self.crowding.grown.wait()
        self._recount()

    async def _round(self) -> None:
        changed, failures, began = self._bricks.changed, self._failures(), thread_time()
        await self.heal()
        if not (
            self._tally.done or self._is_cut_short
        ):  # otherwise recount: concurrent writes and deletions skew the counts
            self._waits_after = failures
            try:
                await self._wait_for_work(changed, failures, _PAUSE_FACTOR * (thread_time() - began))
            finally:
                self._waits_after = None
        await trio.sleep(_SETTLE_S)

    def _failures(self) -> _Failures:
        counters, state = self._segments.counters, self._metadata.state
        return _Failures(counters.shards_failed, state.weak_segments, frozenset(self._bricks.full()))

    def _needs_round(self, before: _Failures) -> bool:
        """Return whether a new round is useful.

        With too few bricks, every write is weak, and none can be healed until a full brick has space again.
        """
        now = self._failures()
        if self._woken or now.shards != before.shards:
            return True
        if self._tally.too_few_bricks:
            return not before.full_bricks <= now.full_bricks
        return now.weak_segments != before.weak_segments

    async def _wait_for_work(self, changed: trio.Event, failures: _Failures, pause_s: float) -> None:
        """Wait until bricks change, a write loses shards, a grace period ends or the interval elapses."""
        seconds = min(_PERIOD_S, max(_RETRY_S, pause_s)) if self._tally.is_unfinished else _PERIOD_S
        end = trio.current_time() + min(seconds, max(0.0, self._diagnoser.next_grace_s()))
        while trio.current_time() < end and not (self._must_recount or self._needs_round(failures)):
            with trio.move_on_after(min(_POLL_S, end - trio.current_time())) as self._idle:
                await changed.wait()
                return

    def has_pending_work(self) -> bool:
        """Return whether a round is running or due, or any data awaits repair."""
        if self._waits_after is None or self._needs_round(self._waits_after):
            return True
        return bool(self._scan_cause() or self._tally.failed or self.status().state != "whole")

    def wake(self) -> None:
        """Request a new round soon, after an admin change."""
        self._woken = True

    def relist(self) -> None:
        """Compare all bricks with the records soon, because segments have arrived whose shards may be missing."""
        self._presence.suspect(self._bricks.records())
        self._recount()

    def _suspect(self, brick: BrickId) -> None:
        self._presence.suspect([brick])
        self._recount()

    def _recount(self) -> None:
        self._must_recount = True
        self._idle.cancel()

    async def heal(self) -> None:
        """Run one healing round."""
        changed, began = self._bricks.changed, trio.current_time()
        self._active, self._woken, self._is_cut_short = True, False, False
        try:
            if self._must_recount:
                self._bricks_changed, self._must_recount = None, False
            backlog = await self._scan()
            self._bricks_changed, counted = changed, trio.current_time()  # only now do the counts reflect the bricks

            def is_over() -> bool:
                worked_s = trio.current_time() - counted
                is_outdated = changed.is_set() or self._must_recount or (self._tally.done and worked_s > _ROUND_S)
                return bool(is_outdated) and worked_s >= min(_ROUND_S, _WORK_FACTOR * (counted - began))

            for urgency in sorted(self._tally.by_urgency):
                if not self._is_cut_short:
                    async with self._migration.pipeline() as pipeline:
                        await self._walk(backlog, urgency, pipeline, is_over)
            await self._store_crossed_off()
        finally:
            self._active = False
            self._throttle.least_bytes_per_s = 0.0

    async def _scan(self) -> RepairBacklog:
        state, appearance = self._metadata.state, self._newest_appearance()
        if appearance > self._latest_appearance:  # the brick may have the shards that made segments unreadable
            self._unreadable.clear()
            self._latest_appearance = appearance
        weak, holdings = state.weak_segments, await count_holdings(state)
        await self._presence.check(holdings)
        await self.crowding.update(holdings)
        unfinished, self._diagnoser.missing = self._presence.unfinished(), await self._presence.load()
        backlog = RepairBacklog(state, self._bricks, self._diagnoser, self.crowding, holdings)
        tally = HealingCounters(started=trio.current_time(), problem=self._presence.failure)
        earlier = self._tally

        def report_early() -> None:  # without the index, a count takes long
            self._tally = tally if tally.degraded > earlier.degraded else earlier

        await backlog.count(tally, report_early)
        unreadable = iter(list(self._unreadable))
        while chunk := list(islice(unreadable, _CHUNK)):
            tally.lost += sum(not diagnosis.is_lost for diagnosis in backlog.diagnose(find_segments(state, chunk)))
            await trio.lowlevel.checkpoint()
        tally.follow(earlier)
        tally.is_uncertain = bool(tally.problem or unfinished or self.crowding.is_unknown)
        self._tally, self._unfinished_check = tally, unfinished
        self._surveyed, self._scanned_appearance, self._scanned_weak = True, appearance, weak
        if not self._scan_cause():
            self._scan_due_at = None
        return backlog

    async def _store_crossed_off(self) -> None:
        rows, self._diagnoser.crossed_off = self._diagnoser.crossed_off, {}
        await self._presence.missing.remove(
            QueueRow(brick, ShardIndex(0), run, bits) for (brick, run), bits in rows.items()
        )

    def _newest_appearance(self) -> int:
        return max(map(self._bricks.appearances, self._segments.bricks), default=0)

    def _scan_cause(self) -> str:
        """Return the event that may have put data at risk without the counts showing it, or ""."""
        if not self._surveyed:
            return "this node started or became the leader"
        if self._newest_appearance() > self._scanned_appearance:
            return "a brick came online"
        if self._metadata.state.weak_segments > self._scanned_weak and not (
            self._tally.degraded or self._tally.at_fallback
        ):
            return "data was written with reduced protection"
        return ""

    def _is_scan_late(self) -> bool:
        if self._scan_due_at is None:
            self._scan_due_at = trio.current_time()
        return trio.current_time() - self._scan_due_at >= QUICK_SCAN_S

    async def wait_for_quick_scan(self) -> None:
        """Wait until the counts are up to date, or `scan_problem` reports that they are not."""
        while self._scan_cause() and not self._is_scan_late():
            self._idle.cancel()
            await trio.sleep(_SCAN_POLL_S)

    def scan_problem(self) -> str:
        """Return why the counts may understate the risk to the data, or ""."""
        if (cause := self._scan_cause()) and self._is_scan_late():
            return f"no scan has finished since {cause}"
        if failure := self._presence.failure:
            return f"a brick cannot be listed, and may lack shards: {failure}"
        return self._unfinished_check or (
            "the failure domains of all segments are being checked" if self.crowding.is_unknown else ""
        )

    def deadline_problem(self) -> str:
        """Return by how much the repair would miss its deadline at the measured rate, or ""."""
        tally, now, deadline_s = self._tally, trio.current_time(), self._throttle.deadline_s
        if (
            tally.degraded_since is None
            or not (tally.bytes_left and tally.repairable)
            or now - tally.started < _MEASURED_S
        ):
            return ""
        rate, left_s = tally.bytes_per_s(now), tally.degraded_since + deadline_s - now
        if rate * left_s >= tally.bytes_left or (not rate and left_s > 0 and now - tally.started < _ROUND_S):
            return ""
        needs = (
            f"at {shown_bytes(round(rate))}/s it needs {tally.bytes_left / rate / 3600:.1f} h"
            if rate
            else "it is stalled"
        )
        size = shown_bytes(tally.bytes_left)
        return f"the repair of {size} will miss its deadline of {deadline_s / 3600:.3g} h: {needs}"

    async def _walk(
        self, backlog: RepairBacklog, urgency: int, pipeline: MigrationPipeline, is_over: Callable[[], bool]
    ) -> None:
        """Heal everything at least this urgent, planning the next repairs while the previous ones run."""
        self._tally.no_brick, slicer = 0, TimeSlicer()
        for run, wrong in backlog.chunks(urgency, self._positions.pop(urgency, 0)):
            if not (due := list(filter(self._is_due, wrong))):
                await slicer.pause_if_due()
                continue
            changed, done = self._bricks.changed, self._tally.done
            repairs, unplaced = await self._plan([d for d in due if d.urgency != FALLBACK])
            margins = {d.segment.id: d.margin for d in due}  # these count the offline shards too
            await slicer.pause()
            for repair in (attrs.evolve(repair, margin=margins[repair.segment.id]) for repair in repairs):
                self._pace()
                rebuild = Rebuild(repair.segment, dict(repair.targets), repair.margin)
                await pipeline.submit(rebuild, partial(self._note_outcome, repair))
                if changed.is_set() and is_over():
                    break
            await self._narrow(unplaced, changed)
            complete = [d for d in due if d.urgency == FALLBACK]
            await self._spread([d for d in complete if d.is_concentrated], changed)
            await self._strengthen([d for d in complete if d.segment.is_fallback])
            await self._store_crossed_off()
            slicer = TimeSlicer() if repairs else slicer  # or it would be charged for the work of the pipeline
            if is_over():
                self._positions[urgency], self._is_cut_short = run + (not repairs and self._tally.done == done), True
                return

    def _is_due(self, diagnosis: Diagnosis) -> bool:
        tried = self._unreadable.get(diagnosis.segment.id)
        return tried is None or trio.current_time() - tried >= _UNREADABLE_S

    def _pace(self) -> None:
        """Set the minimum rate for the deadline."""
        since, deadline_s = self._tally.degraded_since, self._throttle.deadline_s
        if since is not None:
            left = max(_LATE_S, since + _DEADLINE_FRACTION * deadline_s - trio.current_time())
            self._throttle.least_bytes_per_s = self._tally.bytes_to_move / left

    async def _plan(self, diagnoses: list[Diagnosis]) -> tuple[list[Repair], list[Diagnosis]]:
        """Plan repairs for bad shards. Also return the segments for which no target was found."""
        needing_repair: list[Diagnosis] = []
        damaged: list[DamagedSegment] = []
        copies: list[Repair] = []

        async def confirm(diagnosis: Diagnosis) -> None:
            confirmed = await self._confirm(diagnosis)
            if confirmed.margin < 0:
                self._note_unreadable(confirmed.segment.id)
            elif confirmed.bad:
                needing_repair.append(confirmed)
                damaged.append(DamagedSegment(confirmed.segment, confirmed.bad))
            elif confirmed.leaving:
                needing_repair.append(confirmed)
                copies.extend(self._copies(confirmed))
            else:
                self._note_readable(confirmed.segment.id)

        await for_each(diagnoses, _CONCURRENCY, confirm)
        damaged.sort(key=lambda segment: segment.segment.id)
        plan = plan_repairs(damaged, candidates(self._bricks, within_reserve=True), len(damaged))
        self._tally.no_brick += plan.waiting
        repairs = [*copies, *plan.repairs]
        helped = {repair.segment.id for repair in repairs}
        return repairs, [diagnosis for diagnosis in needing_repair if diagnosis.segment.id not in helped]

    def _copies(self, diagnosis: Diagnosis) -> list[Repair]:
        """Plan drain-style copies of shards on ejected bricks, for a segment with no redundancy to spare."""
        segment = diagnosis.segment
        ejected = {segment.bricks[index] for index in diagnosis.leaving}
        moves = plan_drain([segment], ejected, candidates(self._bricks, within_reserve=True), 1).moves
        self._tally.no_brick += 0 if moves else len(ejected)
        return [Repair(segment, tuple((i, to) for i, _, to in move.shards), diagnosis.margin) for move in moves]

    async def _confirm(self, diagnosis: Diagnosis) -> Diagnosis:
        """Verify suspect shards without reporting them, which would repair them twice and out of order."""
        segment = diagnosis.segment
        missing = [i for i in sorted(diagnosis.suspects) if not await self._segments.is_intact(segment, i)]
        self._diagnoser.found(segment.id, [segment.bricks[i] for i in diagnosis.suspects.difference(missing)])
        return attrs.evolve(diagnosis, suspects=frozenset(missing))

    def _note_outcome(self, repair: Repair, outcome: MigrationOutcome) -> None:
        if isinstance(outcome, SegmentLost):
            self._tally.problem = str(outcome)
            self._note_unreadable(repair.segment.id)
        elif isinstance(outcome, NoSpace | BrickFault):
            self._note_failure(outcome)
        elif outcome:
            self._tally.note_done(repair)
            self._note_readable(repair.segment.id)
            self._diagnoser.found(repair.segment.id, (brick for _, brick in repair.targets))
        else:  # locked or changed concurrently; the next round checks whether it is complete
            self._tally.done += 1

    def _note_failure(self, failure: NoSpace | BrickFault) -> None:
        self._tally.failed += 1
        self._tally.problem = str(failure)

    def _note_unreadable(self, segment: SegmentId) -> None:
        self._tally.lost += segment not in self._unreadable  # otherwise it was counted at the start of the round
        if len(self._unreadable) >= _UNREADABLE_MAX:
            self._unreadable.clear()
        self._unreadable[segment] = trio.current_time()

    def _note_readable(self, segment: SegmentId) -> None:
        if self._unreadable.pop(segment, None) is not None:
            self._tally.lost = max(0, self._tally.lost - 1)

    async def _strengthen(self, diagnoses: list[Diagnosis]) -> None:
        """Rewrite the segments at fallback protection for which a stronger mode now fits."""
        cap = self._bricks.in_service.cap
        at_fallback = (DamagedSegment(replace(d.segment, wanted=cap(d.segment.meant)), frozenset()) for d in diagnoses)
        plan = plan_repairs(at_fallback, candidates(self._bricks, within_reserve=False), len(diagnoses))
        for reencoding in plan.reencodings:
            await self._reencode(reencoding.segment.id, reencoding.segment.protection.m)

    async def _spread(self, concentrated: list[Diagnosis], changed: trio.Event) -> None:
        """Rewrite segments that are too wide to survive the loss of a domain. The rebalancer spreads the others."""
        policy = RestripePolicy(self._bricks)
        for diagnosis in concentrated:
            if not changed.is_set() and policy.spreads(diagnosis.segment, self._metadata.state.volume.stored_bytes):
                await self._reencode(diagnosis.segment.id, diagnosis.margin)
                self._tally.concentrated -= self._metadata.state.find_segment(diagnosis.segment.id) is None

    async def _narrow(self, unplaced: list[Diagnosis], changed: trio.Event) -> None:
        """Rewrite, at the strongest mode that fits, segments that would wait for a brick that is not expected."""
        narrowing = RestripePolicy(self._bricks)
        for diagnosis in unplaced:
            if not changed.is_set() and narrowing.helps(diagnosis, self._metadata.state.volume.stored_bytes):
                self._pace()
                await self._reencode(diagnosis.segment.id, diagnosis.margin)
                if self._metadata.state.find_segment(diagnosis.segment.id) is None:
                    self._tally.note_narrowed(diagnosis)

    async def _reencode(self, number: SegmentId, margin: int) -> None:
        """Rewrite a segment that has this much redundancy, in several steps if it has many extents."""
        try:
            while (segment := self._metadata.state.find_segment(number)) is not None:
                plan = plan_upgrade(self._metadata.state, segment)
                await self._throttle.spend(2 * plan.bytes, plan.protection.width, yields=margin > 0)
                if not plan.moves or not await self._compactor.perform(plan):
                    return
                self._throttle.excuse(2 * plan.bytes)
                self._upgraded += 1
                self._tally.done += 1
        except (NoSpace, BrickFault) as failure:
            self._note_failure(failure)

    async def bad_shards(self) -> BadShards:
        """Return the shards on online bricks that await repair or rebuild."""
        missing = await self._presence.load()
        for (brick, run), bitmap in self._diagnoser.crossed_off.items():
            if brick in missing.get(run, ()):
                missing[run][brick] &= ~bitmap
        return BadShards(missing).with_damaged(self._metadata.state, self.repairer.waiting())

    def status(self) -> HealingStatus:
        """Return the current healing status."""
        tally, done = self._tally, self._migration.status()
        repairing = self.repairer.status()
        is_outdated = self._must_recount or self._bricks_changed is None or self._bricks_changed.is_set()
        is_active = self._active or self._is_cut_short
        has_work = tally.bytes_left and not 0 < tally.degraded + tally.leaving <= tally.blocked
        is_healing = bool((is_active and (has_work or tally.concentrated)) or repairing.waiting or is_outdated)
        unfinished = bool(tally.degraded or tally.no_brick or tally.leaving or tally.concentrated or repairing.stuck)
        idle: Literal["waiting", "whole"] = "waiting" if unfinished or tally.is_uncertain else "whole"
        return HealingStatus(
            state="healing" if is_healing else idle,
            surveyed=self._surveyed,
            segments=tally.segments,
            waiting_segments=tally.degraded + tally.leaving,
            by_margin=MappingProxyType({margin: count for margin, count in tally.by_margin.items() if count}),
            lost=tally.lost,
            fallback=tally.at_fallback,
            offline=tally.offline,
            no_brick=tally.no_brick,
            failed=tally.failed,
            bytes_left=tally.bytes_left,
            bytes_per_s=tally.bytes_per_s(trio.current_time()) if is_active else 0.0,
            shards_rebuilt=done.shards,
            bytes_rebuilt=done.bytes,
            resynced=self._presence.resynced,
            upgraded=self._upgraded,
            repairing=repairing,
            unreadable=tuple(islice(self._unreadable, _EXAMPLES)),
            problem=repairing.problem or tally.problem,
            concentrated=tally.concentrated,
            blocked=tally.blocked,
            margin=tally.margin,
        )
