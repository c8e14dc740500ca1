"""What programs did and saw, and what the log made of it. Moments are counted: each is later than all before."""

from collections import Counter
from typing import Final, TypeAlias

import attrs

from dwd.model.ids import SessionId
from dwd.statemachine.schema.commands import Command, Operation
from dwd.statemachine.schema.outcomes import Outcome

NEVER: Final = 1 << 60
SLOTS: Final = 3  # of a file; a write fills one, with the moment at which it began
SLOT_BYTES: Final = 4

Fact: TypeAlias = tuple[str, int, bytes | int]  # what of which inode: see model.py, and contents.py
Value: TypeAlias = int | bytes  # 0: there is none


class Forbidden(Exception):
    """A promise is broken."""


@attrs.define(eq=False)
class Deed:
    """One call of a program, or its open, write and close."""

    session: SessionId
    what: str
    numbers: tuple[int, ...]  # the inodes that it names
    began: int
    ended: int = NEVER  # if it was answered, not just given up
    errno: int = 0
    seen: dict[Fact, Value] = attrs.field(factory=dict, repr=False)
    operation: Operation | None = None  # of a change
    request: int = 0  # under which it was sent
    is_foreseen: bool = False
    slot: int | None = None  # that was written
    is_held_back: bool = False  # when it was closed
    is_sync: bool = False  # it calls fsync
    is_synced: bool = False
    is_alone: bool = False  # its mount had the volume to itself when it began

    @property
    def has_succeeded(self) -> bool:
        return self.ended != NEVER and not self.errno


@attrs.define(eq=False)
class Entry:
    """One of the log that counts."""

    command: Command
    moment: int
    outcome: Outcome | None = None  # until a node has applied it


@attrs.frozen
class Move:
    """A rename that the log has performed."""

    deed: Deed
    moment: int
    number: int  # of what was moved
    replaces: bool


@attrs.define
class History:
    """All of one seed."""

    deeds: list[Deed] = attrs.field(factory=list)
    log: list[Entry] = attrs.field(factory=list)
    killed: dict[SessionId, int] = attrs.field(factory=dict)
    reached: Counter[str] = attrs.field(factory=Counter)
    _moment: int = 0

    def moment(self) -> int:
        """Now."""
        self._moment += 1
        return self._moment
