"""Replication acknowledgments that take effect immediately and are logged shortly afterward (ADR 26).

An acknowledgment from a remote region is valid whether or not it is logged. The log only informs the other nodes, so
logging is deferred only in a single-node cluster. The region gets its reply once the acknowledgment is logged or
superseded. It repeats its latest acknowledgment until it gets a reply, so none is lost if this process crashes.
"""

from collections.abc import Callable
from typing import Final

import attrs
import trio

from dwd.model.ids import LogIndex
from dwd.model.region import RegionId
from dwd.statemachine.schema.records import RegionRecord

HELD_S: Final = 0.02  # by then the client has submitted its next change and is waiting for the link


@attrs.define(eq=False)
class _DeferredAck:
    index: LogIndex
    due: float  # trio time; inherited from the first acknowledgment that this one superseded
    replaced: trio.Event = attrs.field(factory=trio.Event)


class DeferredAcks:
    """The deferred acknowledgments, at most one per region."""

    def __init__(self, is_alone: Callable[[], bool], heard: Callable[[], None]) -> None:
        """Initialize the table. `heard` is called whenever an acknowledgment takes effect."""
        self._is_alone = is_alone
        self._heard = heard
        self._held: dict[RegionId, _DeferredAck] = {}

    def reach(self, region: RegionRecord) -> LogIndex:
        """Return the outbox index that a region has acknowledged, including a deferred acknowledgment."""
        word = self._held.get(region.id)
        return region.acked if word is None else max(region.acked, word.index)

    async def hold(self, region: RegionId, index: LogIndex) -> bool:
        """Apply and defer an acknowledgment. Return True if it must now be logged, or False if superseded."""
        if not self._is_alone():
            return True
        before = self._held.get(region)
        if before is not None:
            if before.index > index:
                return False
            before.replaced.set()
        word = self._held[region] = _DeferredAck(index, trio.current_time() + HELD_S if before is None else before.due)
        self._heard()
        try:
            with trio.move_on_at(word.due):
                await word.replaced.wait()
        finally:
            if not word.replaced.is_set():
                del self._held[region]
        return not word.replaced.is_set()
