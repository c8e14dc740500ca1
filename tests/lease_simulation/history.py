"""The calls of the programs and the resulting log. Time is a logical counter that increases at every event."""

from collections import Counter
from typing import Final, TypeAlias

import attrs

from dwd.model.ids import SessionId
from dwd.statemachine.schema.commands import Command, Operation
from dwd.statemachine.schema.outcomes import Outcome
from dwfs.cache.changes import Change

NEVER: Final = 1 << 60
SLOTS: Final = 3  # per file; a write fills one slot with its own start time
SLOT_BYTES: Final = 4

Fact: TypeAlias = tuple[str, int, bytes | int]  # a property of an inode: see model.py and contents.py
Value: TypeAlias = int | bytes  # 0 means absent


class Violation(Exception):
    """The history violates a consistency guarantee."""


@attrs.define(eq=False)
class RecordedCall:
    """One call by a program, or one sequence of open, write and close."""

    session: SessionId
    kind: str
    numbers: tuple[int, ...]  # the inodes that it refers to
    began: int
    ended: int = NEVER  # stays NEVER if the call timed out
    errno: int = 0
    seen: dict[Fact, Value] = attrs.field(factory=dict, repr=False)
    operation: Operation | None = None  # set for a change
    request: int = 0  # the request number under which it was sent
    stamp: int = 0  # of a change in the journal, which may be sent under several request numbers
    is_speculative: bool = False
    is_in_shared_directory: bool = False  # a speculative create of a reserved name
    slot: int | None = None  # the slot that was written
    is_held_back: bool = False  # its data was still buffered at close
    is_sync: bool = False  # it calls fsync
    is_synced: bool = False
    is_alone: bool = False  # its mount was exclusive when it began

    @property
    def has_succeeded(self) -> bool:
        return self.ended != NEVER and not self.errno


@attrs.define(eq=False)
class Entry:
    """A committed log entry, as the first node applied it."""

    command: Command
    moment: int
    outcome: Outcome


@attrs.frozen
class Move:
    """A rename that the log has applied."""

    call: RecordedCall
    moment: int
    number: int  # the renamed inode
    replaces: bool
    batch_end: int  # the time of the last entry of its batch


@attrs.define
class History:
    """Everything that was recorded for one seed."""

    calls: list[RecordedCall] = attrs.field(factory=list)
    log: list[Entry] = attrs.field(factory=list)
    combined: dict[Operation, list[Change]] = attrs.field(factory=dict)  # what each MakeNodes stands for
    killed: dict[SessionId, int] = attrs.field(factory=dict)
    reached: Counter[str] = attrs.field(factory=Counter)
    _moment: int = 0

    def moment(self) -> int:
        """Advance the logical clock, and return its value."""
        self._moment += 1
        return self._moment
