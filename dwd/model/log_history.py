"""The history of a log, which shows whether two copies of it have been continued separately (ADR 74).

Terms and indexes cannot show that, because an old copy uses them again. Each leader therefore logs a random id.
"""

from typing import Final, Protocol

import msgspec

from dwd.model.ids import NodeId, VolumeId

MARKS_MAX: Final = 96  # older ones are dropped, so that a history fits into a handshake


class TermMark(msgspec.Struct, frozen=True, array_like=True):
    """What a leader logs when its term begins."""

    number: int  # consecutive, from 1
    id: int  # random
    term: int
    start: int  # no entry from this index on has an earlier term


class LogHistory(msgspec.Struct, frozen=True, array_like=True):
    """The committed part of a log."""

    marks: tuple[TermMark, ...] = ()  # in order; any but the last may be omitted
    index: int = 0  # of the last entry
    term: int = 0  # of that entry; 0: unknown
    is_current: bool = False  # the last mark is that of the node's present leader

    @property
    def number(self) -> int:
        """The number of the last mark, or 0."""
        return self.marks[-1].number if self.marks else 0

    def conflicts_with(self, other: "LogHistory") -> bool:
        """Return whether it is certain that neither log is a prefix of the other."""
        shorter, longer = (self, other) if self.index <= other.index else (other, self)
        ids, last = {mark.number: mark.id for mark in shorter.marks}, shorter.number
        return last > longer.number or any(
            ids.get(mark.number, mark.id) != mark.id
            or (mark.number > last and mark.start <= shorter.index and 0 < shorter.term < mark.term)
            for mark in longer.marks
        )

    def merged(self, other: "LogHistory") -> "LogHistory":
        """Return the longer of two histories that do not conflict, with the marks of both."""
        longer = self if self.index >= other.index else other
        marks = {mark.number: mark for mark in (*self.marks, *other.marks)}
        return LogHistory(tuple(marks[number] for number in sorted(marks)[-MARKS_MAX:]), longer.index, longer.term)


class HistoryCheck(Protocol):
    """The comparison of histories in the handshake of two daemons."""

    def own(self) -> LogHistory:
        """Return this node's history."""

    def for_bricks(self) -> LogHistory | None:
        """Return a recent history of the root group, if this process has one. Safe in any thread."""

    def check_peer(self, volume: VolumeId, node: NodeId, history: LogHistory | None) -> None:
        """Check a node of this cluster or of another region. Raises HistoryForked, or Unreachable to retry."""

    def check_region(self, volume: VolumeId, history: LogHistory | None) -> None:
        """Check a history against all that has been seen of that region so far. Raises HistoryForked."""
