"""Raft's WAL records (hard state, entries, snapshot), and their replay into a log.

Every record contains the complete hard state, so old records can be deleted without losing it.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from dwd.model.errors import CorruptWal
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.raft.configuration import Configuration, IndexedConfiguration, decode_configuration
from dwd.raft.types import Entry, EntryKind, HardState, Manifest

_MARK_EVERY: Final = 64  # records per mark; the WAL is trimmed by whole files, so a coarse map is enough


class _Record(msgspec.Struct, frozen=True, array_like=True):
    hard_state: HardState
    entries: list[Entry]
    snapshot: Manifest | None = None  # replaces the preceding log; the entries follow it


_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(_Record)


def encode_record(hard_state: HardState, entries: list[Entry], snapshot: Manifest | None = None) -> bytes:
    """Encode a WAL record's payload, in the oldest format that can represent it."""
    if hard_state.recovering:
        return _encoder.encode(_Record(hard_state, entries, snapshot))
    base_fields = (hard_state.term, hard_state.vote, hard_state.commit)
    if snapshot is None and not hard_state.configurations:
        return _encoder.encode((base_fields, entries))
    return _encoder.encode(((*base_fields, hard_state.configurations), entries, snapshot))


def encode_begin_behind(hard_state: HardState, applied: LogIndex, members: Configuration) -> bytes:
    """Encode a record that restarts the log after `applied`.

    It names no snapshot content, because the state store already holds everything up to that index.
    """
    return encode_record(hard_state, [], Manifest(applied, hard_state.term, members, b""))


def _decode(sequence: int, payload: bytes) -> _Record:
    try:
        return _decoder.decode(payload)
    except msgspec.DecodeError as error:
        raise CorruptWal(f"record {sequence} of the log cannot be decoded: {error}") from error


def entries_of(sequence: int, payload: bytes) -> list[Entry]:
    """Return the entries in a WAL record. Raises CorruptWal."""
    return _decode(sequence, payload).entries


class RecordPositions:
    """A coarse map from log indexes to WAL records, used to trim the WAL after a state store flush."""

    def __init__(self) -> None:
        self._marks: deque[tuple[int, LogIndex]] = deque()
        self._last_marked = -_MARK_EVERY

    def note(self, sequence: int, entries: Sequence[Entry], snapshot: Manifest | None = None) -> None:
        """Note that record `sequence` holds these entries, optionally preceded by a snapshot."""
        if snapshot is not None:
            self._marks.clear()
            self._marks.append((sequence, snapshot.index))
            self._last_marked = sequence
            return
        if not entries:
            return
        while self._marks and self._marks[-1][1] >= entries[0].index:
            self._marks.pop()
        if sequence - self._last_marked >= _MARK_EVERY:
            self._marks.append((sequence, entries[-1].index))
            self._last_marked = sequence

    def needed_from(self, durable: LogIndex) -> int:
        """Return the first record to keep once the entries up to `durable` are durable in the state store.

        That record still holds an entry at or before `durable`, whose term is needed after a restart.
        """
        return next((sequence for sequence, index in reversed(self._marks) if index <= durable), 0)

    def release(self, durable: LogIndex) -> int:
        """Like needed_from(), but also discard older marks. No earlier index may be queried afterward."""
        while len(self._marks) > 1 and self._marks[1][1] <= durable:
            self._marks.popleft()
        return self._marks[0][0] if self._marks and self._marks[0][1] <= durable else 0


class Recovery:
    """The log and hard state rebuilt by replaying WAL records, oldest first.

    If `snapshot` is set and is ahead of the state store's applied index, the node crashed while installing it. Its
    content is on disk and must be installed before anything else.
    """

    def __init__(self, drop_to: LogIndex) -> None:
        """Start a replay that keeps no entries up to `drop_to`: they are applied, and no follower needs them."""
        self._drop_to = drop_to
        self.hard_state = HardState(Term(0), NodeId(0), LogIndex(0))
        self.base_index = LogIndex(0)
        self.base_term = Term(0)
        self.entries: list[Entry] = []
        self.configurations: list[IndexedConfiguration] = []
        self.snapshot: Manifest | None = None
        self.positions = RecordPositions()
        self._empty = True

    def add(self, sequence: int, payload: bytes) -> None:
        """Replay the next record.

        Raises:
            CorruptWal: the record cannot be decoded, or entries before it are missing.
        """
        record = _decode(sequence, payload)
        self.hard_state = record.hard_state
        if record.snapshot is not None:
            self._restart_after(record.snapshot)
        self._add_configurations(record.hard_state.configurations, record.entries)
        for entry in record.entries:
            self._add_entry(sequence, entry)
        self.positions.note(sequence, record.entries, record.snapshot)

    @property
    def last_index(self) -> LogIndex:
        """The index of the last entry, or 0 if there has never been one."""
        return LogIndex(self.base_index + len(self.entries))

    def check_applied(self, applied: LogIndex) -> None:
        """Check that the log is consistent with the state store's applied index.

        Raises:
            CorruptWal: the log ends before that index or starts after it.
        """
        last = self.last_index
        if not self.base_index <= applied <= last:
            raise CorruptWal(
                f"the log holds entries {self.base_index + 1} to {last}, but the state store has applied {applied}: "
                "one of the two is not from this volume's last run; restore both from the same backup"
            )

    def _restart_after(self, snapshot: Manifest) -> None:
        self.base_index, self.base_term, self.entries = snapshot.index, snapshot.term, []
        self.configurations = [IndexedConfiguration(snapshot.index, snapshot.configuration)]
        self.snapshot = snapshot
        self._empty = False

    def _add_configurations(self, known: Sequence[IndexedConfiguration], entries: Sequence[Entry]) -> None:
        """Add the configurations that precede these entries and that no remaining record has supplied."""
        first = entries[0].index if entries else None
        while first is not None and self.configurations and self.configurations[-1].index >= first:
            self.configurations.pop()
        for configuration in known:
            newest = self.configurations[-1].index if self.configurations else -1
            if configuration.index > newest and (first is None or configuration.index < first):
                self.configurations.append(configuration)

    def _add_entry(self, sequence: int, entry: Entry) -> None:
        offset = entry.index - self.base_index - 1
        if offset > len(self.entries) and not self._empty:
            raise CorruptWal(f"record {sequence} of the log: entries before {entry.index} are missing")
        if entry.kind is EntryKind.CONFIGURATION:
            self.configurations.append(IndexedConfiguration(entry.index, decode_configuration(entry.data)))
        if (self._empty and entry.index > 1) or entry.index <= max(self.base_index, self._drop_to):
            # The preceding entries were trimmed or are not needed: the state store has them.
            self.base_index, self.base_term, self.entries = entry.index, entry.term, []
        else:
            del self.entries[offset:]
            self.entries.append(entry)
        self._empty = False


def continues_from(records: Iterable[tuple[int, bytes]], index: LogIndex, term: Term) -> bool:
    """Return whether a log continues from the state as of this index and term. Raises CorruptWal.

    Index 0 with term 0 stands for the empty state.
    """
    recovery = Recovery(drop_to=index)
    for sequence, payload in records:
        recovery.add(sequence, payload)
    return (recovery.base_index, recovery.base_term) == (index, term)
