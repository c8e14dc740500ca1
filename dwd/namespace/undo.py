"""What a command changed, so that it can be taken back: rows as they were, and bytes of segments that went or came.

Rules: a row is noted once, before its first change. Segments are settled when all is done: bytes that one command frees
and the next one names again are never garbage in between.
"""

from collections import Counter
from typing import Final

import attrs

from dwd.model.ids import InodeNumber, SegmentId
from dwd.namespace.store import Store

_TAKEN_BACK: Final = b"IDXEOPnaxl"  # tables; what is counted (V, S, B) is counted back, what is ours alone stays


@attrs.define(eq=False)
class Undo:
    """Of one command."""

    freed: Counter[SegmentId]  # bytes that are no longer pointed at, less those that are again
    before: dict[bytes, bytes | None] = attrs.field(factory=dict)
    names: set[tuple[InodeNumber, bytes]] = attrs.field(factory=set)  # that were looked for, each with its directory
    passed: set[InodeNumber] = attrs.field(factory=set)  # of which it was asked whether they are one with another

    def note(self, store: Store, key: bytes) -> None:
        """A row is about to change."""
        if key not in self.before and key[0] in _TAKEN_BACK:
            self.before[key] = store.get(key)
