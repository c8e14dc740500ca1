"""The undo log of a command: prior row values and changes to the live counts of segments.

A row is recorded once, before its first change. Segment counts are updated only at the end, so data that one command
frees and the next one references again never becomes garbage in between.
"""

from collections import Counter
from typing import Final

import attrs

from dwd.model.ids import InodeNumber, SegmentId
from dwd.statemachine.schema.store import Store

FILE_TABLES: Final = b"IE57"  # the tables that a write changes, by inode
_UNDONE_TABLES: Final = b"IDXEOPnaxl57"  # counters (V, S, B) are adjusted, local tables are kept


@attrs.define(eq=False)
class Undo:
    """The undo log of one command."""

    freed: Counter[SegmentId]  # net bytes that are no longer referenced
    before: dict[bytes, bytes | None] = attrs.field(factory=dict)
    names: set[tuple[InodeNumber, bytes]] = attrs.field(factory=set)  # (directory, name) pairs looked up
    passed: set[InodeNumber] = attrs.field(factory=set)  # directories checked for merges

    def note(self, store: Store, key: bytes) -> None:
        """Record a row's current value before it changes."""
        if key not in self.before and key[0] in _UNDONE_TABLES:
            self.before[key] = store.get(key)
