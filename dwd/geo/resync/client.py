"""Full resync client, used when the source's outbox no longer reaches back to the local position.

A resync starts with a Merkle tree diff that determines its scope (`dwd.geo.resync.merkle_diff`). From then
until the last part is logged, the local copy is partially resynced, and the state records that.
`dwd.geo.core.resync_target` plans the steps. Its commands are logged in order while the data for later ones is being
fetched.

An interrupted resync starts again but skips the files that were completely copied. A partly copied file is sent again,
so data fetches wait out a link failure for some time. A comparison follows each resync
(`dwd.geo.resync.anti_entropy`).
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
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
    opening,
)
from dwd.geo.replication.feed_client import FeedClient, FetchedSegment, SourceRegion
from dwd.geo.resync.divergent_export import DivergentExporter
from dwd.geo.resync.merkle_diff import ask
from dwd.model.errors import BadRequest, DwError, NothingToDo, Overloaded, RegionRefused, Unreachable
from dwd.model.ids import InodeNumber, LogIndex, SegmentId
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.statemachine.cluster.version import WITH_CUTS, WITH_TURNS, all_apply_as, all_nodes_are
from dwd.statemachine.geo import merge, stable_cut
from dwd.statemachine.geo.resync_messages import ResyncPage, ResyncQuery
from dwd.statemachine.schema import merge_rows, region_rows
from dwd.statemachine.schema.commands import FileData, StoreData, Transfer
from dwd.statemachine.schema.region_commands import DeferCopy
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
_ANSWER_S_MAX: Final = 60.0
_TURN_S_MAX: Final = 5.0  # drop: timeout for a region to report its turn
_AT_ONCE_MAX: Final = 8  # segments in flight; beyond this, the next step waits
_AGAIN_S: Final = 1.0
_TELL_S: Final = 1.0  # interval between progress reports
_REST_S_MAX: Final = 30.0  # longest backoff after persistent failures; each attempt logs a command in the primary
_SETTLING_S_MAX: Final = 8.0  # likewise while waiting for a stable cut; the primary retains all changes in between
_TRIES_MAX: Final = 300  # fetch attempts while the source is unreachable, before the resync is aborted
_DESCENTS_MAX: Final = 3  # each diff reads all rows in both regions; further attempts go without one
_UNSETTLED: Final = (
    "its active-active directories will be copied once all regions have seen the recent changes to them: this "
    "takes seconds, unless a region is offline or paused (until it returns or is removed), or two regions keep "
    "writing to the same file"
)
_TO_COME: Final = Protection(1, 0)

ResyncScopeFinder: TypeAlias = Callable[[SourceRegion, SyncBegun], Awaitable[MerkleDiffResult | None]]


@attrs.define(eq=False)
class _PendingFetch:
    """Data being fetched for a command that references the placeholder `promised` until it is `stored`."""

    promised: SegmentId
    here: trio.Event = attrs.field(factory=trio.Event)
    stored: FetchedSegment | None = None


class ResyncClient:
    """One full resync from one region. `keeping` preserves divergent files, and `descend` finds differences."""

    def __init__(self, way: SourceRegion, keeping: DivergentExporter, descend: ResyncScopeFinder) -> None:
        self._descend = descend
        self._way = way
        self._metadata = way.metadata
        self._segments = way.segments
        self._progress = way.progress
        self._keeping = keeping
        self._kept: set[InodeNumber] = set()  # avoids preserving a large file once per segment
        self._coming: dict[SegmentId, _PendingFetch] = {}
        self._queue: deque[Transfer] = deque()  # commands to log, in order
        self._unnamed: dict[SegmentId, Segment] = {}
        self._load = ResyncProgress(0)

    async def run(self) -> None:
        """Run the resync until it completes or is aborted."""
        region = self._way.region
        try:
            await self._sync()
        except* DwError as failures:
            await self._broken_off(first_failure(failures))
        else:
            self._progress.is_to_compare = self._progress.is_just_synced = True
            self._progress.descents, self._progress.rest_s, self._progress.load = 0, 0.0, None
            _log.info("full resync from region %d is complete; continuing with incremental replication", region)
        finally:
            await self._remove_unnamed()

    async def _broken_off(self, failure: DwError) -> None:
        is_news = isinstance(failure, RegionRefused) and str(failure) != self._progress.problem  # needs an operator
        if is_news or not self._progress.problem:
            _log.warning("full resync from region %d was aborted: %s", self._way.region, failure)
        self._progress.problem = str(failure)
        is_passing = isinstance(failure, Unreachable | Overloaded)
        longest_s = _AGAIN_S if is_passing else _SETTLING_S_MAX if isinstance(failure, NothingToDo) else _REST_S_MAX
        self._progress.rest_s = min(max(2 * self._progress.rest_s, _AGAIN_S), longest_s)
        await trio.sleep(self._progress.rest_s)

    async def _sync(self) -> None:
        await self._until_unhindered()
        copied = merge.copied_from(self._metadata.state)
        wants_cut = self._way.region in copied and all_nodes_are(self._metadata.state, WITH_CUTS)
        if wants_cut and not all_apply_as(self._metadata.state, WITH_CUTS):
            raise NothingToDo(
                "the nodes of this region run different versions: the copy starts once all run the same version"
            )
        begun = await self._ask(BeginSync(wants_cut), SyncBegun)
        first = opening(self._metadata.state, self._way.region, begun.begun)  # fail before the costly diff
        if self._way.region in copied:
            await self._check_copy(first)
        self._progress.problem = ""
        differing = await self._differing(begun)
        doubts = None if self._progress.compared is None else self._progress.compared.verdict.doubts
        steps = catch_up(self._metadata.state, self._way.region, begun.begun, doubts, differing)
        told = next(steps)
        if isinstance(told, Transfer):
            await self._log(told)  # records new primaries and divergent changes in the state
        self._progress.whole = False
        if merge.copied_from(self._metadata.state) != copied:
            raise Overloaded(AS_A_COPY)
        await self._keeping.keep(self._way.region)
        await self._perform(steps, begun)

    async def _until_unhindered(self) -> None:
        """Wait while a copy from another region is pending.

        Meanwhile, periodically apply the source's realm records and active-active changes, because that copy may depend
        on them.
        """
        state, region, due = self._metadata.state, self._way.region, trio.current_time() + _SETTLING_S_MAX
        while (copied := merge.copied_from(state)) and region not in copied:
            if trio.current_time() >= due:
                first = opening(state, region, (await self._ask(BeginSync(), SyncBegun)).begun)
                await self._log(first)
                await self._merge_on(first.upto)
                due = trio.current_time() + _SETTLING_S_MAX
            self._progress.problem = "active-active directories must first be copied from their primary region"
            await trio.sleep(_AGAIN_S)

    async def _check_copy(self, first: Transfer) -> None:
        """Confirm the cut, which lets more changes become stable. Raises NothingToDo if the copy must wait."""
        if first.cut is not None:
            await self._log(first)
        if not (hindrance := self._hindrance(first) or await self._gap(first)):
            await self._put_off(is_put_off=False)
            hindrance = self._hindrance(first)  # more may have been merged in the meantime
        if hindrance:
            is_behind = first.cut is not None and stable_cut.is_behind(self._metadata.state, await self._turns())
            await self._put_off(is_put_off=is_behind)
            await self._merge_on(first.upto)
            raise NothingToDo(hindrance)

    async def _gap(self, first: Transfer) -> str:
        """Return a reason to wait if some region has dropped changes that the cut lacks, else an empty string."""
        for region, after in () if first.cut is None else stable_cut.to_ask(self._metadata.state, first):
            if (await ask(self._way.calls, region, AskFeed(after, 0.0, self._way.rate()), Feed, _ANSWER_S_MAX)).torn:
                return _UNSETTLED
        return ""

    async def _differing(self, begun: SyncBegun) -> MerkleDiffResult | None:
        """Return the inodes that differ, or None if all inodes must be listed."""
        if self._progress.descents >= _DESCENTS_MAX:
            return None
        self._progress.descents += 1
        record = region_rows.find_region(self._metadata.state, self._way.region)
        if record is not None and record.torn:  # keep a cancelled resync's rows from following the snapshot
            await self._log(opening(self._metadata.state, self._way.region, begun.begun))
        return await self._descend(self._way, begun)

    def _hindrance(self, first: Transfer) -> str:
        """Return the reason why the copy cannot start with this command, or an empty string if it can."""
        if stable_cut.lacks_ours(self._metadata.state, first):
            return "this region's changes must be replicated there first"
        return "" if first.cut is None or stable_cut.is_enough(self._metadata.state, first) else _UNSETTLED

    async def _turns(self) -> list[int]:
        """Return the turns of all other regions, each of which confirms its progress for the cut.

        Unresponsive regions are skipped, because they would not benefit from further merging here.
        """
        turns, request = list[int](), AskRegions((), awaits_cut=True)
        for one in stable_cut.others(self._metadata.state):
            with suppress(DwError):
                turns.append((await ask(self._way.calls, one.id, request, KnownRegions, _TURN_S_MAX)).turn)
        return turns

    async def _put_off(self, *, is_put_off: bool) -> None:
        state, region = self._metadata.state, self._way.region
        if is_put_off != merge_rows.is_put_off(state, region) and all_nodes_are(state, WITH_TURNS):
            await self._metadata.perform(DeferCopy(region, is_put_off))

    async def _merge_on(self, upto: LogIndex) -> None:
        """Apply the source's active-active changes up to `upto`, unless a pending copy blocks them."""
        if self._cursor < upto and not merge.held_up_by(self._metadata.state):
            await FeedClient(self._way).run(upto)

    async def _perform(self, steps: Generator[Step, ResyncStepResult, None], begun: SyncBegun) -> None:
        answer: ResyncStepResult = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._tell_what_is_left, begun.begun.upto)
            while True:
                try:
                    step = steps.send(answer)
                except StopIteration:
                    await self._log_all(0)
                    nursery.cancel_scope.cancel()
                    return
                answer = None
                match step:
                    case ResyncQuery():
                        await self._log_all(0)  # the next request depends on them
                        answer = await self._portion(begun, step)
                    case Fetch():
                        answer = self._promise(step, begun.begun.moment, nursery)
                    case Merge():
                        await self._merge(step.upto)
                    case Transfer():
                        self._queue.append(step)
                        await self._log_all(_AT_ONCE_MAX)
                    case _:
                        assert_never(step)

    async def _portion(self, begun: SyncBegun, wanted: ResyncQuery) -> ResyncPage:
        """Request the next portion. The first reply also carries the size estimate."""
        record = region_rows.find_region(self._metadata.state, self._way.region)
        weigh = None if record is None or self._progress.load is self._load else record.copied
        reply = await self._ask(AskSync(begun.sync, wanted, self._way.rate(), weigh), SyncAnswer)
        if weigh is not None:
            self._progress.load = self._load = ResyncProgress(reply.weight)
        return reply.portion

    async def _tell_what_is_left(self, upto: LogIndex) -> None:
        """Report the remaining bytes periodically, since the source cannot tell what has been stored here."""
        while True:
            await trio.sleep(_TELL_S)
            if self._load.estimated or self._load.asked:
                with suppress(DwError):  # only used for metrics
                    await self._ask(AskRegions((), (upto, self._load.left)), KnownRegions)

    async def _merge(self, upto: LogIndex) -> None:
        await self._merge_on(upto)
        if self._cursor != upto:
            raise Overloaded(
                self._progress.problem or "not all of its changes to active-active directories have arrived"
            )

    @property
    def _cursor(self) -> LogIndex:
        record = region_rows.find_region(self._metadata.state, self._way.region)
        return LogIndex(0) if record is None else record.applied

    async def _ask(self, request: RegionRequest, expected: type[_ReplyT]) -> _ReplyT:
        return await ask(self._way.calls, self._way.region, request, expected, _ANSWER_S_MAX)

    def _promise(self, step: Fetch, moment: LogIndex, nursery: trio.Nursery) -> StoreData:
        """Start fetching the data, and return a command that references a placeholder segment."""
        files: list[FileData] = []
        length = 0
        for number, offset, count in step.pieces:
            files.append(FileData(number, ((offset, count, length),)))
            length += count
        self._load.asked += length
        coming = _PendingFetch(self._metadata.new_segment_id())
        self._coming[coming.promised] = coming
        nursery.start_soon(self._fetch, coming, FetchFiles(tuple(files), length, moment=moment))
        promised = Segment(LogIndex(0), coming.promised, _TO_COME, length, length, (), b"")
        return StoreData(promised, tuple(files))

    async def _fetch(self, coming: _PendingFetch, request: FetchFiles) -> None:
        try:
            stored = await self._patiently(partial(self._way.store, request.length, None, request))
        except DwError as failure:
            if not isinstance(failure, Unreachable):
                self._do_without_doubted_bytes()
            raise
        self._unnamed[stored.segment.id], coming.stored = stored.segment, stored
        self._load.come += request.length
        coming.here.set()

    async def _patiently(self, fetch: Callable[[], Awaitable[_T]]) -> _T:
        """Retry `fetch` while the source is unreachable. Raises the error of the last attempt."""
        for _ in range(_TRIES_MAX - 1):
            try:
                fetched = await fetch()
            except Unreachable as failure:
                if not self._progress.problem:
                    _log.warning("full resync is waiting for region %d: %s", self._way.region, failure)
                self._progress.problem = str(failure)
                await trio.sleep(_AGAIN_S)
            else:
                self._progress.problem = ""
                return fetched
        return await fetch()

    def _do_without_doubted_bytes(self) -> None:
        """Exclude suspect file data from later attempts.

        If the primary cannot read that data, a resync that requests it never completes and blocks all replication.
        """
        self._progress.descents = _DESCENTS_MAX  # another diff would find it again
        if (last := self._progress.compared) is not None:
            verdict = attrs.evolve(last.verdict, doubts=last.verdict.doubts.without_files())
            self._progress.compared = attrs.evolve(last, verdict=verdict)

    async def _log_all(self, but: int) -> None:
        """Log the queued commands, except for the last `but`."""
        while len(self._queue) > but:
            await self._log(self._queue.popleft())

    async def _log(self, step: Transfer) -> None:
        if step.data is None or step.data.segment is None:
            await self._metadata.perform(step)
            return
        coming = self._coming.pop(step.data.segment.id)
        await coming.here.wait()
        if coming.stored is None:
            raise BadRequest("the data of a file was not received")
        segment, data = coming.stored.segment, coming.stored.named_by(step.data)
        if at_stake := divergence.overlaid(self._metadata.state, self._way.region, data) - self._kept:
            await self._keeping.keep_overlaid(self._way.region, at_stake)
            self._kept |= at_stake
        self._unnamed.pop(segment.id, None)
        named = partial(self._segments.in_flight.discard, segment.id)
        await self._metadata.perform(replace(step, data=data), named)

    async def _remove_unnamed(self) -> None:
        await self._segments.abandon(self._unnamed.values())
        self._segments.in_flight.difference_update(self._unnamed)


def first_failure(failures: BaseExceptionGroup[DwError]) -> DwError:
    """Return the first error in a possibly nested exception group."""
    found = failures.exceptions[0]
    return first_failure(found) if isinstance(found, BaseExceptionGroup) else found
