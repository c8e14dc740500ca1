"""The metrics and dashboard rows of the brick index and of the budgets of disks."""

from collections.abc import Iterator

import attrs

from dwd.statemachine.cluster.holdings import indexed_segments, is_indexed
from dwd.statemachine.schema.state import State
from dwd.storage.maintenance.brick_throttle import BrickThrottle
from dwd.storage.maintenance.indexing import is_being_indexed
from dwd.storage.segments.counters import SegmentStatistics
from dwd.wire import metrics_node
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.metric import Reading


@attrs.frozen
class RepairMonitor:
    """The reports of one group on one node."""

    _state: State
    _counters: SegmentStatistics
    _throttle: BrickThrottle

    def readings(self) -> Iterator[Reading]:
        """Yield the metrics."""
        yield Reading(metrics_node.SHARDS_DELEGATED, {(): self._counters.shards_delegated})
        yield Reading(metrics_node.DISKS_LIMITED, {(): self._throttle.limited_disks()})
        yield Reading(metrics_node.BRICK_INDEX_COMPLETE, {(): int(is_indexed(self._state))})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield the dashboard's rows, while they have something to show."""
        if is_being_indexed(self._state):
            detail = f"being built; {indexed_segments(self._state):,} segments so far"
            yield ProtectionRow(subject="brick index", ok=True, last_success=None, detail=detail)
        if disks := self._throttle.limited_disks():
            detail = f"disks on which it yields to clients: {disks:,}"
            yield ProtectionRow(subject="background I/O", ok=True, last_success=None, detail=detail)
