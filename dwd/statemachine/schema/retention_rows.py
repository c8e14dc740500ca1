"""Table r: the retention and holds of each inode, an index by expiry, the legal holds, and one summary row."""

import struct
from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import PINNED, SEALED
from dwd.model.partition_ids import partition_of
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.records import AnyRecord, Format, HoldRecord
from dwd.statemachine.schema.state import State


class RetentionSummary(msgspec.Struct, frozen=True, array_like=True):
    """The counts of sealed inodes and legal holds, and the retention clock, which runs while `retained` is not 0."""

    changed: LogIndex = LogIndex(0)
    files: int = 0  # sealed inodes other than directories
    directories: int = 0  # sealed directories
    retained: int = 0  # inodes with a retention period
    held: int = 0  # inodes under at least one legal hold
    holds: int = 0  # named legal holds
    clock: int = 0  # ns: the log time at which it was started, plus all measured time since
    stepped: int = 0  # the log time of its latest step
    step: LogIndex = LogIndex(0)  # the log index of that step

    @property
    def lag(self) -> int:
        """The nanoseconds by which the clock was behind the log time at its latest step."""
        return max(0, self.stepped - self.clock) if self.retained else 0


class SealRecord(msgspec.Struct, frozen=True, array_like=True):
    """The reasons for which an inode is sealed or pinned."""

    changed: LogIndex = LogIndex(0)
    parents: tuple[InodeNumber, ...] = ()  # the directory of each of its entries
    until: int = 0  # ns since 1970; 0: no retention period
    due: int = 0  # the value that the retention clock must also reach
    holds: tuple[str, ...] = ()
    pins: int = 0  # entries of this directory whose inodes have a record

    @property
    def is_sealed(self) -> bool:
        """Whether the inode has a retention period or a legal hold."""
        return bool(self.until or self.holds)

    @property
    def flags(self) -> int:
        """The inode's `retention` field."""
        return (SEALED if self.is_sealed else 0) | (PINNED if self.pins else 0)


SUMMARY: Final = Format(RetentionSummary)
SEAL: Final = Format(SealRecord)
HOLD: Final = Format(HoldRecord)
_SUMMARY_KEY: Final = b"r"
_EXPIRY_KEY: Final = struct.Struct(">2sQQ")


def expiry_key(number: InodeNumber, record: SealRecord) -> bytes:
    """Return the key of a retained inode in the expiry index."""
    return _EXPIRY_KEY.pack(b"re", record.due, number)


def has_periods(state: State) -> bool:
    """Return whether any inode has a period on this group's clock, even one of a partition that is moving."""
    return any(state.all_rows.range(b"re", b"rf", 1))


def _hold_key(name: str) -> bytes:
    return b"rh" + name.encode()


def summary(state: State) -> RetentionSummary:
    """Return the counts and the clock. This reads one row."""
    raw = state.store.get(_SUMMARY_KEY)
    return RetentionSummary() if raw is None else SUMMARY.decode(raw)


def put_summary(state: State, record: RetentionSummary) -> None:
    """Store the summary row."""
    state.put(_SUMMARY_KEY, SUMMARY.encode(replace(record, changed=state.index)))


def is_in_use(state: State) -> bool:
    """Return whether any inode is sealed."""
    counts = summary(state)
    return bool(counts.files or counts.directories)


def find_seal(state: State, number: InodeNumber) -> SealRecord | None:
    """Return the record of a sealed or pinned inode, or None."""
    raw = state.store.get(keys.seal(number))
    return None if raw is None else SEAL.decode(raw)


def seals(state: State) -> Iterator[tuple[InodeNumber, SealRecord]]:
    """Yield the records of all sealed or pinned inodes."""
    for key, raw in state.store.range(b"ri", b"rj"):
        yield InodeNumber(keys.number_of(key[1:])), SEAL.decode(raw)


def put_seal(state: State, number: InodeNumber, before: SealRecord, after: SealRecord) -> None:
    """Replace an inode's record and its row in the expiry index. A record with no effect is removed."""
    if before.due != after.due:
        if before.until:
            state.delete(expiry_key(number, before))
        if after.until:
            state.put(expiry_key(number, after), records.ANY.encode(AnyRecord(state.index)))
    if after.flags:
        state.put(keys.seal(number), SEAL.encode(replace(after, changed=state.index)))
    else:
        state.delete(keys.seal(number))


def next_to_expire(state: State, count: int) -> list[tuple[InodeNumber, SealRecord]]:
    """Return the `count` retained inodes that are due first, without those of partitions that are moving."""
    numbers = [InodeNumber(keys.number_of(key[-9:])) for key, _ in state.store.range(b"re", b"rf", count)]
    served = (number for number in numbers if state.partitions.serves(partition_of(number)))
    return [(number, record) for number in served if (record := find_seal(state, number)) is not None]


def find_hold(state: State, name: str) -> HoldRecord | None:
    """Return a legal hold, or None."""
    raw = state.store.get(_hold_key(name))
    return None if raw is None else HOLD.decode(raw)


def holds(state: State) -> list[HoldRecord]:
    """Return all legal holds, ordered by name."""
    return [HOLD.decode(raw) for _, raw in state.store.range(b"rh", b"ri")]


def put_hold(state: State, hold: HoldRecord) -> None:
    """Store a legal hold, or remove it if it has no inodes."""
    if hold.inodes:
        state.put(_hold_key(hold.name), HOLD.encode(replace(hold, changed=state.index)))
    else:
        state.delete(_hold_key(hold.name))
