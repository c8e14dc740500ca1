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
from dwd.model.errors import BadRequest, DwError
from dwd.model.ids import InodeNumber
from dwd.model.region import RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo import comparison, merge, merkle
from dwd.statemachine.geo.comparison import ComparisonResult
from dwd.statemachine.geo.merkle import MerkleDiff, MerkleTree, Subtree
from dwd.statemachine.schema.state import State
from dwd.storage.metadata.read_views import ReadViews, in_thread
from dwd.wire.region_messages import AskSubtrees, AskSync, RegionReply, RegionRequest, Subtrees, SyncAnswer, SyncBegun

_ReplyT = TypeVar("_ReplyT", bound=RegionReply)
_log = logging.getLogger("dwd.geo")
READING_S_MAX: Final = 1800.0  # for requests that read every inode
_RETRY_S: Final = 30.0  # repeat the request while computing the local side, to keep the remote snapshot open


async def call_region(
    calls: RegionCalls, region: RegionId, request: RegionRequest, expected: type[_ReplyT], seconds: float
) -> _ReplyT:
    """Send a request and return the reply. Raises the remote error, or BadRequest for an unexpected reply."""
    reply, _ = await calls.request(region, request, seconds)
    if not isinstance(reply, expected):
        raise BadRequest(f"unexpected reply {type(reply).__name__} from region {region}")
    return reply


async def descend(
    calls: RegionCalls,
    region: RegionId,
    state: State,
    template: AskSubtrees,
    lasts: Sequence[InodeNumber],
    numbers: range = merkle.ALL_NUMBERS,
) -> MerkleDiff:
    """Run a Merkle tree diff of the inodes of a region's realms that have these numbers.

    `state` is a local snapshot, and `lasts` describes the remote one. `template` is the template for each request,
    whose spans are filled in.
    """
    tree = MerkleTree(state, comparison.realms_of(state, region, single_primary=template.single_primary))
    diff = MerkleDiff((*merkle.lasts(state), *lasts), numbers)
    while spans := diff.question:
        diff.take(*await _compute_subtrees(calls, region, tree, replace(template, spans=spans)))
    return diff


async def _compute_subtrees(
    calls: RegionCalls, region: RegionId, tree: MerkleTree, request: AskSubtrees
) -> tuple[Sequence[Subtree], ...]:
    """Compute the local and the remote subtree digests concurrently, and return both."""
    ours: list[Subtree] = []
    local_done = trio.Event()

    async def compute_local() -> None:
        ours.extend(await in_thread(lambda progress: tree.subtrees(request.spans, progress)))
        local_done.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(compute_local)
        while True:
            theirs = await call_region(calls, region, request, Subtrees, READING_S_MAX)
            with trio.move_on_after(_RETRY_S):
                await local_done.wait()
                break
    return ours, theirs.subtrees


@attrs.frozen
class ResyncScoper:
    """The Merkle tree diff that precedes a full resync. `keep` preserves files that are to be overwritten."""

    snapshots: ReadViews
    keep: Callable[[RegionId, Collection[InodeNumber]], Awaitable[None]]

    async def differing(self, source: SourceRegion, started: SyncBegun) -> MerkleDiffResult | None:
        """Return the inodes that the resync must cover, or None if it must cover all."""
        region, last = source.region, source.progress.compared
        compared = (last.verdict if last else ComparisonResult()).differing
        async with self.snapshots.held() as state:
            if not resync_scope.is_diff_worthwhile(state, region, started.begun):
                return None
            template = AskSubtrees(started.sync, (), source.rate(), single_primary=merge.has_merging(state))
            diff = await descend(source.calls, region, state, template, started.begun.lasts)
            found = await in_thread(lambda _: resync_scope.differing(state, region, diff))
            if found is None:
                _log.info("too many differences from region %d for a Merkle tree diff: listing all its inodes", region)
                return None
            _log.info("the Merkle trees of region %d and this region differ in %d inodes", region, len(diff.found))
            query = await in_thread(lambda _: resync_scope.question(state, region, diff, compared))
            if not query.suspects:
                return found
            reply = await call_region(
                source.calls, region, AskSync(started.sync, query, source.rate()), SyncAnswer, READING_S_MAX
            )
            silent = await in_thread(lambda _: resync_scope.silent(state, diff, reply.portion.unchanged))
        return await self._add_repairs(region, found, silent) if silent.suspects.rows else found

    async def _add_repairs(
        self, region: RegionId, found: MerkleDiffResult, silent: SilentDivergence
    ) -> MerkleDiffResult:
        """Preserve silently diverged files, as the primary may be wrong, and add them to the resync.

        If they cannot be preserved they are left alone, and the comparison after the resync reports them.
        """
        count = len(silent.suspects.rows)
        try:
            if at_risk := silent.overwritten | silent.removed:
                await self.keep(region, at_risk)
        except DwError as failure:
            _log.warning(
                "%d inodes have silently diverged from region %d and will not be repaired: %s", count, region, failure
            )
            return attrs.evolve(found, numbers=found.numbers - silent.removed)
        _log.warning("%d inodes have silently diverged from region %d: the full resync will repair them", count, region)
        return attrs.evolve(found, suspects=silent.suspects)
