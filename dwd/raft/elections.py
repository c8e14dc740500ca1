"""A node's election state: its term, its vote, its election timer, and the votes that it has received."""

from collections.abc import Callable
from typing import Final

from dwd.model.ids import LogIndex, NodeId, Term
from dwd.model.invariants import invariant
from dwd.raft.quorum import Outcome, Voters
from dwd.raft.types import NOBODY, HardState, VoteRequest

ELECTION_TICKS: Final = 10  # plus a random extra of up to as many; also how long a leader is trusted
_WAKE_EARLY_TICKS: Final = ELECTION_TICKS // 2


class Elections:
    """Election state. A node votes at most once per term, and its term never decreases."""

    def __init__(self, node: NodeId, hard_state: HardState, extra_timeouts: int, draw: Callable[[int], int]) -> None:
        """Start from the recovered hard state. `extra_timeouts` adds that many election timeouts to each wait."""
        self._id = node
        self.term = hard_state.term
        self.vote = hard_state.vote
        self._extra_timeouts = extra_timeouts
        self._draw = draw
        self._votes: dict[NodeId, bool] = {}
        self._elapsed = 0
        self._timeout = 0
        self.start_timer()

    def start_timer(self) -> None:
        """Restart the election timer with a new random timeout."""
        self._elapsed = 0
        self._timeout = ELECTION_TICKS * (1 + self._extra_timeouts) + self._draw(ELECTION_TICKS)

    def on_leader_contact(self) -> None:
        """Reset the election timer after hearing from the leader."""
        self._elapsed = 0

    def tick(self) -> bool:
        """Advance the timer by one tick, and return whether the election timeout has expired."""
        self._elapsed += 1
        return self._elapsed >= self._timeout

    @property
    def idle_ticks(self) -> int:
        """The number of upcoming ticks that only advance the election timer.

        The last few ticks before the timeout are excluded, so that a node that overslept processes its leader's
        messages before it starts an election.
        """
        return max(0, self._timeout - self._elapsed - _WAKE_EARLY_TICKS)

    @property
    def elapsed(self) -> int:
        """The ticks since the timer was last reset."""
        return self._elapsed

    @property
    def trusting(self) -> bool:
        """Whether the leader was heard from so recently that no other node should be elected."""
        return self._elapsed < ELECTION_TICKS

    def enter(self, term: Term) -> None:
        """Advance to `term`, clearing the vote if the term is new."""
        invariant(term >= self.term, "R12", f"term decreased from {self.term} to {term}")
        if term > self.term:
            self.term, self.vote = term, NOBODY

    def start_election(self) -> None:
        """Start the next term and vote for this node."""
        self.enter(Term(self.term + 1))
        self.cast_vote(self._id)

    def cast_vote(self, node: NodeId) -> None:
        """Cast this term's only vote."""
        invariant(self.vote in (NOBODY, node), "R18", (self.term, self.vote, node))
        self.vote = node
        self.start_timer()

    def start_tally(self) -> None:
        """Start a new tally that contains only this node's own vote."""
        self._votes = {self._id: True}

    def count(self, voter: NodeId, granted: bool) -> None:  # noqa: FBT001
        """Record a vote reply. Only the first reply from each voter is counted."""
        self._votes.setdefault(voter, granted)

    def outcome(self, quorum: Voters) -> Outcome:
        """Return the current outcome of the vote."""
        return quorum.outcome(self._votes)

    def grants(self, request: VoteRequest, leader: NodeId, last_term: Term, last_index: LogIndex) -> bool:
        """Return whether to grant a vote: it must be available, and the candidate's log must be up to date.

        Pre-votes follow the same rule, so that a node that cannot win does not start an election.
        """
        free = self.vote in (NOBODY, request.sender) and leader in (NOBODY, request.sender)
        is_available = free or (request.pre and request.term > self.term)
        return is_available and (request.last_term, request.last_index) >= (last_term, last_index)
