"""Who waits until entries are on the disk of the node that leads: before most nodes have them, and they count.

Bound: each waits for entries of its own, and a leader takes only so many that are not applied.
"""

from collections import deque
from collections.abc import Callable
from functools import partial

from dwd.model.ids import LogIndex, Term
from dwd.raft.member import Role
from dwd.raft.node import RaftNode


class OwnLog:
    """Of one group, in the order of its log."""

    def __init__(self, node: RaftNode, when_durable: Callable[[Callable[[], None]], None]) -> None:
        """`when_durable` is for a sole voter, whose log is synced when somebody asks; others write none without."""
        self._node = node
        self._when_durable = when_durable
        self.waiting: deque[tuple[Term, LogIndex, Callable[[bool], None]]] = deque()

    def when_written(self, done: Callable[[bool], None]) -> None:
        """Call `done` once: with True when all that was proposed so far is durable here; False: the lead is lost."""
        self.waiting.append((self._node.term, self._node.log.last_index, done))
        self.look()

    def look(self) -> None:
        """The log may have been written, or another node may lead, whose entries take the place of ours."""
        node = self._node
        while self.waiting:
            term, index, done = self.waiting[0]
            leads = node.role is Role.LEADER and node.term == term
            if leads and node.log.written < index:
                return
            self.waiting.popleft()
            if leads:
                self._when_durable(partial(done, leads))
            else:
                done(leads)
