"""Driving one Raft node by hand."""

from typing import TypeVar

from dwd.model.ids import LogIndex, NodeId, Term
from dwd.raft.node import Group, RaftNode
from dwd.raft.quorum import Voters
from dwd.raft.record import Recovery, encode_record
from dwd.raft.types import (
    Append,
    Entry,
    EntryKind,
    Message,
)

ME, YOU, THEY = NodeId(1), NodeId(2), NodeId(3)
Kind = TypeVar("Kind")


def only(kind: type[Kind], messages: list[Message]) -> list[Kind]:
    """Return the messages, asserting that they all have the given type."""
    found: list[Kind] = [message for message in messages if isinstance(message, kind)]
    assert len(found) == len(messages)
    return found


class Shell:
    """The event loop of a Raft service, with an in-memory WAL."""

    def __init__(self, *voters: NodeId, wal: list[bytes] | None = None, applied: int = 0) -> None:
        self.wal = wal if wal is not None else []
        self.syncs = 0
        self.applied: list[Entry] = []
        recovery = Recovery(drop_to=LogIndex(applied))
        for sequence, payload in enumerate(self.wal, 1):
            recovery.add(sequence, payload)
        group = Group(ME, Voters(frozenset(voters or (ME,))))
        self.node = RaftNode(group, recovery, LogIndex(applied), draw=lambda _: 0)

    def turn(self) -> list[Message]:
        """Process all pending `Ready` batches, and return the messages sent."""
        sent: list[Message] = []
        while (ready := self.node.ready()) is not None:
            if ready.hard_state is not None:
                self.wal.append(encode_record(ready.hard_state, ready.entries))
            self.syncs += ready.must_sync
            sent += ready.messages
            self.applied += ready.committed
            self.node.advance(ready)
        return sent

    def tick(self, times: int = 1) -> list[Message]:
        """Tick the node, and return the messages sent."""
        sent = []
        for _ in range(times):
            self.node.tick()
            sent += self.turn()
        return sent

    def step(self, message: Message) -> list[Message]:
        """Deliver a message, and return the replies."""
        self.node.step(message)
        return self.turn()

    def commands(self) -> list[bytes]:
        """Return the commands that a state machine would have applied."""
        return [entry.data for entry in self.applied if entry.kind is EntryKind.COMMAND]


def entry(term: int, index: int, data: bytes = b"x") -> Entry:
    """Return a command entry."""
    return Entry(Term(term), LogIndex(index), EntryKind.COMMAND, data)


def append(term: int, previous: tuple[int, int], *entries: Entry, commit: int = 0) -> Append:
    """Return an Append from node 2 that follows the entry (index, term)."""
    return Append(YOU, ME, Term(term), LogIndex(previous[0]), Term(previous[1]), entries, LogIndex(commit))
