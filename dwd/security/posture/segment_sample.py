"""The sample of one group's segments, by which the security audit checks that data is encrypted."""

import random
from typing import Final

from dwd.codec.segment_frames import FrameRange
from dwd.model.errors import DecryptionFailed, SegmentLost
from dwd.model.ids import SegmentId
from dwd.model.segment import Segment
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State
from dwd.storage.segments.segments import Segments
from dwd.wire.admin.group_statistics import SampleReport

_PROBES: Final = 16  # each yields the segments on both sides of a random id


def _sample(state: State) -> list[Segment]:
    start, end = keys.table(b"S")
    rows = list(state.store.range(start, end, 1))
    if rows:
        first, past = records.SEGMENT.decode(rows[0][1]).id, state.segments_end()
        for number in (past, *(random.randrange(first, past) for _ in range(_PROBES))):  # noqa: S311
            key = keys.segment(SegmentId(number))
            rows += [*state.store.range(key, end, 1), *filter(None, [state.store.last(start, key)])]
    return [records.SEGMENT.decode(raw) for raw in dict(rows).values()]


async def sample_segments(state: State, segments: Segments) -> SampleReport:
    """Read a frame of some segments. Raises DwError."""
    verdicts = {}
    for segment in _sample(state):
        try:
            verdicts[segment.id] = await _is_ciphertext(segments, segment)
        except SegmentLost:
            if state.find_segment(segment.id) is not None:  # otherwise deleted meanwhile
                raise
    return SampleReport(
        count=len(verdicts), plaintext=tuple(sorted(segment for segment in verdicts if not verdicts[segment]))
    )


async def _is_ciphertext(segments: Segments, segment: Segment) -> bool:
    """Return whether the stored bytes of a random frame authenticate under the volume key."""
    transform = segment.transform
    if transform is None or not transform.salt:
        return False
    frames = FrameRange(transform, segment.length, random.randrange(segment.length), 1)  # noqa: S311
    try:
        segments.codec.decode(frames, await segments.read_stored(segment, frames.start, frames.end - frames.start))
    except DecryptionFailed:
        return False
    return True
