"""Merkle tree diff against a remote region, for comparisons and to scope a full resync (ADR 27).

A diff changes nothing, so a region that holds a consistent copy of its primary keeps it, and can still be promoted.
Local files that the resync would overwrite are preserved first. If that fails, they are left unchanged.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final, TypeVar

import attrs
import trio
from msgspec.structs import replace

from dwd.geo.core import resync_scope
from dwd.geo.core.resync_scope import SilentDivergence
from dwd.geo.core.resync_target import MerkleDiffResult
from dwd.geo.replication.feed_client import SourceRegion
from dwd.metadata.read_views import ReadViews, in_thread
from dwd.model.errors import BadRequest, DwError
from dwd.model.ids import InodeNumber
from dwd.model.region import RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo import comparison, merge, merkle
from dwd.statemachine.geo.comparison import ComparisonResult
from dwd.statemachine.geo.merkle import MerkleDiff, MerkleTree, Subtree
from dwd.statemachine.schema.state import State
from dwd.wire.region_messages import AskSubtrees, AskSync, RegionReply, RegionRequest, Subtrees, SyncAnswer, SyncBegun

_ReplyT = TypeVar("_ReplyT", bound=RegionReply)
_log = logging.getLogger("dwd.geo")
READING_S_MAX: Final = 1800.0  # for requests that read every inode
_AGAIN_S: Final = 30.0  # repeat the request while computing the local side, to keep the remote snapshot open


async def ask(
    calls: RegionCalls, region: RegionId, request: RegionRequest, expected: type[_ReplyT], seconds: float
) -> _ReplyT:
    """Send a request and return the reply. Raises the remote error, or BadRequest for an unexpected reply."""
    reply, _ = await calls.ask(region, request, seconds)
    if not isinstance(reply, expected):
        raise BadRequest(f"unexpected reply {type(reply).__name__} from region {region}")
    return reply


async def descend(
    calls: RegionCalls, region: RegionId, state: State, asked: AskSubtrees, lasts: Sequence[InodeNumber]
) -> MerkleDiff:
    """Run a complete Merkle tree diff of a region's realms.

    `state` is a local snapshot, and `lasts` describes the remote one. `asked` is the template for each request, whose
    spans are filled in.
    """
    tree = MerkleTree(state, comparison.realms_of(state, region, single_home=asked.single_home))
    descent = MerkleDiff((*merkle.lasts(state), *lasts))
    while spans := descent.question:
        descent.take(*await _both(calls, region, tree, replace(asked, spans=spans)))
    return descent


async def _both(
    calls: RegionCalls, region: RegionId, tree: MerkleTree, request: AskSubtrees
) -> tuple[Sequence[Subtree], ...]:
    """Compute the local and the remote subtree digests concurrently, and return both."""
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
class ResyncScoper:
    """The Merkle tree diff that precedes a full resync. `keep` preserves files that are to be overwritten."""

    snapshots: ReadViews
    keep: Callable[[RegionId, Collection[InodeNumber]], Awaitable[None]]

    async def differing(self, way: SourceRegion, begun: SyncBegun) -> MerkleDiffResult | None:
        """Return the inodes that the resync must cover, or None if it must cover all."""
        region, last = way.region, way.progress.compared
        judged = (last.verdict if last else ComparisonResult()).differing
        async with self.snapshots.held() as state:
            if not resync_scope.is_worth_it(state, region, begun.begun):
                return None
            asked = AskSubtrees(begun.sync, (), way.rate(), single_home=merge.has_merging(state))
            descent = await descend(way.calls, region, state, asked, begun.begun.lasts)
            found = await in_thread(lambda _: resync_scope.differing(state, region, descent))
            if found is None:
                _log.info("too many differences from region %d for a Merkle tree diff: listing all its inodes", region)
                return None
            _log.info("the Merkle trees of region %d and this region differ in %d inodes", region, len(descent.found))
            wanted = await in_thread(lambda _: resync_scope.question(state, region, descent, judged))
            if not wanted.suspects:
                return found
            answer = await ask(way.calls, region, AskSync(begun.sync, wanted, way.rate()), SyncAnswer, READING_S_MAX)
            silent = await in_thread(lambda _: resync_scope.silent(state, descent, answer.portion.unchanged))
        return await self._mending(region, found, silent) if silent.doubts.rows else found

    async def _mending(self, region: RegionId, found: MerkleDiffResult, silent: SilentDivergence) -> MerkleDiffResult:
        """Preserve silently diverged files, as the primary may be wrong, and add them to the resync.

        If they cannot be preserved they are left alone, and the comparison after the resync reports them.
        """
        count = len(silent.doubts.rows)
        try:
            if at_stake := silent.overwritten | silent.removed:
                await self.keep(region, at_stake)
        except DwError as failure:
            _log.warning(
                "%d inodes have silently diverged from region %d and will not be repaired: %s", count, region, failure
            )
            return attrs.evolve(found, numbers=found.numbers - silent.removed)
        _log.warning("%d inodes have silently diverged from region %d: the full resync will repair them", count, region)
        return attrs.evolve(found, doubts=silent.doubts)
