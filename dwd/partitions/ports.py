"""Interfaces between the services of this package, and to its drivers."""

from collections.abc import Collection
from typing import Protocol, TypeVar

from dwd.model.ids import NodeId
from dwd.partitions.core.load import Action, ClusterLoad
from dwd.ports import ByteStream
from dwd.statemachine.schema.commands import Operation
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.state import State
from dwd.wire.group_messages import GroupReply, GroupRequest
from dwd.wire.peer_messages import Purpose

ReplyT = TypeVar("ReplyT", bound=GroupReply)


class Balanced(Protocol):
    """What the balancer observes and changes. Use it only on the leader of the root group."""

    async def observe(self) -> ClusterLoad:
        """Return the current placement, with the request rates since the previous call. Raises DwError."""

    async def perform(self, action: Action) -> None:
        """Carry out an action and return when it is complete. Raises DwError."""


class GroupLog(Protocol):
    """One replica's access to its group, as implemented by `dwd.storage.metadata.metadata`."""

    @property
    def state(self) -> State:
        """The replica's state."""

    async def perform(self, operation: Operation) -> Done:
        """Log a command and wait for its outcome. Raises NamespaceRefusal, Unreachable."""

    async def barrier(self) -> None:
        """Wait until everything applied so far is durable."""

    async def refresh(self) -> None:
        """Wait until the state includes everything acknowledged so far. Raises Unreachable, Overloaded."""


class GroupCalls(Protocol):
    """Requests to any group, including the root group."""

    async def pick(self, group: int) -> NodeId:
        """Return a node whose replica is serving, preferably the leader. Raises Unreachable."""

    async def request(self, group: int, node: NodeId, request: GroupRequest, reply: type[ReplyT]) -> ReplyT:
        """Send a request to one replica. Raises its error, or Unreachable, after which it may still take effect."""


class RunningGroups(GroupCalls, Protocol):
    """Requests to any group, and the list of groups."""

    def running(self) -> Collection[int]:
        """Return the groups other than the root group that have been founded and have not ended."""


class ReplicaDialer(Protocol):
    """Opens connections to the sockets of replicas."""

    async def __call__(self, group: int, node: NodeId, purpose: Purpose) -> ByteStream:
        """Connect to a replica on this or another node. Raises DwError."""
