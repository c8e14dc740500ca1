"""Healing: restoring every segment to its intended protection, least redundant first.

Damage found by a read or the scrub is repaired immediately (see `dwd.storage.maintenance.read_repair`). Everything else
is found by scanning the segments: once to count the problems, then once per urgency level. Memory use therefore does
not grow with the backlog, and a further brick failure changes the order.

A shard without a target brick waits for one, unless a narrower mode helps (see `dwd.storage.maintenance.restripe`). An
unreadable segment blocks nothing and is retried at long intervals.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from types import MappingProxyType
from typing import Final, Literal, NamedTuple

import attrs
import trio
from msgspec.structs import replace

from dwd.model.buckets import BUCKET_LISTING_S, is_bucket
from dwd.model.errors import BrickFault, NoSpace, SegmentLost
from dwd.model.ids import BrickId, SegmentId
from dwd.model.segment import Segment
from dwd.placement.balance import plan_drain
from dwd.placement.repair import DamagedSegment, Repair, has_target, plan_repairs
from dwd.placement.target_selection import TargetSelector
from dwd.storage.bricks.inventory import ShardInventory
from dwd.storage.maintenance.compaction import Compactor
from dwd.storage.maintenance.core.conversion_plan import plan_upgrade
from dwd.storage.maintenance.healing_status import HealingCounters, HealingStatus
from dwd.storage.maintenance.loss_impact import BadShards
from dwd.storage.maintenance.read_repair import ReadRepairer
from dwd.storage.maintenance.restripe import RestripePolicy
from dwd.storage.maintenance.shard_migration import ShardMigrator
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.diagnosis import FALLBACK, Diagnosis, SegmentDiagnoser, candidates
from dwd.storage.segments.rebuild_batch import Rebuild
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.concurrency import for_each
from dwd.system.runtime.time_slicing import TimeSlicer

GRACE_S: Final = 600.0  # how long an offline brick is expected to return
QUICK_SCAN_S: Final = 5.0  # a scan that ends within this time is awaited instead of being reported
_SCAN_POLL_S: Final = 0.05
_CHUNK: Final = 64  # segments examined between yields
_CONCURRENCY: Final = 4  # batches rebuilt concurrently
_PERIOD_S: Final = 600.0  # interval between rounds when no problem is known
_RETRY_S: Final = 10.0  # interval when a repair failed or is waiting
_POLL_S: Final = 15.0  # poll interval for writes that were stored with missing shards
_CENSUS_S: Final = 540.0  # interval for relisting an online brick, which takes seconds per million shards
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
    """Two tasks: immediate repair of reported damage, and healing rounds over all segments."""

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
        self._throttle = migration.throttle
        self._diagnoser = SegmentDiagnoser(self._bricks, grace_s)
        self._censused: dict[BrickId, tuple[int, float]] = {}  # appearance count and time of the last inventory
        self._unreadable: dict[SegmentId, float] = {}
        self._latest_appearance = 0
        self._tally = HealingCounters()
        self._active = False
        self._upgraded = 0
        self._resynced = 0
        self._surveyed = False  # since this node became the leader
        self._scanned_appearance = 0  # the latest appearance of a brick that the counts reflect
        self._scanned_weak = 0  # likewise for `State.weak_segments`
        self._scan_progress = 0  # segments examined by the running scan
        self._scan_due_at: float | None = None  # when the counts were first found to be out of date
        self._woken = False
        self._waits_after: _Failures | None = None  # while waiting for work: the last round's `_failures()`
        self._idle = trio.CancelScope()  # of the wait between rounds
        self._must_relist = False
        self._bricks_changed: trio.Event | None = None  # set once the bricks have changed since the last round
        self.repairer = ReadRepairer(metadata, segments, migration)
        self.damaged = self.repairer.damaged  # for Segments.on_damage

    async def run(self) -> None:
        """Repair and heal until cancelled."""
        self._must_relist |= self._surveyed  # the results of an earlier term are obsolete
        self._surveyed, self._scan_due_at = False, trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.repairer.run)
            await run_loop("healing", self._round)

    async def _round(self) -> None:
        changed, failures = self._bricks.changed, self._failures()
        await self.heal()
        if not self._tally.done:  # otherwise rescan: concurrent writes and deletions skew the counts
            self._waits_after = failures
            try:
                await self._wait_for_work(changed, failures)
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

    async def _wait_for_work(self, changed: trio.Event, failures: _Failures) -> None:
        """Wait until bricks change, a write loses shards, a grace period ends or the interval elapses."""
        seconds = _RETRY_S if self._tally.is_unfinished else _PERIOD_S
        end = trio.current_time() + min(seconds, max(0.0, self._diagnoser.next_grace_s()))
        while trio.current_time() < end and not (self._must_relist or self._needs_round(failures)):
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
        self._must_relist = True
        self._idle.cancel()

    async def heal(self) -> None:
        """Run one healing round. It ends early if the bricks change, because priorities may then differ."""
        changed = self._bricks.changed
        self._active, self._woken = True, False
        try:
            if self._must_relist:
                self._bricks_changed = None
            tally = await self._scan()
            self._bricks_changed = changed  # only now do the counts reflect the current bricks
            for urgency in sorted(tally.by_urgency):
                await self._walk(urgency, changed)
            if not (changed.is_set() or tally.failed or tally.absent):
                self._diagnoser.censuses.clear()
        finally:
            self._active = False
            self._throttle.least_bytes_per_s = 0.0

    async def _scan(self) -> HealingCounters:
        appearance = self._newest_appearance()
        unlisted = await self._take_censuses()
        weak = self._metadata.state.weak_segments
        self._tally = tally = await self._count()
        tally.has_unlisted_brick, tally.problem = bool(unlisted), unlisted
        self._surveyed, self._scanned_appearance, self._scanned_weak, self._scan_progress = True, appearance, weak, 0
        if not self._scan_cause():
            self._scan_due_at = None
        return tally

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
            return f"no scan has finished since {cause}; {self._scan_progress} segments have been examined so far"
        if self._tally.has_unlisted_brick:
            return f"a brick cannot be listed, and may lack shards: {self._tally.problem}"
        return ""

    async def _take_censuses(self) -> str:
        """Inventory the new and returned bricks, which need only their difference from the records rebuilt.

        Other bricks are listed periodically, because files can vanish, or a disk be swapped for an older copy, while
        the superblock stays valid. Return why a disk could not be listed, or "".
        """
        self._retry_unreadable_on_new_brick()
        if self._must_relist:
            self._must_relist = False
            self._censused = {number: (known, float("-inf")) for number, (known, _) in self._censused.items()}
        problem = ""
        for number, brick in list(self._segments.bricks.items()):
            if number not in self._segments.bricks:
                continue  # it went offline while others were being listed
            appearances = self._bricks.appearances(number)
            known, taken = self._censused.get(number, (None, 0.0))
            period_s = BUCKET_LISTING_S if is_bucket(number) else _CENSUS_S
            if known == appearances and trio.current_time() - taken < period_s:
                continue
            # Ids are ordered by partition and node, not by time, so a write in progress cannot serve as the limit.
            census = ShardInventory(self._metadata.state.segments_end())
            try:
                await census.take(brick)
            except BrickFault as fault:
                if not is_bucket(number):  # whose outage has its own finding
                    problem = str(fault)
                continue
            self._resynced += len(census) if known not in {None, appearances} else 0
            self._diagnoser.censuses[number] = census
            self._censused[number] = appearances, trio.current_time()
        return problem

    def _retry_unreadable_on_new_brick(self) -> None:
        """Retry unreadable segments when a brick comes online. Relist all bricks to find their other defects."""
        latest = self._newest_appearance()
        if latest > self._latest_appearance and self._unreadable:
            self._unreadable.clear()
            self._must_relist = True
        self._latest_appearance = max(latest, self._latest_appearance)

    def _chunks(self) -> Iterator[list[Segment]]:
        """Yield the existing segments in chunks, excluding those written during the scan."""
        end = self._metadata.state.segments_end()
        found = self._metadata.state.segments(b"S")
        while chunk := list(islice(found, _CHUNK)):
            yield [segment for segment in chunk if segment.id < end]
            if chunk[-1].id >= end:
                return

    def _diagnoses(self, chunk: Iterable[Segment]) -> list[Diagnosis]:
        whereabouts = self._diagnoser.whereabouts()
        found = (self._diagnoser.diagnose(segment, whereabouts) for segment in chunk)
        return [diagnosis for diagnosis in found if diagnosis is not None]

    async def _count(self) -> HealingCounters:
        tally, slicer = HealingCounters(started=trio.current_time()), TimeSlicer()
        tally.degraded_since = self._tally.degraded_since
        for chunk in self._chunks():
            if tally.degraded > self._tally.degraded:  # report them now, because the scan may take hours
                self._tally = tally
            self._scan_progress = tally.segments
            tally.segments += len(chunk)
            diagnoses = self._diagnoses(chunk)
            tally.blocked += self._count_blocked([d for d in diagnoses if d.is_degraded and d.margin >= 0])
            for diagnosis in diagnoses:
                tally.add(diagnosis)
                tally.lost += diagnosis.segment.id in self._unreadable and not diagnosis.is_lost
            await slicer.pause()
        if not tally.degraded:
            tally.degraded_since = None
        elif tally.degraded_since is None:
            tally.degraded_since = tally.started
        return tally

    def _count_blocked(self, degraded: list[Diagnosis]) -> int:
        """Count the segments that cannot be repaired with the present bricks, even once the grace period has ended."""
        if not degraded:
            return 0
        targets, policy = TargetSelector(candidates(self._bricks, within_reserve=True)), RestripePolicy(self._bricks)
        return sum(
            not has_target(DamagedSegment(diagnosis.segment, diagnosis.bad | diagnosis.offline), targets)
            and not policy.helps(diagnosis, self._metadata.state.volume.stored_bytes)
            for diagnosis in degraded
        )

    async def _walk(self, urgency: int, changed: trio.Event) -> None:
        """Heal everything at least this urgent, planning the next repairs while the previous ones run."""
        planned, taken = trio.open_memory_channel[Sequence[Repair]](0)

        async def work() -> None:
            async for repairs in taken:
                await self._repair(repairs)

        async with trio.open_nursery() as nursery:
            for _ in range(_CONCURRENCY):
                nursery.start_soon(work)
            with planned:
                await self._plan_walk(urgency, changed, planned)

    async def _plan_walk(
        self, urgency: int, changed: trio.Event, planned: trio.MemorySendChannel[Sequence[Repair]]
    ) -> None:
        self._tally.no_brick, slicer = 0, TimeSlicer()
        for chunk in self._chunks():
            if changed.is_set():
                return
            wrong = [d for d in self._diagnoses(chunk) if d.needs_work and d.urgency <= urgency]
            due = list(filter(self._is_due, wrong))
            self._tally.absent += sum(len(d.suspects) for d in wrong if not self._is_due(d))
            if due:
                repairs, unplaced = await self._plan([d for d in due if d.urgency != FALLBACK])
                for batch in self._migration.batches(repairs):
                    await planned.send(batch)
                await self._narrow(unplaced, changed)
                complete = [d for d in due if d.urgency == FALLBACK]
                await self._spread([d for d in complete if d.is_concentrated], changed)
                await self._strengthen([d for d in complete if d.segment.is_fallback])
            await slicer.pause()

    def _is_due(self, diagnosis: Diagnosis) -> bool:
        tried = self._unreadable.get(diagnosis.segment.id)
        return tried is None or trio.current_time() - tried >= _UNREADABLE_S

    def _pace(self) -> None:
        """Set the minimum rate for the deadline. Called per batch, because scrub and drain share the rate."""
        since, deadline_s = self._tally.degraded_since, self._throttle.budget.deadline_s
        if deadline_s is not None and since is not None:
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
        self._diagnoser.found(segment.id, [(i, segment.bricks[i]) for i in diagnosis.suspects.difference(missing)])
        self._tally.absent += len(missing)
        return attrs.evolve(diagnosis, suspects=frozenset(missing))

    async def _repair(self, repairs: Sequence[Repair]) -> None:
        self._pace()
        outcomes = await self._migration.perform_all(
            [Rebuild(repair.segment, dict(repair.targets)) for repair in repairs]
        )
        for repair, outcome in zip(repairs, outcomes, strict=True):
            if isinstance(outcome, SegmentLost):
                self._tally.problem = str(outcome)
                self._note_unreadable(repair.segment.id)
            elif isinstance(outcome, NoSpace | BrickFault):
                self._note_failure(outcome)
            elif outcome:
                self._tally.note_done(repair)
                self._note_readable(repair.segment.id)
                self._diagnoser.found(repair.segment.id, repair.targets)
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
        self._tally.too_few_bricks += len(diagnoses) - len(plan.reencodings)
        for reencoding in plan.reencodings:
            await self._reencode(reencoding.segment.id)

    async def _spread(self, concentrated: list[Diagnosis], changed: trio.Event) -> None:
        """Rewrite segments that are too wide to survive the loss of a domain. The rebalancer spreads the others."""
        policy = RestripePolicy(self._bricks)
        for diagnosis in concentrated:
            if not changed.is_set() and policy.spreads(diagnosis.segment, self._metadata.state.volume.stored_bytes):
                await self._reencode(diagnosis.segment.id)
                self._tally.concentrated -= self._metadata.state.find_segment(diagnosis.segment.id) is None

    async def _narrow(self, unplaced: list[Diagnosis], changed: trio.Event) -> None:
        """Rewrite, at the strongest mode that fits, segments that would wait for a brick that is not expected."""
        narrowing = RestripePolicy(self._bricks)
        for diagnosis in unplaced:
            if not changed.is_set() and narrowing.helps(diagnosis, self._metadata.state.volume.stored_bytes):
                self._pace()
                await self._reencode(diagnosis.segment.id)
                if self._metadata.state.find_segment(diagnosis.segment.id) is None:
                    self._tally.note_narrowed(diagnosis)

    async def _reencode(self, number: SegmentId) -> None:
        """Rewrite a segment, in several steps if it has many extents."""
        try:
            while (segment := self._metadata.state.find_segment(number)) is not None:
                plan = plan_upgrade(self._metadata.state, segment)
                await self._throttle.spend(2 * plan.bytes, plan.protection.width)
                if not plan.moves or not await self._compactor.perform(plan):
                    return
                self._throttle.excuse(2 * plan.bytes)
                self._upgraded += 1
                self._tally.done += 1
        except (NoSpace, BrickFault) as failure:
            self._note_failure(failure)

    def bad_shards(self) -> BadShards:
        """Return a lookup of the shards on online bricks that await repair or rebuild."""
        damaged = self.repairer.waiting()
        return lambda segment: self._diagnoser.suspects(segment).union(damaged.get(segment.id, ()))

    def status(self) -> HealingStatus:
        """Return the current healing status."""
        tally, done = self._tally, self._migration.status()
        repairing = self.repairer.status()
        is_outdated = self._must_relist or self._bricks_changed is None or self._bricks_changed.is_set()
        has_work = tally.bytes_left and not 0 < tally.degraded + tally.leaving <= tally.blocked
        is_healing = bool((self._active and (has_work or tally.concentrated)) or repairing.waiting or is_outdated)
        unfinished = bool(tally.degraded or tally.no_brick or tally.leaving or tally.concentrated or repairing.stuck)
        idle: Literal["waiting", "whole"] = "waiting" if unfinished or tally.has_unlisted_brick else "whole"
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
            bytes_per_s=tally.bytes_per_s(trio.current_time()) if self._active else 0.0,
            shards_rebuilt=done.shards,
            bytes_rebuilt=done.bytes,
            resynced=self._resynced,
            upgraded=self._upgraded,
            repairing=repairing,
            unreadable=tuple(islice(self._unreadable, _EXAMPLES)),
            problem=repairing.problem or tally.problem,
            concentrated=tally.concentrated,
            blocked=tally.blocked,
            margin=tally.margin,
        )
