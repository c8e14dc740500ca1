"""Descend our Merkle tree and another region's: for a comparison, and before a whole sync, which goes by it (ADR 27).

Rules: a descent changes nothing, so a region that was a moment of its home stays one meanwhile, and can be promoted.
What a sync would destroy by what is found is copied aside first; if that cannot be done, it is left as it is.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final, TypeVar

import attrs
import trio
from msgspec.structs import replace

from dwd.model.errors import BadRequest, DwError
from dwd.model.ids import InodeNumber
from dwd.model.region import RegionId
from dwd.namespace import comparing, merging, merkle, sync_descending
from dwd.namespace.comparing import Verdict
from dwd.namespace.merkle import Descent, Subtree, Tree
from dwd.namespace.state import State
from dwd.namespace.sync_descending import Silent
from dwd.namespace.sync_receiving import Differing
from dwd.ports import RegionCalls
from dwd.services.metadata.snapshots import Snapshots, in_thread
from dwd.services.regions.region_pulling import Way
from dwd.wire.region_messages import AskSubtrees, AskSync, RegionReply, RegionRequest, Subtrees, SyncAnswer, SyncBegun

_ReplyT = TypeVar("_ReplyT", bound=RegionReply)
_log = logging.getLogger("dwd")
READING_S_MAX: Final = 1800.0  # for an answer that reads every inode
_AGAIN_S: Final = 30.0  # a question is repeated while we make our own answer, or the other would give its snapshot up


async def ask(
    calls: RegionCalls, region: RegionId, request: RegionRequest, expected: type[_ReplyT], seconds: float
) -> _ReplyT:
    """Raises what the other does; BadRequest: it answers something else."""
    reply, _ = await calls.ask(region, request, seconds)
    if not isinstance(reply, expected):
        raise BadRequest(f"region {region} answers {type(reply).__name__}")
    return reply


async def descend(
    calls: RegionCalls, region: RegionId, state: State, asked: AskSubtrees, lasts: Sequence[InodeNumber]
) -> Descent:
    """To its end, of that region's realms. `state`: a snapshot of ours; `lasts`: of the other's.

    `asked`: every question, but for its spans.
    """
    tree = Tree(state, comparing.realms_of(state, region, single_home=asked.single_home))
    descent = Descent((*merkle.lasts(state), *lasts))
    while spans := descent.question:
        descent.take(*await _both(calls, region, tree, replace(asked, spans=spans)))
    return descent


async def _both(
    calls: RegionCalls, region: RegionId, tree: Tree, request: AskSubtrees
) -> tuple[Sequence[Subtree], ...]:
    """Our answer and the other's, made side by side."""
    ours: list[Subtree] = []
    made = trio.Event()

    async def make_ours() -> None:
        ours.extend(await in_thread(lambda beat: tree.subtrees(request.spans, beat)))
        made.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(make_ours)
        while True:
            theirs = await ask(calls, region, request, Subtrees, READING_S_MAX)
            with trio.move_on_after(_AGAIN_S):
                await made.wait()
                break
    return ours, theirs.subtrees


@attrs.frozen
class Descending:
    """Before whole syncs. `keep`: copy files aside that a region's are to take the place of."""

    snapshots: Snapshots
    keep: Callable[[RegionId, Collection[InodeNumber]], Awaitable[None]]

    async def differing(self, way: Way, begun: SyncBegun) -> Differing | None:
        """What that sync is to speak of; None: of every inode."""
        region, last = way.region, way.progress.compared
        judged = (last.verdict if last else Verdict()).differing
        async with self.snapshots.held() as state:
            if not sync_descending.is_worth_it(state, region, begun.begun):
                return None
            asked = AskSubtrees(begun.sync, (), way.rate(), single_home=merging.has_merging(state))
            descent = await descend(way.calls, region, state, asked, begun.begun.lasts)
            found = await in_thread(lambda _: sync_descending.differing(state, region, descent))
            if found is None:
                _log.info("too much differs from region %d for a descent: all its inodes are listed", region)
                return None
            _log.info("the Merkle trees of region %d and ours differ in %d inodes", region, len(descent.found))
            wanted = await in_thread(lambda _: sync_descending.question(state, region, descent, judged))
            if not wanted.suspects:
                return found
            answer = await ask(way.calls, region, AskSync(begun.sync, wanted, way.rate()), SyncAnswer, READING_S_MAX)
            silent = await in_thread(lambda _: sync_descending.silent(state, descent, answer.portion.unchanged))
        return await self._mending(region, found, silent) if silent.doubts.rows else found

    async def _mending(self, region: RegionId, found: Differing, silent: Silent) -> Differing:
        """The home may be the one that is wrong. What is left here the comparison behind the sync finds, and names."""
        count = len(silent.doubts.rows)
        try:
            if at_stake := silent.overwritten | silent.removed:
                await self.keep(region, at_stake)
        except DwError as failure:
            _log.warning("%d inodes differ from region %d in silence, and stay so: %s", count, region, failure)
            return attrs.evolve(found, numbers=found.numbers - silent.removed)
        _log.warning("%d inodes differ from region %d in silence: the whole sync brings them", count, region)
        return attrs.evolve(found, doubts=silent.doubts)
