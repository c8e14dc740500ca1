"""Raft's value types: log entries, messages, and the `Ready` batch that the caller carries out.

Entries, hard states and messages are stored on disk or sent over the wire, so fields may only be added at the end.
"""

from enum import IntEnum
from typing import Final

import msgspec

from dwd.model.ids import LogIndex, NodeId, Term
from dwd.raft.configuration import Configuration, IndexedConfiguration

NOBODY: Final = NodeId(0)


class EntryKind(IntEnum):
    """The type of a log entry. These values are stored on disk and must never change."""

    COMMAND = 0
    NO_OP = 1  # a leader's first entry, which lets it commit entries of earlier terms
    CONFIGURATION = 2  # the membership from this entry on; used only within this package


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):  # very numerous, and never in a cycle
    """A log entry."""

    term: Term
    index: LogIndex
    kind: EntryKind
    data: bytes


class HardState(msgspec.Struct, frozen=True, array_like=True):
    """A node's persistent state. `commit` may lag: it is only a hint that saves work at restart.

    `configurations` holds the configuration in effect before any entries that are written with this state or may still
    be truncated, and all later ones. It is empty while the group has only ever had its initial configuration.

    `recovering`, if not 0, means that the node has lost entries that it may have acknowledged before that term
    (dwd.raft.log_loss_recovery).
    """

    term: Term
    vote: NodeId
    commit: LogIndex
    configurations: tuple[IndexedConfiguration, ...] = ()
    recovering: Term = Term(0)


class Manifest(msgspec.Struct, frozen=True, array_like=True):
    """Snapshot metadata. `id` identifies and verifies the content, and is opaque to this package."""

    index: LogIndex
    term: Term
    configuration: Configuration
    id: bytes


class ReadContext(msgspec.Struct, frozen=True, array_like=True):
    """The unique ID of a ReadIndex request. A node draws a new `incarnation` each time it starts."""

    asker: NodeId
    incarnation: int
    number: int


class ReadAnswer(msgspec.Struct, frozen=True):
    """A ReadIndex result: the reads under `context` may be served once `index` is applied."""

    context: ReadContext
    index: LogIndex


class VoteRequest(msgspec.Struct, frozen=True, array_like=True, tag="vote"):
    """A request for a vote in `term` or, with `pre`, for a pre-vote, which changes no node's term.

    `forced` means that the leader requested this election, so voters must not ignore it on the grounds that the leader
    is healthy.
    """

    sender: NodeId
    to: NodeId
    term: Term
    pre: bool
    last_index: LogIndex
    last_term: Term
    forced: bool = False


class VoteReply(msgspec.Struct, frozen=True, array_like=True, tag="vote-reply"):
    """A reply to a vote request. A granted vote or pre-vote carries the requested term, others the voter's."""

    sender: NodeId
    to: NodeId
    term: Term
    pre: bool
    granted: bool


class Append(msgspec.Struct, frozen=True, array_like=True, tag="append"):
    """AppendEntries: the entries after `previous_index`, whose entry must have `previous_term`."""

    sender: NodeId
    to: NodeId
    term: Term
    previous_index: LogIndex
    previous_term: Term
    entries: tuple[Entry, ...]
    commit: LogIndex


class AppendReply(msgspec.Struct, frozen=True, array_like=True, tag="append-reply"):
    """A reply to an append or a snapshot.

    If accepted, the follower's log on disk matches the leader's up to `index`. If rejected, the follower has a
    different entry or none at `index`, and no entry after `hint_index` can match the leader's.
    """

    sender: NodeId
    to: NodeId
    term: Term
    accepted: bool
    index: LogIndex
    hint_index: LogIndex
    hint_term: Term


class Grant(msgspec.Struct, frozen=True, array_like=True):
    """A lease grant for request `question`. `remaining_ns` was measured after that request was sent.

    Entries committed up to `index` may not have reached the follower. Every later entry reaches it before being
    committed.
    """

    question: int
    remaining_ns: int
    index: LogIndex


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, tag="heartbeat"):
    """The leader's heartbeat. `commit` never exceeds the receiver's known match index.

    `round` is the latest ReadIndex round that awaits a reply, or 0. `recall` is the number of a pending recall of the
    receiver's lease, or 0.
    """

    sender: NodeId
    to: NodeId
    term: Term
    commit: LogIndex
    round: int = 0
    grant: Grant | None = None
    recall: int = 0


class HeartbeatReply(msgspec.Struct, frozen=True, array_like=True, tag="heartbeat-reply"):
    """A reply to a heartbeat, which echoes its `round`.

    `question` is the number of a lease request, or 0. Each number is permanently tied to one time on the sender's
    clock. `returned`, if not 0, confirms that the sender no longer uses any lease granted before that recall.
    """

    sender: NodeId
    to: NodeId
    term: Term
    round: int = 0
    question: int = 0
    returned: int = 0


class InstallSnapshot(msgspec.Struct, frozen=True, array_like=True, tag="snapshot"):
    """An instruction to install a snapshot, sent when the entries that a follower needs are compacted.

    The content is transferred separately. The caller must deliver this message only once the content is on the local
    disk and matches the manifest, because the reply promises that this node can recover everything up to
    `manifest.index`.
    """

    sender: NodeId
    to: NodeId
    term: Term
    manifest: Manifest


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag="timeout-now"):
    """The leader's request that the receiver start an election immediately, to take over leadership."""

    sender: NodeId
    to: NodeId
    term: Term
    gives_up_lease: bool  # neither the sender nor any earlier leader still serves lease reads


class ReadRequest(msgspec.Struct, frozen=True, array_like=True, tag="read"):
    """A follower's ReadIndex request."""

    sender: NodeId
    to: NodeId
    term: Term
    context: ReadContext


class ReadReply(msgspec.Struct, frozen=True, array_like=True, tag="read-reply"):
    """A ReadIndex reply: at some time after the request, every acknowledged entry was at or before `index`."""

    sender: NodeId
    to: NodeId
    term: Term
    context: ReadContext
    index: LogIndex


Message = (
    VoteRequest
    | VoteReply
    | Append
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | InstallSnapshot
    | TimeoutNow
    | ReadRequest
    | ReadReply
)


class Ready(msgspec.Struct, frozen=True):
    """A batch of work for the caller, who must perform these steps in order and then call advance().

    - Write: if `hard_state` is set, append it, `entries` and `snapshot` to the WAL as one record. An entry replaces any
      entry with the same index and all later ones; a snapshot replaces the whole log.
    - Sync: if `must_sync` is set, make the WAL durable before continuing. See `dwd.raft.node` for when it is False.
    - Install: if `snapshot` is set, replace the state with its content, and set the applied index to its index.
    - Send: send `messages`, in any order; they may be lost. Append and Heartbeat promise nothing about this node's disk
      and may be sent before the write, unless this Ready changes the term or vote.
    - Apply: apply `committed`, in order. Each entry is delivered once per process lifetime. Only COMMAND entries have
      an effect.
    - Answer: serve each of `reads` as soon as its index is applied.
    """

    hard_state: HardState | None
    entries: list[Entry]
    must_sync: bool
    messages: list[Message]
    committed: list[Entry]
    snapshot: Manifest | None = None
    reads: tuple[ReadAnswer, ...] = ()
