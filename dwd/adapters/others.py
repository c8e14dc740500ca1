"""Other nodes (the ports Outbox, ReplicaCalls and PeerCalls) and regions (RegionCalls), if there are links or not."""

from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Final, TypeVar

from dwd.model.errors import BadRequest, DwError, Unreachable
from dwd.model.ids import LogIndex, NodeId
from dwd.model.region import RegionId
from dwd.raft.types import Message
from dwd.wire.peer_messages import (
    AdminAnswer,
    AdminCall,
    AskStateHash,
    FetchSnapshot,
    JudgedState,
    PeerDone,
    PeerReply,
    PeerRequest,
    SnapshotPiece,
    StateHash,
    hash_parts,
)
from dwd.wire.region_messages import RegionRequest

if TYPE_CHECKING:  # it takes a library for certificates, which a node that is alone does not load
    from dwd.adapters.peer_links import PeerLinks
    from dwd.adapters.region_links import RegionLinks

_ANSWER_S_MAX: Final = 5.0
_PIECE_S_MAX: Final = 20.0
_VERB_S_MAX: Final = 120.0

_Reply = TypeVar("_Reply", bound=PeerReply)


class Others:
    """A node that never listened has no links."""

    def __init__(self) -> None:
        self.links: PeerLinks | None = None

    def send(self, messages: Sequence[Message]) -> None:
        """Send what consensus says."""
        if self.links is not None:
            self.links.send(messages)

    def call(
        self, node: NodeId, request: PeerRequest, done: Callable[[PeerReply | DwError, bytes], None], timeout_s: float
    ) -> None:
        """Ask without waiting. `done` gets the reply and its payload, or the peer's failure, or Unreachable."""
        if self.links is None:
            done(Unreachable(f"node {node}: this node has no links"), b"")
        else:
            self.links.call(node, request, done, timeout_s)

    async def ask(self, node: NodeId, request: PeerRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        """Ask and wait; the reply and its payload. Raises what call() hands out."""
        if self.links is None:
            raise Unreachable(f"node {node}: this node has no links")
        return await self.links.ask(node, request, timeout_s)

    async def _ask(
        self, node: NodeId, request: PeerRequest, kind: type[_Reply], timeout_s: float = _ANSWER_S_MAX
    ) -> tuple[_Reply, bytes]:
        reply, payload = await self.ask(node, request, timeout_s)
        if not isinstance(reply, kind):
            raise BadRequest(f"node {node} answers {type(request).__name__} with {type(reply).__name__}")
        return reply, payload

    async def snapshot_chunk(self, node: NodeId, snapshot: bytes, offset: int) -> bytes:
        """The bytes of a snapshot's content from an offset on: some, or none at its end."""
        return (await self._ask(node, FetchSnapshot(snapshot, offset), SnapshotPiece, _PIECE_S_MAX))[1]

    async def state_hash(self, node: NodeId, end: LogIndex) -> bytes | None:
        """What a replica's window of the log that ends here came to; empty: it does not know; None: not yet."""
        reply, _ = await self._ask(node, AskStateHash(end), StateHash)
        return None if reply.to_come else reply.digest + reply.rows

    async def tell_state_hash(self, node: NodeId, end: LogIndex, digest: bytes, odd: Collection[NodeId]) -> None:
        """Tell a replica what that window came to on most of them, and who differs: those end themselves."""
        outcomes, rows = hash_parts(digest)
        await self._ask(node, JudgedState(end, outcomes, tuple(odd), rows), PeerDone)

    async def answer_of(self, node: NodeId, verb: str, arguments: bytes) -> bytes:
        """The report of a verb that another node answers."""
        return (await self._ask(node, AdminCall(verb, arguments), AdminAnswer, _VERB_S_MAX))[0].report


class OtherRegions:
    """The port RegionCalls. A node that never listened has no links."""

    def __init__(self) -> None:
        self.links: RegionLinks | None = None

    async def ask(self, region: RegionId, request: RegionRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        """Ask one of its nodes, and wait."""
        if self.links is None:
            raise Unreachable(f"region {region}: this node has no links")
        return await self.links.ask(region, request, timeout_s)
