"""The group as consensus has it, for whoever sees to its members (cluster_ports.RaftGroup)."""

from collections.abc import Callable, Sequence

import trio

from dwd.model.ids import LogIndex, NodeId, Term
from dwd.ports import DurableStore
from dwd.raft.configuration import Configuration, MemberChange
from dwd.raft.node import RaftNode
from dwd.services.consensus.standing import Standing


class GroupView:
    """A view on the Raft node; what is begun here is seen in `changed`."""

    def __init__(self, node: RaftNode, store: DurableStore, standing: Standing, urge: Callable[[], None]) -> None:
        """`urge` lets consensus take a turn."""
        self._node = node
        self._store = store
        self._standing = standing
        self._urge = urge

    @property
    def node_id(self) -> NodeId:
        """This node."""
        return self._node.id

    @property
    def term(self) -> Term:
        """The latest that it knows."""
        return self._node.term

    @property
    def leader(self) -> NodeId:
        """Who leads; 0: nobody that it knows."""
        return self._node.leader

    @property
    def leads(self) -> bool:
        """Whether it does itself, and its state is current."""
        return self._standing.leads

    @property
    def members(self) -> Configuration:
        """By the last word in its log."""
        return self._node.configuration

    @property
    def members_settled(self) -> bool:
        """Whether that is committed, and no change is under way."""
        return self._standing.now.settled

    @property
    def committed(self) -> LogIndex:
        """Up to here everything counts, as far as it knows."""
        return self._node.log.committed

    @property
    def recovering(self) -> bool:
        """Whether it has lost entries of its log, and does not vote until it has them again."""
        return self._node.recovering != 0

    @property
    def applied(self) -> LogIndex:
        """Up to here its state has everything."""
        return self._store.applied_index

    @property
    def applied_term(self) -> Term:
        """Of the last entry that its state has: nothing of an earlier term will come any more. 0: not known now."""
        return self._node.log.term(self._store.applied_index) or Term(0)

    @property
    def changed(self) -> trio.Event:
        """Set, and replaced, when any of the first six changes."""
        return self._standing.changed

    def lag(self, node: NodeId) -> int | None:
        """Entries that a member lacks; None: this node does not lead, or it is no member."""
        if node == self._node.id:
            return 0 if self._standing.leads else None
        progress = self._node.progress.get(node)
        return None if progress is None else self._node.log.last_index - progress.match

    def has_caught_up(self, node: NodeId) -> bool:
        """Whether a member is known to have an entry of this leader's term: then it has its vote (recovering.py)."""
        progress = self._node.progress.get(node)
        if progress is None:
            return node == self._node.id
        return self._node.log.term(progress.match) == self._node.term

    def silence_s(self, node: NodeId) -> float:
        """How long nothing was heard of a node."""
        return 0.0 if node == self._node.id else self._standing.silence_s(node)

    def waited(self, seconds: float, *, still: bool = False) -> None:
        """A decision has waited so long for another node, or `still` waits."""
        self._standing.waited(seconds, still=still)

    def change(self, changes: Sequence[MemberChange]) -> None:
        """Begin a change of members; it is done when they are settled.

        Raises:
            NotLeader: another node leads, or none.
            Overloaded: another change is under way, or this leader is new: ask again.
            BadRequest, NotSafe: it makes no sense, or the group could not work afterwards.
        """
        self._node.propose_change(changes)
        self._urge()

    def transfer(self, node: NodeId) -> None:
        """Begin to hand the lead over; it has failed if this node still leads after some two election time-outs.

        Raises:
            NotLeader: this node does not lead.
            BadRequest: the target is no other voter, or a witness.
        """
        self._node.transfer(node)
        self._urge()
