"""View of the Raft group for membership management. Implements `cluster_ports.RaftGroup`."""

from collections.abc import Callable, Collection, Sequence

import trio

from dwd.model.ids import LogIndex, NodeId, Term
from dwd.ports import DurableStore
from dwd.raft.configuration import Configuration, MemberChange
from dwd.raft.node import RaftNode
from dwd.storage.consensus.group_status import GroupStatus


class GroupView:
    """A view of the Raft node. The effects of changes started here are signaled through `changed`."""

    def __init__(
        self, node: RaftNode, store: DurableStore, status: GroupStatus, drive_consensus: Callable[[], None]
    ) -> None:
        """Initialize the view. `drive_consensus` makes consensus process pending work."""
        self._node = node
        self._store = store
        self._status = status
        self._drive_consensus = drive_consensus

    @property
    def node_id(self) -> NodeId:
        """The id of this node."""
        return self._node.id

    @property
    def term(self) -> Term:
        """The latest term known to this node."""
        return self._node.term

    @property
    def leader(self) -> NodeId:
        """The id of the leader, or 0 if unknown."""
        return self._node.leader

    @property
    def leads(self) -> bool:
        """Whether this node is the leader and its state is current."""
        return self._status.leads

    @property
    def is_outdated(self) -> bool:
        """Whether the log lacks entries that this node once applied."""
        return self._node.is_outdated

    @property
    def members(self) -> Configuration:
        """The latest configuration in this node's log."""
        return self._node.configuration

    @property
    def members_settled(self) -> bool:
        """Whether that configuration is committed and no membership change is in progress."""
        return self._status.now.settled

    @property
    def committed(self) -> LogIndex:
        """The commit index known to this node."""
        return self._node.log.committed

    @property
    def recovering(self) -> bool:
        """Whether this node has lost log entries and does not vote until it has recovered them."""
        return self._node.recovering != 0

    @property
    def applied(self) -> LogIndex:
        """The index of the last entry applied to the state."""
        return self._store.applied_index

    def term_start(self) -> LogIndex:
        """Return the index of the leader's first entry in this term that has not been compacted."""
        return LogIndex(self._node.log.last_not_after(self.applied, Term(self.term - 1))[0] + 1)

    def expect_committed(self, index: LogIndex) -> None:
        """See RaftNode.expect_committed()."""
        self._node.expect_committed(index)

    @property
    def applied_term(self) -> Term:
        """The term of the last applied entry, or 0 if unknown. No entry of an earlier term can follow."""
        return self._node.log.term(self._store.applied_index) or Term(0)

    @property
    def changed(self) -> trio.Event:
        """An event that is set and replaced when the term, role, leader or membership changes."""
        return self._status.changed

    def lag(self, node: NodeId) -> int | None:
        """Return how many entries a member lacks, or None if it is not a member or this node is not leader."""
        if node == self._node.id:
            return 0 if self._status.leads else None
        progress = self._node.progress.get(node)
        return None if progress is None else self._node.log.last_index - progress.match

    def has_caught_up(self, node: NodeId) -> bool:
        """Return whether a member is known to have an entry of this leader's term, and so can vote again."""
        progress = self._node.progress.get(node)
        if progress is None:
            return node == self._node.id
        return self._node.log.term(progress.match) == self._node.term

    def silence_s(self, node: NodeId) -> float:
        """Return the seconds since the last message from a node."""
        return 0.0 if node == self._node.id else self._status.silence_s(node)

    def waited(self, seconds: float, *, still: bool = False) -> None:
        """Record that an operation waited `seconds` for another node, or is `still` waiting."""
        self._status.waited(seconds, still=still)

    def change(self, changes: Sequence[MemberChange]) -> None:
        """Start a membership change. It is complete when `members_settled` is true.

        Raises:
            NotLeader: this node is not the leader.
            Overloaded: another change is in progress, or the leader is newly elected; retry.
            BadRequest, NotSafe: the change is invalid, or would leave the group unable to operate.
        """
        self._node.propose_change(changes)
        self._drive_consensus()

    def pace(self, idle: Collection[NodeId]) -> None:
        """Name the learners that may be served slowly while this node is the leader."""
        self._node.pace(idle)

    def transfer(self, node: NodeId) -> None:
        """Start a leadership transfer. It has failed if this node is still leader after two election timeouts.

        Raises:
            NotLeader: this node is not the leader.
            BadRequest: the target is not another voter, or is a witness.
        """
        self._node.transfer(node)
        self._drive_consensus()
