"""Which segments another region has yet to fetch: those that commands in the outbox name, and it has not applied.

Without their bytes it could not show what the home showed at that command (invariant N9), so they are not collected.
This is derived from the outbox, piece by piece; what is not known yet counts as awaited. So it is with all that die
during a whole sync, whose snapshot names them.
"""

import errno
from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import BrickId, LogIndex, SegmentId
from dwd.model.region import RegionId
from dwd.model.segment import Segment
from dwd.model.units import MIB
from dwd.namespace import keys, outbox, records, region_rows
from dwd.namespace.commands import StoreData
from dwd.namespace.outcomes import Done
from dwd.namespace.region_commands import AwaitSync
from dwd.namespace.state import State

_ROWS: Final = 512  # looked at in one piece: some milliseconds
_BYTES: Final = 4 * MIB  # of those
_SEGMENTS_MAX: Final = 250_000  # wait: 40 MiB; the outbox is read on when regions have fetched some


class SyncRecord(msgspec.Struct, frozen=True, array_like=True):
    """Table y. That sync is over when its region has acknowledged this index, for its snapshot is a later one."""

    changed: LogIndex


SYNC = records.Format(SyncRecord)


def await_sync(state: State, op: AwaitSync) -> Done:
    """In the place of an earlier one of that region, which nobody asks about any more."""
    known = region_rows.find_region(state, op.region)
    if known is None or not known.is_present or op.region == state.volume.region:
        raise NamespaceRefusal(errno.ENOENT)
    state.put(keys.sync(op.region), SYNC.encode(SyncRecord(state.index)))
    return Done()


def _syncs_under_way(state: State) -> Iterator[LogIndex]:
    """Where each began."""
    for key, raw in state.store.range(*keys.table(b"y")):
        region, begun = region_rows.find_region(state, RegionId(keys.number_of(key))), SYNC.decode(raw).changed
        if region is not None and region.is_present and region.acked < begun:
            yield begun


def find_dead(state: State, number: SegmentId) -> Segment | None:
    """The record of a segment that no extent points into, and whose shards are still there."""
    raw = state.store.get(keys.garbage(number))
    return None if raw is None else records.SEGMENT.decode(raw)


def awaited_on(state: State, brick: BrickId, beat: Callable[[int], None]) -> int:
    """How many of them have a shard on a brick. Give this a snapshot."""
    if not (state.volume.region and state.has_garbage):
        return 0
    awaited = AwaitedSegments(state)
    while awaited.read_on():
        beat(0)
    return sum(brick in dead.bricks and awaited.is_awaited(dead) for dead in state.segments(b"G"))


class AwaitedSegments:
    """Of one node; it holds also when that has not looked for long."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._named: OrderedDict[SegmentId, LogIndex] = OrderedDict()  # each with its command, in their order
        self._known = LogIndex(0)  # the outbox up to here

    def read_on(self) -> bool:
        """Look at the next commands; whether there are more."""
        state, named = self._state, self._named
        if not state.volume.region:
            return False
        shipped = self._shipped
        while named and next(iter(named.values())) <= shipped:
            named.popitem(last=False)
        if len(named) >= _SEGMENTS_MAX:
            return False
        rows = list(outbox.shipped(state, max(self._known, shipped), _ROWS, _BYTES))
        for index, row in rows:
            if isinstance(row.operation, StoreData) and row.operation.segment is not None:
                named[row.operation.segment.id] = index
        is_all = not rows or rows[-1][0] == outbox.last(state)  # by the next piece a busy volume would have more
        self._known = max(self._known, state.index) if is_all else rows[-1][0]
        return not is_all

    def is_awaited(self, dead: Segment) -> bool:
        """Whether a segment that no extent points into may still be asked for."""
        if not self._state.volume.region:
            return False
        if dead.id in self._named or dead.changed > max(self._known, self._shipped):
            return True
        return any(begun < dead.changed for begun in _syncs_under_way(self._state))

    @property
    def _shipped(self) -> LogIndex:
        """Nobody asks for the bytes of a command up to here: all have it, or it has left the outbox."""
        return max(outbox.common(self._state), self._state.volume.outbox_after)
