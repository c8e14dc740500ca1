"""The in-memory Raft log: the entries that may still be needed, and the written, commit and applied indexes.

The indexes satisfy base <= applied <= committed <= last and applied <= written <= last. Only the term of the entry at
`base` is kept. A configuration entry is in effect as soon as it is in the log, so the log keeps the membership up to
date.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Final

from dwd.model.ids import LogIndex, Term
from dwd.model.invariants import invariant
from dwd.raft.configuration import IndexedConfiguration
from dwd.raft.membership import Membership
from dwd.raft.record import Recovery
from dwd.raft.types import Entry, Manifest

ENTRY_OVERHEAD_BYTES: Final = 32  # the maximum size of an encoded entry, excluding its data
_RUNS_MAX: Final = 4096  # of joined entries; the oldest, which are long committed, are forgotten


class RaftLog:
    """The entries after `base`. Those up to `written` are in the WAL."""

    def __init__(self, recovery: Recovery, membership: Membership, applied: LogIndex) -> None:
        """Start from the recovered WAL. The state store has applied the entries up to `applied`."""
        self.membership = membership
        self.offered: Manifest | None = None  # the newest snapshot that this node can send to followers
        self._base_index = recovery.base_index
        self._base_term = recovery.base_term
        self._entries = recovery.entries
        self._runs: deque[tuple[int, int]] = deque(maxlen=_RUNS_MAX)
        self.written = self.last_index
        self.committed = applied
        self.applied = applied
        invariant(self._base_index <= applied <= self.last_index, "R2", (self._base_index, applied, self.last_index))
        self.commit_to(LogIndex(min(recovery.hard_state.commit, self.last_index)))

    @property
    def base_index(self) -> LogIndex:
        """The index of the last entry that was compacted away."""
        return self._base_index

    @property
    def last_index(self) -> LogIndex:
        """The index of the last entry."""
        return LogIndex(self._base_index + len(self._entries))

    @property
    def last_term(self) -> Term:
        """The term of the last entry."""
        return self._entries[-1].term if self._entries else self._base_term

    def term(self, index: LogIndex) -> Term | None:
        """Return the term of the entry at an index, or None if it is compacted or does not exist."""
        at = index - self._base_index
        if at == 0:
            return self._base_term
        return self._entries[at - 1].term if 0 < at <= len(self._entries) else None

    def slice(self, first: int, last: int, bytes_max: int) -> list[Entry]:
        """Return entries [first, last], limited to `bytes_max` but at least one if the range is not empty.

        If it can, the result ends at an entry that is not joined to the next.
        """
        if first > last:
            return []
        found = self._entries[first - self._base_index - 1 : last - self._base_index]
        bytes_left = bytes_max
        for count, entry in enumerate(found):
            bytes_left -= len(entry.data) + ENTRY_OVERHEAD_BYTES
            if bytes_left < 0 and count > 0:
                return found[: self._unjoined(first, count)]
        return found

    def count_back(self, last: int, entries_max: int, bytes_max: int) -> int:
        """Return the length of the longest run of entries that ends at `last` and is within both limits."""
        end = max(0, last - self._base_index)
        sizes = (len(entry.data) for entry in reversed(self._entries[max(0, end - entries_max) : end]))
        return sum(total <= bytes_max for total in accumulate(sizes))

    def _unjoined(self, first: int, count: int) -> int:
        """Return the largest number of entries from `first`, up to `count`, that divides no run; else `count`."""
        last = first + count - 1
        return next((start - first for start, end in self._runs if first < start <= last < end), count)

    def join(self, runs: Iterable[tuple[int, int]]) -> None:
        """Note runs [first, last] of entries that a replica should have either all or none of."""
        self._runs.extend(runs)

    def append(self, entries: Sequence[Entry]) -> None:
        """Append commands, as the leader does."""
        invariant(not entries or entries[0].index == self.last_index + 1, "R3", "entries must be consecutive")
        self._entries.extend(entries)

    def append_any(self, entries: Sequence[Entry]) -> None:
        """Append entries that may include configuration changes."""
        self.append(entries)
        self.membership.took(entries)

    def accept(self, previous_index: LogIndex, previous_term: Term, entries: Sequence[Entry]) -> LogIndex | None:
        """Accept the leader's entries on a follower, replacing any that conflict.

        Return the last index known to match the leader's log, or None if the previous entry does not match.
        """
        if self.term(previous_index) != previous_term:
            return None
        for at, entry in enumerate(entries):
            if self.term(entry.index) != entry.term:
                if entry.index <= self.last_index:
                    self._truncate(entry.index)
                self.append_any(entries[at:])
                break
        return LogIndex(previous_index + len(entries))

    def last_not_after(self, index: LogIndex, term: Term) -> tuple[LogIndex, Term]:
        """Return the last entry at or before `index` with a term of at most `term`: the last possible match."""
        at = min(index, self.last_index)
        while at > self._base_index and self._entries[at - self._base_index - 1].term > term:
            at = LogIndex(at - 1)
        return at, self.term(at) or Term(0)

    def commit_to(self, index: LogIndex) -> None:
        """Advance the commit index. It never decreases."""
        if index > self.committed:
            invariant(index <= self.last_index, "R4", f"commit {index} of {self.last_index}")
            self.committed = index

    def written_to(self, entry: Entry) -> None:
        """Record that the WAL holds all entries up to this one, unless it has since been replaced."""
        if entry.index > self.written and self.term(entry.index) == entry.term:
            self.written = entry.index

    def applied_to(self, index: LogIndex) -> None:
        """Record that the state store has applied all entries up to `index`."""
        invariant(index <= min(self.committed, self.written), "R5", (index, self.committed, self.written))
        self.applied = max(self.applied, index)

    def unwritten(self, bytes_max: int) -> list[Entry]:
        """Return the next entries to write to the WAL."""
        return self.slice(self.written + 1, self.last_index, bytes_max)

    def unapplied(self, bytes_max: int) -> list[Entry]:
        """Return the next entries to apply: those that are committed and in the local WAL."""
        return self.slice(self.applied + 1, min(self.committed, self.written), bytes_max)

    def restore(self, manifest: Manifest) -> None:
        """Replace the entire log with a snapshot."""
        invariant(manifest.index > self.committed, "R16", (manifest.index, self.committed))
        self._base_index, self._base_term, self._entries = manifest.index, manifest.term, []
        self.written = self.committed = self.applied = manifest.index
        self.membership.restored(IndexedConfiguration(manifest.index, manifest.configuration))

    def compact(self, index: LogIndex) -> None:
        """Drop the entries up to `index` from memory."""
        if index <= self._base_index:
            return
        invariant(index <= self.applied, "R6", f"compact to {index}, applied {self.applied}")
        term = self.term(index)
        del self._entries[: index - self._base_index]
        self._base_index, self._base_term = index, term or Term(0)
        self.membership.compacted(index)

    def _truncate(self, index: LogIndex) -> None:
        invariant(index > self.committed, "R7", f"truncate at {index}, committed {self.committed}")
        del self._entries[index - self._base_index - 1 :]
        self.written = min(self.written, self.last_index)
        self.membership.truncated(index)
