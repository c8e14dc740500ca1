"""Persistent connections to one peer: one per purpose, reconnected whenever it fails.

Sending never blocks the caller. A message that cannot be sent is dropped, and the drop is reported. Each call completes
exactly once: with the peer's reply, a timeout, or the loss of the connection. A peer that sends nothing at all is
disconnected.
"""

import random
from collections.abc import Callable
from functools import partial
from typing import Final, TypeAlias

import attrs
import trio
import xxhash

from dwd.codec.frame import FrameReader, encode_header
from dwd.model.cluster_version import BASELINE
from dwd.model.errors import BadRequest, DwError, Overloaded, ProtocolMismatch, Refusal, Unreachable
from dwd.model.limits import PEER_BODY_BYTES_MAX, SNAPSHOT_PIECE_BYTES_MAX
from dwd.model.trace import TRACE
from dwd.model.units import MIB
from dwd.raft.types import Message
from dwd.system.net.peer_dialer import PeerEndpoint, dial
from dwd.system.net.tls_stream import TlsStream
from dwd.system.pki.credentials import Credentials
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Backoff, Wakeup
from dwd.wire.failures import revived
from dwd.wire.peer_messages import (
    TRACED_SINCE,
    PeerFailed,
    PeerReply,
    PeerRequest,
    Purpose,
    SnapshotPiece,
    decode_peer_reply,
    encode_peer,
    in_envelope,
    protocol_of,
)
from dwd.wire.region_messages import SegmentBytes

_BACK_OFF_S_MIN: Final = 0.05
_BACK_OFF_S_MAX: Final = 2.0  # a peer that comes back triggers an immediate reconnect by contacting this node
_REFUSED_S: Final = 30.0  # retry delay after a refusal, for example from a peer that knows this node was removed
# beyond this, Raft messages are dropped and calls fail with Overloaded; twice what can be in flight to one follower
_OUTBOX_BYTES_MAX: Final = 32 * MIB
_CALLS_MAX: Final = 4096  # further calls fail with Overloaded
_STALLED_S: Final = 2.0  # disconnect if a call has timed out and nothing has arrived for at least this long
_DRAIN_S_MAX: Final = 2.0  # reconnect after this long; forwarded requests have been answered by then, or are sent again
_SWEEP_S: Final = 0.1  # resolution of call timeouts

ReplyCallback: TypeAlias = Callable[[PeerReply | DwError, bytes], None]


class OutboundConnection:
    """The base class for Raft and RPC connections, which handles connecting and reconnecting."""

    purpose: Purpose
    refused_s = _REFUSED_S  # retry delay after a refusal

    def __init__(self, peer: PeerEndpoint, credentials: Credentials) -> None:
        self.peer = peer
        self._credentials = credentials
        self.version: Callable[[], int] = lambda: BASELINE  # the cluster version that the peer must support
        self._woken = Wakeup()
        self._scope = trio.CancelScope()
        self._stream: TlsStream | None = None
        self._renewing = False  # this connection is about to be replaced
        self._tls_context: object = None  # the TLS context of the current or pending connection
        self.since = trio.current_time()
        self.problem: str | None = None  # why connecting failed or the connection was lost; None if it is up or untried
        self.refusal: Refusal | None = None  # set if the problem is a refusal

    @property
    def is_up(self) -> bool:
        """Whether the connection is established."""
        return self._stream is not None

    @property
    def protocol(self) -> int:
        """The negotiated protocol version, or 0 if not connected."""
        return 0 if self._stream is None else self._stream.protocol

    @property
    def supports(self) -> int | None:
        """The newest cluster version that the peer supports, or None if not connected."""
        return None if self._stream is None else self._stream.supports

    def _next(self) -> PeerEndpoint:
        """Return the peer to connect to next."""
        return self.peer

    def wake(self) -> None:
        """Reconnect immediately if waiting to retry."""
        self._woken.set()

    @property
    def is_current(self) -> bool:
        """Whether the current or pending connection uses the node's current credentials."""
        return self._tls_context is None or self._tls_context is self._credentials.client

    def renew(self) -> None:
        """Reconnect if the connection uses outdated credentials."""
        if self._stream is not None and not self.is_current:
            self._renewing = True
            self._drain()

    def _drain(self) -> None:
        """Close the connection for replacement as soon as no work would be lost."""
        self._break()

    async def run(self) -> None:
        """Maintain the connection until cancelled."""
        await run_loop("peer-connection", partial(self._connect_and_wait, Backoff(_BACK_OFF_S_MIN, _BACK_OFF_S_MAX)))

    async def _connect_and_wait(self, backoff: Backoff) -> None:
        self._woken.clear()
        self._tls_context, self.peer = self._credentials.client, self._next()
        try:
            stream = await dial(self.peer, self._credentials, self.purpose, self.version())
        except DwError as failure:  # kept in `problem`, which health reports
            self.problem, self.refusal = str(failure), failure if isinstance(failure, Refusal) else None
            delay_s = backoff.next_s() if self.refusal is None else self.refused_s
            self._lost()
        else:
            backoff.reset()
            await self._use_until_broken(stream)
            if self._renewing:
                self._renewing = False
                return
            delay_s = backoff.next_s()
        self._tls_context = None
        if await self._woken.wait(delay_s * random.uniform(0.5, 1.0)):  # noqa: S311  # jitter
            backoff.reset()

    async def _use_until_broken(self, stream: TlsStream) -> None:
        self._stream, self.problem, self.refusal, self.since = stream, None, None, trio.current_time()
        self._scope = trio.CancelScope()
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._send, stream)
                    self._begin(stream)
                    self.renew()
                    await self._receive(stream)
                    nursery.cancel_scope.cancel()
        finally:
            stream.close()
            self._stream, self.since = None, trio.current_time()
            if not self._renewing:
                self.problem = f"{self.peer}: the connection was lost"
            self._lost()

    async def _send(self, stream: TlsStream) -> None:
        await stream.run()
        self._break()

    def _break(self) -> None:
        self._scope.cancel()

    def _put(self, stream: TlsStream, correlation: int, body: bytes) -> None:
        stream.put(encode_header(correlation, len(body), 0) + body)

    def flush(self) -> None:
        """Send the queued data."""
        if self._stream is not None:
            try:
                self._stream.flush()
            except OSError:
                self._break()

    def _begin(self, stream: TlsStream) -> None:
        """Handle a newly established connection."""

    async def _receive(self, stream: TlsStream) -> None:
        """Process incoming data until the connection closes."""
        raise NotImplementedError

    def _lost(self) -> None:
        """Handle a failed connection attempt or a lost connection."""


class RaftConnection(OutboundConnection):
    """The connection for Raft messages to one peer, which sends its own over a separate connection."""

    purpose = Purpose.RAFT

    def __init__(self, peer: PeerEndpoint, credentials: Credentials, on_unreachable: Callable[[], None]) -> None:
        super().__init__(peer, credentials)
        self._on_unreachable = on_unreachable

    def put(self, message: Message) -> bool:
        """Queue a message for the next flush(). Return False if it was dropped."""
        stream = self._stream
        if stream is None or stream.waiting_bytes >= _OUTBOX_BYTES_MAX:
            return False
        self._put(stream, 0, encode_peer(message))
        return True

    async def _receive(self, stream: TlsStream) -> None:
        with memoryview(bytearray(1)) as space:
            try:
                await stream.receive_into(space)  # the peer never sends; this only detects the close
            except (OSError, trio.ClosedResourceError):
                return

    def _lost(self) -> None:
        self._on_unreachable()


@attrs.frozen
class _PendingCall:
    done: ReplyCallback
    started_at: float
    deadline: float


class RpcConnection(OutboundConnection):
    """The RPC connection to one peer, carrying requests and their replies."""

    purpose = Purpose.CALLS
    payload_max = SNAPSHOT_PIECE_BYTES_MAX
    sends_traces = True

    def __init__(self, peer: PeerEndpoint, credentials: Credentials) -> None:
        super().__init__(peer, credentials)
        self._unsent: list[tuple[int, int, bytes]] = []  # held until the connection is established or fails
        self._unsent_bytes = 0
        self._waiting: dict[int, _PendingCall] = {}
        self._call_started = Wakeup()
        self._number = 0
        self._received_at = 0.0
        self._drained_by = 0.0  # deadline for reconnecting, even if calls are still in flight

    def call(self, request: PeerRequest, done: ReplyCallback, timeout_s: float) -> None:
        """Implement PeerCalls.call. Fails immediately if disconnected, so the caller can try another peer."""
        if self._stream is None and self.problem is not None:
            failure = Unreachable(self.problem)
            failure.may_have_run = False
            done(failure, b"")
            return
        if len(self._waiting) >= _CALLS_MAX:
            done(Overloaded(f"{_CALLS_MAX} requests to node {self.peer.node} are already waiting for a reply"), b"")
            return
        if self._outbox_bytes >= _OUTBOX_BYTES_MAX:
            done(
                Overloaded(f"{self._outbox_bytes} bytes of requests are waiting to be sent to node {self.peer.node}"),
                b"",
            )
            return
        self._number += 1
        now = trio.current_time()
        self._waiting[self._number] = _PendingCall(done, now, now + timeout_s)
        self._call_started.set()
        needed, body = protocol_of(request), encode_peer(request)
        if self._stream is None or self._renewing:
            self._unsent.append((self._number, needed, body))
            self._unsent_bytes += len(body)
        else:
            traced = TRACE.get()
            if traced is not None and self.sends_traces and self._stream.protocol >= TRACED_SINCE:
                body = in_envelope(body, traced.context)
            self._put_if_supported(self._stream, self._number, needed, body)
            self.flush()

    @property
    def is_busy(self) -> bool:
        """Whether a call awaits its reply."""
        return bool(self._waiting)

    def _put_if_supported(self, stream: TlsStream, number: int, needed: int, body: bytes) -> None:
        """Queue a request, or fail it if the peer is too old: it would disconnect, failing all other calls."""
        if needed <= stream.protocol:
            self._put(stream, number, body)
            return
        peer_version = f"node {self.peer.node} uses protocol version {stream.protocol}"
        self._complete(
            number, ProtocolMismatch(f"{peer_version}, but this request needs version {needed}; upgrade that node"), b""
        )

    @property
    def _outbox_bytes(self) -> int:
        """The number of bytes not yet sent to the peer, including those of calls that have timed out."""
        return self._unsent_bytes + (0 if self._stream is None else self._stream.waiting_bytes)

    def _take_unsent(self) -> list[tuple[int, int, bytes]]:
        unsent, self._unsent, self._unsent_bytes = self._unsent, [], 0
        return unsent

    def _begin(self, stream: TlsStream) -> None:
        for number, needed, body in self._take_unsent():
            if number in self._waiting:
                self._put_if_supported(stream, number, needed, body)
        self._received_at = trio.current_time()
        self.flush()

    async def run(self) -> None:
        """Maintain the connection and enforce call timeouts until cancelled, then fail all pending calls."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._end_late_calls)
                await super().run()
        finally:
            self.problem, self._renewing = f"the connection to node {self.peer.node} has been shut down", False
            self._lost()

    def _drain(self) -> None:
        """Hold new calls for the next connection, and give in-flight calls a short time to complete."""
        self._drained_by = trio.current_time() + _DRAIN_S_MAX
        self._call_started.set()
        self._break_when_drained()

    def _break_when_drained(self) -> None:
        if self._renewing and (not self._in_flight() or self._drained_by <= trio.current_time()):
            self._break()

    def _in_flight(self) -> set[int]:
        """Return the numbers of the calls that were sent and await a reply."""
        return self._waiting.keys() - {number for number, _, _ in self._unsent}

    async def _end_late_calls(self) -> None:
        await run_loop("peer-timeouts", self._sweep_late_calls)

    async def _sweep_late_calls(self) -> None:
        if not (self._waiting or self._renewing):
            self._call_started.clear()
            await self._call_started.wait()
        await trio.sleep(_SWEEP_S)
        now = trio.current_time()
        self._break_when_drained()
        late = {number: call for number, call in self._waiting.items() if call.deadline <= now}
        for number in late:
            failure = Unreachable(f"{self.peer} did not respond in time")
            self._complete(number, failure, b"")
        if any(now - max(call.started_at, self.received_at) >= _STALLED_S for call in late.values()):
            self._break()

    @property
    def received_at(self) -> float:
        """The time when data last arrived from the peer."""
        return self._received_at

    async def _receive(self, stream: TlsStream) -> None:
        reader = FrameReader(body_max=PEER_BODY_BYTES_MAX, payload_max=self.payload_max)
        while True:
            try:
                count = await stream.receive_into(reader.space())
                frames = reader.received(count)
                replies = [decode_peer_reply(frame.body) for frame in frames]
            except (OSError, trio.ClosedResourceError, BadRequest):
                return
            if not count:
                return
            self._received_at = trio.current_time()
            for frame, reply in zip(frames, replies, strict=True):
                payload = bytes(frame.payload)
                self._complete(frame.correlation, self.checked(reply, payload), payload)

    def checked(self, reply: PeerReply, payload: bytes) -> PeerReply | DwError:
        """Return the reply, or the error that it carries or that its payload checksum reveals."""
        if isinstance(reply, PeerFailed):
            return revived(reply)
        if isinstance(reply, SnapshotPiece | SegmentBytes) and xxhash.xxh3_64_intdigest(payload) != reply.checksum:
            return Unreachable(f"data from {self.peer} was corrupted in transit")
        return reply

    def _complete(self, number: int, reply: PeerReply | DwError, payload: bytes) -> None:
        waiting = self._waiting.pop(number, None)
        if waiting is not None:  # otherwise the call has already timed out
            waiting.done(reply, payload)
            self._break_when_drained()

    def _lost(self) -> None:
        if not self._renewing:
            self._take_unsent()
        failed = {number: self._waiting.pop(number) for number in self._in_flight()}
        for waiting in failed.values():
            waiting.done(Unreachable(self.problem or "the connection was lost"), b"")
