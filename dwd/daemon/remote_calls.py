"""Calls to peers (`RaftTransport`, `ReplicaCalls`, `PeerCalls`) and regions (`RegionCalls`), with or without links."""

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Final, TypeVar

from dwd.model.errors import BadRequest, DwError, Unreachable
from dwd.model.ids import LogIndex, NodeId
from dwd.model.region import RegionId
from dwd.raft.types import Message
from dwd.wire.peer_messages import (
    AdminAnswer,
    AdminCall,
    AskMetadataSpace,
    AskStateHash,
    FetchSnapshot,
    JudgedState,
    MetadataSpace,
    PeerDone,
    PeerReply,
    PeerRequest,
    PrepareVersion,
    SnapshotPiece,
    StateHash,
    hash_parts,
)
from dwd.wire.region_messages import RegionRequest

if TYPE_CHECKING:  # these import the cryptography library, which a standalone node does not load
    from dwd.geo.io.region_links import RegionLinks
    from dwd.system.net.peer_links import PeerLinks

_REPLY_TIMEOUT_S: Final = 5.0
_CHUNK_S_MAX: Final = 20.0
_PREPARE_S_MAX: Final = 20.0
_COMMAND_S_MAX: Final = 120.0

_Reply = TypeVar("_Reply", bound=PeerReply)


class RemoteNodeCalls:
    """Calls to the other nodes of the cluster. `links` is None until this node has listened for peers."""

    def __init__(self) -> None:
        self.links: PeerLinks | None = None

    def send(self, messages: Sequence[Message]) -> None:
        """Send Raft messages."""
        if self.links is not None:
            self.links.send(messages)

    def call(
        self, node: NodeId, request: PeerRequest, done: Callable[[PeerReply | DwError, bytes], None], timeout_s: float
    ) -> None:
        """Send a request without waiting. `done` gets the reply and payload, the peer's error, or Unreachable."""
        if self.links is None:
            done(Unreachable(f"node {node}: this node has no peer connections"), b"")
        else:
            self.links.call(node, request, done, timeout_s)

    async def request(self, node: NodeId, request: PeerRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        """Send a request and return the reply and its payload. Raises the errors that call() reports."""
        if self.links is None:
            raise Unreachable(f"node {node}: this node has no peer connections")
        return await self.links.request(node, request, timeout_s)

    async def _typed_request(
        self, node: NodeId, request: PeerRequest, kind: type[_Reply], timeout_s: float = _REPLY_TIMEOUT_S
    ) -> tuple[_Reply, bytes]:
        reply, payload = await self.request(node, request, timeout_s)
        if not isinstance(reply, kind):
            raise BadRequest(
                f"node {node} sent an unexpected reply to {type(request).__name__}: {type(reply).__name__}"
            )
        return reply, payload

    async def snapshot_chunk(self, node: NodeId, snapshot: bytes, offset: int) -> bytes:
        """Fetch a chunk of a snapshot, starting at `offset`. The result is empty at the end."""
        return (await self._typed_request(node, FetchSnapshot(snapshot, offset), SnapshotPiece, _CHUNK_S_MAX))[1]

    async def state_hash(self, node: NodeId, end: LogIndex) -> bytes | None:
        """Fetch a replica's state hash for the log window that ends at `end`.

        The result is empty if the replica does not know the hash, and None if it has not reached `end` yet.
        """
        reply, _ = await self._typed_request(node, AskStateHash(end), StateHash)
        return None if reply.to_come else reply.digest + reply.rows

    async def send_state_hash(self, node: NodeId, end: LogIndex, digest: bytes, diverged: Collection[NodeId]) -> None:
        """Send a replica the majority's hash for a window and the diverged nodes, which then shut down."""
        outcomes, rows = hash_parts(digest)
        await self._typed_request(node, JudgedState(end, outcomes, tuple(diverged), rows), PeerDone)

    def supported_by(self, node: NodeId) -> int | None:
        """Return the newest cluster version that a node supports, or None if it is not connected."""
        return None if self.links is None else self.links.supported_by(node)

    async def prepare_version(self, node: NodeId, version: int) -> None:
        """Have a node bar older releases from its data directory."""
        await self._typed_request(node, PrepareVersion(version), PeerDone, _PREPARE_S_MAX)

    async def metadata_free(self, node: NodeId) -> int:
        """Return the free bytes on the device of a node's data directory."""
        return (await self._typed_request(node, AskMetadataSpace(), MetadataSpace))[0].free

    async def run_on_node(self, node: NodeId, command: str, arguments: bytes) -> bytes:
        """Run an admin command on another node and return its encoded response."""
        return (await self._typed_request(node, AdminCall(command, arguments), AdminAnswer, _COMMAND_S_MAX))[0].report

    async def redial(self, node: NodeId) -> None:
        """Dial a node for some seconds, unless it is connected."""
        if self.links is not None:
            await self.links.redial(node)


class RemoteRegionCalls:
    """The `RegionCalls` implementation. `links` is None until this node has listened for peers."""

    def __init__(self) -> None:
        self.links: RegionLinks | None = None

    async def request(self, region: RegionId, request: RegionRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        """Send a request to any node of a region and return the reply and its payload."""
        if self.links is None:
            raise Unreachable(
                f"region {region}: this node has no certificate, because DATA/cluster is missing; restore that "
                "directory, or stop the daemon and run `dwd recover --detach` to continue as a standalone volume"
            )
        return await self.links.request(region, request, timeout_s)

    async def redial(self, region: RegionId) -> bool:
        """Dial a region for some seconds, and return whether it answers."""
        return self.links is not None and await self.links.redial(region)
