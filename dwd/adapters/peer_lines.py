"""The lines to one peer: a connection for a purpose, dialled, used until it breaks, and dialled again.

Rules: nothing here blocks whoever sends or asks. What cannot be sent is dropped, and said. A call is answered once: by
the peer, by its time-out, or by the end of the connection. A peer that answers nothing is hung up on.
"""

import random
from collections.abc import Callable
from typing import Final, TypeAlias

import attrs
import trio
import xxhash

from dwd.adapters.credentials import Credentials
from dwd.adapters.peer_dialling import Whom, dial
from dwd.adapters.tls_stream import TlsStream
from dwd.codec.frame import FrameReader, encode_header
from dwd.model.errors import BadRequest, DwError, Overloaded, ProtocolMismatch, Refusal, Unreachable
from dwd.model.limits import PEER_BODY_BYTES_MAX, SNAPSHOT_PIECE_BYTES_MAX
from dwd.model.trace import TRACE
from dwd.model.units import MIB
from dwd.raft.types import Message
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
_BACK_OFF_S_MAX: Final = 2.0  # a peer that comes back wakes the line itself, if it can reach us
_REFUSED_S: Final = 30.0  # from a peer that wants nothing of us, such as one that knows that this node was removed
_OUTBOX_BYTES_MAX: Final = 32 * MIB  # Raft's messages: drop, twice what is in flight to one follower; calls: Overloaded
_CALLS_MAX: Final = 4096  # refuse: Overloaded
_STALLED_S: Final = 2.0  # hang up: a call has ended by its time-out, and for so long at least nothing at all has come
_DRAIN_S_MAX: Final = 2.0  # hang up, to dial anew: what was forwarded has been answered by then, or is sent again
_SWEEP_S: Final = 0.1  # a time-out is noticed so much later

Done: TypeAlias = Callable[[PeerReply | DwError, bytes], None]


class PeerLine:
    """What both kinds have in common: dialling."""

    purpose: Purpose
    refused_s = _REFUSED_S  # to wait after a refusal

    def __init__(self, whom: Whom, credentials: Credentials) -> None:
        self.whom = whom
        self._credentials = credentials
        self._woken = trio.Event()
        self._scope = trio.CancelScope()
        self._stream: TlsStream | None = None
        self._renewing = False  # another connection is to take the place of this one
        self._shown: object = None  # the context of the connection, or of the one that is being made
        self.since = trio.current_time()
        self.problem: str | None = None  # why it could not be dialled, or broke; None: it works, or was not tried yet
        self.refusal: Refusal | None = None  # if that is why

    @property
    def is_up(self) -> bool:
        """Whether there is a connection."""
        return self._stream is not None

    @property
    def protocol(self) -> int:
        """The version that is spoken; 0: there is no connection."""
        return 0 if self._stream is None else self._stream.protocol

    def _next(self) -> Whom:
        """Whom to dial now."""
        return self.whom

    def wake(self) -> None:
        """Dial at once if it is waiting to."""
        self._woken.set()

    @property
    def is_current(self) -> bool:
        """Whether what it shows, or is about to, is what this node shows now."""
        return self._shown is None or self._shown is self._credentials.client

    def renew(self) -> None:
        """Dial anew if it is not current."""
        if self._stream is not None and not self.is_current:
            self._renewing = True
            self._drain()

    def _drain(self) -> None:
        """Break the connection for another, as soon as that costs nobody anything."""
        self._break()

    async def run(self) -> None:
        """Keep the connection, until cancelled."""
        wait = _BACK_OFF_S_MIN
        while True:
            self._woken, self._shown = trio.Event(), self._credentials.client
            self.whom = self._next()
            try:
                stream = await dial(self.whom, self._credentials, self.purpose)
            except DwError as failure:
                self.problem, self.refusal = str(failure), failure if isinstance(failure, Refusal) else None
                wait = wait if self.refusal is None else self.refused_s
                self._lost()
            else:
                wait = _BACK_OFF_S_MIN
                await self._use_until_it_breaks(stream)
                if self._renewing:
                    self._renewing = False
                    continue
            self._shown = None
            with trio.move_on_after(wait * random.uniform(0.5, 1.0)):  # noqa: S311 - so that not all dial at once
                await self._woken.wait()
                wait = _BACK_OFF_S_MIN
            wait = min(2 * wait, _BACK_OFF_S_MAX)  # after a refusal, too: there may be another reason by then

    async def _use_until_it_breaks(self, stream: TlsStream) -> None:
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
                self.problem = f"{self.whom}: the connection broke"
            self._lost()

    async def _send(self, stream: TlsStream) -> None:
        await stream.run()
        self._break()

    def _break(self) -> None:
        self._scope.cancel()

    def _put(self, stream: TlsStream, correlation: int, body: bytes) -> None:
        stream.put(encode_header(correlation, len(body), 0) + body)

    def flush(self) -> None:
        """Send what was put."""
        if self._stream is not None:
            try:
                self._stream.flush()
            except OSError:
                self._break()

    def _begin(self, stream: TlsStream) -> None:
        """There is a connection."""

    async def _receive(self, stream: TlsStream) -> None:
        """Take what comes, until the connection is over."""
        raise NotImplementedError

    def _lost(self) -> None:
        """There is no connection, or none any more."""


class RaftLine(PeerLine):
    """Raft's messages to one peer; its own come by the line that it dials."""

    purpose = Purpose.RAFT

    def __init__(self, whom: Whom, credentials: Credentials, on_unreachable: Callable[[], None]) -> None:
        super().__init__(whom, credentials)
        self._on_unreachable = on_unreachable

    def put(self, message: Message) -> bool:
        """Queue a message for the next flush(); False: it is dropped."""
        stream = self._stream
        if stream is None or stream.waiting_bytes >= _OUTBOX_BYTES_MAX:
            return False
        self._put(stream, 0, encode_peer(message))
        return True

    async def _receive(self, stream: TlsStream) -> None:
        with memoryview(bytearray(1)) as space:
            try:
                await stream.receive_into(space)  # nothing ever comes but the end
            except (OSError, trio.ClosedResourceError):
                return

    def _lost(self) -> None:
        self._on_unreachable()


@attrs.frozen
class _Waiting:
    done: Done
    asked: float
    deadline: float


class CallLine(PeerLine):
    """Calls to one peer, and their replies."""

    purpose = Purpose.CALLS
    payload_max = SNAPSHOT_PIECE_BYTES_MAX
    tells_traces = True

    def __init__(self, whom: Whom, credentials: Credentials) -> None:
        super().__init__(whom, credentials)
        self._unsent: list[tuple[int, int, bytes]] = []  # until the first connection is there, or fails
        self._unsent_bytes = 0
        self._waiting: dict[int, _Waiting] = {}
        self._asked = trio.Event()
        self._number = 0
        self._heard = 0.0
        self._drained_by = 0.0  # when another connection is dialled, whatever is under way

    def call(self, request: PeerRequest, done: Done, timeout_s: float) -> None:
        """As PeerCalls.call. A line that is down fails it at once: who asked may have another peer to ask."""
        if self._stream is None and self.problem is not None:
            done(Unreachable(self.problem), b"")
            return
        if len(self._waiting) >= _CALLS_MAX:
            done(Overloaded(f"{_CALLS_MAX} calls to node {self.whom.node} wait for an answer"), b"")
            return
        if self._outbox_bytes >= _OUTBOX_BYTES_MAX:
            done(Overloaded(f"{self._outbox_bytes} bytes of calls wait to be sent to node {self.whom.node}"), b"")
            return
        self._number += 1
        now = trio.current_time()
        self._waiting[self._number] = _Waiting(done, now, now + timeout_s)
        self._asked.set()
        needed, body = protocol_of(request), encode_peer(request)
        if self._stream is None or self._renewing:
            self._unsent.append((self._number, needed, body))
            self._unsent_bytes += len(body)
        else:
            traced = TRACE.get()
            if traced is not None and self.tells_traces and self._stream.protocol >= TRACED_SINCE:
                body = in_envelope(body, traced.context)
            self._put_if_spoken(self._stream, self._number, needed, body)
            self.flush()

    def _put_if_spoken(self, stream: TlsStream, number: int, needed: int, body: bytes) -> None:
        """Who does not know a request would hang up, on all the others too."""
        if needed <= stream.protocol:
            self._put(stream, number, body)
            return
        speaks = f"node {self.whom.node} speaks protocol version {stream.protocol}"
        self._answer(number, ProtocolMismatch(f"{speaks}; this needs {needed}: bring it up to date"), b"")

    @property
    def _outbox_bytes(self) -> int:
        """What the peer has not taken yet, of calls that have ended by their time-out too."""
        return self._unsent_bytes + (0 if self._stream is None else self._stream.waiting_bytes)

    def _take_unsent(self) -> list[tuple[int, int, bytes]]:
        unsent, self._unsent, self._unsent_bytes = self._unsent, [], 0
        return unsent

    def _begin(self, stream: TlsStream) -> None:
        for number, needed, body in self._take_unsent():
            if number in self._waiting:
                self._put_if_spoken(stream, number, needed, body)
        self._heard = trio.current_time()
        self.flush()

    async def run(self) -> None:
        """Keep the connection, and end calls in time, until cancelled; then none is left without an answer."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._end_late_calls)
                await super().run()
        finally:
            self.problem, self._renewing = f"node {self.whom.node} is not called any more", False
            self._lost()

    def _drain(self) -> None:
        """New calls wait for the next connection; those that are under way have some time to be answered on this."""
        self._drained_by = trio.current_time() + _DRAIN_S_MAX
        self._asked.set()
        self._break_when_drained()

    def _break_when_drained(self) -> None:
        if self._renewing and (not self._under_way() or self._drained_by <= trio.current_time()):
            self._break()

    def _under_way(self) -> set[int]:
        """Calls that were sent, and are not answered."""
        return self._waiting.keys() - {number for number, _, _ in self._unsent}

    async def _end_late_calls(self) -> None:
        while True:
            if not (self._waiting or self._renewing):
                self._asked = trio.Event()
                await self._asked.wait()
            await trio.sleep(_SWEEP_S)
            now = trio.current_time()
            self._break_when_drained()
            late = {number: one for number, one in self._waiting.items() if one.deadline <= now}
            for number in late:
                failure = Unreachable(f"{self.whom} has not answered in time")
                self._answer(number, failure, b"")
            if any(now - max(one.asked, self.heard) >= _STALLED_S for one in late.values()):
                self._break()

    @property
    def heard(self) -> float:
        """When anything came from the peer last."""
        return self._heard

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
            self._heard = trio.current_time()
            for frame, reply in zip(frames, replies, strict=True):
                payload = bytes(frame.payload)
                self._answer(frame.correlation, self.checked(reply, payload), payload)

    def checked(self, reply: PeerReply, payload: bytes) -> PeerReply | DwError:
        """The reply, or what it says or shows to have failed."""
        if isinstance(reply, PeerFailed):
            return revived(reply)
        if isinstance(reply, SnapshotPiece | SegmentBytes) and xxhash.xxh3_64_intdigest(payload) != reply.checksum:
            return Unreachable(f"bytes were damaged on their way from {self.whom}")
        return reply

    def _answer(self, number: int, answer: PeerReply | DwError, payload: bytes) -> None:
        waiting = self._waiting.pop(number, None)
        if waiting is not None:  # else it came too late
            waiting.done(answer, payload)
            self._break_when_drained()

    def _lost(self) -> None:
        if not self._renewing:
            self._take_unsent()
        failed = {number: self._waiting.pop(number) for number in self._under_way()}
        for waiting in failed.values():
            waiting.done(Unreachable(self.problem or "the connection broke"), b"")
