"""Notes of where space may have become reclaimable, which spare the leader a scan. No command reads them."""

from typing import Final

import attrs

from dwd.model.ids import InodeNumber, SegmentId

_HINTS_MAX: Final = 65_536  # drop; of each kind


@attrs.define(eq=False)
class SpaceHints:
    """The notes of one replica. They are not stored, and the task that acts on one removes it."""

    partly_dead: set[SegmentId] = attrs.Factory(set)
    files: set[InodeNumber] = attrs.Factory(set)  # they have entered the trash, or their data has moved
    shared: set[SegmentId] = attrs.Factory(set)  # they have gained or lost a reference to shared data
    is_trash_outdated: bool = True  # the count of any file in the trash may be wrong

    def note_partly_dead(self, number: SegmentId) -> None:
        """Note a segment for compaction. The newest notes are the useful ones."""
        if len(self.partly_dead) >= _HINTS_MAX:
            self.partly_dead.clear()
        self.partly_dead.add(number)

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
