"""A follower's admin services and their link to the leader."""

from typing import cast
from unittest.mock import Mock

import attrs

from dwd.cluster.node_operations import NodeOperations
from dwd.daemon.wiring.cluster import connect
from dwd.model.errors import QuorumAtRisk
from dwd.model.ids import NodeId
from dwd.raft.configuration import Configuration
from dwd.servers.admin.leader_proxy import served_for_peers
from dwd.servers.admin.services import ClusterServices
from dwd.wire.admin.cluster import NodeListReport, TransferReport
from tests.unit.fixtures.cluster_group import ONE, TWO, FakeGroup


class Nodes:
    """Node operations that report which node handled the command."""

    def __init__(self, node: NodeId) -> None:
        self.node = node

    def show(self) -> NodeListReport:
        """Return a report that identifies this node."""
        return NodeListReport(leader=None, answered_by=self.node, term=1, commit=1, applied=1, changing=False, nodes=())

    async def transfer(self, name: str) -> TransferReport:
        """Transfer leadership, or refuse if the name is empty."""
        if not name:
            raise QuorumAtRisk("nobody")
        return TransferReport(leader=self.node, name=name, term=1)

    def transferred(self, name: str, before: NodeId) -> None:
        """Do nothing, so that the reply is the only source of information."""


@attrs.define(eq=False)
class Link:
    """The link from node 2 to the leader, node 1, with an optional injected failure."""

    leader: ClusterServices | None = None
    failure: Exception | None = None
    asked: list[str] = attrs.Factory(list)

    async def request(self, command: str, arguments: bytes) -> bytes:
        """Forward a command as a peer does."""
        self.asked.append(command)
        if self.failure is not None:
            raise self.failure
        assert self.leader is not None
        return await for_peers(self.leader)(command, arguments)


def services(node: NodeId, link: Link) -> ClusterServices:
    """Return the services of a node in a cluster whose leader is node 1."""
    group = FakeGroup(Configuration((ONE, TWO)), node_id=node)
    return ClusterServices(group, Mock(), cast("NodeOperations", Nodes(node)), Mock(), Mock(), link, Mock(), Mock())


def for_peers(node: ClusterServices):
    return served_for_peers(node, connect(node).commands)
