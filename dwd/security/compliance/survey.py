"""The collection of the facts that the profiles' requirements concern."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

import attrs
import msgspec
import trio

from dwd.cluster.users import Users
from dwd.model.cluster_version import AUDITED_MOUNTS, NEWEST
from dwd.model.errors import DwError
from dwd.model.ids import NodeId
from dwd.security.audit.mount_access import MountAuditing
from dwd.security.audit.trail import AuditTrail
from dwd.security.compliance.core.rules import Deployment
from dwd.security.compliance.storage_tls import StorageTls
from dwd.storage.files.mounts import Mount, Mounts
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin.compliance import NODE_CLIENTS, NodeClientsReport
from dwd.wire.admin.protocol import decode_report
from dwd.wire.clients import Client, ClientKind, kind_of

_REPLY_TIMEOUT_S: Final = 10.0


@attrs.frozen(kw_only=True)
class Survey:
    """One node's view of the deployment."""

    node: int
    is_encrypted: bool
    metadata: Metadata
    trail: AuditTrail
    users: Users
    mounts: Mounts
    storage: StorageTls
    auditing: MountAuditing
    call_node: Callable[[NodeId, str, bytes], Awaitable[bytes]]

    def local(self) -> Deployment:
        """Return the facts in this node's state, with only its own clients.

        A mount that has not connected since the daemon started is left out, because its release is unknown.
        """
        known = [mount for mount in self.mounts.all() if mount.has_hung_up or not mount.is_resumed]
        return self._deployment([self._clients(known)], {})

    async def of_node(self) -> NodeClientsReport:
        """Return this node's clients, once it has applied every committed change. Raises Unreachable."""
        await self.metadata.refresh()
        await self.trail.flush()
        await self.storage.refresh()
        return self._clients(self.mounts.all())

    async def of_cluster(self) -> Deployment:
        """Return the current facts, with the clients of every node. Raises Unreachable."""
        nodes, unreachable = [await self.of_node()], dict[int, str]()

        async def query_node(node: NodeId) -> None:
            try:
                with trio.fail_after(_REPLY_TIMEOUT_S):
                    raw = await self.call_node(node, NODE_CLIENTS.name, msgspec.msgpack.encode({}))
                nodes.append(decode_report(NODE_CLIENTS, msgspec.Raw(raw)))
            except (DwError, trio.TooSlowError) as failure:
                unreachable[node] = str(failure) or "it did not respond"

        async with trio.open_nursery() as nursery:
            for node in self.metadata.state.nodes():
                if node.is_present and node.id != self.node:
                    nursery.start_soon(query_node, node.id)
        return self._deployment(sorted(nodes, key=lambda report: report.node), unreachable)

    async def unauditable(self) -> list[str]:
        """Describe the mounts that would not announce their accesses, and the nodes that did not respond."""
        facts = await self.of_cluster()
        return [f"node {node} could not be checked: {reason}" for node, reason in facts.silent.items()] + [
            f"the {client.kind} {client.label} on node {node.node} must be mounted again with the current release"
            for node in facts.nodes
            for client in node.clients
            if client.kind in {ClientKind.MOUNT, ClientKind.SNAPSHOT_MOUNT} and not client.is_auditable
        ]

    def _clients(self, mounts: Iterable[Mount]) -> NodeClientsReport:
        disconnected = (  # a disconnected mount still has its caches, and would not learn that auditing has begun
            Client(ClientKind.MOUNT, f"{mount.label} (disconnected; its session ends within a minute)")
            for mount in mounts
            if self.auditing.policy is None or mount.version < AUDITED_MOUNTS
            if mount.peer is None and kind_of(mount.label, NEWEST, is_remote=False) is ClientKind.MOUNT
        )
        clients = dict.fromkeys((*self.mounts.gate.clients(), *disconnected))
        return NodeClientsReport(
            node=self.node,
            clients=tuple(clients),
            audit_problem=self.trail.problem,
            database_problem=self.storage.database_problem,
            bucket_problem=self.storage.bucket_problem,
        )

    def _deployment(self, nodes: Sequence[NodeClientsReport], unreachable: dict[int, str]) -> Deployment:
        now = self.users.now()
        return Deployment(
            version=self.metadata.state.version,
            is_encrypted=self.is_encrypted,
            audit_days=self.trail.settings.retention_days,
            plaintext_sinks=[name for name, sink in self.trail.sinks.items() if not sink.is_encrypted],
            credentials=[
                (user.identity.name, credential.access_key, credential.lifetime)
                for user in self.users.stored()
                for credential in user.credentials
                if credential.is_valid(now)
            ],
            granted={name for name, grant in self.users.grants().items() if now < grant.expires},
            nodes=nodes,
            silent=unreachable,
        )
