"""Bricks on other nodes: the `Brick` port implemented over connections to their daemons.

Calls block, so they are made in threads, and each has a timeout. An unreachable daemon raises a BrickFault caused by
EHOSTUNREACH, which does not count against the brick. A slow connection failure is remembered briefly, so that other
callers do not each wait for it. Data that is read is verified again on arrival.
"""

import errno
import ssl
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from time import monotonic
from typing import Final

import attrs
import xxhash

from dwd.codec.buffer_pool import Buffer
from dwd.model.errors import BadRequest, BrickFault, CorruptShard, DwError, Fault, NoSpace, Refusal, is_exhaustion
from dwd.model.ids import BrickId, NodeId, SegmentId, ShardIndex
from dwd.model.limits import STORED_BYTES_MAX
from dwd.model.trace import TRACE, SpanKind, SpanScope
from dwd.net.blocking_connection import BlockingConnection
from dwd.net.peer_dialer import check_welcome, hello
from dwd.ports import BrickSpace, RemoteReads, SentRead
from dwd.security.pki.credentials import Credentials
from dwd.wire.brick_messages import (
    ASIDE_SINCE,
    BRICK_BODY_BYTES_MAX,
    AskSpace,
    BrickReply,
    BrickRequest,
    BrickSpaceReply,
    ListAside,
    ListShards,
    ProbeBrick,
    ReadBody,
    ReadShard,
    RemoveShard,
    SetAside,
    ShardBytes,
    ShardNames,
    ShardRestored,
    TakeBack,
    VerifyShard,
    WriteShard,
    decode_brick_reply,
    encode_brick,
)
from dwd.wire.failures import revived
from dwd.wire.peer_messages import TRACED_SINCE, PeerDone, PeerFailed, Purpose, encode_peer, in_envelope

_LINES_MAX: Final = 8  # connections per node; further calls wait for a free one
_IDLE_S_MAX: Final = 30.0  # a connection that has been idle for longer is closed
_PATIENCE_S: Final = 5.0  # how long to wait for a free connection
_SHUN_S: Final = 1.0  # how long other callers fail fast after a failed connection attempt
_REFUSED_S: Final = 30.0  # the same, after the node refused this one
_PROBE_S_MAX: Final = 4.0  # shorter than the probe timeout in `Bricks`
_ANSWER_S_MAX: Final = 15.0  # longer than the remote node's disk timeout, so that it can report that error
_DEVICE_BITS: Final = 64
_SENT_BYTES_MAX: Final = 128 * 1024  # a larger reply is decrypted in a thread


@attrs.frozen
class _IdleConnection:
    line: BlockingConnection
    since: float


@attrs.frozen
class _SentRead:
    line: BlockingConnection
    finish: Callable[[], Buffer]

    async def arrival(self) -> None:
        await self.line.arrival(BRICK_BODY_BYTES_MAX, _SENT_BYTES_MAX)


class BrickConnectionPool:
    """The pool of connections to one node, shared by the threads that access its bricks."""

    def __init__(self, credentials: Credentials, node: NodeId, address: Callable[[], str | None]) -> None:
        """Create an empty pool. `address` returns the node's current HOST:PORT, or None if it is unknown."""
        self.node: Final = node
        self._credentials = credentials
        self._address = address
        self._places = threading.BoundedSemaphore(_LINES_MAX)
        self._lock = threading.Lock()
        self._idle: list[_IdleConnection] = []
        self._used: list[ssl.SSLContext] = []  # the TLS contexts of connections that are being opened or are in use
        self._shunned_until = 0.0
        self._problem = ""

    def close(self) -> None:
        """Close the idle connections."""
        with self._lock:
            idle, self._idle = self._idle, []
        for one in idle:
            one.line.close()

    def renew(self) -> None:
        """Close idle connections with outdated credentials. Those in use are closed when they are returned."""
        with self._lock:
            old = [one for one in self._idle if one.line.context is not self._credentials.client]
            self._idle = [one for one in self._idle if one not in old]
        for one in old:
            one.line.close()

    @property
    def are_current(self) -> bool:
        """Whether every connection uses the node's current credentials."""
        with self._lock:
            shown = [*self._used, *(one.line.context for one in self._idle)]
            return all(one is self._credentials.client for one in shown)

    def borrow(self) -> BlockingConnection:
        """Take a ready connection from the pool, or open one. The caller must return it with give_back().

        Raises:
            BrickFault: no connection is available.
        """
        if not self._places.acquire(timeout=_PATIENCE_S):
            text = f"node {self.node} has {_LINES_MAX} unanswered brick requests"
            raise BrickFault(text) from _no_route(text)
        try:
            return self._take_idle() or self._dial()
        except BaseException:
            self._places.release()
            raise

    def borrow_idle(self) -> BlockingConnection | None:
        """Take a ready connection without blocking, or return None. See `borrow`."""
        if not self._places.acquire(blocking=False):
            return None
        line = self._take_idle()
        if line is None:
            self._places.release()
        return line

    def give_back(self, line: BlockingConnection) -> None:
        """Return a connection to the pool, or close it if it is unusable or outdated."""
        with self._lock:
            self._used.remove(line.context)
            if line.is_usable and line.context is self._credentials.client:
                self._idle.append(_IdleConnection(line, monotonic()))
            else:
                line.close()
        self._places.release()

    def _take_idle(self) -> BlockingConnection | None:
        while True:
            with self._lock:
                if not self._idle:
                    return None
                one = self._idle.pop()
                if one.line.is_usable and monotonic() - one.since <= _IDLE_S_MAX:
                    self._used.append(one.line.context)
                    return one.line
            one.line.close()

    def _dial(self) -> BlockingConnection:
        with self._lock:
            if self._problem and monotonic() < self._shunned_until:
                raise BrickFault(self._problem) from _no_route(self._problem)
            self._shunned_until = monotonic() + _SHUN_S  # also applies while this attempt is in progress
            context = self._credentials.client
            self._used.append(context)
        address = self._address()
        where = f"node {self.node} at {address}"
        try:
            if address is None:
                raise BrickFault(f"the address of node {self.node} is not known")
            line = self._greeted(address, where, context)
        except DwError as failure:
            with self._lock:
                self._used.remove(context)
            if is_exhaustion(failure):  # says nothing about the other node
                raise BrickFault(str(failure)) from failure.__cause__
            self._note(failure)
            raise BrickFault(str(failure)) from _no_route(str(failure))
        self._note(None)
        return line

    def _note(self, failure: DwError | None) -> None:
        """Record the result of a connection attempt.

        A refused or reset connection fails quickly, so it causes no backoff: a restarted daemon is used as soon as it
        is back.
        """
        is_shunned = failure is not None and not isinstance(failure.__cause__, ConnectionError | ssl.SSLEOFError)
        with self._lock:
            self._problem = str(failure) if is_shunned else ""
            self._shunned_until = monotonic() + (_REFUSED_S if isinstance(failure, Refusal) else _SHUN_S)

    def _greeted(self, address: str, where: str, context: ssl.SSLContext) -> BlockingConnection:
        credentials = self._credentials
        line = BlockingConnection(address, where, context, lambda s: credentials.check_peer(s, self.node))
        try:
            line.send(encode_peer(hello(credentials, Purpose.BRICKS)), (), _PROBE_S_MAX)
            line.protocol = check_welcome(line.receive(BRICK_BODY_BYTES_MAX, 0)[0]).protocol
        except DwError:
            line.close()
            raise
        return line


class RemoteBrick(RemoteReads):
    """The `Brick` implementation for a brick on another node, created by open_remote_brick."""

    def __init__(self, lines: BrickConnectionPool, brick: BrickId, uuid: bytes) -> None:
        self._lines = lines
        self._brick = brick
        self._uuid = uuid

    @property
    def id(self) -> BrickId:
        """The brick ID from the superblock."""
        return self._brick

    @property
    def uuid(self) -> bytes:
        """The UUID that distinguishes this directory from any other that has had the same brick ID."""
        return self._uuid

    @property
    def node(self) -> NodeId:
        """The node that hosts the brick."""
        return self._lines.node

    def probe(self) -> None:
        """Check that the brick is still present and the same. Blocks. Raises BrickFault, VolumeMismatch."""
        self._do(ProbeBrick(self._brick, self._uuid), _PROBE_S_MAX)

    def close(self) -> None:
        """Do nothing: connections belong to the node's pool, not to one brick."""

    def write_shard(self, segment: SegmentId, index: ShardIndex, image: Sequence[bytes | memoryview]) -> None:
        """Store a shard (header page, then body). The file and its name are durable on return. Blocks.

        Raises:
            NoSpace: the device is full.
            BrickFault: any other failure, including that the shard already exists or the outcome is unknown.
        """
        self._do(WriteShard(self._brick, self._uuid, segment, index), _ANSWER_S_MAX, image)

    def read(self, segment: SegmentId, index: ShardIndex, offset: int, length: int, *, wait: bool) -> Buffer | None:
        """Read a verified range of a shard's body. With wait=False, return None: nothing is cached locally.

        Raises:
            CorruptShard, ShardMissing, BrickFault, FormatTooNew: as for a local brick.
        """
        if not wait:
            return None
        if not 0 <= offset <= offset + length:
            raise CorruptShard(f"brick {self._brick}: invalid byte range {offset} to {offset + length}")
        request = ReadShard(self._brick, self._uuid, segment, index, offset, length)
        return self._read(request, length, None)

    def send_read(self, segment: SegmentId, index: ShardIndex, offset: int, length: int) -> SentRead | None:
        """Send a small, untraced read request on an idle connection, whose empty buffer accepts it at once."""
        if length > _SENT_BYTES_MAX or TRACE.get() is not None or (line := self._lines.borrow_idle()) is None:
            return None
        request = ReadShard(self._brick, self._uuid, segment, index, offset, length)
        try:
            self._ask(line, request, (), _ANSWER_S_MAX)
        except BrickFault:
            self._lines.give_back(line)
            return None  # the thread tries another connection, and reports the failure
        return _SentRead(line, partial(self._finish_read, line, request))

    def _finish_read(self, line: BlockingConnection, request: ReadShard) -> Buffer:
        try:
            reply, data = self._hear(line, None)
        finally:
            self._lines.give_back(line)
        return self._verified(request, request.length, reply, data)

    def read_into(self, segment: SegmentId, index: ShardIndex, body: memoryview) -> None:
        """Read and verify a shard's entire body into a buffer of that length. Blocks. Raises as read() does."""
        self._read(ReadBody(self._brick, self._uuid, segment, index, len(body)), len(body), body)

    def verify_shard(self, segment: SegmentId, index: ShardIndex) -> None:
        """Verify an entire shard on the node that stores it. Blocks. Raises as read() does."""
        self._do(VerifyShard(self._brick, self._uuid, segment, index), _ANSWER_S_MAX)

    def remove_shard(self, segment: SegmentId, index: ShardIndex) -> None:
        """Delete a shard. A missing shard is not an error. Blocks."""
        self._do(RemoveShard(self._brick, self._uuid, segment, index), _ANSWER_S_MAX)

    def list_shards(self) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """List all shards in arbitrary order. Blocks. Abandoning the iterator closes its connection."""
        return self._list(ListShards(self._brick, self._uuid))

    def set_aside(self, segment: SegmentId, index: ShardIndex) -> bool:
        """Quarantine a shard for a grace period. Blocks.

        Return False, leaving the shard in place, if the node is too old to support quarantine.
        """
        if not self._keeps_aside():
            return False
        self._do(SetAside(self._brick, self._uuid, segment, index), _ANSWER_S_MAX)
        return True

    def list_aside(self) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """List the quarantined shards, some of which may be gone. A node that is too old lists none. Blocks."""
        if self._keeps_aside():
            yield from self._list(ListAside(self._brick, self._uuid))

    def take_back(self, segment: SegmentId, index: ShardIndex, digest: bytes) -> bool:
        """Restore a quarantined shard if it belongs to the segment with this digest.

        Return whether it was restored. Blocks. Raises BrickFault.
        """
        if not self._keeps_aside():
            return False
        reply, _ = self._exchange(TakeBack(self._brick, self._uuid, segment, index, digest), _ANSWER_S_MAX, (), None)
        if not isinstance(reply, ShardRestored):
            raise BrickFault(f"brick {self._brick} sent an unexpected reply: {type(reply).__name__}")
        return reply.is_back

    def space(self) -> BrickSpace:
        """Return the device's capacity and free space, with a cluster-wide device number. Raises BrickFault."""
        reply, _ = self._exchange(AskSpace(self._brick, self._uuid), _ANSWER_S_MAX, (), None)
        if not isinstance(reply, BrickSpaceReply):
            raise BrickFault(f"brick {self._brick} sent an unexpected reply: {type(reply).__name__}")
        return BrickSpace(reply.total, reply.free, self._lines.node << _DEVICE_BITS | reply.device)

    # -- Requests and replies ------------------------------------------------------------------------------------------

    def _keeps_aside(self) -> bool:
        """Return whether the node supports quarantine. An older node would disconnect on such a request."""
        line = self._lines.borrow()
        self._lines.give_back(line)
        return line.protocol >= ASIDE_SINCE

    def _list(self, request: ListShards | ListAside) -> Iterator[tuple[SegmentId, ShardIndex]]:
        line = self._lines.borrow()
        complete = False
        try:
            self._ask(line, request, (), _ANSWER_S_MAX)
            while not complete:
                line.allow(_ANSWER_S_MAX)
                reply, _ = self._hear(line, None)
                if not isinstance(reply, ShardNames):
                    raise BrickFault(f"brick {self._brick} sent an unexpected reply: {type(reply).__name__}")
                yield from reply.names
                complete = reply.complete
        except DwError:
            complete = True  # the error was the final reply, or the connection is already closed
            raise
        finally:
            if not complete:
                line.close()
            self._lines.give_back(line)

    def _do(self, request: BrickRequest, within_s: float, payload: Sequence[bytes | memoryview] = ()) -> None:
        reply, _ = self._exchange(request, within_s, payload, None)
        if not isinstance(reply, PeerDone):
            raise BrickFault(f"brick {self._brick} sent an unexpected reply: {type(reply).__name__}")

    def _read(self, request: ReadShard | ReadBody, length: int, into: memoryview | None) -> Buffer:
        reply, data = self._exchange(request, _ANSWER_S_MAX, (), into)
        return self._verified(request, length, reply, data if into is None or data else into)

    def _verified(self, request: ReadShard | ReadBody, length: int, reply: BrickReply, found: Buffer) -> Buffer:
        if not isinstance(reply, ShardBytes) or len(found) != length:
            raise BrickFault(
                f"brick {self._brick} sent an unexpected reply: {type(reply).__name__} with {len(found)} bytes"
            )
        if xxhash.xxh3_64_intdigest(found) != reply.checksum:
            where = f"shard {request.segment:016x}.{request.index}"
            raise CorruptShard(f"brick {self._brick}, {where}: corrupted in transit from node {self.node}")
        return found

    def _exchange(
        self,
        request: BrickRequest,
        within_s: float,
        payload: Sequence[bytes | memoryview],
        into: memoryview | None,
    ) -> tuple[BrickReply, bytearray]:
        with SpanScope(type(request).__name__, SpanKind.CLIENT, {"node": self._lines.node, "brick": self._brick}):
            line = self._lines.borrow()
            try:
                self._ask(line, request, payload, within_s)
                return self._hear(line, into)
            finally:
                self._lines.give_back(line)

    def _ask(
        self, line: BlockingConnection, request: BrickRequest, payload: Sequence[bytes | memoryview], within_s: float
    ) -> None:
        try:
            line.send(_said(line, request), payload, within_s)
        except (Fault, Refusal) as failure:
            raise BrickFault(f"brick {self._brick}: {failure}") from _no_route(str(failure))

    def _hear(self, line: BlockingConnection, into: memoryview | None) -> tuple[BrickReply, bytearray]:
        """Receive a reply and its payload. Raises the remote brick's error, or BrickFault if none arrives."""
        try:
            body, data = line.receive(BRICK_BODY_BYTES_MAX, STORED_BYTES_MAX, into)
            reply = decode_brick_reply(body)
        except BadRequest as refusal:
            line.close()
            raise BrickFault(f"brick {self._brick} on node {self.node}: {refusal}") from refusal
        except (Fault, Refusal) as failure:
            raise BrickFault(f"brick {self._brick}: {failure}") from _no_route(str(failure))
        if isinstance(reply, PeerFailed):
            raise self._told(revived(reply))
        return reply, data

    def _told(self, failure: DwError) -> DwError:
        """Convert the remote node's error to a brick error, preserving the underlying OS error."""
        text = f"node {self.node}: {failure}"
        known = type(failure) if isinstance(failure, (BrickFault, CorruptShard, NoSpace, Refusal)) else BrickFault
        told = known(text)
        told.__cause__ = failure.__cause__
        return told


def open_remote_brick(lines: BrickConnectionPool, brick: BrickId, uuid: bytes) -> RemoteBrick:
    """Open and probe a brick on another node. Blocks.

    Raises:
        BrickFault: the brick is missing, or its node is unreachable.
        VolumeMismatch: a different brick is in its place.
    """
    found = RemoteBrick(lines, brick, uuid)
    found.probe()
    return found


def _said(line: BlockingConnection, request: BrickRequest) -> bytes:
    """Encode a request, in a trace envelope if it is traced and the peer supports tracing."""
    active, body = TRACE.get(), encode_brick(request)
    return body if active is None or line.protocol < TRACED_SINCE else in_envelope(body, active.context)


def _no_route(text: str) -> OSError:
    """Return the cause that marks a fault as a network failure, which does not count against the brick."""
    return OSError(errno.EHOSTUNREACH, text)
