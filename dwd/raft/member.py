"""A node's role transitions between follower, candidate and leader, driven by messages and ticks.

Outgoing messages accumulate in `messages` and read results in `read_results`. `dwd.raft.node` passes them to the
caller.
"""

from collections.abc import Callable, Collection
from enum import Enum

import attrs

from dwd.model.errors import NotLeader
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.model.invariants import invariant
from dwd.raft.elections import Elections
from dwd.raft.follower import RaftFollower
from dwd.raft.follower_lease import FollowerLease
from dwd.raft.leader import LeaderContext, Leadership
from dwd.raft.lease import LeaseClock
from dwd.raft.log import RaftLog
from dwd.raft.pacing import LEADER_TIMEOUT_TICKS
from dwd.raft.quorum import Outcome, Voters
from dwd.raft.types import (
    NOBODY,
    Append,
    AppendReply,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    ReadAnswer,
    ReadReply,
    ReadRequest,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)


class Role(Enum):
    """A node's role in its current term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"  # checks whether it could win, without changing any node's term
    CANDIDATE = "candidate"
    LEADER = "leader"


@attrs.frozen
class Group:
    """A node's identity and its group's settings.

    `voters` holds the group's initial voters, regardless of later changes. It is None for a node that joins an existing
    group.
    """

    node: NodeId
    voters: Voters | None
    witness: bool = attrs.field(default=False, kw_only=True)  # votes, and leads only to pass on its log
    extra_timeouts: int = attrs.field(default=0, kw_only=True)  # extra election timeouts, to let others run first
    lease_ns: int = attrs.field(default=0, kw_only=True)  # must always be equal on all members; 0 disables leases
    may_be_paced: bool = attrs.field(default=False, kw_only=True)  # as a learner, it expects fewer heartbeats
    reached: LogIndex = attrs.field(default=LogIndex(0), kw_only=True)  # an index that it is known to have applied


class Member:
    """A node's role and state in its current term."""

    def __init__(
        self, group: Group, hard_state: HardState, log: RaftLog, draw: Callable[[int], int], incarnation: int
    ) -> None:
        """Start as a follower with no known leader. `incarnation` is chosen randomly at each start."""
        self._id = group.node
        self._group = group
        self._log = log
        self._membership = log.membership
        self.elections = Elections(group.node, hard_state, group.extra_timeouts + group.witness, draw)
        self._clock = LeaseClock(group.lease_ns)
        self._excused_term = Term(0)  # the term in which this node need not wait for earlier leases
        self.role = Role.FOLLOWER
        self.leader = NOBODY
        self.known_committed = group.reached  # a shorter log is never elected, even by a majority of old copies
        self.recovering = hard_state.recovering
        self._check_recovered()
        self.leadership: Leadership | None = None
        self.idle_learners: Collection[NodeId] = ()  # to be paced if this node becomes the leader
        self.messages: list[Message] = []
        self.read_results: list[ReadAnswer] = []
        self._granted = FollowerLease(self._clock, incarnation)
        self.following = RaftFollower(group.node, log, self._clock, self._granted, self.messages)

    @property
    def term(self) -> Term:
        """The latest term that this node has seen."""
        return self.elections.term

    @property
    def is_outdated(self) -> bool:
        """Whether the log is an old copy, which lacks entries that this node once applied."""
        return self._log.last_index < self._group.reached

    def require_leadership(self) -> Leadership:
        """Return the leader state.

        Raises:
            NotLeader: this node is not the leader.
        """
        if self.leadership is None:
            raise NotLeader(f"node {self._id} is not the leader; the last known leader is node {self.leader}")
        return self.leadership

    def tick(self, now_ns: int) -> None:
        """Advance by one tick."""
        self._clock.tick(now_ns)
        self._granted.tick()
        due = self.elections.tick() and not self._leader_timeout
        if self.leadership is not None:
            if not self.leadership.tick():
                self._become_follower(self.term, NOBODY)
            self._step_down_if_resigned()
        elif self._membership.alone or due:
            self._start_pre_vote()

    @property
    def idle_ticks(self) -> int:
        """The number of upcoming ticks that will have no effect. See RaftNode.idle_ticks."""
        if self.leadership is not None:
            return self.leadership.idle_ticks
        if self.leader == NOBODY or self._granted.is_wanted or self._membership.alone or self._clock.is_awaited:
            return 0
        return max(self.elections.idle_ticks, self._leader_timeout - 1)

    @property
    def _leader_timeout(self) -> int:
        """The ticks for which a learner still waits for its leader, whatever the election timer says."""
        if not self._group.may_be_paced or self._membership.current.votes(self._id) or self._may_campaign:
            return 0
        return max(0, LEADER_TIMEOUT_TICKS - self.elections.elapsed)

    def lease_read(self, now_ns: int) -> LogIndex | None:
        """Implement RaftNode.lease_read().

        A follower with a lease has every committed entry, but may also have uncommitted ones. It serves the read only
        if its whole log is applied; otherwise the read would have to wait here, and can ask the leader instead.
        """
        if self.leadership is not None:
            return self._log.committed if self.leadership.lease_holds(now_ns) else None
        index = self._granted.read(now_ns, self.term)
        if index is None or not self._membership.current.may_borrow(self._id):
            return None
        index = max(index, self._log.last_index)
        return index if index <= self._log.applied else None

    def wrote(self) -> None:
        """Handle the completion of a log write."""
        if not self.following.is_restoring:  # otherwise the log comes from a snapshot that is not yet on disk
            self._check_recovered()
        if self.leadership is not None:
            self.leadership.commit()
            self._step_down_if_resigned()

    def _check_recovered(self) -> None:
        """End recovery once an entry of the recovery term or later is on disk (dwd.raft.log_loss_recovery)."""
        if not self.recovering:
            return
        last = self._log.term(self._log.written)
        if last is not None and last >= self.recovering:
            self.recovering = Term(0)
        self._membership.recovers(self.recovering != 0)

    def step(self, message: Message) -> None:
        """Process an incoming message."""
        if message.term > self.term:
            if self._ignores_vote_request(message):
                return
            if not _is_hypothetical(message):
                is_from_leader = isinstance(message, Append | Heartbeat | InstallSnapshot)
                self._become_follower(message.term, message.sender if is_from_leader else NOBODY)
        elif message.term < self.term:
            self._reply_to_stale_term(message)
            return
        self._dispatch(message)
        self._step_down_if_resigned()

    def _start_pre_vote(self) -> None:
        """Start an election with a pre-vote, so that a node that cannot win does not disrupt the group."""
        self.leader = NOBODY
        self.elections.start_timer()
        if not self._may_campaign:
            self.role = Role.FOLLOWER
            return
        self.role = Role.PRE_CANDIDATE
        self._request_votes(Term(self.term + 1), pre=True)
        if self.elections.outcome(self._membership.quorum) is Outcome.WON:
            self._start_election(forced=False)

    @property
    def _may_campaign(self) -> bool:
        """Whether this node may run for election.

        A voter may. So may a node whose removal is not yet committed, because it may be the only one with that entry.
        """
        if self.recovering or self._log.last_index < self.known_committed:
            return False
        membership = self._membership
        return membership.current.votes(self._id) or membership.at(self._log.committed).votes(self._id)

    def _start_election(self, *, forced: bool) -> None:
        invariant(not self.recovering, "R20", (self._id, self.recovering))
        self.elections.start_election()
        self.role = Role.CANDIDATE
        self._request_votes(self.term, pre=False, forced=forced)
        if self.elections.outcome(self._membership.quorum) is Outcome.WON:
            self._become_leader()

    def _request_votes(self, term: Term, *, pre: bool, forced: bool = False) -> None:
        self.elections.start_tally()
        last_index, last_term = self._log.last_index, self._log.last_term
        for node in self._membership.others:
            if self._membership.current.votes(node):
                self.messages.append(VoteRequest(self._id, node, term, pre, last_index, last_term, forced))

    def _become_follower(self, term: Term, leader: NodeId) -> None:
        self.elections.enter(term)
        self.elections.start_timer()
        self.role = Role.FOLLOWER
        self.leader = leader
        self.leadership = None

    def _become_leader(self) -> None:
        self.role = Role.LEADER
        self.leader = self._id
        context = LeaderContext(
            self._id,
            self._group.witness,
            self.term,
            self._log,
            self._clock,
            self.messages,
            self.read_results,
            self.idle_learners,
        )
        self.leadership = Leadership(context, excused=self.term == self._excused_term)

    def _step_down_if_resigned(self) -> None:
        if self.leadership is not None and self.leadership.resigned:
            self._become_follower(self.term, NOBODY)

    def _ignores_vote_request(self, message: Message) -> bool:
        """Return whether to ignore a vote request, without changing the term, because the leader is healthy."""
        if not isinstance(message, VoteRequest) or message.forced or self.leader == NOBODY:
            return False
        return self.leader == self._id or self.elections.trusting

    def _reply_to_stale_term(self, message: Message) -> None:
        """Reply with the current term to a message from an older one, where the sender would be stuck."""
        if isinstance(message, Append | Heartbeat | InstallSnapshot):
            reply = AppendReply(self._id, message.sender, self.term, False, LogIndex(0), LogIndex(0), Term(0))  # noqa: FBT003
            self.messages.append(reply)
        elif isinstance(message, VoteRequest):
            self.messages.append(VoteReply(self._id, message.sender, self.term, message.pre, False))  # noqa: FBT003

    def _dispatch(self, message: Message) -> None:
        match message:
            case VoteRequest():
                self._on_vote_request(message)
            case VoteReply():
                self._on_vote_reply(message)
            case Heartbeat() if message.commit > self._log.last_index:
                self._on_lost_entries()
            case Append() | Heartbeat() | InstallSnapshot():
                self._follow(message.sender)
                self.following.take(message)
            case TimeoutNow():
                self._on_timeout_now(message)
            case ReadReply():
                self.read_results.append(ReadAnswer(message.context, message.index))
            case AppendReply() | HeartbeatReply() | ReadRequest():
                self._on_reply(message)

    def _on_lost_entries(self) -> None:
        """Recover after the leader has shown that this node acknowledged entries which its log lacks.

        The node has been put back to an old copy. It ends the term, in which the leader would go on counting those
        acknowledgments. One of two voters keeps its vote, because the other has every committed entry and needs it.
        """
        self._become_follower(Term(self.term + 1), NOBODY)
        if len(set(self._membership.current.voters) - {self._id}) > 1:
            self.recovering = self.term
            self._check_recovered()

    def _on_vote_request(self, request: VoteRequest) -> None:
        may_grant = self.elections.grants(request, self.leader, self._log.last_term, self._log.last_index)
        granted = may_grant and not self.recovering and request.last_index >= self.known_committed
        if granted and not request.pre:
            self.elections.cast_vote(request.sender)
        term = request.term if granted else self.term
        self.messages.append(VoteReply(self._id, request.sender, term, request.pre, granted))

    def _on_vote_reply(self, reply: VoteReply) -> None:
        awaited = Role.PRE_CANDIDATE if reply.pre else Role.CANDIDATE
        if self.role is not awaited or (reply.pre and reply.granted and reply.term != self.term + 1):
            return
        self.elections.count(reply.sender, reply.granted)
        match self.elections.outcome(self._membership.quorum):
            case Outcome.WON if reply.pre:
                self._start_election(forced=False)
            case Outcome.WON:
                self._become_leader()
            case Outcome.LOST:
                self._become_follower(self.term, NOBODY)
            case Outcome.PENDING:
                pass

    def _on_timeout_now(self, message: TimeoutNow) -> None:
        """Start an election immediately, without a pre-vote, for a leadership transfer."""
        if self.leadership is None and not self._group.witness and self._may_campaign:
            if message.gives_up_lease:
                self._excused_term = Term(self.term + 1)
            self._start_election(forced=True)

    def _follow(self, leader: NodeId) -> None:
        invariant(
            self.role is not Role.LEADER, "R13", f"nodes {self._id} and {leader} are both leaders in term {self.term}"
        )
        self.role = Role.FOLLOWER
        self.leader = leader
        self.elections.on_leader_contact()

    def _on_reply(self, message: AppendReply | HeartbeatReply | ReadRequest) -> None:
        """Pass a reply or read request to the leader role. Ignore it on a non-leader or from a non-member."""
        leadership = self.leadership
        if leadership is None or message.sender not in leadership.progress:
            return
        match message:
            case AppendReply():
                leadership.on_append_reply(message)
            case HeartbeatReply():
                leadership.on_heartbeat_reply(message)
            case ReadRequest():
                leadership.request_read(message.context)


def _is_hypothetical(message: Message) -> bool:
    """Return whether the message carries a pre-vote term, which no node has entered yet."""
    if isinstance(message, VoteReply):
        return message.pre and message.granted
    return isinstance(message, VoteRequest) and message.pre
