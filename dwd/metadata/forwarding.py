"""Forwarding of operations to the leader, and the leader's handling of forwarded operations."""

from collections.abc import Callable, Sequence
from typing import Final

from dwd.metadata.early_acks import EarlyAcks
from dwd.metadata.metadata import Metadata
from dwd.metadata.routing import LeaderView, SessionOperation
from dwd.model.errors import DwError, NotLeader
from dwd.model.ids import NodeId
from dwd.ports import PeerCalls
from dwd.wire.peer_messages import Accepted, Forward, Forwarded, NotLeaderReply, PeerReply

_ANSWER_S_MAX: Final = 2.0  # the leader replies once it has logged them, so it waits only for its own disk


class PeerForwarder:
    """Implementation of the `Forwarding` port over peer calls."""

    def __init__(self, calls: PeerCalls, early: EarlyAcks) -> None:
        self._calls = calls
        self._early = early

    def forward(
        self, leader: NodeId, asked: Sequence[SessionOperation], done: Callable[[DwError | None], None]
    ) -> None:
        """Send the operations to the leader in one message."""
        tell = self._early.teller(asked) if self._early.wanted else None

        def answered(reply: PeerReply | DwError, _: bytes) -> None:
            if isinstance(reply, DwError):
                done(reply)
            elif isinstance(reply, NotLeaderReply):
                done(NotLeader(f"node {leader} is not the leader"))
            else:
                done(None)
                if tell is not None:
                    tell(isinstance(reply, Accepted) and reply.durable)

        operations = tuple(Forwarded(one.session, one.request, one.answered, one.operation, one.stamp) for one in asked)
        self._calls.call(leader, Forward(operations, tell is not None), answered, _ANSWER_S_MAX)


def log_forwarded(metadata: Metadata, group: LeaderView, node: NodeId, request: Forward) -> Accepted | NotLeaderReply:
    """Log operations forwarded by another node, if this node is the leader. Raises Overloaded."""
    if not group.leads:
        return NotLeaderReply(group.leader)
    asked = [
        SessionOperation(one.operation, one.session, one.request, one.answered, stamp=one.stamp)
        for one in request.operations
    ]
    try:
        metadata.log(asked, (node,))
    except NotLeader:
        return NotLeaderReply(NodeId(0))
    return Accepted()
