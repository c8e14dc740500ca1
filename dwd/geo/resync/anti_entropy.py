"""Anti-entropy: comparison with each primary region hourly, after an outage and after a resync (ADR 27).

A comparison blocks nothing. Differences are reported as findings, with paths. For a single-primary realm, the local
versions are copied to `unshipped` and a full resync then fetches those inodes again. In an active-active realm either
side may have data that the other lacks, so nothing is overwritten until an operator requests it. If two regions
persistently disagree about which realms a region is the primary of, one full resync is tried, and any remaining
disagreement is a finding.

The comparison itself changes nothing. It proceeds in slices of inode numbers, each with its own read views and followed
by a pause. If a slice is interrupted, it records the reason and is scheduled again.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Final

import attrs
import trio

from dwd.geo.replication.progress import AntiEntropyResult, PartialComparison, PrimaryDisagreement, ReplicationProgress
from dwd.geo.resync.merkle_diff import READING_S_MAX, call_region, descend
from dwd.model.errors import DwError, NothingToDo, Overloaded, ProtocolMismatch
from dwd.model.escaping import shown_name
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.region import RealmId, RegionId, VersionVector
from dwd.ports import RegionCalls
from dwd.statemachine.cluster.version import WITH_CUTS, all_apply_as
from dwd.statemachine.geo import comparison, merkle
from dwd.statemachine.geo.comparison import ComparisonResult, LeafSample, ReplicationPosition
from dwd.statemachine.geo.merkle import MerkleDiff
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.region_commands import ScheduleCopy
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import ReadViews, in_thread
from dwd.system.runtime.background import Attempt, run_periodic
from dwd.wire.region_messages import (
    AskDigests,
    AskLeaves,
    AskSubtrees,
    BeginComparing,
    ComparisonStarted,
    Leaves,
    RealmDigests,
    Subtrees,
)

_log = logging.getLogger("dwd.geo")
_INTERVAL_S: Final = 3600.0
_POLL_S: Final = 10.0
_REPLY_TIMEOUT_S: Final = 60.0  # for requests that read little
_ARRIVAL_S_MAX: Final = 60.0  # fail: time for the regions to catch up with each other
_ARRIVAL_POLL_S: Final = 0.1
_MISMATCH_GRACE_S: Final = 60.0  # grace period for disagreement about primaries, as during a promotion
_BACKOFF_FACTOR: Final = 9  # pause for this multiple of a slice's duration
_INTERVAL_FACTOR: Final = 200  # the interval is at least this multiple of a comparison's work


class _PrimaryMismatch(NothingToDo):
    """The two regions disagree about whether the remote region is the primary of these realms."""

    def __init__(self, realms: frozenset[RealmId]) -> None:
        super().__init__("the two regions do not yet agree on which directories that region is the primary of")
        self.realms = realms


@attrs.define(eq=False)
class AntiEntropy:
    """The anti-entropy service. The leader starts comparisons, and any node replies to them.

    `repair` starts a full resync from a region. `keep` preserves copies of local files beforehand.
    """

    metadata: Metadata
    snapshots: ReadViews
    calls: RegionCalls
    progress: Callable[[], Mapping[RegionId, ReplicationProgress]]
    repair: Callable[[RegionId], None]
    keep: Callable[[RegionId, Collection[InodeNumber]], Awaitable[None]]

    async def leaves(self, request: AskLeaves) -> Leaves:
        """Describe the requested inodes for a comparing region.

        Raises NothingToDo during a full resync, Overloaded if the requester's changes do not arrive in time, or
        BadRequest.
        """
        await self.metadata.refresh()
        me = self.metadata.state.volume.region
        return Leaves(await self._sample_leaves(me, request.position, request.numbers, with_paths=request.with_paths))

    async def digests(self, sender: RegionId, request: AskDigests) -> RealmDigests:
        """Return flat digests for a region without Merkle tree support. Raises NothingToDo if either side lags."""
        remote_position = request.position
        comparison.check_even(self.metadata.state, sender, remote_position)
        return RealmDigests(
            await self.snapshots.request(
                lambda state, progress: comparison.flat_digests(state, sender, remote_position, progress)
            )
        )

    async def copy_again(self, region: RegionId) -> str:
        """Recopy a region's active-active realms if they differ, preserving the local versions first (ADR 16).

        Returns a message for the operator, or an empty string if no such difference was found.
        """
        progress = self.progress().get(region)
        if progress is None or progress.compared is None or not (found := progress.compared.verdict.merged):
            return ""
        summary = f"{len(found)} active-active files and directories differ"
        try:
            await self._copy_again(region, progress.compared.verdict)
        except DwError as failure:
            return f"{summary} and were not repaired: {failure}"
        return (
            f"{summary}: the local versions are kept in `unshipped`; all active-active directories of that primary "
            "region are read-only here until they have been copied again"
        )

    async def _copy_again(self, region: RegionId, verdict: ComparisonResult) -> None:
        if not all_apply_as(self.metadata.state, WITH_CUTS):
            raise NothingToDo("a node in this region is too old to copy them exactly: upgrade it to this version")
        if len(verdict.differing) + verdict.left_out >= merkle.FOUND_MAX:
            raise NothingToDo(
                "there may be more differences than were found: save the local files you need, and rejoin this region"
            )
        await self.keep(region, verdict.merged)
        await self.metadata.perform(ScheduleCopy(region))

    async def run(self) -> None:
        """Run comparisons as they become due, for as long as this node is the leader."""
        await run_periodic("geo-anti-entropy", _POLL_S, partial(self._compare_due, {}))

    async def _compare_due(self, backoff_until: dict[RegionId, float]) -> None:
        for region, progress in self.progress().items():
            began = trio.current_time()
            is_backing_off = began < backoff_until.get(region, began) and not progress.is_just_synced
            if is_backing_off or not self._is_due(region, progress):
                continue
            if progress.is_just_synced:
                progress.is_just_synced, progress.comparing = False, None
            with Attempt("geo-compare", subject=f"region {region}") as attempt:
                await self._compare(region, progress)
            if attempt.failure is not None:
                progress.uncompared = str(attempt.failure)
            now = trio.current_time()
            backoff_until[region] = now + min(_INTERVAL_S, _BACKOFF_FACTOR * (now - began))

    def _is_due(self, region: RegionId, progress: ReplicationProgress) -> bool:
        state, last = self.metadata.state, progress.compared
        record = region_rows.find_region(state, region)
        if (
            progress.problem
            or progress.needs_resync
            or region_rows.is_witness(state)
            or record is None
            or record.witness
        ):
            return False
        if last is None or progress.needs_comparison:
            return True
        return trio.current_time() - last.when >= max(_INTERVAL_S, _INTERVAL_FACTOR * last.work_s)

    async def _compare(self, region: RegionId, progress: ReplicationProgress) -> None:
        if progress.lacking[0] > merkle.FOUND_MAX:
            raise Overloaded(f"{progress.lacking[0]} of its changes must be replicated first")
        try:
            await self._compare_trees(region, progress)
        except _PrimaryMismatch as mismatch:
            progress.comparing = None
            if not await self._repair_realms(region, progress, mismatch.realms):
                raise
        else:
            progress.unlike = None

    async def _repair_realms(self, region: RegionId, progress: ReplicationProgress, realms: frozenset[RealmId]) -> bool:
        """Start one full resync if a disagreement about primaries persists. Return whether it is now a finding."""
        now = trio.current_time()
        if progress.unlike is None or progress.unlike.realms != realms:
            progress.unlike = PrimaryDisagreement(realms, now)
        if now - progress.unlike.since < _MISMATCH_GRACE_S or progress.lacking[0]:
            return False
        if not progress.unlike.is_synced:
            _log.warning("region %d and this region disagree about the primary of realms %s", region, sorted(realms))
            progress.unlike = attrs.evolve(progress.unlike, is_synced=True)
            self.repair(region)
            return False
        known = region_rows.realms(self.metadata.state)
        roots = frozenset(known[realm].root if realm in known and known[realm].root else ROOT for realm in realms)
        named = tuple(f"the primary region of realm {realm}" for realm in sorted(realms)[: comparison.NAMED_MAX])
        progress.compared, progress.uncompared, progress.needs_comparison = (
            AntiEntropyResult(now, ComparisonResult(roots), named),
            "",
            True,
        )
        return True

    async def _compare_trees(self, region: RegionId, progress: ReplicationProgress) -> None:
        if not comparison.realms_of(self.metadata.state, region):  # it may have become a primary unnoticed
            progress.comparing = None
            remote = await call_region(self.calls, region, AskLeaves((), ()), Leaves, _REPLY_TIMEOUT_S)
            _check_same_realms(comparison.replication_position(self.metadata.state, region), remote.sample.moment)
            progress.compared, progress.needs_comparison = (
                AntiEntropyResult(trio.current_time(), ComparisonResult(), ()),
                False,
            )
            return
        done, started_at = progress.comparing or PartialComparison(), trio.current_time()
        diff, began, following = await self._diff(region, done.following)
        work_s = done.work_s + trio.current_time() - started_at
        verdict = await self._verify_differences(region, diff, began) if diff.found else ComparisonResult()
        if diff.is_cut and not verdict.differing:
            raise Overloaded(f"more than {merkle.FOUND_MAX} files and directories changed during the comparison")
        verdict = done.verdict.joined(verdict)
        if following in merkle.ALL_NUMBERS and not diff.is_cut and len(verdict.differing) < merkle.FOUND_MAX:
            progress.comparing, progress.uncompared = PartialComparison(following, verdict, work_s), ""
        else:
            await self._conclude(region, progress, verdict, work_s if done.following else 0.0)

    async def _conclude(
        self, region: RegionId, progress: ReplicationProgress, verdict: ComparisonResult, work_s: float
    ) -> None:
        paths = await self._paths(region, sorted(verdict.differing)[: comparison.NAMED_MAX])
        tried = progress.compared.verdict if progress.compared else ComparisonResult()
        # do not repeat a failed repair: each attempt stalls replication
        is_new = bool(verdict.repairable - tried.repairable)
        unrepaired = await self._prepare(region, verdict) if is_new else ""
        if unrepaired:
            verdict = attrs.evolve(verdict, repairable=tried.repairable)  # no repair was attempted
        progress.compared = AntiEntropyResult(trio.current_time(), verdict, paths, unrepaired, work_s)
        progress.comparing, progress.uncompared, progress.needs_comparison = None, "", False
        level, counts = logging.WARNING if paths else logging.INFO, (len(verdict.differing), verdict.left_out)
        _log.log(level, "compared with region %d: %d inodes differ, %d changed meanwhile", region, *counts)
        if is_new and not unrepaired:
            self.repair(region)

    async def _prepare(self, region: RegionId, verdict: ComparisonResult) -> str:
        """Preserve the files that a repair would overwrite, since the primary may be the side that is wrong.

        Returns the reason why that is not possible, or an empty string.
        """
        if verdict.suspects.is_partial:
            return "there may be more differences than were found"
        try:
            if verdict.at_stake:
                await self.keep(region, verdict.at_stake)
        except DwError as failure:
            return str(failure)
        return ""

    async def _diff(
        self, region: RegionId, first: int
    ) -> tuple[MerkleDiff, tuple[ReplicationPosition, ReplicationPosition], int]:
        """Diff a slice of two snapshots. Return the differences, the snapshots' positions and the slice's end."""
        comparison.replication_position(self.metadata.state, region)  # fail before opening a snapshot
        async with self.snapshots.held() as state:
            ours = comparison.replication_position(state, region)
            started = await call_region(self.calls, region, BeginComparing(), ComparisonStarted, _REPLY_TIMEOUT_S)
            if started.version != merkle.VERSION:
                versions = f"it uses digest version {started.version}, but this region uses version {merkle.VERSION}"
                raise ProtocolMismatch(f"{versions}: upgrade the older region")
            _check_same_realms(ours, started.moment)
            numbers = await in_thread(partial(merkle.next_slice, state, first))
            diff = await descend(self.calls, region, state, AskSubtrees(started.comparison, ()), started.lasts, numbers)
        with Attempt("geo-compare-end", subject=f"region {region}"):  # otherwise its snapshot times out
            await call_region(self.calls, region, AskSubtrees(started.comparison, ()), Subtrees, _REPLY_TIMEOUT_S)
        return diff, (ours, started.moment), numbers.stop

    async def _verify_differences(
        self, region: RegionId, diff: MerkleDiff, began: tuple[ReplicationPosition, ReplicationPosition]
    ) -> ComparisonResult:
        numbers = tuple(diff.found)
        before = await self._sample_leaves(region, began[1].position, numbers)
        remote = (
            await call_region(self.calls, region, AskLeaves(numbers, before.moment.position), Leaves, READING_S_MAX)
        ).sample
        samples = before, remote, await self._sample_leaves(region, remote.moment.position, numbers)
        _check_same_realms(*began, *(sample.moment for sample in samples))
        return comparison.classify_differences(self.metadata.state, diff.found, began, samples)

    async def _paths(self, region: RegionId, numbers: Sequence[InodeNumber]) -> tuple[str, ...]:
        """Return the paths of the inodes, asking the remote region about those that have no local name."""
        if not numbers:
            return ()
        found = dict((await self._sample_leaves(region, (), numbers, with_paths=True)).paths)
        if unnamed := tuple(number for number in numbers if number not in found):
            request = AskLeaves(unnamed, (), with_paths=True)
            found.update((await call_region(self.calls, region, request, Leaves, READING_S_MAX)).sample.paths)
        return tuple(shown_name(found[number]) if number in found else f"inode {number}" for number in numbers)

    async def _sample_leaves(
        self, primary: RegionId, other: VersionVector, numbers: Collection[InodeNumber], *, with_paths: bool = False
    ) -> LeafSample:
        """Wait until this region has reached position `other`, then read the given inodes from a snapshot."""
        deadline = trio.current_time() + _ARRIVAL_S_MAX
        while names := comparison.lacking(self.metadata.state, primary, other):
            if trio.current_time() > deadline:
                raise Overloaded(
                    f"changes from region {', '.join(names)} are not reaching one of the two regions being compared"
                )
            await trio.sleep(_ARRIVAL_POLL_S)
        return await self.snapshots.request(
            lambda state, _: comparison.sample_leaves(state, primary, numbers, with_paths=with_paths)
        )


def _check_same_realms(*positions: ReplicationPosition) -> None:
    realm_sets = [frozenset(position.realms) for position in positions]
    if mismatch := frozenset.union(*realm_sets) - frozenset.intersection(*realm_sets):
        raise _PrimaryMismatch(mismatch)
