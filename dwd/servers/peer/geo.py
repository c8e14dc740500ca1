"""The server for RPCs from another region: concurrent calls on one connection, answered as they complete.

The caller is identified by its certificate. Only the requests in dwd.wire.region_messages are decoded.
"""

from collections.abc import Awaitable, Callable
from typing import Final, Protocol, assert_never

import attrs
import trio

from dwd.codec.buffer_pool import Buffer
from dwd.codec.compression import is_promising
from dwd.model.errors import DwError
from dwd.model.ids import VolumeId
from dwd.model.region import RegionId
from dwd.servers.peer.frames import PeerFrames
from dwd.wire.failures import failed
from dwd.wire.peer_checks import check_region_request
from dwd.wire.peer_messages import PeerDone, PeerReply, encode_peer
from dwd.wire.region_messages import (
    COMPRESS_INLINE_BYTES,
    COMPRESSION_SINCE,
    AcknowledgeFeed,
    AskDigests,
    AskFailoverFence,
    AskFeed,
    AskLeaves,
    AskRegions,
    AskSessions,
    AskSubtrees,
    AskSync,
    AskVote,
    BeginComparing,
    BeginSync,
    CloseRealm,
    ComparisonStarted,
    ConfirmRead,
    EnableProfile,
    FailoverFence,
    Feed,
    FetchFiles,
    FetchSegment,
    ForwardChange,
    ForwardedChangeReply,
    KnownRegions,
    Leaves,
    LiveSessionsReply,
    MergeUsers,
    PackedRequest,
    PrimaryLeaseReply,
    ProfileProblems,
    Profiles,
    ReadConfirmed,
    RealmDigests,
    RealmFrozen,
    RegionRequest,
    RenewPrimaryLease,
    ReportProfiles,
    SegmentBytes,
    StoreThere,
    Subtrees,
    SyncAnswer,
    SyncBegun,
    UpdateFailoverFence,
    UsersMerged,
    Vote,
    decode_region_request,
    pack_reply,
    unpack_request,
)

_CONCURRENT_CALLS_MAX: Final = 64  # concurrent calls per connection; reading then stops


class ReplyThrottle(Protocol):
    """A bandwidth throttle for replies to a region."""

    async def __call__(self, region: RegionId, requested_rate: int, count: int, *, of_files: bool) -> None:
        """Wait until `count` bytes may be sent. `requested_rate` is in bytes/s; 0 is unlimited."""


@attrs.frozen
class RegionServices:
    """The handlers for region calls. A Refusal or Fault that one raises is returned to the caller."""

    known: Callable[[VolumeId], RegionId]  # the region that owns a volume; raises NotTrusted, NotAMember
    feed: Callable[[RegionId, AskFeed], Awaitable[Feed]]
    segment: Callable[[FetchSegment], Awaitable[tuple[SegmentBytes, Buffer]]]
    files: Callable[[RegionId, FetchFiles], Awaitable[tuple[SegmentBytes, Buffer]]]
    begin_sync: Callable[[RegionId, BeginSync], Awaitable[SyncBegun]]
    serve_sync: Callable[[RegionId, AskSync], Awaitable[SyncAnswer]]
    acked: Callable[[RegionId, AcknowledgeFeed], Awaitable[None]]
    close_realm: Callable[[RegionId, CloseRealm], Awaitable[RealmFrozen]]
    change: Callable[[RegionId, ForwardChange], Awaitable[ForwardedChangeReply]]
    store: Callable[[RegionId, StoreThere], Awaitable[ForwardedChangeReply]]
    list_regions: Callable[[RegionId, AskRegions], Awaitable[KnownRegions]]
    sessions: Callable[[AskSessions], Awaitable[LiveSessionsReply]]
    renew_primary_lease: Callable[[RegionId, RenewPrimaryLease], Awaitable[PrimaryLeaseReply]]
    vote: Callable[[RegionId, AskVote], Awaitable[Vote]]
    fence: Callable[[RegionId, UpdateFailoverFence | AskFailoverFence], Awaitable[FailoverFence]]
    digests: Callable[[RegionId, AskDigests], Awaitable[RealmDigests]]
    begin_comparing: Callable[[RegionId], Awaitable[ComparisonStarted]]
    subtrees: Callable[[RegionId, AskSubtrees], Awaitable[Subtrees]]
    leaves: Callable[[AskLeaves], Awaitable[Leaves]]
    confirm: Callable[[RegionId, ConfirmRead], Awaitable[ReadConfirmed]]
    report_profiles: Callable[[RegionId, ReportProfiles], Awaitable[Profiles]]
    enable_profile: Callable[[EnableProfile], Awaitable[ProfileProblems]]
    merge_users: Callable[[RegionId, MergeUsers], Awaitable[UsersMerged]]
    hold: ReplyThrottle
    check_profiles: Callable[[RegionId, RegionRequest], None]  # raises NotAMember


class RegionCallServer:
    """The server side of one connection from another region."""

    def __init__(self, services: RegionServices, frames: PeerFrames, volume: VolumeId, protocol: int) -> None:
        """Identify the calling region by its `volume`. Raises NotTrusted, NotAMember."""
        self._services = services
        self._frames = frames
        self._volume = volume
        self._region = services.known(volume)
        self._compresses = protocol >= COMPRESSION_SINCE

    async def run(self) -> None:
        """Serve until the connection closes."""
        slots = trio.Semaphore(_CONCURRENT_CALLS_MAX)
        async with trio.open_nursery() as nursery:
            while received := await self._frames.receive():
                for frame in received:
                    await slots.acquire()
                    nursery.start_soon(self._handle_call, frame.correlation, frame.body, slots, nursery.cancel_scope)
                await self._frames.stream.drained()
            nursery.cancel_scope.cancel()

    async def _handle_call(self, correlation: int, body: bytes, slots: trio.Semaphore, scope: trio.CancelScope) -> None:
        payload: Buffer = b""
        requested_rate = 0
        try:
            request = await self._decode(body)
            check_region_request(request)
            if isinstance(request, AskFeed | FetchSegment | FetchFiles | AskSync | AskSubtrees):
                requested_rate = request.rate
            self._services.known(self._volume)  # the region may have been paused since it connected
            self._services.check_profiles(self._region, request)
            reply, payload = await self._perform(request)
            self._services.check_profiles(self._region, request)  # they may have changed while the request waited
        except DwError as failure:
            reply, payload = failed(failure), b""
        reply_body, of_files = encode_peer(reply), len(payload) > 0
        compressed = await self._compress(reply_body, payload) if self._compresses else None
        if compressed is not None:
            reply_body, payload = compressed, b""
        await self._services.hold(self._region, requested_rate, len(reply_body) + len(payload), of_files=of_files)
        await self._frames.stream.drained()
        self._frames.put(correlation, reply_body, payload)
        self._frames.flush(scope.cancel)
        slots.release()

    async def _compress(self, body: bytes, payload: Buffer) -> bytes | None:
        if len(body) + len(payload) < COMPRESS_INLINE_BYTES:
            return pack_reply(body, payload)
        if not payload and not is_promising(body):  # inline file data: this check is cheaper than a thread
            return None
        return await trio.to_thread.run_sync(pack_reply, body, payload)

    async def _decode(self, body: bytes) -> RegionRequest:
        request = decode_region_request(body)
        if not isinstance(request, PackedRequest):
            return request
        if len(request.packed) < COMPRESS_INLINE_BYTES:
            return unpack_request(request)
        return await trio.to_thread.run_sync(unpack_request, request)

    async def _perform(self, request: RegionRequest) -> tuple[PeerReply, Buffer]:  # noqa: C901, PLR0911, PLR0912 - one case per request
        services = self._services
        match request:
            case AskFeed():
                feed = await services.feed(self._region, request)
                services.known(self._volume)  # the region may have been paused while the request waited
                return feed, b""
            case FetchSegment():
                return await services.segment(request)
            case FetchFiles():
                return await services.files(self._region, request)
            case BeginSync():
                return await services.begin_sync(self._region, request), b""
            case AskSync():
                return await services.serve_sync(self._region, request), b""
            case CloseRealm():
                return await services.close_realm(self._region, request), b""
            case ForwardChange():
                return await services.change(self._region, request), b""
            case StoreThere():
                return await services.store(self._region, request), b""
            case AcknowledgeFeed():
                await services.acked(self._region, request)
                return PeerDone(), b""
            case AskSessions():
                return await services.sessions(request), b""
            case AskRegions():
                return await services.list_regions(self._region, request), b""
            case RenewPrimaryLease():
                return await services.renew_primary_lease(self._region, request), b""
            case AskVote():
                return await services.vote(self._region, request), b""
            case UpdateFailoverFence() | AskFailoverFence():
                return await services.fence(self._region, request), b""
            case AskDigests():
                return await services.digests(self._region, request), b""
            case BeginComparing():
                return await services.begin_comparing(self._region), b""
            case AskSubtrees():
                return await services.subtrees(self._region, request), b""
            case AskLeaves():
                return await services.leaves(request), b""
            case ConfirmRead():
                confirmed = await services.confirm(self._region, request)
                services.known(self._volume)  # a region that was paused meanwhile was not waited for
                return confirmed, b""
            case ReportProfiles():
                return await services.report_profiles(self._region, request), b""
            case EnableProfile():
                return await services.enable_profile(request), b""
            case MergeUsers():
                return await services.merge_users(self._region, request), b""
            case _:
                assert_never(request)
