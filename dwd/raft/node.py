"""One member of a Raft group, as a state machine: `tick`, `step` and `propose` go in, `Ready` comes out.

The caller runs this loop after every input:

    while (ready := node.ready()) is not None:
        ...carry out the Ready, in the order that it documents...
        node.advance(ready)

At most one Ready is outstanding. Ticks, messages and proposals may arrive in the meantime, and accumulate for the next
one. Only the messages from urgent() may be sent earlier, so that a slow disk does not make a live node appear dead.

Membership. Requests are accepted from any node, because a new member does not know the others yet. Only replies from
members are counted. Node IDs are never reused: a node that has lost its disk rejoins under a new ID.

Durability. In a group with several voters, an entry is committed only once it is on stable storage, because other nodes
rely on this node's acknowledgment after a power failure. Every record with entries must therefore be synced before
messages are sent or advance() is called.

In a single-node group, only local users rely on the log. POSIX guarantees them only what they have fsynced, and a power
failure also ends their mounts. An entry is then committed once it is written to the file, where it survives a process
crash, and `must_sync` is False. Any code that promises durability (fsync, O_SYNC, a state store flush) calls Wal.sync()
first, so a power failure can lose only a suffix of the log that was never promised to be durable. The caller must:

- sync the WAL before the state store makes entries durable, or the store would be ahead of the log;
- sync before replying to a durability barrier;
- always sync a change of term or vote, even in a single-node group.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final

from dwd.model.errors import NotLeader
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.model.invariants import invariant
from dwd.model.units import MIB
from dwd.raft.configuration import Configuration, IndexedConfiguration, MemberChange
from dwd.raft.log import RaftLog
from dwd.raft.member import Group, Member, Role
from dwd.raft.membership import NOBODY_YET, Membership
from dwd.raft.progress import Progress
from dwd.raft.record import Recovery
from dwd.raft.replication import APPEND_BYTES_MAX
from dwd.raft.types import (
    NOBODY,
    Entry,
    HardState,
    Heartbeat,
    HeartbeatReply,
    Manifest,
    Message,
    ReadContext,
    ReadReply,
    ReadRequest,
    Ready,
)

__all__ = ["APPLY_BYTES_MAX", "WRITE_BYTES_MAX", "Group", "RaftNode", "Role"]

WRITE_BYTES_MAX: Final = 4 * MIB  # per Ready; the rest follows in the next one
APPLY_BYTES_MAX: Final = 4 * MIB  # per Ready; the rest follows in the next one
INCARNATIONS: Final = 1 << 62  # the range from which a node draws a random incarnation at each start

invariant(APPEND_BYTES_MAX <= WRITE_BYTES_MAX, "R9", "the entries of one message must fit in one record")


class RaftNode:
    """A member of a Raft group. Not thread-safe."""

    def __init__(self, group: Group, recovery: Recovery, applied: LogIndex, draw: Callable[[int], int]) -> None:
        """Start as a follower, from the recovered WAL and the state store's applied index.

        `draw(n)` must return a random number in [0, n).

        Raises:
            CorruptWal: the log and the state store do not match.
        """
        recovery.check_applied(applied)
        self._id = group.node
        self._group = group
        self._membership = Membership(group.node, _configurations(group, recovery))
        self._membership.compacted(recovery.base_index)
        self._log = RaftLog(recovery, self._membership, applied)
        self._incarnation = draw(INCARNATIONS)
        self._member = Member(group, recovery.hard_state, self._log, draw, self._incarnation)
        self._elections = self._member.elections
        self._written_vote_state = self._vote_state
        # send nothing until this index is synced: entries committed while alone were not
        self._hold_messages_until = LogIndex(0)
        self._read_number = 0
        self._pending_read: ReadContext | None = None  # the read request made since the last Ready
        self._outstanding: Ready | None = None

    @property
    def id(self) -> NodeId:
        """This node's ID."""
        return self._id

    @property
    def role(self) -> Role:
        """The node's current role."""
        return self._member.role

    @property
    def term(self) -> Term:
        """The latest term that this node has seen."""
        return self._elections.term

    @property
    def vote(self) -> NodeId:
        """The node that this one voted for in the current term, or NOBODY."""
        return self._elections.vote

    @property
    def is_outdated(self) -> bool:
        """Whether the log lacks entries that this node once applied. It then votes only for a longer log."""
        return self._member.is_outdated

    @property
    def recovering(self) -> Term:
        """The term that the log must reach before this node votes again, or 0 if it is not recovering."""
        return self._member.recovering

    @property
    def _vote_state(self) -> tuple[Term, NodeId, Term]:
        """The state that must be on disk before any further message is sent."""
        return self._elections.term, self._elections.vote, self._member.recovering

    @property
    def leader(self) -> NodeId:
        """The leader as far as this node knows, or NOBODY."""
        return self._member.leader

    @property
    def log(self) -> RaftLog:
        """The log, for reading its indexes."""
        return self._log

    @property
    def is_witness(self) -> bool:
        """Whether this node is a witness, which becomes leader only to pass its log to a full voter."""
        return self._group.witness

    @property
    def configuration(self) -> Configuration:
        """The latest configuration in the log, whether committed or not."""
        return self._membership.current

    def configuration_at(self, index: LogIndex) -> Configuration:
        """Return the configuration in effect at an index, for use in a snapshot manifest."""
        return self._membership.at(index)

    @property
    def progress(self) -> Mapping[NodeId, Progress]:
        """The replication progress of each follower, read-only. Empty unless this node is the leader."""
        leadership = self._member.leadership
        return leadership.progress if leadership is not None else {}

    @property
    def transferee(self) -> NodeId | None:
        """The target of the leadership transfer in progress, if any."""
        leadership = self._member.leadership
        return leadership.transferee if leadership is not None else None

    @property
    def snapshot_wanted(self) -> bool:
        """Whether a follower needs a newer snapshot than the one that was offered.

        Take a snapshot only while the applied state is exactly at `log.applied`. That is not the case between step()
        and the Ready that installs a received snapshot.
        """
        leadership = self._member.leadership
        return leadership is not None and leadership.snapshot_wanted

    def expect_committed(self, index: LogIndex) -> None:
        """Note that another node has committed an entry. This node then helps to elect no log that ends before it."""
        self._member.known_committed = max(self._member.known_committed, index)

    def tick(self, now_ns: int = 0) -> None:
        """Advance by one tick. `now_ns` is the local clock, needed if leases are enabled (dwd.raft.lease)."""
        self._member.tick(now_ns)

    @property
    def idle_ticks(self) -> int:
        """The number of upcoming ticks that will have no effect, unless other input arrives first.

        The caller need not wake up for them. It may deliver several at once after they have elapsed, but must do so
        before any other input.
        """
        return self._member.idle_ticks

    def join(self, runs: Iterable[tuple[int, int]]) -> None:
        """Keep runs [first, last] of the next proposal's commands, counted from 0, in one append and one WAL record.

        A leader change or a crash then keeps all of a run or none, provided that it fits into an append.
        """
        base = self._log.last_index + 1
        self._log.join((base + first, base + last) for first, last in runs)

    def propose(self, payloads: Sequence[bytes], awaited_by: Collection[NodeId] | None = None) -> LogIndex:
        """Append commands to the log and return the last index.

        They take effect when they appear in Ready.committed. The followers in `awaited_by` (all, if None) are notified
        of the commit immediately, and the others up to one tick later.

        Raises:
            NotLeader: this node is not the leader, or is transferring leadership.
            Overloaded: too many proposals are not yet applied.
        """
        return self._member.require_leadership().propose(payloads, awaited_by)

    def propose_change(self, changes: Sequence[MemberChange]) -> LogIndex:
        """Begin a membership change and return the index of its first entry.

        The change is complete when a non-joint configuration is committed, which the leader arranges automatically.

        Raises:
            NotLeader: this node is not the leader, or is transferring leadership.
            Overloaded: another change is in progress, or the leader is too new to know. Retry later.
            BadRequest: the changes conflict with each other or with the current configuration.
            NotSafe: the resulting group could not operate.
        """
        was_alone = self._membership.alone
        index = self._member.require_leadership().propose_change(changes)
        if was_alone:
            self._hold_messages_until = index
        return index

    def transfer(self, target: NodeId) -> None:
        """Transfer leadership: bring the target up to date, then ask it to start an election.

        Proposals are refused in the meantime. The transfer ends with a new leader, or after an election timeout.

        Raises:
            NotLeader: this node is not the leader.
            BadRequest: the target is this node, a witness, or not a voter.
        """
        self._member.require_leadership().transfer(target)

    def read_index(self) -> ReadContext:
        """Request the index that must be applied for a linearizable read (ReadIndex).

        All requests between two Readys share one context. The result arrives in Ready.reads. If a message is lost or
        the leader changes, it never arrives, and the caller should retry with a new context after an election timeout.

        Raises:
            NotLeader: no leader is known.
        """
        if self._member.leader == NOBODY:
            raise NotLeader(f"node {self._id} has no known leader")
        if self._pending_read is None:
            self._read_number += 1
            self._pending_read = ReadContext(self._id, self._incarnation, self._read_number)
        return self._pending_read

    def lease_read(self, now_ns: int) -> LogIndex | None:
        """Return the index that must be applied for a linearizable read now, or None to use read_index()."""
        return self._member.lease_read(now_ns)

    def offer_snapshot(self, manifest: Manifest) -> None:
        """Make a snapshot available to followers. It must be durable and not ahead of the applied index."""
        invariant(manifest.index <= self._log.applied, "R17", (manifest.index, self._log.applied))
        self._log.offered = manifest
        if self._member.leadership is not None:
            self._member.leadership.offered()

    def withdraw_snapshot(self, manifest: Manifest) -> None:
        """Withdraw an offered snapshot whose content is lost. Followers waiting for it will need another."""
        if self._log.offered == manifest:
            self._log.offered = None
            for node in self.progress:
                self.report_snapshot(node, ok=False)

    def report_snapshot(self, node: NodeId, *, ok: bool) -> None:
        """Report whether a follower received the content of the snapshot that it was offered."""
        if self._member.leadership is not None:
            self._member.leadership.report_snapshot(node, ok=ok)

    def pace(self, idle: Collection[NodeId]) -> None:
        """Name the learners that the leader may serve slowly (dwd.raft.pacing). Call this periodically."""
        self._member.idle_learners = idle
        if self._member.leadership is not None:
            self._member.leadership.pace(idle)

    def report_unreachable(self, node: NodeId) -> None:
        """Report that a message to a node was definitely lost."""
        if self._member.leadership is not None:
            self._member.leadership.report_unreachable(node)

    def compact(self, index: LogIndex) -> None:
        """Drop applied entries from memory; if there are peers, only those that the offered snapshot covers."""
        if not self._membership.alone:
            offered = self._log.offered
            index = min(index, offered.index if offered is not None else LogIndex(0))
        self._log.compact(index)

    def step(self, message: Message) -> None:
        """Process an incoming message, which may be late, duplicated, or from an out-of-date node."""
        is_stale_reply = isinstance(message, ReadReply) and message.context.incarnation != self._incarnation
        if message.to == self._id and not is_stale_reply:
            self._member.step(message)

    def ready(self) -> Ready | None:
        """Return the next batch of work, or None. Call advance() before calling this again."""
        invariant(self._outstanding is None, "R11", "ready() before advance()")
        member, log = self._member, self._log
        leadership = member.leadership
        if self._pending_read is not None or (leadership is not None and leadership.reads.gathered):
            self._request_reads()
        snapshot = member.following.take_restored()
        entries = log.unwritten(WRITE_BYTES_MAX)
        term, vote, recovering = vote_state = self._vote_state
        state_changed = vote_state != self._written_vote_state or snapshot is not None
        committed = log.unapplied(APPLY_BYTES_MAX)
        messages = self._sendable(entries) if member.messages else []
        if not (entries or state_changed or committed or messages or member.read_results):
            return None
        hard_state: HardState | None = None
        must_sync = state_changed
        if entries or state_changed:
            before = entries[0].index - 1 if entries else log.last_index
            known = self._membership.since(LogIndex(min(before, log.committed))) if self._membership.index else ()
            hard_state = HardState(term, vote, log.committed, known, recovering)
            # A configuration must be synced too: the members that it names rely on the entries committed before it.
            must_sync = state_changed or (
                bool(entries) and (not self._membership.alone or self._membership.index > before)
            )
        reads = tuple(member.read_results)
        member.read_results.clear()
        self._outstanding = Ready(hard_state, entries, must_sync, messages, committed, snapshot, reads)
        return self._outstanding

    def advance(self, ready: Ready) -> None:
        """Record that the caller has carried out `ready`."""
        invariant(ready is self._outstanding, "R11", "advance() with a different Ready")
        self._outstanding = None
        if ready.committed:
            self._log.applied_to(ready.committed[-1].index)
            if self._member.leadership is not None:
                self._member.leadership.applied(sum(len(entry.data) for entry in ready.committed))
        if ready.hard_state is not None:
            self._written_vote_state = (ready.hard_state.term, ready.hard_state.vote, ready.hard_state.recovering)
        if ready.entries:
            self._log.written_to(ready.entries[-1])
        if ready.entries or ready.snapshot is not None:
            self._member.wrote()

    def urgent(self) -> list[Message]:
        """Take the heartbeats and heartbeat replies, which can be sent while a Ready is outstanding.

        They show only that this node is alive, in a term that is already on its disk, and promise nothing about its
        log.
        """
        vote_state = self._vote_state
        if vote_state != self._written_vote_state or self._hold_messages_until > self._log.written:
            return []
        waiting, self._member.messages[:] = self._member.messages[:], []
        urgent: list[Message] = []
        for message in waiting:
            is_heartbeat = isinstance(message, Heartbeat | HeartbeatReply) and message.term == vote_state[0]
            (urgent if is_heartbeat else self._member.messages).append(message)
        return urgent

    def drop_messages(self) -> None:
        """Discard the messages that no Ready has taken yet, as if the network had lost them."""
        self._member.messages.clear()

    # Building a Ready

    def _request_reads(self) -> None:
        member = self._member
        context, self._pending_read = self._pending_read, None
        if member.leadership is not None:
            if context is not None:
                member.leadership.request_read(context)
            member.leadership.begin_reads()
        elif context is not None and member.leader != NOBODY:
            member.messages.append(ReadRequest(self._id, member.leader, member.term, context))

    def _sendable(self, entries: list[Entry]) -> list[Message]:
        """Take the queued messages, unless part of the log stays unwritten: a reply covers the whole log."""
        if self._hold_messages_until > self._log.written or (entries and entries[-1].index != self._log.last_index):
            return []
        messages = self._member.messages[:]
        self._member.messages.clear()
        return messages


def _configurations(group: Group, recovery: Recovery) -> list[IndexedConfiguration]:
    """Return the log's configurations, preceded by the initial one if the log goes back that far."""
    known = recovery.configurations
    if known and known[0].index <= recovery.base_index:
        return list(known)
    initial = NOBODY_YET
    if group.voters is not None:
        initial = Configuration(tuple(sorted(group.voters.incoming)), tuple(sorted(group.voters.outgoing)))
    return [IndexedConfiguration(LogIndex(0), initial), *known]
