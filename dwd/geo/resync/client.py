"""Full resync client, used when the source's outbox no longer reaches back to the local position.

A resync starts with a Merkle tree diff that determines its scope (`dwd.geo.resync.merkle_diff`). From then
until the last part is logged, the local copy is partially resynced, and the state records that.
`dwd.geo.core.resync_target` plans the steps. Its commands are logged in order while the data for later ones is being
fetched.

An interrupted resync starts again but skips what was copied. A long one interrupts itself, so that the source can
release its read view (`dwd.geo.core.view_lifetime`). A comparison follows each resync (`dwd.geo.resync.anti_entropy`).
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from typing import Final, TypeAlias, TypeVar, assert_never

import attrs
import trio
from msgspec.structs import replace

from dwd.geo.core import divergence
from dwd.geo.core.lag import ResyncProgress
from dwd.geo.core.resync_target import (
    AS_A_COPY,
    Fetch,
    Merge,
    MerkleDiffResult,
    ResyncStepResult,
    Step,
    catch_up,
    frontier,
    opening,
)
from dwd.geo.core.view_lifetime import ViewLifetime
from dwd.geo.replication.feed_client import FeedClient, FetchedSegment, SourceRegion
from dwd.geo.resync.divergent_export import DivergentExporter
from dwd.geo.resync.merkle_diff import call_region
from dwd.model.cluster_version import RESUMED_FILES
from dwd.model.errors import BadRequest, DwError, NothingToDo, Overloaded, RegionRefused, Unreachable
from dwd.model.ids import ROOT, InodeNumber, LogIndex, SegmentId
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.statemachine.cluster.version import WITH_CUTS, WITH_DEFERRED_COPIES, all_apply_as, all_nodes_are
from dwd.statemachine.geo import merge, stable_cut
from dwd.statemachine.geo.resync_messages import ResyncPage, ResyncQuery
from dwd.statemachine.schema import merge_rows, region_rows
from dwd.statemachine.schema.commands import FileData, StoreData, Transfer
from dwd.statemachine.schema.region_commands import DeferCopy
from dwd.system.runtime.background import Attempt, run_loop
from dwd.wire.region_messages import (
    AskFeed,
    AskRegions,
    AskSync,
    BeginSync,
    Feed,
    FetchFiles,
    KnownRegions,
    RegionReply,
    RegionRequest,
    SyncAnswer,
    SyncBegun,
)

_T = TypeVar("_T")
_ReplyT = TypeVar("_ReplyT", bound=RegionReply)
_log = logging.getLogger("dwd.geo")
_REPLY_TIMEOUT_S: Final = 60.0
_TURN_S_MAX: Final = 5.0  # drop: timeout for a region to report its turn
_IN_FLIGHT_MAX: Final = 8  # segments in flight; beyond this, the next step waits
_RETRY_S: Final = 1.0
_REPORT_INTERVAL_S: Final = 1.0  # interval between progress reports
_RETRY_S_MAX: Final = 30.0  # longest backoff after persistent failures; each attempt logs a command in the primary
_CUT_RETRY_S_MAX: Final = 8.0  # likewise while waiting for a stable cut; the primary retains all changes in between
_TRIES_MAX: Final = 300  # fetch attempts while the source is unreachable, before the resync is aborted
_DIFF_ATTEMPTS_MAX: Final = 3  # each diff reads all rows in both regions; further attempts go without one
_CUT_NOT_STABLE: Final = (
    "its active-active directories will be copied once all regions have seen the recent changes to them: this "
    "takes seconds, unless a region is offline or paused (until it returns or is removed), or two regions keep "
    "writing to the same file"
)
_PLACEHOLDER_PROTECTION: Final = Protection(1, 0)

ResyncScopeFinder: TypeAlias = Callable[[SourceRegion, SyncBegun], Awaitable[MerkleDiffResult | None]]


@attrs.define(eq=False)
class _PendingFetch:
    """Data being fetched for a command that references the placeholder `promised` until it is `stored`."""

    promised: SegmentId
    arrived: trio.Event = attrs.field(factory=trio.Event)
    stored: FetchedSegment | None = None


class ResyncClient:
    """One full resync from one region. `exporter` preserves divergent files, and `find_scope` finds differences."""

    def __init__(self, source: SourceRegion, exporter: DivergentExporter, find_scope: ResyncScopeFinder) -> None:
        self._find_scope = find_scope
        self._source = source
        self._metadata = source.metadata
        self._segments = source.segments
        self._progress = source.progress
        self._exporter = exporter
        self._exported: set[InodeNumber] = set()  # avoids preserving a large file once per segment
        self._pending_fetches: dict[SegmentId, _PendingFetch] = {}
        self._queue: deque[Transfer] = deque()  # commands to log, in order
        self._unreferenced: dict[SegmentId, Segment] = {}
        self._load = ResyncProgress(0)
        self._is_repair = False  # the regions differ without a known cause, so the primary may be the one that is wrong

    async def run(self) -> None:
        """Run the resync until it completes or is aborted."""
        region = self._source.region
        try:
            with Attempt("geo-resync", subject=f"region {region}", logs=False) as attempt:
                while not await self._sync():
                    _log.info("full resync from region %d continues with its current state", region)
                    self._load = ResyncProgress(0)
            if attempt.failure is not None:
                await self._handle_abort(attempt.failure)
            else:
                self._progress.needs_comparison = self._progress.is_just_synced = True
                self._progress.diff_attempts, self._progress.backoff_s, self._progress.load = 0, 0.0, None
                _log.info("full resync from region %d is complete; continuing with incremental replication", region)
        finally:
            await self._remove_unreferenced()

    async def _handle_abort(self, failure: DwError) -> None:
        # needs an operator
        is_new_refusal = isinstance(failure, RegionRefused) and str(failure) != self._progress.problem
        if is_new_refusal or not self._progress.problem:
            _log.warning("full resync from region %d was aborted: %s", self._source.region, failure)
        self._progress.problem = str(failure)
        is_transient = isinstance(failure, Unreachable | Overloaded)
        longest_s = _RETRY_S if is_transient else _CUT_RETRY_S_MAX if isinstance(failure, NothingToDo) else _RETRY_S_MAX
        self._progress.backoff_s = min(max(2 * self._progress.backoff_s, _RETRY_S), longest_s)
        await trio.sleep(self._progress.backoff_s)

    async def _sync(self) -> bool:
        """Copy from one read view of the source, and return whether the resync is complete."""
        await self._wait_for_other_copies()
        lifetime = ViewLifetime(trio.current_time(), frontier(self._metadata.state, self._source.region))
        copied = merge.copied_from(self._metadata.state)
        wants_cut = self._source.region in copied and all_nodes_are(self._metadata.state, WITH_CUTS)
        if wants_cut and not all_apply_as(self._metadata.state, WITH_CUTS):
            raise NothingToDo(
                "the nodes of this region run different versions: the copy starts once all run the same version"
            )
        started = await self._request(BeginSync(wants_cut), SyncBegun)
        first = opening(self._metadata.state, self._source.region, started.begun)  # fail before the costly diff
        if self._source.region in copied:
            await self._check_copy(first)
        self._progress.problem = ""
        differing = await self._differing(started)
        suspects = None if self._progress.compared is None else self._progress.compared.verdict.suspects
        found = (suspects, None if differing is None else differing.suspects)
        self._is_repair = any(inodes and (inodes.rows or inodes.is_partial) for inodes in found)
        steps = catch_up(self._metadata.state, self._source.region, started.begun, suspects, differing)
        first_step = next(steps)
        if isinstance(first_step, Transfer):
            await self._log(first_step)  # records new primaries and divergent changes in the state
        self._progress.needs_resync = False
        if merge.copied_from(self._metadata.state) != copied:
            raise Overloaded(AS_A_COPY)
        self._exported.update(await self._exporter.keep(self._source.region))
        # Another stable cut may not be available soon, and only this attempt knows what a repair must fetch.
        keeps_view = bool(copied) or self._is_repair or self._metadata.state.version < RESUMED_FILES
        return await self._perform(steps, started, None if keeps_view else lifetime)

    async def _wait_for_other_copies(self) -> None:
        """Wait while a copy from another region is pending.

        Meanwhile, periodically apply the source's realm records and active-active changes, because that copy may depend
        on them.
        """
        state, region, due = self._metadata.state, self._source.region, trio.current_time() + _CUT_RETRY_S_MAX
        while (copied := merge.copied_from(state)) and region not in copied:
            if trio.current_time() >= due:
                first = opening(state, region, (await self._request(BeginSync(), SyncBegun)).begun)
                await self._log(first)
                await self._merge_available(first.upto)
                due = trio.current_time() + _CUT_RETRY_S_MAX
            self._progress.problem = "active-active directories must first be copied from their primary region"
            await trio.sleep(_RETRY_S)

    async def _check_copy(self, first: Transfer) -> None:
        """Confirm the cut, which lets more changes become stable. Raises NothingToDo if the copy must wait."""
        if first.cut is not None:
            await self._log(first)
        if not (obstacle := self._obstacle(first) or await self._gap(first)):
            await self._set_deferred(is_deferred=False)
            obstacle = self._obstacle(first)  # more may have been merged in the meantime
        if obstacle:
            is_behind = first.cut is not None and stable_cut.is_behind(self._metadata.state, await self._turns())
            await self._set_deferred(is_deferred=is_behind)
            await self._merge_available(first.upto)
            raise NothingToDo(obstacle)

    async def _gap(self, first: Transfer) -> str:
        """Return a reason to wait if some region has dropped changes that the cut lacks, else an empty string."""
        for region, after in () if first.cut is None else stable_cut.regions_to_verify(self._metadata.state, first):
            if (
                await call_region(
                    self._source.calls, region, AskFeed(after, 0.0, self._source.rate()), Feed, _REPLY_TIMEOUT_S
                )
            ).torn:
                return _CUT_NOT_STABLE
        return ""

    async def _differing(self, started: SyncBegun) -> MerkleDiffResult | None:
        """Return the inodes that differ, or None if all inodes must be listed."""
        if self._progress.diff_attempts >= _DIFF_ATTEMPTS_MAX:
            return None
        self._progress.diff_attempts += 1
        record = region_rows.find_region(self._metadata.state, self._source.region)
        # keep a cancelled resync's rows from following the snapshot
        if record is not None and record.partially_resynced:
            await self._log(opening(self._metadata.state, self._source.region, started.begun))
        return await self._find_scope(self._source, started)

    def _obstacle(self, first: Transfer) -> str:
        """Return the reason why the copy cannot start with this command, or an empty string if it can."""
        if stable_cut.lacks_local_changes(self._metadata.state, first):
            return "this region's changes must be replicated there first"
        return "" if first.cut is None or stable_cut.is_enough(self._metadata.state, first) else _CUT_NOT_STABLE

    async def _turns(self) -> list[int]:
        """Return the turns of all other regions, each of which confirms its progress for the cut.

        Unresponsive regions are skipped, because they would not benefit from further merging here.
        """
        turns, request = list[int](), AskRegions((), awaits_cut=True)
        for region in stable_cut.others(self._metadata.state):
            with Attempt("geo-resync-cut"):
                turns.append(
                    (await call_region(self._source.calls, region.id, request, KnownRegions, _TURN_S_MAX)).turn
                )
        return turns

    async def _set_deferred(self, *, is_deferred: bool) -> None:
        state, region = self._metadata.state, self._source.region
        if is_deferred != merge_rows.is_deferred(state, region) and all_nodes_are(state, WITH_DEFERRED_COPIES):
            await self._metadata.perform(DeferCopy(region, is_deferred))

    async def _merge_available(self, upto: LogIndex) -> None:
        """Apply the source's active-active changes up to `upto`, unless a pending copy blocks them."""
        if self._cursor < upto and not merge.blocking_primaries(self._metadata.state):
            await FeedClient(self._source).run(upto)

    async def _perform(
        self, steps: Generator[Step, ResyncStepResult, None], started: SyncBegun, lifetime: ViewLifetime | None
    ) -> bool:
        result: ResyncStepResult = None
        is_complete = False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_progress_reports, started.begun.upto)
            while True:
                try:
                    step = steps.send(result)
                except StopIteration:
                    is_complete = True
                    break
                result = None
                match step:
                    case ResyncQuery():
                        await self._drain_queue(0)  # the next request depends on them
                        result = await self._request_page(started, step)
                    case Fetch():
                        reached = frontier(self._metadata.state, self._source.region)
                        if lifetime is not None and lifetime.is_over(reached, trio.current_time()):
                            break
                        result = self._start_fetch(step, started, nursery)
                    case Merge():
                        await self._merge(step.upto)
                    case Transfer():
                        self._queue.append(step)
                        await self._drain_queue(_IN_FLIGHT_MAX)
                    case _:
                        assert_never(step)
            await self._drain_queue(0)
            nursery.cancel_scope.cancel()
        return is_complete

    async def _request_page(self, started: SyncBegun, query: ResyncQuery) -> ResyncPage:
        """Request the next page. The first reply also carries the size estimate."""
        record = region_rows.find_region(self._metadata.state, self._source.region)
        weigh = None if record is None or self._progress.load is self._load else record.copied
        reply = await self._request(AskSync(started.sync, query, self._source.rate(), weigh), SyncAnswer)
        if weigh is not None:
            self._progress.load = self._load = ResyncProgress(reply.weight)
        return reply.portion

    async def _run_progress_reports(self, upto: LogIndex) -> None:
        """Report the remaining bytes periodically, since the source cannot tell what has been stored here."""
        await run_loop("geo-resync-progress", partial(self._report_progress, upto), retry_on=DwError, retry_s=0)

    async def _report_progress(self, upto: LogIndex) -> None:
        await trio.sleep(_REPORT_INTERVAL_S)
        if self._load.estimated or self._load.requested_bytes:
            await self._request(AskRegions((), (upto, self._load.left)), KnownRegions)

    async def _merge(self, upto: LogIndex) -> None:
        await self._merge_available(upto)
        if self._cursor != upto:
            raise Overloaded(
                self._progress.problem or "not all of its changes to active-active directories have arrived"
            )

    @property
    def _cursor(self) -> LogIndex:
        record = region_rows.find_region(self._metadata.state, self._source.region)
        return LogIndex(0) if record is None else record.applied

    async def _request(self, request: RegionRequest, expected: type[_ReplyT]) -> _ReplyT:
        return await call_region(self._source.calls, self._source.region, request, expected, _REPLY_TIMEOUT_S)

    def _start_fetch(self, step: Fetch, started: SyncBegun, nursery: trio.Nursery) -> StoreData:
        """Start fetching the data, and return a command that references a placeholder segment."""
        files: list[FileData] = []
        length = 0
        for number, offset, count in step.pieces:
            files.append(FileData(number, ((offset, count, length),)))
            length += count
        self._load.requested_bytes += length
        pending = _PendingFetch(self._metadata.new_segment_id())
        self._pending_fetches[pending.promised] = pending
        nursery.start_soon(
            self._fetch, pending, FetchFiles(tuple(files), length, moment=started.begun.moment), started.sync
        )
        placeholder = Segment(LogIndex(0), pending.promised, _PLACEHOLDER_PROTECTION, length, length, (), b"")
        return StoreData(placeholder, tuple(files))

    async def _fetch(self, pending: _PendingFetch, request: FetchFiles, sync: int) -> None:
        try:
            stored = await self._retry_while_unreachable(partial(self._source.store, request.length, None, request))
        except DwError as failure:
            if not isinstance(failure, Unreachable):
                self._exclude_suspect_data()
            raise
        self._unreferenced[stored.segment.id], pending.stored = stored.segment, stored
        self._load.received_bytes += request.length
        if stored.lacking:
            await self._check_view(sync)
        pending.arrived.set()

    async def _check_view(self, sync: int) -> None:
        """Raise NothingToDo if the source has lost its view, without which it reports changed data as missing."""
        me = self._metadata.state.volume.region
        nothing = ResyncQuery(me, (), (), names=True, position=(ROOT, 0), until=ROOT, basis=())
        await self._request(AskSync(sync, nothing), SyncAnswer)

    async def _retry_while_unreachable(self, fetch: Callable[[], Awaitable[_T]]) -> _T:
        """Retry `fetch` while the source is unreachable. Raises the error of the last attempt."""
        for _ in range(_TRIES_MAX - 1):
            try:
                fetched = await fetch()
            except Unreachable as failure:
                if not self._progress.problem:
                    _log.warning("full resync is waiting for region %d: %s", self._source.region, failure)
                self._progress.problem = str(failure)
                await trio.sleep(_RETRY_S)
            else:
                self._progress.problem = ""
                return fetched
        return await fetch()

    def _exclude_suspect_data(self) -> None:
        """Exclude suspect file data from later attempts.

        If the primary cannot read that data, a resync that requests it never completes and blocks all replication.
        """
        self._progress.diff_attempts = _DIFF_ATTEMPTS_MAX  # another diff would find it again
        if (last := self._progress.compared) is not None:
            verdict = attrs.evolve(last.verdict, suspects=last.verdict.suspects.without_files())
            self._progress.compared = attrs.evolve(last, verdict=verdict)

    async def _drain_queue(self, keep_last: int) -> None:
        """Log the queued commands, except for the last `keep_last`."""
        while len(self._queue) > keep_last:
            await self._log(self._queue.popleft())
            await trio.lowlevel.checkpoint()  # a single node applies a command without yielding

    async def _log(self, step: Transfer) -> None:
        if self._is_repair:
            await self._export(divergence.endangered_seals(self._metadata.state, step))
        if step.data is None or step.data.segment is None:
            await self._metadata.perform(step)
            return
        pending = self._pending_fetches.pop(step.data.segment.id)
        await pending.arrived.wait()
        if pending.stored is None:
            raise BadRequest("the data of a file was not received")
        segment, data = pending.stored.segment, pending.stored.named_by(step.data)
        await self._export(divergence.overlaid(self._metadata.state, self._source.region, data))
        self._unreferenced.pop(segment.id, None)
        named = partial(self._segments.in_flight.discard, segment.id)
        await self._metadata.perform(replace(step, data=data), named)

    async def _export(self, numbers: set[InodeNumber]) -> None:
        if at_risk := numbers - self._exported:
            await self._exporter.keep_overlaid(self._source.region, at_risk)
            self._exported |= at_risk

    async def _remove_unreferenced(self) -> None:
        await self._segments.abandon(self._unreferenced.values())
        self._segments.in_flight.difference_update(self._unreferenced)
