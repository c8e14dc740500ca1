"""Conversion of file data that is stored in a segment with a different protection.

A segment that a mount packs from files with different policies gets the strongest of them. The scrub visits every
segment once per period, and has mismatched data rewritten at its file's own protection.
"""

from contextlib import suppress

from dwd.maintenance.compaction import Compactor
from dwd.maintenance.core.conversion_plan import plan_misfits
from dwd.maintenance.throttle import BackgroundThrottle
from dwd.metadata.metadata import Metadata
from dwd.model.errors import BrickFault, NoSpace, SegmentLost
from dwd.model.segment import Segment
from dwd.segments.segments import Segments


class MixedSegmentConverter:
    """The converter of mixed segments, called by the scrub for each segment."""

    def __init__(self, metadata: Metadata, segments: Segments, repacker: Compactor, pacer: BackgroundThrottle) -> None:
        self._metadata = metadata
        self._segments = segments
        self._repacker = repacker
        self._pacer = pacer
        self.bytes_moved = 0

    async def refit(self, segment: Segment) -> None:
        """Move the mismatched data of one protection out of a segment. The next scrub handles the rest."""
        plan = plan_misfits(self._metadata.state, segment, self._segments.protection)
        if not plan.moves:
            return
        await self._pacer.spend(2 * plan.bytes, plan.protection.width)
        with suppress(NoSpace, BrickFault, SegmentLost):
            if await self._repacker.perform(plan):
                self.bytes_moved += plan.bytes
