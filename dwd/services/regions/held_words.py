"""Words of other regions, of how far they have our outbox, that count already and are logged a moment later (ADR 26).

Rules: a word is true whether or not it is logged; the log is how other nodes hear of it. So one is held only by a node
that is alone. Its region is answered when it is logged, or when a later word has taken its place: a region says its
last word again until that is answered, so none is lost with this process.
"""

from collections.abc import Callable
from typing import Final

import attrs
import trio

from dwd.model.ids import LogIndex
from dwd.model.region import RegionId
from dwd.namespace.records import RegionRecord

HELD_S: Final = 0.02  # who was answered has asked for the next change by then, and waits for the link


@attrs.define(eq=False)
class _Word:
    index: LogIndex
    due: float  # trio's: of the first of those whose place it has taken
    replaced: trio.Event = attrs.field(factory=trio.Event)


class HeldWords:
    """At most one of each region."""

    def __init__(self, is_alone: Callable[[], bool], heard: Callable[[], None]) -> None:
        """`heard` is called when one more counts."""
        self._is_alone = is_alone
        self._heard = heard
        self._held: dict[RegionId, _Word] = {}

    def reach(self, region: RegionRecord) -> LogIndex:
        """How far it has our outbox."""
        word = self._held.get(region.id)
        return region.acked if word is None else max(region.acked, word.index)

    async def hold(self, region: RegionId, index: LogIndex) -> bool:
        """Let a word count. Returns whether it is to be logged, now: else a later one will be."""
        if not self._is_alone():
            return True
        before = self._held.get(region)
        if before is not None:
            if before.index > index:
                return False
            before.replaced.set()
        word = self._held[region] = _Word(index, trio.current_time() + HELD_S if before is None else before.due)
        self._heard()
        try:
            with trio.move_on_at(word.due):
                await word.replaced.wait()
        finally:
            if not word.replaced.is_set():
                del self._held[region]
        return not word.replaced.is_set()
