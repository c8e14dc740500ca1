"""Take a whole sync of another region, where its outbox does not reach back to what we have.

Rules: it begins with a descent of the Merkle trees, which says what it speaks of (region_descending.py). From then on
what is here is a mixture until the last part is logged, and the state says so. What is next is decided by
dwd.namespace.sync_receiving; its commands are logged in order, while bytes for those that follow are on their way.
Broken off, it begins again, and files that were copied are not sent anew. One that was not whole is, so bytes wait a
while for a link that is cut. A comparison follows it (region_comparing.py).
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

from dwd.geo.lagging import Load
from dwd.model.errors import BadRequest, DwError, NothingToDo, Overloaded, RegionRefused, Unreachable
from dwd.model.ids import InodeNumber, LogIndex, SegmentId
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.namespace import cuts, merge_rows, merging, region_rows, strays
from dwd.namespace.commands import FileData, StoreData, Transfer
from dwd.namespace.region_commands import PutOffCopy
from dwd.namespace.sessions import WITH_CUTS, WITH_TURNS, all_apply_as, all_nodes_are
from dwd.namespace.sync_messages import Portion, Wanted
from dwd.namespace.sync_receiving import AS_A_COPY, Answer, Differing, Fetch, Merge, Step, catch_up, opening
from dwd.services.regions.region_descending import ask
from dwd.services.regions.region_pulling import RegionPuller, Stored, Way
from dwd.services.regions.stray_keeping import StrayKeeping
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
_log = logging.getLogger("dwd")
_ANSWER_S_MAX: Final = 60.0
_TURN_S_MAX: Final = 5.0  # drop: for a region to say its turn
_AT_ONCE_MAX: Final = 8  # segments on their way; then the next step waits
_AGAIN_S: Final = 1.0
_TELL_S: Final = 1.0  # between two words of how much is left
_REST_S_MAX: Final = 30.0  # between two that fail for what does not end by itself: each is a command at the home
_SETTLING_S_MAX: Final = 8.0  # likewise for a cut: the home remembers all that comes between two
_TRIES_MAX: Final = 300  # of bytes, while the other region cannot be reached; then the sync is broken off
_DESCENTS_MAX: Final = 3  # each reads all rows in both regions: a sync that is broken off more often goes on without
_UNSETTLED: Final = (
    "its active-active directories are copied when all regions have seen what was changed there lately: that takes "
    "seconds, unless one is away or paused (until it is back or removed), or two keep writing to one file"
)
_TO_COME: Final = Protection(1, 0)

Descend: TypeAlias = Callable[[Way, SyncBegun], Awaitable[Differing | None]]


@attrs.define(eq=False)
class _Coming:
    """Bytes on their way, and the command that they are for: it names `promised`, and is to name `stored`."""

    promised: SegmentId
    here: trio.Event = attrs.field(factory=trio.Event)
    stored: Stored | None = None


class RegionSyncer:
    """One sync of one region. `keeping` saves what is here and not there; `descend`: what differs."""

    def __init__(self, way: Way, keeping: StrayKeeping, descend: Descend) -> None:
        self._descend = descend
        self._way = way
        self._metadata = way.metadata
        self._segments = way.segments
        self._progress = way.progress
        self._keeping = keeping
        self._kept: set[InodeNumber] = set()  # a large file is not copied again for each of its segments
        self._coming: dict[SegmentId, _Coming] = {}
        self._queue: deque[Transfer] = deque()  # to be logged, in this order
        self._unnamed: dict[SegmentId, Segment] = {}
        self._load = Load(0)

    async def run(self) -> None:
        """Returns when it is done, or broken off."""
        region = self._way.region
        try:
            await self._sync()
        except* DwError as failures:
            await self._broken_off(first_failure(failures))
        else:
            self._progress.is_to_compare = self._progress.is_just_synced = True
            self._progress.descents, self._progress.rest_s, self._progress.load = 0, 0.0, None
            _log.info("all of region %d is here: what it does from now on follows", region)
        finally:
            await self._remove_unnamed()

    async def _broken_off(self, failure: DwError) -> None:
        is_news = isinstance(failure, RegionRefused) and str(failure) != self._progress.problem  # somebody has to act
        if is_news or not self._progress.problem:
            _log.warning("a whole sync of region %d is broken off: %s", self._way.region, failure)
        self._progress.problem = str(failure)
        is_passing = isinstance(failure, Unreachable | Overloaded)
        longest_s = _AGAIN_S if is_passing else _SETTLING_S_MAX if isinstance(failure, NothingToDo) else _REST_S_MAX
        self._progress.rest_s = min(max(2 * self._progress.rest_s, _AGAIN_S), longest_s)
        await trio.sleep(self._progress.rest_s)

    async def _sync(self) -> None:
        await self._until_unhindered()
        copied = merging.copied_from(self._metadata.state)
        wants_cut = self._way.region in copied and all_nodes_are(self._metadata.state, WITH_CUTS)
        if wants_cut and not all_apply_as(self._metadata.state, WITH_CUTS):
            raise NothingToDo("the nodes of this region are of two versions: a copy begins when all are of one")
        begun = await self._ask(BeginSync(wants_cut), SyncBegun)
        first = opening(self._metadata.state, self._way.region, begun.begun)  # a refusal costs no descent
        if self._way.region in copied:
            await self._check_copy(first)
        self._progress.problem = ""
        differing = await self._differing(begun)
        doubts = None if self._progress.compared is None else self._progress.compared.verdict.doubts
        steps = catch_up(self._metadata.state, self._way.region, begun.begun, doubts, differing)
        told = next(steps)
        if isinstance(told, Transfer):
            await self._log(told)  # now the state knows of every new home, and what is here and not there
        self._progress.whole = False
        if merging.copied_from(self._metadata.state) != copied:
            raise Overloaded(AS_A_COPY)
        await self._keeping.keep(self._way.region)
        await self._perform(steps, begun)

    async def _until_unhindered(self) -> None:
        """Now and then we hear what it says of realms, and merge on: some copy may be waiting for just that."""
        state, region, due = self._metadata.state, self._way.region, trio.current_time() + _SETTLING_S_MAX
        while (copied := merging.copied_from(state)) and region not in copied:
            if trio.current_time() >= due:
                first = opening(state, region, (await self._ask(BeginSync(), SyncBegun)).begun)
                await self._log(first)
                await self._merge_on(first.upto)
                due = trio.current_time() + _SETTLING_S_MAX
            self._progress.problem = "active-active directories have to come from their home first"
            await trio.sleep(_AGAIN_S)

    async def _check_copy(self, first: Transfer) -> None:
        """Give our word, by which more gets settled. Raises NothingToDo: it cannot begin yet."""
        if first.cut is not None:
            await self._log(first)
        if not (hindrance := self._hindrance(first) or await self._gap(first)):
            await self._put_off(is_put_off=False)
            hindrance = self._hindrance(first)  # more may have been merged until that was logged
        if hindrance:
            is_behind = first.cut is not None and cuts.is_behind(self._metadata.state, await self._turns())
            await self._put_off(is_put_off=is_behind)
            await self._merge_on(first.upto)
            raise NothingToDo(hindrance)

    async def _gap(self, first: Transfer) -> str:
        """Not empty: a region has dropped changes that the cut lacks."""
        for region, after in () if first.cut is None else cuts.to_ask(self._metadata.state, first):
            if (await ask(self._way.calls, region, AskFeed(after, 0.0, self._way.rate()), Feed, _ANSWER_S_MAX)).torn:
                return _UNSETTLED
        return ""

    async def _differing(self, begun: SyncBegun) -> Differing | None:
        """None: every inode is to be listed."""
        if self._progress.descents >= _DESCENTS_MAX:
            return None
        self._progress.descents += 1
        record = region_rows.find_region(self._metadata.state, self._way.region)
        if record is not None and record.torn:  # rows of a sync that was cancelled are not to come behind our snapshot
            await self._log(opening(self._metadata.state, self._way.region, begun.begun))
        return await self._descend(self._way, begun)

    def _hindrance(self, first: Transfer) -> str:
        """Why a copy cannot begin so; empty: it can."""
        if cuts.lacks_ours(self._metadata.state, first):
            return "what was changed here has to be there first"
        return "" if first.cut is None or cuts.is_enough(self._metadata.state, first) else _UNSETTLED

    async def _turns(self) -> list[int]:
        """Of all others, who each say a word for it. One that does not answer would get nothing of our merging on."""
        turns, request = list[int](), AskRegions((), awaits_cut=True)
        for one in cuts.others(self._metadata.state):
            with suppress(DwError):
                turns.append((await ask(self._way.calls, one.id, request, KnownRegions, _TURN_S_MAX)).turn)
        return turns

    async def _put_off(self, *, is_put_off: bool) -> None:
        state, region = self._metadata.state, self._way.region
        if is_put_off != merge_rows.is_put_off(state, region) and all_nodes_are(state, WITH_TURNS):
            await self._metadata.perform(PutOffCopy(region, is_put_off))

    async def _merge_on(self, upto: LogIndex) -> None:
        """Its changes of active-active realms, unless a copy holds them up."""
        if self._cursor < upto and not merging.held_up_by(self._metadata.state):
            await RegionPuller(self._way).run(upto)

    async def _perform(self, steps: Generator[Step, Answer, None], begun: SyncBegun) -> None:
        answer: Answer = None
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
                    case Wanted():
                        await self._log_all(0)  # what is asked next depends on it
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

    async def _portion(self, begun: SyncBegun, wanted: Wanted) -> Portion:
        """With the first we hear how much there is to come."""
        record = region_rows.find_region(self._metadata.state, self._way.region)
        weigh = None if record is None or self._progress.load is self._load else record.copied
        reply = await self._ask(AskSync(begun.sync, wanted, self._way.rate(), weigh), SyncAnswer)
        if weigh is not None:
            self._progress.load = self._load = Load(reply.weight)
        return reply.portion

    async def _tell_what_is_left(self, upto: LogIndex) -> None:
        """The other region cannot know which of the bytes that it has sent are here."""
        while True:
            await trio.sleep(_TELL_S)
            if self._load.estimated or self._load.asked:
                with suppress(DwError):  # it is only for figures
                    await self._ask(AskRegions((), (upto, self._load.left)), KnownRegions)

    async def _merge(self, upto: LogIndex) -> None:
        await self._merge_on(upto)
        if self._cursor != upto:
            raise Overloaded(self._progress.problem or "its changes of active-active directories have not all come")

    @property
    def _cursor(self) -> LogIndex:
        record = region_rows.find_region(self._metadata.state, self._way.region)
        return LogIndex(0) if record is None else record.applied

    async def _ask(self, request: RegionRequest, expected: type[_ReplyT]) -> _ReplyT:
        return await ask(self._way.calls, self._way.region, request, expected, _ANSWER_S_MAX)

    def _promise(self, step: Fetch, moment: LogIndex, nursery: trio.Nursery) -> StoreData:
        """Have the bytes fetched; until they are here a segment stands for them that is not there."""
        files: list[FileData] = []
        length = 0
        for number, offset, count in step.pieces:
            files.append(FileData(number, ((offset, count, length),)))
            length += count
        self._load.asked += length
        coming = _Coming(self._metadata.new_segment_id())
        self._coming[coming.promised] = coming
        nursery.start_soon(self._fetch, coming, FetchFiles(tuple(files), length, moment=moment))
        promised = Segment(LogIndex(0), coming.promised, _TO_COME, length, length, (), b"")
        return StoreData(promised, tuple(files))

    async def _fetch(self, coming: _Coming, request: FetchFiles) -> None:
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
        """Raises what the last try does."""
        for _ in range(_TRIES_MAX - 1):
            try:
                fetched = await fetch()
            except Unreachable as failure:
                if not self._progress.problem:
                    _log.warning("a whole sync of region %d waits for it: %s", self._way.region, failure)
                self._progress.problem = str(failure)
                await trio.sleep(_AGAIN_S)
            else:
                self._progress.problem = ""
                return fetched
        return await fetch()

    def _do_without_doubted_bytes(self) -> None:
        """If the home cannot read them, no sync that asks for them ends, and nothing else comes meanwhile."""
        self._progress.descents = _DESCENTS_MAX  # another would find them again
        if (last := self._progress.compared) is not None:
            verdict = attrs.evolve(last.verdict, doubts=last.verdict.doubts.without_files())
            self._progress.compared = attrs.evolve(last, verdict=verdict)

    async def _log_all(self, but: int) -> None:
        """Log what is in hand, but for the last so many."""
        while len(self._queue) > but:
            await self._log(self._queue.popleft())

    async def _log(self, step: Transfer) -> None:
        if step.data is None or step.data.segment is None:
            await self._metadata.perform(step)
            return
        coming = self._coming.pop(step.data.segment.id)
        await coming.here.wait()
        if coming.stored is None:
            raise BadRequest("the bytes of a file did not come")
        segment, data = coming.stored.segment, coming.stored.named_by(step.data)
        if at_stake := strays.overlaid(self._metadata.state, self._way.region, data) - self._kept:
            await self._keeping.keep_overlaid(self._way.region, at_stake)
            self._kept |= at_stake
        self._unnamed.pop(segment.id, None)
        named = partial(self._segments.in_flight.discard, segment.id)
        await self._metadata.perform(replace(step, data=data), named)

    async def _remove_unnamed(self) -> None:
        await self._segments.abandon(self._unnamed.values())
        self._segments.in_flight.difference_update(self._unnamed)


def first_failure(failures: BaseExceptionGroup[DwError]) -> DwError:
    """However deep in nurseries it was raised."""
    found = failures.exceptions[0]
    return first_failure(found) if isinstance(found, BaseExceptionGroup) else found
