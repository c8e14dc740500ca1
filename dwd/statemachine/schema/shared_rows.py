"""Table u: the bytes by which references to each segment exceed its length, and their total.

The volume's counters count shared data once per reference. Subtracting the total counts no segment beyond its length,
so that clones do not make a volume appear full.
"""

from dwd.model.cluster_version import SHARED_FILES
from dwd.model.ids import SegmentId
from dwd.model.segment import Segment
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State


def used_bytes(state: State) -> int:
    """Return the bytes of file data in the volume, without the additional references to shared data."""
    return state.volume.used - total(state)


def total(state: State) -> int:
    """Return the excess of all segments."""
    return _count(state, keys.SHARED_TOTAL)


def excess(state: State, number: SegmentId) -> int:
    """Return the recorded excess of a segment. Conflict copies made before SHARED_FILES have none."""
    return _count(state, keys.shared(number))


def update(state: State, segment: Segment, live: int) -> None:
    """Record that the live bytes of a segment change from `segment.live` to `live`."""
    if max(segment.live, live) <= segment.length or state.version < SHARED_FILES:
        return
    if state.trash_usage.inodes:
        state.space_hints.note_shared(segment.id)
    before, after = excess(state, segment.id), max(0, live - segment.length)
    _put_count(state, keys.shared(segment.id), after)
    _put_count(state, keys.SHARED_TOTAL, total(state) + after - before)


def add_to_total(state: State, excess: int) -> None:
    """Count the rows of an arriving partition, or with a negative value those of a leaving one."""
    if excess:
        _put_count(state, keys.SHARED_TOTAL, total(state) + excess)


def _count(state: State, key: bytes) -> int:
    raw = state.store.get(key)
    return 0 if raw is None else records.COUNT.decode(raw).count


def _put_count(state: State, key: bytes, count: int) -> None:
    if count:
        state.put(key, records.COUNT.encode(records.CountRecord(state.index, count)))
    else:
        state.delete(key)
