"""Per-region replication progress, which the leader keeps in memory and loses with its leadership."""

from collections.abc import Collection

import attrs

from dwd.geo.core.fetch_planner import FetchPlanner, bytes_of
from dwd.geo.core.lag import ArrivalStats, ResyncProgress, Staleness
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import LagTarget, RealmId, RegionId
from dwd.statemachine.geo.comparison import ComparisonResult
from dwd.wire.region_messages import Feed


@attrs.frozen
class ReplicationStall:
    """A stall: received changes are refused by the local log, or their data cannot be fetched or stored."""

    after: LogIndex  # the stall ends when the cursor moves from here
    since: float
    why: str


@attrs.frozen
class AntiEntropyResult:
    """The result of a completed comparison with a region."""

    when: float  # trio time
    verdict: ComparisonResult
    paths: tuple[str, ...]  # displayable paths of some differing inodes
    repair_problem: str = ""  # why local versions could not be preserved, which prevented a full resync
    work_s: float = 0.0  # the time that its slices took, if there were several


@attrs.frozen
class PartialComparison:
    """The slices of a comparison that are done."""

    following: int = 0  # the first inode number of the next slice
    verdict: ComparisonResult = attrs.field(factory=ComparisonResult)
    work_s: float = 0.0


@attrs.frozen
class PrimaryDisagreement:
    """A disagreement with a region about which realms it is the primary of."""

    realms: frozenset[RealmId]
    since: float
    is_synced: bool = False  # a full resync was requested


@attrs.define
class ReplicationProgress:
    """The status of replication from one region. Times are on trio's clock."""

    staleness: Staleness
    arrivals: ArrivalStats = attrs.field(factory=lambda: ArrivalStats(LagTarget().seconds))
    problem: str = ""  # why nothing is being received
    unlogged: ReplicationStall | None = None  # the latest stall
    needs_resync: bool = False  # a full resync is needed, although the state does not record that
    awaited: Collection[RegionId] = ()  # its next change depends on changes from these regions
    compared: AntiEntropyResult | None = None  # the latest comparison
    comparing: PartialComparison | None = None  # the one in progress
    unlike: PrimaryDisagreement | None = None  # found by the latest attempt
    needs_comparison: bool = False  # it was offline or resynced since the last comparison
    is_just_synced: bool = False  # start the next comparison without the usual pause
    diff_attempts: int = 0  # Merkle tree diffs started since the last completed resync
    backoff_s: float = 0.0  # backoff after the last failed resync
    uncompared: str = ""  # why the last comparison failed
    pull: FetchPlanner | None = None  # the latest fetch planner
    load: ResyncProgress | None = None  # size of the current full resync, once estimated
    lost_at_source: dict[InodeNumber, LogIndex] = attrs.field(factory=dict)  # see must_withhold_ack()
    _backlog: tuple[int, int] = (0, 0)  # commands and bytes remaining after its last reply

    @property
    def lacking(self) -> tuple[int, int]:
        """The commands and bytes that are not yet replicated from the region, as of its last reply."""
        sizes = [] if self.pull is None else list(map(bytes_of, self.pull.unlogged))
        return len(sizes) + self._backlog[0], sum(sizes) + self._backlog[1] if self.load is None else self.load.left

    def record_reply(self, feed: Feed, now: float) -> None:
        """Update the progress from a feed reply."""
        if not (self.problem or self._backlog[0] or self.pull is None or any(self.pull.unlogged)):
            self.staleness.since = now  # caught up: the request was long-polling until now
        self.problem, self._backlog = "", (feed.more, feed.more_bytes)
        if not (feed.more or feed.torn):
            self.staleness.record_end(feed.upto, now)
