"""One term of leading: proposals, changes of membership, reads, and handing over. A node that leads has one of these.

It puts messages into the node's outbox and answers into the node's list, and says when the node must stop leading.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

import attrs

from dwd.model.checks import invariant
from dwd.model.errors import BadRequest, NotLeader, Overloaded
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.model.units import MIB
from dwd.raft.configuration import Configuration, MemberChange, encode_configuration
from dwd.raft.elections import ELECTION_TICKS
from dwd.raft.granting import Granting
from dwd.raft.lease import Lease, LeaseClock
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

QUIET_TICKS: Final = 3  # from one heartbeat to the next while nothing is under way; else there is one each tick
RECALL_TICKS: Final = 2  # then a successor is asked all the same, and waits for who has not answered
UNAPPLIED_BYTES_MAX: Final = 64 * MIB  # refuse: what a leader took and has not seen applied


@attrs.frozen
class Place:
    """Where a leader stands: the parts of its node that it works with."""

    node: NodeId
    witness: bool
    term: Term
    log: RaftLog
    clock: LeaseClock
    outbox: list[Message]
    answers: list[ReadAnswer]


@attrs.define
class _Transfer:
    """A hand-over that is under way."""

    target: NodeId
    ticks: int = 0
    asked: bool = False


class Leadership:
    """Begins with an empty entry, which lets it commit what earlier leaders left."""

    def __init__(self, place: Place, *, excused: bool) -> None:
        """`excused`: the leader before gave up its lease for this one."""
        self._place = place
        self._log = place.log
        self._replication = Replication(place.node, place.term, place.log, place.outbox)
        self.reads = ReadRounds(place.node)
        self._lease = Lease(place.clock, excused=excused)
        self._granting = Granting(place.clock)
        self._transfer: _Transfer | None = None
        self._unapplied_bytes = 0
        self._elapsed = 0
        self._silent_ticks = 0  # since the last heartbeats
        self._settled = False  # an entry of this term is committed
        self.resigned = False  # it is no voter any more, and that is committed
        self._add(EntryKind.NO_OP, b"")
        self._replication.broadcast()

    @property
    def progress(self) -> Mapping[NodeId, Progress]:
        """Every follower."""
        return self._replication.progress

    @property
    def snapshot_wanted(self) -> bool:
        """Whether a follower needs a snapshot that this node does not have."""
        return self._replication.snapshot_wanted

    @property
    def transferee(self) -> NodeId | None:
        """To whom it is handing over."""
        return self._transfer.target if self._transfer is not None else None

    def tick(self) -> bool:
        """Time passes. Returns whether this node may go on leading."""
        self._lease.tick(self._log.last_index)
        self._elapsed += 1
        if self._elapsed >= ELECTION_TICKS:
            self._elapsed = 0
            if not self._replication.hears_a_quorum():
                return False  # cut off from its followers, who may have another leader by now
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
        """How many of the next ticks will do nothing but pass."""
        if not self._is_quiet or self._granting.is_wanted or self._lease.is_wanted:
            return 0
        until = QUIET_TICKS - self._silent_ticks
        if not all(progress.heard for progress in self.progress.values()):  # else the next check of the quorum passes
            until = min(until, ELECTION_TICKS - self._elapsed)
        return max(0, until - 1)

    @property
    def _is_quiet(self) -> bool:
        """Whether no follower lacks anything, and nobody waits for an answer: then it is enough to be known to live."""
        waits = self.reads.awaited or self._granting.recalls or self._transfer is not None
        return not waits and self._replication.is_level

    # Proposals

    def propose(self, payloads: Sequence[bytes], awaited_by: Collection[NodeId] | None = None) -> LogIndex:
        """Add commands to the log and return the index of the last. Raises as RaftNode.propose()."""
        self._check_open()
        sizes = [len(payload) for payload in payloads]
        size = sum(sizes)
        if self._unapplied_bytes > 0 and self._unapplied_bytes + size > UNAPPLIED_BYTES_MAX:
            raise Overloaded(f"{self._unapplied_bytes} bytes of proposals are not applied yet")
        invariant(max(sizes, default=0) <= APPEND_BYTES_MAX, "R10", ("bytes of commands", sizes))
        term, first = self._place.term, self._log.last_index + 1
        command = EntryKind.COMMAND
        self._log.append(
            [Entry(term, LogIndex(index), command, payload) for index, payload in enumerate(payloads, first)]
        )
        self._unapplied_bytes += size
        self._replication.awaited_by(awaited_by, self._log.last_index)
        self._replication.broadcast()
        return self._log.last_index

    def propose_change(self, changes: Sequence[MemberChange]) -> LogIndex:
        """Begin a change of membership. Raises as RaftNode.propose_change()."""
        self._check_open()
        membership = self._log.membership
        if not self._settled:
            raise Overloaded("this leader is new: it has committed nothing yet")
        if membership.index > self._log.committed or membership.current.is_joint:
            raise Overloaded("another change of membership is under way")
        self._reconfigure(membership.current.changed(changes))
        return self._log.last_index

    def applied(self, size: int) -> None:
        """So many bytes of commands are not waiting any more."""
        self._unapplied_bytes = max(0, self._unapplied_bytes - size)

    def _check_open(self) -> None:
        if self._transfer is not None:
            raise NotLeader(f"node {self._place.node} is handing over to node {self._transfer.target}")
        if self._place.witness:
            raise NotLeader(f"node {self._place.node} is a witness: it leads only until a voter has its log")

    def _add(self, kind: EntryKind, data: bytes) -> None:
        self._log.append_any([Entry(self._place.term, LogIndex(self._log.last_index + 1), kind, data)])
        self._replication.awaited_by(None, self._log.last_index)

    def _reconfigure(self, configuration: Configuration) -> None:
        membership = self._log.membership
        invariant(membership.index <= self._log.committed, "R14", "two changes of membership at once")
        self._add(EntryKind.CONFIGURATION, encode_configuration(configuration))
        self._replication.reconfigured()
        self._replication.broadcast()
        self._confirm_reads()
        if self._transfer is not None and not configuration.may_lead(self._transfer.target):
            self._transfer = None

    # Answers

    def commit(self) -> bool:
        """Raise the commit index as far as a quorum allows, and do what waited for it. Returns whether it rose."""
        if self._lease.forbids_commit:
            return False
        if self._log.committed == self._log.last_index:
            return False
        granting = self._granting
        if not self._replication.commit(granting.told(self._replication.reached, self.progress), granting.readers):
            return False
        self._settled = True
        self._lease.committed(self._log.committed)
        membership = self._log.membership
        if membership.index <= self._log.committed:
            if membership.current.is_joint:
                self._reconfigure(membership.current.left())
            elif not membership.current.votes(self._place.node):
                self._resign()
        return True

    def on_append_reply(self, reply: AppendReply) -> None:
        """A follower took entries, or lacks those before them."""
        if self._replication.on_append_reply(reply) and not self.commit():
            self._replication.send_rest(reply.sender)
        self._hand_over()
        self._ask_to_lead()

    def on_heartbeat_reply(self, reply: HeartbeatReply) -> None:
        """A follower lives, and knows no later term."""
        self._replication.on_heartbeat_reply(reply.sender)
        self.reads.answered(reply.sender, reply.round)
        if reply.question:
            self._granting.asked(reply.sender, reply.question)
        if reply.returned:
            self._granting.returned(reply.sender, reply.returned)
            self.commit()
            self._ask_to_lead()
        self._confirm_reads()

    # Reads

    def ask(self, context: ReadContext) -> None:
        """Somebody wants to read."""
        self.reads.ask(context)

    def begin_reads(self) -> None:
        """Ask a quorum for all reads that have gathered; not before this leader knows what is committed."""
        if self._settled and self.reads.may_begin:
            number = self.reads.begin(self._log.committed)
            self._replication.send_heartbeats(number)
            self._confirm_reads()

    def lease_holds(self, now_ns: int) -> bool:
        """Whether reads need nobody else's word."""
        return self._lease.holds(now_ns)

    def _grants(self) -> dict[NodeId, Grant]:
        """Lend the lease to followers, with this tick's time; not while a successor may be told to wait for nobody."""
        if self._granting.is_wanted:
            self._lease.want()
        remaining_ns = self._lease.remaining_ns if self._transfer is None else 0
        return self._granting.tick(remaining_ns, self._replication.reached, self._log.committed, self.progress)

    def _confirm_reads(self) -> None:
        for done in self.reads.confirmed(self._replication.quorum):
            for context in done.contexts:
                self._answer(context, done.index)

    def _answer(self, context: ReadContext, index: LogIndex) -> None:
        place = self._place
        if context.asker == place.node:
            place.answers.append(ReadAnswer(context, index))
        else:
            place.outbox.append(ReadReply(place.node, context.asker, place.term, context, index))

    # Snapshots

    def offered(self) -> None:
        """There is a newer snapshot to give away."""
        self._replication.offered()

    def report_snapshot(self, node: NodeId, *, ok: bool) -> None:
        """The shell has brought a snapshot's content to a follower, or failed to."""
        self._replication.report_snapshot(node, ok=ok)

    def report_unreachable(self, node: NodeId) -> None:
        """The shell could not send to a follower."""
        self._replication.report_unreachable(node)

    # Handing over

    def transfer(self, target: NodeId) -> None:
        """Let another voter lead. Raises as RaftNode.transfer()."""
        if not self._log.membership.current.may_lead(target) or target == self._place.node:
            raise BadRequest(f"node {target} is no other voter that can lead")
        if self.transferee != target:
            self._transfer = _Transfer(target)
            self._replication.send_rest(target)
            if self._granting.is_out:
                self._granting.recall_all()
                self._replication.send_heartbeats(self.reads.awaited, recalls=self._granting.recalls)
            self._ask_to_lead()

    def _tick_transfer(self) -> None:
        if self._transfer is not None:
            self._transfer.ticks += 1
            self._ask_to_lead()
            if self._transfer.ticks >= ELECTION_TICKS:
                self._transfer = None
        self._hand_over()

    def _ask_to_lead(self) -> None:
        """Nothing is added while a transfer is under way, so its target gets there.

        Readers get a moment to give back what they were lent: then nobody need be waited for.
        """
        transfer = self._transfer
        if transfer is None or transfer.asked or (self._granting.is_out and transfer.ticks < RECALL_TICKS):
            return
        if self.progress[transfer.target].match == self._log.last_index:
            transfer.asked = True
            self._send_timeout_now(transfer.target)

    def _send_timeout_now(self, target: NodeId) -> None:
        # An aborted transfer may still succeed later: so the lease is given up for the whole term.
        self._lease.give_up()
        place, excuses = self._place, self._settled and not self._granting.is_out
        place.outbox.append(TimeoutNow(place.node, target, place.term, gives_up_lease=excuses))

    def _hand_over(self) -> None:
        """A witness leads for one purpose: that a full voter gets its log."""
        if self._place.witness and self._transfer is None:
            target = self._successor()
            if target is not None:
                self.transfer(target)

    def _resign(self) -> None:
        self.resigned = True
        target = self._successor()
        if target is not None:
            self._send_timeout_now(target)

    def _successor(self) -> NodeId | None:
        """A voter that can lead and has the whole log; rather one that stays."""
        current, last = self._log.membership.current, self._log.last_index
        able = [node for node, progress in self.progress.items() if progress.match == last and current.may_lead(node)]
        return min(able, key=lambda node: node not in current.voters, default=None)
