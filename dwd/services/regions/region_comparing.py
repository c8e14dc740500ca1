"""Anti-entropy: compare what is here with each home, every hour, after it was away, and after each whole sync (ADR 27).

Rules: nothing stands still for it. What differs is a finding, with paths. Of a realm that has one home a whole sync
then brings those inodes again, once ours are copied aside; of an active-active one either side may have what the other
lacks, so nothing is overwritten until an operator asks for it. When a region takes itself for the home of other realms
than we do, for good, a whole sync tells who is right, and what is unlike after that is a finding. A comparison changes
nothing: broken off, it says why, and is due again.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Final

import attrs
import trio

from dwd.model.errors import DwError, NothingToDo, Overloaded, ProtocolMismatch
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.region import RealmId, RegionId, Seen
from dwd.model.shown import shown_name
from dwd.namespace import comparing, merkle, region_rows
from dwd.namespace.comparing import Look, Moment, Verdict
from dwd.namespace.merkle import Descent
from dwd.namespace.region_commands import CopyAnew
from dwd.namespace.sessions import WITH_CUTS, all_apply_as
from dwd.ports import RegionCalls
from dwd.services.metadata.metadata import Metadata
from dwd.services.metadata.snapshots import Snapshots
from dwd.services.regions.region_descending import READING_S_MAX, ask, descend
from dwd.services.regions.region_progress import Compared, Progress, Unlike
from dwd.services.regions.region_syncing import first_failure
from dwd.services.timing.beats import next_beat
from dwd.wire.region_messages import (
    AskDigests,
    AskLeaves,
    AskSubtrees,
    BeginComparing,
    ComparingBegun,
    Leaves,
    RealmDigests,
    Subtrees,
)

_log = logging.getLogger("dwd")
_EVERY_S: Final = 3600.0
_LOOK_S: Final = 10.0
_ANSWER_S_MAX: Final = 60.0  # for an answer that reads little
_ARRIVAL_S_MAX: Final = 60.0  # fail: for what one has to come to the other
_ARRIVAL_LOOK_S: Final = 0.1
_UNLIKE_S_MAX: Final = 60.0  # for which two may not know the same homes: a promotion is on its way
_RESTS: Final = 9  # times as long as a comparison took, before the next: a link may come and go all the time


class _OtherRealms(NothingToDo):
    """Only one of the two takes the other region for the home of these."""

    def __init__(self, realms: frozenset[RealmId]) -> None:
        super().__init__("the two do not know the same directories as that region's yet")
        self.realms = realms


@attrs.define(eq=False)
class Comparing:
    """Any node answers; the leader asks. `mend`: have a whole sync of a region; `keep`: copy files aside before."""

    metadata: Metadata
    snapshots: Snapshots
    calls: RegionCalls
    progress: Callable[[], Mapping[RegionId, Progress]]
    mend: Callable[[RegionId], None]
    keep: Callable[[RegionId, Collection[InodeNumber]], Awaitable[None]]

    async def leaves(self, request: AskLeaves) -> Leaves:
        """Raises NothingToDo: a whole sync is under way; Overloaded: what the other has does not come; BadRequest."""
        await self.metadata.refresh()
        me = self.metadata.state.volume.region
        return Leaves(await self._look(me, request.position, request.numbers, with_paths=request.with_paths))

    async def digests(self, sender: RegionId, request: AskDigests) -> RealmDigests:
        """For a region that knows no tree. Raises NothingToDo: one of us has changes that the other lacks."""
        its = request.position
        comparing.check_even(self.metadata.state, sender, its)
        return RealmDigests(
            await self.snapshots.ask(lambda state, beat: comparing.flat_digests(state, sender, its, beat))
        )

    async def copy_anew(self, region: RegionId) -> str:
        """If its active-active realms were found unlike ours: keep what differs here, and have them copied (ADR 36).

        Returns what an operator is to know of that; empty: nothing of the kind was found.
        """
        progress = self.progress().get(region)
        if progress is None or progress.compared is None or not (found := progress.compared.verdict.merged):
            return ""
        told = f"{len(found)} active-active files and directories differ"
        try:
            await self._copy_anew(region, progress.compared.verdict)
        except DwError as failure:
            return f"{told}, and stay so: {failure}"
        return f"{told}: ours are kept in `unshipped`; all of that home are read-only here until they have come anew"

    async def _copy_anew(self, region: RegionId, verdict: Verdict) -> None:
        if not all_apply_as(self.metadata.state, WITH_CUTS):
            raise NothingToDo("a node of this region is too old to copy them exactly: start it with this version")
        if len(verdict.differing) + verdict.left_out >= merkle.FOUND_MAX:
            raise NothingToDo("more may differ than was found: save what is right here, and let this region join anew")
        await self.keep(region, verdict.merged)
        await self.metadata.perform(CopyAnew(region))

    async def run(self) -> None:
        """Until this node leads no more."""
        rests_until: dict[RegionId, float] = {}
        while True:
            await next_beat(_LOOK_S)
            for region, progress in self.progress().items():
                began = trio.current_time()
                rests = began < rests_until.get(region, began) and not progress.is_just_synced
                if rests or not self._is_due(region, progress):
                    continue
                progress.is_just_synced = False
                try:
                    await self._compare(region, progress)
                except* DwError as failures:
                    progress.uncompared = str(first_failure(failures))
                now = trio.current_time()
                rests_until[region] = now + min(_EVERY_S, _RESTS * (now - began))

    def _is_due(self, region: RegionId, progress: Progress) -> bool:
        state, last = self.metadata.state, progress.compared
        record = region_rows.find_region(state, region)
        if progress.problem or progress.whole or region_rows.is_witness(state) or record is None or record.witness:
            return False
        return last is None or progress.is_to_compare or trio.current_time() - last.when >= _EVERY_S

    async def _compare(self, region: RegionId, progress: Progress) -> None:
        if progress.lacking[0] > merkle.FOUND_MAX:
            raise Overloaded(f"{progress.lacking[0]} of its changes have to come first")
        try:
            await self._compare_trees(region, progress)
        except _OtherRealms as unlike:
            if not await self._mend_realms(region, progress, unlike.realms):
                raise
        else:
            progress.unlike = None

    async def _mend_realms(self, region: RegionId, progress: Progress, realms: frozenset[RealmId]) -> bool:
        """Have one whole sync, when it has been so for a while. Says whether that is over, and it is a finding."""
        now = trio.current_time()
        if progress.unlike is None or progress.unlike.realms != realms:
            progress.unlike = Unlike(realms, now)
        if now - progress.unlike.since < _UNLIKE_S_MAX or progress.lacking[0]:
            return False
        if not progress.unlike.is_synced:
            _log.warning("region %d and this one do not agree on the home of realms %s", region, sorted(realms))
            progress.unlike = attrs.evolve(progress.unlike, is_synced=True)
            self.mend(region)
            return False
        known = region_rows.realms(self.metadata.state)
        roots = frozenset(known[one].root if one in known and known[one].root else ROOT for one in realms)
        named = tuple(f"the home of realm {one}" for one in sorted(realms)[: comparing.NAMED_MAX])
        progress.compared, progress.uncompared, progress.is_to_compare = Compared(now, Verdict(roots), named), "", True
        return True

    async def _compare_trees(self, region: RegionId, progress: Progress) -> None:
        if not comparing.realms_of(self.metadata.state, region):  # we may have missed that it is a home
            there = await ask(self.calls, region, AskLeaves((), ()), Leaves, _ANSWER_S_MAX)
            _check_same_realms(comparing.moment(self.metadata.state, region), there.look.moment)
            progress.compared, progress.is_to_compare = Compared(trio.current_time(), Verdict(), ()), False
            return
        descent, began = await self._descend(region)
        verdict = await self._judge(region, descent, began) if descent.found else Verdict()
        if descent.is_cut and not verdict.differing:
            raise Overloaded(f"more than {merkle.FOUND_MAX} files and directories changed while it was compared")
        paths = await self._paths(region, sorted(verdict.differing)[: comparing.NAMED_MAX])
        tried = progress.compared.verdict if progress.compared else Verdict()
        is_new = bool(verdict.mendable - tried.mendable)  # else it was tried in vain, and each try holds the feed up
        unmended = await self._prepare(region, verdict) if is_new else ""
        if unmended:
            verdict = attrs.evolve(verdict, mendable=tried.mendable)  # it has not been tried
        progress.compared, progress.uncompared = Compared(trio.current_time(), verdict, paths, unmended), ""
        progress.is_to_compare = False
        level, counts = logging.WARNING if paths else logging.INFO, (len(verdict.differing), verdict.left_out)
        told = "".join(f"; {path}" for path in paths)
        _log.log(level, "compared with region %d: %d inodes differ, %d changed meanwhile%s", region, *counts, told)
        if is_new and not unmended:
            self.mend(region)

    async def _prepare(self, region: RegionId, verdict: Verdict) -> str:
        """Keep what a mending would destroy: the home may be the one that is wrong. Says why that cannot be done."""
        if verdict.doubts.is_partial:
            return "more may differ than was found"
        try:
            if verdict.at_stake:
                await self.keep(region, verdict.at_stake)
        except DwError as failure:
            return str(failure)
        return ""

    async def _descend(self, region: RegionId) -> tuple[Descent, tuple[Moment, Moment]]:
        """What differs between a snapshot of ours and one of the other, and the moments of these."""
        comparing.moment(self.metadata.state, region)  # no snapshot is opened in vain
        async with self.snapshots.held() as state:
            ours = comparing.moment(state, region)
            begun = await ask(self.calls, region, BeginComparing(), ComparingBegun, _ANSWER_S_MAX)
            if begun.version != merkle.VERSION:
                versions = f"its digests are of version {begun.version}, ours of {merkle.VERSION}"
                raise ProtocolMismatch(f"{versions}: bring the older of the two up to date")
            _check_same_realms(ours, begun.moment)
            descent = await descend(self.calls, region, state, AskSubtrees(begun.comparison, ()), begun.lasts)
        with suppress(DwError):  # then it gives its snapshot up by itself
            await ask(self.calls, region, AskSubtrees(begun.comparison, ()), Subtrees, _ANSWER_S_MAX)
        return descent, (ours, begun.moment)

    async def _judge(self, region: RegionId, descent: Descent, began: tuple[Moment, Moment]) -> Verdict:
        numbers = tuple(descent.found)
        before = await self._look(region, began[1].position, numbers)
        there = (await ask(self.calls, region, AskLeaves(numbers, before.moment.position), Leaves, READING_S_MAX)).look
        looks = before, there, await self._look(region, there.moment.position, numbers)
        _check_same_realms(*began, *(look.moment for look in looks))
        return comparing.judge(self.metadata.state, descent.found, began, looks)

    async def _paths(self, region: RegionId, numbers: Sequence[InodeNumber]) -> tuple[str, ...]:
        """What has no name here may have one there."""
        if not numbers:
            return ()
        found = dict((await self._look(region, (), numbers, with_paths=True)).paths)
        if nameless := tuple(number for number in numbers if number not in found):
            request = AskLeaves(nameless, (), with_paths=True)
            found.update((await ask(self.calls, region, request, Leaves, READING_S_MAX)).look.paths)
        return tuple(shown_name(found[number]) if number in found else f"inode {number}" for number in numbers)

    async def _look(
        self, home: RegionId, other: Seen, numbers: Collection[InodeNumber], *, with_paths: bool = False
    ) -> Look:
        """When all is here that another region had."""
        deadline = trio.current_time() + _ARRIVAL_S_MAX
        while names := comparing.lacking(self.metadata.state, home, other):
            if trio.current_time() > deadline:
                raise Overloaded(f"changes of region {', '.join(names)} do not come to one of the two that compare")
            await trio.sleep(_ARRIVAL_LOOK_S)
        return await self.snapshots.ask(lambda state, _: comparing.look(state, home, numbers, with_paths=with_paths))


def _check_same_realms(*moments: Moment) -> None:
    told = [frozenset(one.realms) for one in moments]
    if unlike := frozenset.union(*told) - frozenset.intersection(*told):
        raise _OtherRealms(unlike)
