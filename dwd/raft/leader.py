"""The leader role for one term: proposals, membership changes, reads and leadership transfer.

The leader appends messages to the node's outbox and read results to the node's list, and reports when the node must
step down.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

import attrs

from dwd.model.errors import BadRequest, NotLeader, Overloaded
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.model.invariants import invariant
from dwd.model.units import MIB
from dwd.raft.configuration import Configuration, MemberChange, encode_configuration
from dwd.raft.elections import ELECTION_TICKS
from dwd.raft.lease import Lease, LeaseClock
from dwd.raft.lease_grants import FollowerLeaseGrants
from dwd.raft.log import RaftLog
from dwd.raft.progress import Progress
from dwd.raft.reads import ReadRounds
from dwd.raft.replication import APPEND_BYTES_MAX, Replication
from dwd.raft.types import (
    AppendReply,
    Entry,
    EntryKind,
    Grant,
    HeartbeatReply,
    Message,
    ReadAnswer,
    ReadContext,
    ReadReply,
    TimeoutNow,
)

QUIET_TICKS: Final = 3  # heartbeat interval when idle; otherwise there is a heartbeat on every tick
RECALL_TICKS: Final = 2  # after this, a transfer proceeds anyway, and the successor waits out the unreturned leases
UNAPPLIED_BYTES_MAX: Final = 64 * MIB  # proposals are refused when this much is accepted but not yet applied


@attrs.frozen
class LeaderContext:
    """The parts of a node's state that the leader role uses."""

    node: NodeId
    witness: bool
    term: Term
    log: RaftLog
    clock: LeaseClock
    outbox: list[Message]
    read_results: list[ReadAnswer]
    idle_learners: Collection[NodeId] = ()


@attrs.define
class _Transfer:
    """A leadership transfer in progress."""

    target: NodeId
    ticks: int = 0
    timeout_now_sent: bool = False


class Leadership:
    """The leader of one term. It starts by appending a no-op, so it can commit entries of earlier terms."""

    def __init__(self, context: LeaderContext, *, excused: bool) -> None:
        """Start the term. `excused` means that the previous leader gave up its lease for this one."""
        self._context = context
        self._log = context.log
        self._replication = Replication(context.node, context.term, context.log, context.outbox)
        self._replication.pace(context.idle_learners)
        self.reads = ReadRounds(context.node)
        self._lease = Lease(context.clock, excused=excused)
        self._granting = FollowerLeaseGrants(context.clock)
        self._transfer: _Transfer | None = None
        self._unapplied_bytes = 0
        self._elapsed = 0
        self._silent_ticks = 0  # since the last heartbeats
        self._has_committed = False  # an entry of this term is committed
        self.resigned = False  # this node's removal from the voters is committed
        self._add(EntryKind.NO_OP, b"")
        self._replication.broadcast()

    @property
    def progress(self) -> Mapping[NodeId, Progress]:
        """The replication progress of each follower."""
        return self._replication.progress

    @property
    def snapshot_wanted(self) -> bool:
        """Whether a follower needs a snapshot that this node does not have."""
        return self._replication.snapshot_wanted

    @property
    def transferee(self) -> NodeId | None:
        """The target of the leadership transfer in progress, if any."""
        return self._transfer.target if self._transfer is not None else None

    def tick(self) -> bool:
        """Advance by one tick, and return whether this node may remain leader."""
        self._lease.tick(self._log.last_index)
        self._elapsed += 1
        if self._elapsed >= ELECTION_TICKS:
            self._elapsed = 0
            if not self._replication.has_active_quorum():
                return False  # cut off from the quorum, which may have elected another leader
        self._tick_transfer()
        self._replication.tick()
        self._silent_ticks += 1
        grants = self._grants()
        if grants or self._silent_ticks >= QUIET_TICKS or not self._is_quiet:
            self._silent_ticks = 0
            self._replication.send_heartbeats(self.reads.awaited, grants=grants, recalls=self._granting.recalls)
        self.commit()
        if self._lease.wants_renewal() and self._log.committed == self._log.last_index:
            self._add(EntryKind.NO_OP, b"")
            self._replication.broadcast()
        return True

    @property
    def idle_ticks(self) -> int:
        """The number of upcoming ticks that will have no effect."""
        if not self._is_quiet or self._granting.is_wanted or self._lease.is_wanted:
            return 0
        until = QUIET_TICKS - self._silent_ticks
        # otherwise the next quorum check passes
        if not all(progress.recently_active for progress in self.progress.values()):
            until = min(until, ELECTION_TICKS - self._elapsed)
        return max(0, until - 1)

    @property
    def _is_quiet(self) -> bool:
        """Whether all followers are up to date and no reply is awaited, so heartbeats only signal liveness."""
        waits = self.reads.awaited or self._granting.recalls or self._transfer is not None
        return not waits and self._replication.is_level

    def pace(self, idle: Collection[NodeId]) -> None:
        """Implement RaftNode.pace()."""
        self._replication.pace(idle)

    # Proposals

    def propose(self, payloads: Sequence[bytes], awaited_by: Collection[NodeId] | None = None) -> LogIndex:
        """Append commands to the log and return the last index. Raises as RaftNode.propose() does."""
        self._check_open()
        sizes = [len(payload) for payload in payloads]
        size = sum(sizes)
        if self._unapplied_bytes > 0 and self._unapplied_bytes + size > UNAPPLIED_BYTES_MAX:
            raise Overloaded(f"{self._unapplied_bytes} bytes of proposals are not applied yet")
        invariant(max(sizes, default=0) <= APPEND_BYTES_MAX, "R10", ("command sizes", sizes))
        term, first = self._context.term, self._log.last_index + 1
        command = EntryKind.COMMAND
        self._log.append(
            [Entry(term, LogIndex(index), command, payload) for index, payload in enumerate(payloads, first)]
        )
        self._unapplied_bytes += size
        self._replication.awaited_by(awaited_by, self._log.last_index)
        self._replication.broadcast()
        return self._log.last_index

    def propose_change(self, changes: Sequence[MemberChange]) -> LogIndex:
        """Begin a membership change. Raises as RaftNode.propose_change() does."""
        self._check_open()
        membership = self._log.membership
        if not self._has_committed:
            raise Overloaded("the leader is newly elected and has not committed an entry yet")
        if membership.index > self._log.committed or membership.current.is_joint:
            raise Overloaded("another membership change is in progress")
        self._reconfigure(membership.current.changed(changes))
        return self._log.last_index

    def applied(self, size: int) -> None:
        """Record that `size` bytes of commands have been applied."""
        self._unapplied_bytes = max(0, self._unapplied_bytes - size)

    def _check_open(self) -> None:
        if self._transfer is not None:
            raise NotLeader(f"node {self._context.node} is transferring leadership to node {self._transfer.target}")
        if self._context.witness:
            raise NotLeader(
                f"node {self._context.node} is a witness and is the leader only until a full voter has its log"
            )

    def _add(self, kind: EntryKind, data: bytes) -> None:
        self._log.append_any([Entry(self._context.term, LogIndex(self._log.last_index + 1), kind, data)])
        self._replication.awaited_by(None, self._log.last_index)

    def _reconfigure(self, configuration: Configuration) -> None:
        membership = self._log.membership
        invariant(membership.index <= self._log.committed, "R14", "two concurrent membership changes")
        self._add(EntryKind.CONFIGURATION, encode_configuration(configuration))
        self._replication.reconfigured()
        self._replication.broadcast()
        self._confirm_reads()
        if self._transfer is not None and not configuration.may_lead(self._transfer.target):
            self._transfer = None

    # Replies

    def commit(self) -> bool:
        """Advance the commit index as far as allowed and run dependent steps. Return whether it advanced."""
        if self._lease.forbids_commit:
            return False
        if self._log.committed == self._log.last_index:
            return False
        granting = self._granting
        if not self._replication.commit(
            granting.committable_index(self._replication.reached, self.progress), granting.readers
        ):
            return False
        self._has_committed = True
        self._lease.committed(self._log.committed)
        membership = self._log.membership
        if membership.index <= self._log.committed:
            if membership.current.is_joint:
                self._reconfigure(membership.current.left())
            elif not membership.current.votes(self._context.node):
                self._resign()
        return True

    def on_append_reply(self, reply: AppendReply) -> None:
        """Handle a follower's acceptance or rejection of an append."""
        if self._replication.on_append_reply(reply) and not self.commit():
            self._replication.send_pending(reply.sender)
        self._transfer_if_witness()
        self._complete_transfer()

    def on_heartbeat_reply(self, reply: HeartbeatReply) -> None:
        """Handle a heartbeat reply, which shows that the follower is alive and has seen no later term."""
        self._replication.on_heartbeat_reply(reply.sender)
        self.reads.record_ack(reply.sender, reply.round)
        if reply.question and self._replication.pacing.allow_lease(reply.sender):
            self._granting.requested(reply.sender, reply.question)
        if reply.returned:
            self._granting.returned(reply.sender, reply.returned)
            self.commit()
            self._complete_transfer()
        self._confirm_reads()

    # Reads

    def request_read(self, context: ReadContext) -> None:
        """Queue a ReadIndex request."""
        self.reads.request(context)

    def begin_reads(self) -> None:
        """Start a confirmation round for the queued reads, once an entry of this term is committed."""
        if self._has_committed and self.reads.may_begin:
            number = self.reads.begin(self._log.committed)
            self._replication.send_heartbeats(number)
            self._confirm_reads()

    def lease_holds(self, now_ns: int) -> bool:
        """Return whether the leader's lease is valid, so that reads need no quorum confirmation."""
        return self._lease.holds(now_ns)

    def _grants(self) -> dict[NodeId, Grant]:
        """Grant follower leases as of this tick, except during a transfer, whose target may not wait for them."""
        if self._granting.is_wanted:
            self._lease.want()
        remaining_ns = self._lease.remaining_ns if self._transfer is None else 0
        return self._granting.tick(remaining_ns, self._replication.reached, self._log.committed, self.progress)

    def _confirm_reads(self) -> None:
        for done in self.reads.confirmed(self._replication.quorum):
            for context in done.contexts:
                self._reply_to_read(context, done.index)

    def _reply_to_read(self, context: ReadContext, index: LogIndex) -> None:
        leader = self._context
        if context.asker == leader.node:
            leader.read_results.append(ReadAnswer(context, index))
        else:
            self._replication.catch_up(context.asker)
            leader.outbox.append(ReadReply(leader.node, context.asker, leader.term, context, index))

    # Snapshots

    def offered(self) -> None:
        """Note that a newer snapshot is available for followers."""
        self._replication.offered()

    def report_snapshot(self, node: NodeId, *, ok: bool) -> None:
        """Record whether a snapshot's content was delivered to a follower."""
        self._replication.report_snapshot(node, ok=ok)

    def report_unreachable(self, node: NodeId) -> None:
        """Record that a message to a follower could not be sent."""
        self._replication.report_unreachable(node)

    # Leadership transfer

    def transfer(self, target: NodeId) -> None:
        """Transfer leadership to another voter. Raises as RaftNode.transfer() does."""
        if not self._log.membership.current.may_lead(target) or target == self._context.node:
            raise BadRequest(f"cannot transfer leadership to node {target}: it must be another voter and not a witness")
        if self.transferee != target:
            self._transfer = _Transfer(target)
            self._replication.send_pending(target)
            if self._granting.is_out:
                self._granting.recall_all()
                self._replication.send_heartbeats(self.reads.awaited, recalls=self._granting.recalls)
            self._complete_transfer()

    def _tick_transfer(self) -> None:
        if self._transfer is not None:
            self._transfer.ticks += 1
            self._complete_transfer()
            if self._transfer.ticks >= ELECTION_TICKS:
                self._transfer = None
        self._transfer_if_witness()

    def _complete_transfer(self) -> None:
        """Send TimeoutNow once the target has caught up, which it will because proposals are refused.

        Lease holders first get a short time to return their leases, so that the successor does not have to wait for
        them.
        """
        transfer = self._transfer
        if transfer is None or transfer.timeout_now_sent or (self._granting.is_out and transfer.ticks < RECALL_TICKS):
            return
        if self.progress[transfer.target].match == self._log.last_index:
            transfer.timeout_now_sent = True
            self._send_timeout_now(transfer.target)

    def _send_timeout_now(self, target: NodeId) -> None:
        # An aborted transfer may still succeed later: so the lease is given up for the whole term.
        self._lease.give_up()
        context, gives_up_lease = self._context, self._has_committed and not self._granting.is_out
        context.outbox.append(TimeoutNow(context.node, target, context.term, gives_up_lease=gives_up_lease))

    def _transfer_if_witness(self) -> None:
        """On a witness, transfer leadership as soon as a full voter has the whole log."""
        if self._context.witness and self._transfer is None:
            target = self._successor()
            if target is not None:
                self.transfer(target)

    def _resign(self) -> None:
        self.resigned = True
        target = self._successor()
        if target is not None:
            self._send_timeout_now(target)

    def _successor(self) -> NodeId | None:
        """Return a voter that can lead and has the whole log, preferring one that is not being removed."""
        current, last = self._log.membership.current, self._log.last_index
        eligible = [
            node for node, progress in self.progress.items() if progress.match == last and current.may_lead(node)
        ]
        return min(eligible, key=lambda node: node not in current.voters, default=None)
