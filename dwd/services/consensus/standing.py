"""Where this node stands in its group: who leads, who belongs to it, and since when others have been silent."""

from collections.abc import Awaitable, Callable
from typing import Final, NoReturn

import attrs
import trio

from dwd.model.ids import NodeId, Term
from dwd.raft.configuration import Configuration
from dwd.raft.node import RaftNode, Role
from dwd.raft.types import NOBODY, Append, AppendReply, Heartbeat, HeartbeatReply, InstallSnapshot, Message
from dwd.services.consensus.lead import Lead, under
from dwd.services.timing.delays import DELAY_S_MIN, DELAYS

_NEVER: Final = float("-inf")


@attrs.frozen
class Position:
    """What others wait for a change of."""

    term: Term
    role: Role
    leader: NodeId
    leads: bool
    members: Configuration
    settled: bool


class Standing:
    """What `changed` tells of; look() finds it out after each turn."""

    def __init__(self, node: RaftNode) -> None:
        self._node = node
        self._heard: dict[NodeId, float] = {}
        self._last_answer = NOBODY  # of a follower
        self._members = node.configuration
        self.alone = self.is_sole  # and all of before is done: nobody else is to be asked or told anything
        self.on_alone: Callable[[], None] = lambda: None  # called when it has become so
        self.changed = trio.Event()  # replaced whenever it is set
        self.now = self._position()

    @property
    def leads(self) -> bool:
        """Whether this node leads and has applied an entry of its own term: then its state is current."""
        return self.now.leads

    @property
    def leader(self) -> NodeId:
        """Who leads, as far as is known; 0: nobody."""
        return self.now.leader

    @property
    def is_sole(self) -> bool:
        """Whether it is the one member by the last word in its log: then an entry counts before it is synced."""
        members = self._node.configuration
        others = members.voters != (self._node.id,) or members.outgoing or members.learners
        return not others and not self._node.recovering

    def look(self) -> bool:
        """See whether something has changed since, and tell. In a group of one nothing does.

        The last of several is alone once it leads and has applied that: until then it may have to stand for election,
        and others may have been told of entries that are not in its state yet.
        """
        if self.alone and self.now.leads and self.now.settled and self._node.configuration is self._members:
            return False
        if not self.alone and self._is_as_before():
            return False
        self._members = self._node.configuration
        position = self._position()
        done = position.leads and self._node.configuration_at(self._node.log.applied) is self._members
        begins = self.alone and not self.now.leads
        self.alone = self.is_sole and (done or begins)
        if self.alone:
            self.on_alone()
        if position == self.now:
            return False
        self.now = position
        changed, self.changed = self.changed, trio.Event()
        changed.set()
        return True

    def _is_as_before(self) -> bool:
        """Of a group at rest, without the work of finding all out: this is asked at every turn."""
        node, now = self._node, self.now
        is_same = now.term == node.term and now.role is node.role and now.leader == node.leader
        at_rest = now.settled and (now.leads or now.role is not Role.LEADER)
        return is_same and at_rest and node.configuration is self._members and not self.is_sole

    def hear(self, message: Message) -> None:
        """Note who is alive: the leader, by what only leaders say, and its followers, by their answers."""
        match message:
            case Append() | Heartbeat() | InstallSnapshot() if message.sender == self._node.leader:
                self._heard[message.sender] = trio.current_time()
            case AppendReply() | HeartbeatReply():
                self._heard[message.sender] = trio.current_time()
                if isinstance(message, AppendReply):
                    self._last_answer = message.sender
            case _:
                pass

    def silence_s(self, node: NodeId) -> float:
        """How long nothing was heard of a node."""
        return trio.current_time() - self._heard.get(node, _NEVER)

    def waited(self, seconds: float, *, still: bool = False) -> None:
        """A decision has waited so long for another node, or `still` waits; a node that is alone waits for none."""
        if seconds >= DELAY_S_MIN and not self.alone:
            awaited = self._awaited(still=still)
            DELAYS.note("node", seconds, "" if awaited == NOBODY else str(awaited))

    def _awaited(self, *, still: bool) -> NodeId:
        """Who leads, or of a leader's followers the slowest; nobody: there was no leader."""
        if self._node.role is not Role.LEADER:
            return self._node.leader
        others = [voter for voter in self._node.configuration.voters if voter != self._node.id]
        return max(others, key=self.silence_s, default=NOBODY) if still else self._last_answer

    @property
    def leaderless_s(self) -> float:
        """How long no leader's word has come here."""
        if self.alone or self._node.role is Role.LEADER:
            return 0.0
        leader = self._node.leader
        known = [leader] if leader != NOBODY else self._heard
        return min((self.silence_s(node) for node in known), default=float("inf"))

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for something that look() tells."""
        while not condition():
            await self.changed.wait()

    async def while_leading(self, work: Callable[[], Awaitable[None]]) -> NoReturn:
        """Do some work in each term that this node leads, from its first applied entry to the end of the term."""
        while True:
            await self.until(lambda: self.leads)
            await self._while_in_term(self.now.term, work)

    async def _while_in_term(self, term: Term, work: Callable[[], Awaitable[None]]) -> None:
        def holds() -> bool:
            return self.leads_in(term) and self.leads

        async with trio.open_nursery() as nursery:
            with under(Lead(term, holds)):
                nursery.start_soon(work)
            await self.until(lambda: not (self.leads and self.now.term == term))
            nursery.cancel_scope.cancel()

    def leads_in(self, term: Term) -> bool:
        """Whether this node leads at this moment, in this term; it may have to apply what was before."""
        return self._node.role is Role.LEADER and self._node.term == term

    def _position(self) -> Position:
        node, log = self._node, self._node.log
        members = node.configuration
        leads = node.role is Role.LEADER and not node.is_witness and log.term(log.applied) == node.term
        settled = not members.is_joint and node.configuration_at(log.committed) == members
        return Position(node.term, node.role, node.leader, leads, members, settled)
