"""The space that purging each file of the trash frees. Pure.

Data that a snapshot or a current file also has frees nothing. Data that several removed files share counts for those
that are purged last, so the counts of the oldest files always add up to what purging them frees.
"""

from collections import Counter
from collections.abc import Generator, Iterator
from typing import Final, NamedTuple

from dwd.model.buckets import is_bucket
from dwd.model.ids import InodeNumber, SegmentId
from dwd.model.limits import FILE_BYTES_MAX
from dwd.model.segment import Extent, Segment
from dwd.statemachine.schema.records import OrphanRecord
from dwd.statemachine.schema.state import State

_STEP_ROWS: Final = 256  # read between yields
_SHARED_MAX: Final = 64  # drop; shared segments whose division is remembered


class Reclaimable(NamedTuple):
    """What purging one file frees."""

    bytes: int = 0  # of file data
    saved: int = 0  # the part of that which takes no space
    segments: float = 0.0


class TrashCounter:
    """A counter for one batch of files. Its generators yield often, and the state may change meanwhile."""

    def __init__(self, state: State, overhead: float) -> None:
        """Initialize the counter. New data takes `overhead` bytes on the bricks for each of its own."""
        self._state = state
        self._overhead = overhead
        self._divided: dict[SegmentId, dict[InodeNumber, int]] = {}
        self.sharers: set[InodeNumber] = set()  # the files in the trash that share a segment with the counted ones

    def counting(self, number: InodeNumber) -> Generator[None, None, Reclaimable]:
        """Count a file. One that has a name frees nothing."""
        if (orphan := self._state.find_orphan(number)) is None:
            return Reclaimable()
        size, saved, segments, own = 0, 0.0, 0.0, Counter[SegmentId]()
        for page in self._unheld(number, orphan, 0, FILE_BYTES_MAX):
            for _, extent in page:
                if not extent.inline:
                    own[extent.segment] += extent.length
                elif not extent.missing:
                    size += extent.length
            yield
        for position, (segment_id, length) in enumerate(own.items(), 1):
            if (segment := self._state.find_segment(segment_id)) is not None:
                freed = (
                    length if segment.live <= segment.length else (yield from self._dividing(segment)).get(number, 0)
                )
                size, segments = size + freed, segments + freed / segment.length
                if not is_bucket(segment.bricks[0]):  # whose free space is nominal
                    stored = segment.stored_length * segment.protection.overhead
                    saved += freed * max(0.0, 1 - stored / (segment.length * self._overhead))
            if not position % _STEP_ROWS:
                yield
        return Reclaimable(size, int(saved), segments)

    def _unheld(
        self, number: InodeNumber, orphan: OrphanRecord, start: int, end: int
    ) -> Iterator[list[tuple[int, Extent]]]:
        """Yield pages of the extents that no snapshot contains."""
        snapshot = self._state.snapshots_of(number).last_before(orphan.changed)
        while start < end and (page := list(self._state.extents(number, start, end, _STEP_ROWS))):
            yield [row for row in page if row[1].changed > snapshot]
            start = page[-1][0] + 1 if len(page) == _STEP_ROWS else end

    def _dividing(self, segment: Segment) -> Generator[None, None, dict[InodeNumber, int]]:
        """Return what each file in the trash frees of a segment whose references exceed its length."""
        if segment.id in self._divided:
            return self._divided[segment.id]
        references = Counter[tuple[int, InodeNumber]]()  # by the order of purging
        for position, packed in enumerate(self._state.contents(segment.id), 1):
            if (orphan := self._state.find_trashed(packed.inode)) is not None:
                for page in self._unheld(packed.inode, orphan, packed.offset, packed.offset + packed.length):
                    references[orphan.expires, packed.inode] += sum(
                        extent.length
                        for offset, extent in page
                        if extent.segment == segment.id and extent.at - packed.at == offset - packed.offset
                    )
                    yield
            elif not position % _STEP_ROWS:
                yield
        live, freed = segment.live, dict[InodeNumber, int]()
        for (_, number), length in sorted(references.items()):
            freed[number] = min(live, segment.length) - min(live - length, segment.length)
            live -= length
        if len(self._divided) == _SHARED_MAX:
            self._divided.clear()
        self._divided[segment.id] = freed
        self.sharers.update(freed)
        return freed
