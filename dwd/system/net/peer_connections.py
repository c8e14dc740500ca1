"""Persistent connections to one peer: one per purpose, reconnected whenever it fails.

Sending never blocks the caller. A message that cannot be sent is dropped, and the drop is reported. Each call completes
exactly once: with the peer's reply, a timeout, or the loss of the connection. A peer that sends nothing at all is
disconnected. When the credentials change, a connection stays in use until its replacement is established.
"""

import math
import random
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Final, TypeAlias

import attrs
import trio
import xxhash

from dwd.codec.frame import FrameReader, encode_header
from dwd.model.errors import BadRequest, DwError, NotTrusted, Overloaded, ProtocolMismatch, Refusal, Unreachable
from dwd.model.limits import PEER_BODY_BYTES_MAX, SNAPSHOT_PIECE_BYTES_MAX
from dwd.model.trace import TRACE
from dwd.model.units import MIB
from dwd.raft.types import Message
from dwd.system.net.peer_dialer import PeerEndpoint, dial
from dwd.system.net.tls_stream import TlsStream
from dwd.system.pki.credentials import Credentials
from dwd.system.runtime.background import Attempt, run_loop
from dwd.system.runtime.waiting import Backoff, Wakeup
from dwd.wire.failures import revived
from dwd.wire.peer_messages import (
    TRACED_SINCE,
    Forward,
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
_BACK_OFF_S_PER_PEER: Final = 0.25  # the limit grows with the unreachable peers, so that dialing them stays cheap
_MANY_BACK_OFF_S_MAX: Final = 10.0
_REFUSED_S: Final = 30.0  # retry delay after a refusal, for example from a peer that knows this node was removed
# beyond this, Raft messages are dropped and calls fail with Overloaded; twice what can be in flight to one follower
_OUTBOX_BYTES_MAX: Final = 32 * MIB
_CALLS_MAX: Final = 4096  # further calls fail with Overloaded
_STALLED_S: Final = 2.0  # disconnect if a call has timed out and nothing has arrived for at least this long
_DRAIN_S_MAX: Final = 2.0  # forwarded requests have been answered by then, or are sent again
_RETIRE_S_MAX: Final = 20.0  # a connection is closed this long after it was replaced, or its peer was distrusted
_POLL_S: Final = 0.01
_SWEEP_S: Final = 0.1  # resolution of call timeouts

ReplyCallback: TypeAlias = Callable[[PeerReply | DwError, bytes], None]


async def _poll(is_done: Callable[[], bool], timeout_s: float) -> None:
    with trio.move_on_after(timeout_s):
        while not is_done():  # noqa: ASYNC110 - rare, and it keeps events off the path of every message
            await trio.sleep(_POLL_S)


class OutboundConnection:
    """The base class for Raft and RPC connections, which handles connecting and reconnecting."""

    purpose: Purpose
    refused_s = _REFUSED_S  # retry delay after a refusal

    def __init__(self, peer: PeerEndpoint, credentials: Credentials, *, version: Callable[[], int]) -> None:
        self.peer = peer
        self._credentials = credentials
        self.version: Final = version  # the cluster version that the peer must support
        self.unreachable_peers: Callable[[], int] = lambda: 0
        self._woken = Wakeup()
        self._scope = trio.CancelScope()
        self._stream: TlsStream | None = None
        self._outdated = Wakeup()
        self._tls_context: object = None  # the TLS context of the oldest open or pending connection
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
        """Replace the connection if it uses outdated credentials."""
        if self._stream is not None and not self.is_current:
            self._outdated.set()
            if not self._stream.is_trusted:
                self._scope.deadline = min(self._scope.deadline, trio.current_time() + _RETIRE_S_MAX)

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
            shared_s = min(self.unreachable_peers() * _BACK_OFF_S_PER_PEER, _MANY_BACK_OFF_S_MAX)
            backoff.limit_s = max(_BACK_OFF_S_MAX, shared_s)
            delay_s = backoff.next_s() if self.refusal is None else self.refused_s
            self._lost()
        else:
            backoff.reset()
            await self._use_until_broken(stream)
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
                    nursery.start_soon(self._serve, stream, serving := trio.CancelScope())
                    self._begin(stream)
                    while True:
                        stream, serving = await self._replace(stream, serving, nursery)
        finally:
            self._stream, self.since = None, trio.current_time()
            self.problem = f"{self.peer}: the connection was lost"
            self._lost()

    async def _serve(self, stream: TlsStream, scope: trio.CancelScope) -> None:
        """Send and receive until the stream fails or `scope` is cancelled, and close it."""

        async def send() -> None:
            await stream.run()
            scope.cancel()

        with closing(stream), scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(send)
                await self._receive(stream)
                scope.cancel()
        if stream is self._stream:
            self._break()

    async def _replace(
        self, old: TlsStream, serving: trio.CancelScope, nursery: trio.Nursery
    ) -> tuple[TlsStream, trio.CancelScope]:
        """Wait for renew(), switch to a new stream, and close the old one once it is idle."""
        self._outdated.clear()
        self.renew()  # the credentials may have changed during the handshake
        await self._outdated.wait()
        new, context = await self._dial_replacement(old)
        try:
            await self._drain()
        except BaseException:
            new.close()
            raise
        self.flush()
        self._stream, self._scope.deadline = new, math.inf
        nursery.start_soon(self._serve, new, scope := trio.CancelScope())
        self._begin(new)
        self.renew()
        await _poll(lambda: serving.cancel_called or self._is_idle(old), _RETIRE_S_MAX)
        serving.cancel()
        self._tls_context = context
        self._retired()
        return new, scope

    async def _dial_replacement(self, old: TlsStream) -> tuple[TlsStream, object]:
        """Return a new stream and its TLS context. Retries for as long as the old stream lasts."""
        backoff = Backoff(_BACK_OFF_S_MIN, _BACK_OFF_S_MAX)
        while True:
            context = self._credentials.client
            with Attempt("peer-renewal", subject=str(self.peer)) as attempt:
                return await dial(self.peer, self._credentials, self.purpose, self.version()), context
            if isinstance(attempt.failure, NotTrusted) and not old.is_trusted:
                self._break()
            await trio.sleep(backoff.next_s())

    async def _drain(self) -> None:
        """Wait until the messages sent so far may be overtaken by those on a new stream."""

    def _is_idle(self, old: TlsStream) -> bool:
        """Return whether a replaced stream can be closed without losing work."""
        return not old.waiting_bytes

    def _retired(self) -> None:
        """Handle the closing of a replaced stream."""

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

    def __init__(
        self,
        peer: PeerEndpoint,
        credentials: Credentials,
        on_unreachable: Callable[[], None],
        *,
        version: Callable[[], int],
    ) -> None:
        super().__init__(peer, credentials, version=version)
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
    is_ordered: bool  # later calls must not overtake it


class RpcConnection(OutboundConnection):
    """The RPC connection to one peer, carrying requests and their replies."""

    purpose = Purpose.CALLS
    payload_max = SNAPSHOT_PIECE_BYTES_MAX
    sends_traces = True

    def __init__(self, peer: PeerEndpoint, credentials: Credentials, *, version: Callable[[], int]) -> None:
        super().__init__(peer, credentials, version=version)
        self._unsent: list[tuple[int, int, bytes]] = []  # held until the connection is established or fails
        self._unsent_bytes = 0
        self._waiting: dict[int, _PendingCall] = {}
        self._call_started = Wakeup()
        self._number = 0
        self._received_at = 0.0
        self._is_draining = False  # new calls are held for the next stream
        self._retiring: set[int] = set()  # the calls that were sent on the replaced stream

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
        self._waiting[self._number] = _PendingCall(done, now, now + timeout_s, type(request) is Forward)
        self._call_started.set()
        needed, body = protocol_of(request), encode_peer(request)
        if self._stream is None or self._is_draining:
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
            self.problem = f"the connection to node {self.peer.node} has been shut down"
            self._lost()

    async def _drain(self) -> None:
        self._retiring, self._is_draining = set(self._waiting), True
        ordered = [number for number, call in self._waiting.items() if call.is_ordered]
        try:
            await _poll(lambda: self._waiting.keys().isdisjoint(ordered), _DRAIN_S_MAX)
        finally:
            self._is_draining = False

    def _is_idle(self, old: TlsStream) -> bool:  # noqa: ARG002
        return self._retiring.isdisjoint(self._waiting)

    def _retired(self) -> None:
        for number in sorted(self._retiring):
            self._complete(number, Unreachable(f"{self.peer}: the connection was replaced"), b"")

    async def _end_late_calls(self) -> None:
        await run_loop("peer-timeouts", self._sweep_late_calls)

    async def _sweep_late_calls(self) -> None:
        if not self._waiting:
            self._call_started.clear()
            await self._call_started.wait()
        await trio.sleep(_SWEEP_S)
        now = trio.current_time()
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

    def _lost(self) -> None:
        self._take_unsent()
        failed, self._waiting = self._waiting, {}
        for waiting in failed.values():
            waiting.done(Unreachable(self.problem or "the connection was lost"), b"")
