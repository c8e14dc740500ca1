"""The slower pace at which a leader serves idle learners, so that each adds little to the cost of a commit.

A *paced* learner gets a heartbeat about once a second, and new entries in batches, in answer to its heartbeat reply, or
when it waits for a read or a commit. It gets no lease.
This only delays messages to nodes that no quorum counts, so it cannot affect safety.
"""

from collections.abc import Iterable
from typing import Final

from dwd.model.ids import NodeId

BATCH_ENTRIES: Final = 64  # well below the lag at which a learner can still be promoted
HEARTBEAT_TICKS: Final = 15
LEADER_TIMEOUT_TICKS: Final = 70  # for how long a learner believes in a silent leader
_PROMPT_TICKS: Final = 50  # after a request for a lease, which ends well before


class Pacing:
    """The learners that are paced, and when each is due a heartbeat."""

    def __init__(self) -> None:
        self.due: dict[NodeId, int] = {}  # the tick of each paced learner's next heartbeat
        self._prompt_until: dict[NodeId, int] = {}
        self._now = 0

    def tick(self) -> None:
        """Advance by one tick."""
        self._now += 1

    def select(self, idle: Iterable[NodeId]) -> None:
        """Pace these learners and no others, except those with a lease. Their heartbeats are staggered."""
        self._prompt_until = {node: until for node, until in self._prompt_until.items() if until > self._now}
        paced = (node for node in idle if node not in self._prompt_until)
        self.due = {node: self.due.get(node, self._now + node % HEARTBEAT_TICKS) for node in paced}

    def allow_lease(self, node: NodeId) -> bool:
        """Return whether a node may get a lease. If so, it is not paced for a while, since commits wait for it."""
        if node not in self.due:
            self._prompt_until[node] = self._now + _PROMPT_TICKS
        return node not in self.due

    def take_heartbeat(self, node: NodeId) -> bool:
        """Return whether a node gets a heartbeat in this round."""
        if node in self.due:
            if self.due[node] > self._now:
                return False
            self.due[node] = self._now + HEARTBEAT_TICKS
        return True
