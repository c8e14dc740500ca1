"""Notes of where space may have become reclaimable, which spare the leader a scan. No command reads them."""

from typing import Final

import attrs

from dwd.model.ids import InodeNumber, SegmentId
from dwd.model.segment import Segment
from dwd.model.units import MIB

LIVE_SHARE_MIN: Final = 0.5  # a segment with less live data is compacted
SMALL_SEGMENT_BYTES: Final = 2 * MIB  # a shorter one is merged with others
_HINTS_MAX: Final = 65_536  # drop; of each kind


@attrs.define(eq=False)
class SpaceHints:
    """The notes of one replica. They are not stored, and the task that acts on one removes it."""

    partly_dead: set[SegmentId] = attrs.Factory(set)
    mostly_dead: set[SegmentId] = attrs.Factory(set)  # compaction's scan finds those that these two have dropped
    small: set[SegmentId] = attrs.Factory(set)
    files: set[InodeNumber] = attrs.Factory(set)  # they have entered the trash, or their data has moved
    shared: set[SegmentId] = attrs.Factory(set)  # they have gained or lost a reference to shared data
    is_trash_outdated: bool = True  # the count of any file in the trash may be wrong

    def note_live(self, segment: Segment, live: int) -> None:
        """Note that the live bytes of a segment have changed."""
        if 0 < live < segment.length:
            if len(self.partly_dead) >= _HINTS_MAX:
                self.partly_dead.clear()  # the newest notes are the useful ones
            self.partly_dead.add(segment.id)
            if live < segment.length * LIVE_SHARE_MIN and len(self.mostly_dead) < _HINTS_MAX:
                self.mostly_dead.add(segment.id)
        else:
            self.partly_dead.discard(segment.id)
            self.mostly_dead.discard(segment.id)
        if not live:
            self.small.discard(segment.id)

    def note_if_small(self, segment: Segment) -> None:
        """Note a segment that takes an inode on each of its bricks for little data. Shared data would be duplicated."""
        is_small = 0 < segment.live <= segment.length < SMALL_SEGMENT_BYTES
        if is_small and not segment.in_bucket and len(self.small) < _HINTS_MAX:
            self.small.add(segment.id)

    def note_file(self, number: InodeNumber) -> None:
        """Note a file that must be counted again if it is in the trash."""
        if len(self.files) < _HINTS_MAX:
            self.files.add(number)
        else:
            self.is_trash_outdated = True

    def note_shared(self, number: SegmentId) -> None:
        """Note a segment whose files in the trash must be counted again."""
        if len(self.shared) < _HINTS_MAX:
            self.shared.add(number)
        else:
            self.is_trash_outdated = True
