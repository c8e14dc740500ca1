"""The status, metrics and dashboard row of defragmentation."""

from collections.abc import Iterator

import attrs

from dwd.model.display import shown_bytes
from dwd.storage.maintenance.defragmentation import Defragmenter
from dwd.wire import metrics_node
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.metric import Reading


@attrs.frozen
class DefragmentationMonitor:
    """The reports of defragmentation, which runs on the leader."""

    _defragmenter: Defragmenter

    def readings(self) -> Iterator[Reading]:
        """Yield the backlog and the totals."""
        stats = self._defragmenter.statistics()
        yield Reading(metrics_node.DEFRAGMENT_WAITING, {(): stats.files_waiting})
        yield Reading(metrics_node.DEFRAGMENTED_EXTENTS, {(): stats.extents_rewritten})
        yield Reading(metrics_node.DEFRAGMENTED, {(): stats.bytes_rewritten})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield the dashboard's row, once there has been something to rewrite."""
        stats, problem = self._defragmenter.statistics(), self._defragmenter.problem
        if stats.bytes_rewritten or problem:
            detail = f"{shown_bytes(stats.bytes_rewritten)} rewritten; files waiting: {stats.files_waiting:,}"
            paused = f"; paused: {problem}" if problem else ""
            yield ProtectionRow(subject="defragmentation", ok=True, last_success=None, detail=detail + paused)
