"""The server for RPCs from another node: concurrent calls on one connection, answered as they complete.

Forwarded operations from one socket read are handled in order and proposed together, without a task. Calls that must
wait run as tasks; reading stops when their limit is reached. This module holds no policy.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import attrs
import trio
import xxhash

from dwd.codec.frame import Frame
from dwd.model.errors import BadRequest, DwError, NamespaceRefusal
from dwd.model.ids import InodeNumber, LogIndex, NodeId, SegmentId, ShardIndex
from dwd.ports import CertificateIssuer
from dwd.servers.peer.frames import PeerFrames
from dwd.system.runtime.tracing import Tracing
from dwd.wire.failures import failed
from dwd.wire.peer_checks import check_peer_request
from dwd.wire.peer_messages import (
    Accepted,
    AdminAnswer,
    AdminCall,
    AskAuthority,
    AskMetadataSpace,
    AskStateHash,
    CaStatusReply,
    FetchSnapshot,
    Forward,
    FoundDamaged,
    FoundUnreferenced,
    JudgedState,
    MetadataSpace,
    NotLeaderReply,
    PeerDone,
    PeerReply,
    PeerRequest,
    PrepareVersion,
    ReleaseOrphans,
    Renewed,
    RenewRequest,
    SnapshotPiece,
    StateHash,
    SweepBrick,
    TakeAuthority,
    decode_traced_peer_request,
    encode_peer,
    hash_parts,
)

_CONCURRENT_CALLS_MAX: Final = 64  # concurrent calls per connection
_ACCEPTED_DELAY_S: Final = 0.1


@attrs.frozen
class CallServices:
    """The handlers for peer calls. A Refusal or Fault that one raises is returned to the caller."""

    forward: Callable[[NodeId, Forward], Accepted | NotLeaderReply]
    end_batch: Callable[[], None]  # called after all requests of one socket read
    release_orphans: Callable[[NodeId, tuple[InodeNumber, ...]], None]
    found_damaged: Callable[[tuple[tuple[SegmentId, ShardIndex], ...]], None]
    sweep: Callable[[SweepBrick | FoundUnreferenced], None]
    snapshot_chunk: Callable[[bytes, int], Awaitable[bytes]]
    state_hash: Callable[[LogIndex], bytes | None]  # None: not available yet
    on_state_verdict: Callable[[LogIndex, bytes, tuple[NodeId, ...]], None]
    admin: Callable[[str, bytes], Awaitable[bytes]]
    tracing: Tracing
    ca_status: Callable[[], Awaitable[CaStatusReply]]
    install_ca: Callable[[NodeId, TakeAuthority], Awaitable[None]]
    when_written: Callable[[Callable[[bool], None]], None]  # reports whether all entries are on the leader's disk
    prepare_version: Callable[[int], Awaitable[None]]
    metadata_free: Callable[[], int]


class PeerCallServer:
    """The server side of one peer RPC connection."""

    def __init__(self, services: CallServices, issuer: CertificateIssuer, frames: PeerFrames, node: NodeId) -> None:
        self._services = services
        self._issuer = issuer
        self._frames = frames
        self._node = node
        self._accepted: list[int] = []  # the calls whose reply is delayed
        self._limiter = trio.CapacityLimiter(_CONCURRENT_CALLS_MAX)
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Serve until the connection closes."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            while received := await self._frames.receive():
                if not await self._handle_frames(received, nursery):
                    break
                await self._frames.stream.drained()
            nursery.cancel_scope.cancel()

    async def _handle_frames(self, received: list[Frame], nursery: trio.Nursery) -> bool:
        """Handle the frames of one read. Return False if a request is invalid."""
        forwarded = False
        for frame in received:
            try:
                request, context = decode_traced_peer_request(frame.body)
                check_peer_request(request)
            except (BadRequest, NamespaceRefusal):
                return False
            with self._services.tracing.serving(type(request).__name__, context):
                reply = self._immediate_reply(request)
            if reply is None:
                token = _Token()
                await self._limiter.acquire_on_behalf_of(token)
                nursery.start_soon(self._reply_later, frame.correlation, request, token)
                continue
            if isinstance(request, Forward):
                forwarded = True
                if request.durable and isinstance(reply, Accepted):
                    self._services.when_written(partial(self._accept, frame.correlation))
                    continue
                if isinstance(reply, Accepted) and len(self._accepted) < _CONCURRENT_CALLS_MAX:
                    self._accept_later(frame.correlation, nursery)
                    continue
            self._frames.put(frame.correlation, encode_peer(reply))
        if forwarded:
            self._services.end_batch()
        self._flush()
        return True

    def _accept_later(self, correlation: int, nursery: trio.Nursery) -> None:
        """Delay a reply that only prevents a resend. It would wake the follower just when that has to sync."""
        if not self._accepted:
            nursery.start_soon(self._send_accepted)
        self._accepted.append(correlation)

    async def _send_accepted(self) -> None:
        await trio.sleep(_ACCEPTED_DELAY_S)
        accepted, self._accepted = self._accepted, []
        for correlation in accepted:
            self._frames.put(correlation, encode_peer(Accepted()))
        self._flush()

    def _accept(self, correlation: int, is_durable: bool) -> None:  # noqa: FBT001 - callback signature
        if self._nursery is not None and not self._nursery.cancel_scope.cancel_called:
            self._frames.put(correlation, encode_peer(Accepted(is_durable)))
            self._flush()

    def _immediate_reply(self, request: PeerRequest) -> PeerReply | None:
        """Return the reply to a request that can be handled immediately, or None if it needs a task."""
        services = self._services
        reply: PeerReply | None = PeerDone()
        try:
            match request:
                case Forward():
                    reply = services.forward(self._node, request)
                case ReleaseOrphans():
                    services.release_orphans(self._node, request.numbers)
                case FoundDamaged():
                    services.found_damaged(request.shards)
                case SweepBrick() | FoundUnreferenced():
                    services.sweep(request)
                case AskStateHash():
                    digest = services.state_hash(request.end)
                    outcomes, rows = hash_parts(digest or b"")
                    reply = StateHash(outcomes, to_come=digest is None, rows=rows)
                case JudgedState():
                    services.on_state_verdict(request.end, request.digest + request.rows, request.odd)
                case AskMetadataSpace():
                    reply = MetadataSpace(services.metadata_free())
                case RenewRequest():
                    reply = Renewed(self._issuer.issue(self._node, request.csr))
                case _:
                    reply = None
        except DwError as failure:
            reply = failed(failure)
        return reply

    async def _reply_later(self, correlation: int, request: PeerRequest, token: "_Token") -> None:
        payload = b""
        reply: PeerReply
        try:
            match request:
                case FetchSnapshot():
                    payload = await self._services.snapshot_chunk(request.id, request.offset)
                    reply = SnapshotPiece(xxhash.xxh3_64_intdigest(payload))
                case AdminCall():
                    reply = AdminAnswer(await self._services.admin(request.command, request.arguments))
                case AskAuthority():
                    reply = await self._services.ca_status()
                case TakeAuthority():
                    await self._services.install_ca(self._node, request)
                    reply = PeerDone()
                case PrepareVersion():
                    await self._services.prepare_version(request.version)
                    reply = PeerDone()
                case _:
                    reply = failed(BadRequest(f"{type(request).__name__} is not allowed on a peer RPC connection"))
        except DwError as failure:
            reply, payload = failed(failure), b""
        finally:
            self._limiter.release_on_behalf_of(token)
        self._frames.put(correlation, encode_peer(reply), payload)
        self._flush()

    def _flush(self) -> None:
        if self._nursery is not None:
            self._frames.flush(self._nursery.cancel_scope.cancel)


class _Token:
    """The identity on whose behalf a capacity limiter token is held."""
