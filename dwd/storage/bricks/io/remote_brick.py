"""Bricks on other nodes: the `Brick` port implemented over connections to their daemons.

Calls block, so they are made in threads, and each has a timeout. An unreachable daemon raises a BrickFault caused by
EHOSTUNREACH, which does not count against the brick. A slow connection failure is remembered briefly, so that other
callers do not each wait for it. Data that is read is verified again on arrival.

Requests travel on data connections. A node that declines one gets an ordinary peer connection, on which an older
release serves the requests, and a current one may explain its refusal.
"""

import errno
import ssl
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from time import monotonic
from typing import Final, TypeAlias

import attrs

from dwd.codec.blocks import checksum_of
from dwd.codec.buffer_pool import Buffer
from dwd.model.cluster_version import BRICK_INDEX
from dwd.model.errors import (
    BadRequest,
    BrickFault,
    CorruptShard,
    DwError,
    Fault,
    NoSpace,
    Refusal,
    Unreachable,
    VolumeMismatch,
    is_exhaustion,
)
from dwd.model.ids import BrickId, NodeId, SegmentId, ShardIndex
from dwd.model.limits import STORED_BYTES_MAX
from dwd.model.segment import Segment
from dwd.model.trace import TRACE, SpanKind, SpanScope
from dwd.ports import BrickSpace, DiskTraffic, OnAnotherNode, OnDisk, RebuildTarget
from dwd.storage.bricks.io.identity import SHARD_DIRECTORIES
from dwd.system.net.blocking_connection import BlockingConnection
from dwd.system.net.data_connection import DataConnection, is_declined
from dwd.system.net.peer_dialer import check_welcome, hello
from dwd.system.pki.credentials import Credentials
from dwd.system.runtime.cores import scaled
from dwd.wire.brick_messages import (
    BRICK_BODY_BYTES_MAX,
    QUARANTINE_SINCE,
    AskSpace,
    AskTicketKey,
    AskTraffic,
    BrickReply,
    BrickRequest,
    BrickSpaceReply,
    ListQuarantined,
    ListShards,
    ListShardsFrom,
    PrepareShard,
    ProbeBrick,
    QuarantineShard,
    ReadBody,
    ReadShard,
    RemoveShard,
    RemoveShards,
    RestoreShard,
    ShardBytes,
    ShardNames,
    ShardPrepared,
    ShardRestored,
    TicketKey,
    TrafficReply,
    VerifyShard,
    WriteShard,
    decode_brick_reply,
    encode_brick,
)
from dwd.wire.failures import revived
from dwd.wire.peer_messages import TRACED_SINCE, PeerDone, PeerFailed, Purpose, encode_peer, in_envelope

_BRICK_CONNECTIONS_MAX: Final = 8  # in use for one brick, on up to four cores; further calls wait for a free one
_ORDINARY_S_MAX: Final = 120.0  # then an ordinary connection is closed, so that a data connection is tried again
_IDLE_S_MAX: Final = 120.0  # then a connection is closed; longer than any probe interval, to save handshakes
_BORROW_TIMEOUT_S: Final = 5.0  # how long to wait for a free connection
_BACKOFF_S: Final = 1.0  # how long other callers fail fast after a failed connection attempt
_REFUSED_BACKOFF_S: Final = 30.0  # the same, after the node refused this one
_PROBE_S_MAX: Final = 4.0  # shorter than the probe timeout in `Bricks`
_REPLY_TIMEOUT_S: Final = 15.0  # longer than the remote node's disk timeout, so that it can report that error
_DEVICE_BITS: Final = 64

BrickConnection: TypeAlias = DataConnection | BlockingConnection


@attrs.define(eq=False)
class _Entry:
    """A connection of the pool."""

    connection: BrickConnection
    context: ssl.SSLContext  # stands for the credentials with which it was opened
    opened: float
    returned: float = 0.0


class BrickConnectionPool:
    """The pool of connections to one node, shared by the threads that access its bricks."""

    def __init__(self, credentials: Credentials, node: NodeId, address: Callable[[], str | None]) -> None:
        """Create an empty pool. `address` returns the node's current HOST:PORT, or None if it is unknown."""
        self.node: Final = node
        self._credentials = credentials
        self._address = address
        self._brick_slots = defaultdict[BrickId, threading.BoundedSemaphore](
            lambda: threading.BoundedSemaphore(scaled(_BRICK_CONNECTIONS_MAX, 2))
        )
        self._lock = threading.Lock()
        self._idle: list[_Entry] = []
        self._borrowed: dict[BrickConnection, _Entry] = {}
        self._used: list[ssl.SSLContext] = []  # the TLS contexts of connections that are being opened or are in use
        self._backoff_until = 0.0
        self._problem = ""

    def close(self) -> None:
        """Close the idle connections."""
        with self._lock:
            idle, self._idle = self._idle, []
        for entry in idle:
            entry.connection.close()

    def renew(self) -> None:
        """Close idle connections with outdated credentials. Those in use are closed when they are returned."""
        with self._lock:
            old = [entry for entry in self._idle if entry.context is not self._credentials.client]
            self._idle = [entry for entry in self._idle if entry not in old]
        for entry in old:
            entry.connection.close()

    @property
    def are_current(self) -> bool:
        """Whether every connection uses the node's current credentials."""
        with self._lock:
            contexts = [*self._used, *(entry.context for entry in self._idle)]
            return all(context is self._credentials.client for context in contexts)

    def borrow(self, brick: BrickId) -> BrickConnection:
        """Take a ready connection from the pool, or open one. The caller must return it with give_back().

        Raises:
            BrickFault: no connection is available.
        """
        with self._lock:
            slots = self._brick_slots[brick]
        if not slots.acquire(timeout=_BORROW_TIMEOUT_S):
            text = f"brick {brick}: node {self.node} has too many unanswered brick requests"
            raise BrickFault(text) from _no_route(text)
        try:
            entry = self._take_idle() or self._dial()
        except BaseException:
            slots.release()
            raise
        self._borrowed[entry.connection] = entry
        return entry.connection

    def give_back(self, brick: BrickId, connection: BrickConnection) -> None:
        """Return a connection to the pool, or close it if it is unusable or outdated."""
        entry = self._borrowed.pop(connection)
        entry.returned = now = monotonic()
        is_expired = isinstance(connection, BlockingConnection) and now - entry.opened > _ORDINARY_S_MAX
        with self._lock:
            self._used.remove(entry.context)
            if connection.is_usable and entry.context is self._credentials.client and not is_expired:
                self._idle.append(entry)
            else:
                connection.close()
            if self._idle and now - self._idle[0].returned > _IDLE_S_MAX:  # left over from a burst
                self._idle.pop(0).connection.close()
        self._brick_slots[brick].release()

    def _take_idle(self) -> _Entry | None:
        while True:
            with self._lock:
                if not self._idle:
                    return None
                entry = self._idle.pop()
                if entry.connection.is_usable and monotonic() - entry.returned <= _IDLE_S_MAX:
                    self._used.append(entry.context)
                    return entry
            entry.connection.close()

    def _dial(self) -> _Entry:
        with self._lock:
            if self._problem and monotonic() < self._backoff_until:
                raise BrickFault(self._problem) from _no_route(self._problem)
            self._backoff_until = monotonic() + _BACKOFF_S  # also applies while this attempt is in progress
            context = self._credentials.client
            self._used.append(context)
        address = self._address()
        description = f"node {self.node} at {address}"
        try:
            if address is None:
                raise BrickFault(f"the address of node {self.node} is not known")
            connection = self._handshake(address, description, context)
        except DwError as failure:
            with self._lock:
                self._used.remove(context)
            if is_exhaustion(failure):  # says nothing about the other node
                raise BrickFault(str(failure)) from failure.__cause__
            self._record_attempt(failure)
            raise BrickFault(str(failure)) from _no_route(str(failure))
        self._record_attempt(None)
        return _Entry(connection, context, monotonic())

    def _record_attempt(self, failure: DwError | None) -> None:
        """Record the result of a connection attempt.

        A refused or reset connection fails quickly, so it causes no backoff: a restarted daemon is used as soon as it
        is back.
        """
        needs_backoff = failure is not None and not isinstance(failure.__cause__, ConnectionError | ssl.SSLEOFError)
        with self._lock:
            self._problem = str(failure) if needs_backoff else ""
            self._backoff_until = monotonic() + (_REFUSED_BACKOFF_S if isinstance(failure, Refusal) else _BACKOFF_S)

    def _handshake(self, address: str, description: str, context: ssl.SSLContext) -> BrickConnection:
        credentials = self._credentials
        try:
            return self._greet(DataConnection(address, description, credentials, self.node))
        except Unreachable as failure:
            if not is_declined(failure):
                raise
        return self._greet(
            BlockingConnection(address, description, context, lambda s: credentials.check_peer(s, self.node))
        )

    def _greet(self, connection: BrickConnection) -> BrickConnection:
        try:
            connection.send(encode_peer(hello(self._credentials, Purpose.BRICKS)), (), _PROBE_S_MAX)
            welcome = check_welcome(connection.receive(BRICK_BODY_BYTES_MAX, 0)[0])
            connection.protocol, connection.supports = welcome.protocol, welcome.supports
        except DwError:
            connection.close()
            raise
        return connection


class RemoteBrick(OnAnotherNode, OnDisk, RebuildTarget):
    """The `Brick` implementation for a brick on another node, created by open_remote_brick."""

    def __init__(self, pool: BrickConnectionPool, brick: BrickId, uuid: bytes) -> None:
        self._pool = pool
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
        return self._pool.node

    def probe(self) -> None:
        """Check that the brick is still present and the same. Blocks. Raises BrickFault, VolumeMismatch."""
        try:
            self._call(ProbeBrick(self._brick, self._uuid), _PROBE_S_MAX)
        except BrickFault as fault:
            if isinstance(fault.__cause__, VolumeMismatch):
                raise VolumeMismatch(str(fault)) from None
            raise

    def close(self) -> None:
        """Do nothing: connections belong to the node's pool, not to one brick."""

    def write_shard(self, segment: SegmentId, index: ShardIndex, image: Sequence[bytes | memoryview]) -> None:
        """Store a shard (header page, then body). The file and its name are durable on return. Blocks.

        Raises:
            NoSpace: the device is full.
            BrickFault: any other failure, including that the shard already exists or the outcome is unknown.
        """
        self._call(WriteShard(self._brick, self._uuid, segment, index), _REPLY_TIMEOUT_S, image)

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

    def read_into(self, segment: SegmentId, index: ShardIndex, body: memoryview) -> None:
        """Read and verify a shard's entire body into a buffer of that length. Blocks. Raises as read() does."""
        self._read(ReadBody(self._brick, self._uuid, segment, index, len(body)), len(body), body)

    def verify_shard(self, segment: SegmentId, index: ShardIndex) -> None:
        """Verify an entire shard on the node that stores it. Blocks. Raises as read() does."""
        self._call(VerifyShard(self._brick, self._uuid, segment, index), _REPLY_TIMEOUT_S)

    def remove_shard(self, segment: SegmentId, index: ShardIndex) -> None:
        """Delete a shard. A missing shard is not an error. Blocks."""
        self._call(RemoveShard(self._brick, self._uuid, segment, index), _REPLY_TIMEOUT_S)

    def list_shards(self) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """List all shards in arbitrary order. Blocks. Abandoning the iterator closes its connection."""
        return self._list(ListShards(self._brick, self._uuid))

    def list_shards_from(self, directory: int) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """Implement `OnDisk`."""
        if self._supports(BRICK_INDEX):
            yield from self._list(ListShardsFrom(self._brick, self._uuid, directory))
        else:
            yield from (shard for shard in self.list_shards() if shard[0] % SHARD_DIRECTORIES >= directory)

    def remove_shards(self, shards: Sequence[tuple[SegmentId, ShardIndex]]) -> None:
        """Implement `OnDisk`."""
        if self._supports(BRICK_INDEX):
            self._call(RemoveShards(self._brick, self._uuid, tuple(shards)), _REPLY_TIMEOUT_S)
        else:
            for segment, index in shards:
                self.remove_shard(segment, index)

    def traffic(self) -> DiskTraffic | None:
        """Implement `OnDisk`, with a cluster-wide device number."""
        if not self._supports(BRICK_INDEX):
            return None
        reply, _ = self._exchange(AskTraffic(self._brick, self._uuid), _PROBE_S_MAX, (), None)
        if not isinstance(reply, TrafficReply):
            raise BrickFault(f"brick {self._brick} sent an unexpected reply: {type(reply).__name__}")
        return DiskTraffic(reply.bytes, reply.device and self._pool.node << _DEVICE_BITS | reply.device)

    def prepare_shard(self, segment: Segment, index: ShardIndex, sources: Sequence[ShardIndex]) -> bool:
        """Implement `RebuildTarget`."""
        if not self._supports(BRICK_INDEX):
            return False
        request = PrepareShard(self._brick, self._uuid, segment, index, tuple(sources))
        return self._exchange(request, _REPLY_TIMEOUT_S, (), None)[0] == ShardPrepared(is_ready=True)

    def quarantine(self, segment: SegmentId, index: ShardIndex) -> bool:
        """Quarantine a shard for a grace period. Blocks.

        Return False, leaving the shard in place, if the node is too old to support quarantine.
        """
        if not self._supports_quarantine():
            return False
        self._call(QuarantineShard(self._brick, self._uuid, segment, index), _REPLY_TIMEOUT_S)
        return True

    def list_quarantined(self) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """List the quarantined shards, some of which may be gone. A node that is too old lists none. Blocks."""
        if self._supports_quarantine():
            yield from self._list(ListQuarantined(self._brick, self._uuid))

    def take_back(self, segment: SegmentId, index: ShardIndex, digest: bytes) -> bool:
        """Restore a quarantined shard if it belongs to the segment with this digest.

        Return whether it was restored. Blocks. Raises BrickFault.
        """
        if not self._supports_quarantine():
            return False
        reply, _ = self._exchange(
            RestoreShard(self._brick, self._uuid, segment, index, digest), _REPLY_TIMEOUT_S, (), None
        )
        if not isinstance(reply, ShardRestored):
            raise BrickFault(f"brick {self._brick} sent an unexpected reply: {type(reply).__name__}")
        return reply.is_back

    def space(self) -> BrickSpace:
        """Return the device's capacity and free space, with a cluster-wide device number. Raises BrickFault."""
        reply, _ = self._exchange(AskSpace(self._brick, self._uuid), _REPLY_TIMEOUT_S, (), None)
        if not isinstance(reply, BrickSpaceReply):
            raise BrickFault(f"brick {self._brick} sent an unexpected reply: {type(reply).__name__}")
        return BrickSpace(reply.total, reply.free, self._pool.node << _DEVICE_BITS | reply.device, inodes=reply.inodes)

    # -- Requests and replies ------------------------------------------------------------------------------------------

    def _supports(self, version: int) -> bool:
        """Return whether the node's release has the requests that came with a cluster version."""
        connection = self._pool.borrow(self._brick)
        self._pool.give_back(self._brick, connection)
        return connection.supports >= version

    def _supports_quarantine(self) -> bool:
        """Return whether the node supports quarantine. An older node would disconnect on such a request."""
        connection = self._pool.borrow(self._brick)
        self._pool.give_back(self._brick, connection)
        return connection.protocol >= QUARANTINE_SINCE

    def _list(self, request: ListShards | ListShardsFrom | ListQuarantined) -> Iterator[tuple[SegmentId, ShardIndex]]:
        connection = self._pool.borrow(self._brick)
        complete = False
        try:
            self._send(connection, request, (), _REPLY_TIMEOUT_S)
            while not complete:
                connection.allow(_REPLY_TIMEOUT_S)
                reply, _ = self._receive(connection, None)
                if not isinstance(reply, ShardNames):
                    connection.close()  # further replies may follow
                    raise BrickFault(f"brick {self._brick} sent an unexpected reply: {type(reply).__name__}")
                yield from reply.names
                complete = reply.complete
        except DwError:
            complete = True  # the error was the final reply, or the connection is already closed
            raise
        finally:
            if not complete:
                connection.close()
            self._pool.give_back(self._brick, connection)

    def _call(self, request: BrickRequest, timeout_s: float, payload: Sequence[bytes | memoryview] = ()) -> None:
        reply, _ = self._exchange(request, timeout_s, payload, None)
        if not isinstance(reply, PeerDone):
            raise BrickFault(f"brick {self._brick} sent an unexpected reply: {type(reply).__name__}")

    def _read(self, request: ReadShard | ReadBody, length: int, into: memoryview | None) -> Buffer:
        reply, data = self._exchange(request, _REPLY_TIMEOUT_S, (), into)
        return self._verified(request, length, reply, data if into is None or data else into)

    def _verified(self, request: ReadShard | ReadBody, length: int, reply: BrickReply, found: Buffer) -> Buffer:
        if not isinstance(reply, ShardBytes) or len(found) != length:
            raise BrickFault(
                f"brick {self._brick} sent an unexpected reply: {type(reply).__name__} with {len(found)} bytes"
            )
        if checksum_of(found) != reply.checksum:
            shard = f"shard {request.segment:016x}.{request.index}"
            raise CorruptShard(f"brick {self._brick}, {shard}: corrupted in transit from node {self.node}")
        return found

    def _exchange(
        self,
        request: BrickRequest,
        timeout_s: float,
        payload: Sequence[bytes | memoryview],
        into: memoryview | None,
    ) -> tuple[BrickReply, bytearray]:
        with SpanScope(type(request).__name__, SpanKind.CLIENT, {"node": self._pool.node, "brick": self._brick}):
            connection = self._pool.borrow(self._brick)
            try:
                self._send(connection, request, payload, timeout_s)
                return self._receive(connection, into)
            finally:
                self._pool.give_back(self._brick, connection)

    def _send(
        self,
        connection: BrickConnection,
        request: BrickRequest,
        payload: Sequence[bytes | memoryview],
        timeout_s: float,
    ) -> None:
        try:
            connection.send(_encode_request(connection, request), payload, timeout_s)
        except (Fault, Refusal) as failure:
            raise BrickFault(f"brick {self._brick}: {failure}") from _no_route(str(failure))

    def _receive(self, connection: BrickConnection, into: memoryview | None) -> tuple[BrickReply, bytearray]:
        """Receive a reply and its payload. Raises the remote brick's error, or BrickFault if none arrives."""
        try:
            body, data = connection.receive(BRICK_BODY_BYTES_MAX, STORED_BYTES_MAX, into)
            reply = decode_brick_reply(body)
        except BadRequest as refusal:
            connection.close()
            raise BrickFault(f"brick {self._brick} on node {self.node}: {refusal}") from refusal
        except (Fault, Refusal) as failure:
            raise BrickFault(f"brick {self._brick}: {failure}") from _no_route(str(failure))
        if isinstance(reply, PeerFailed):
            raise self._translate_error(revived(reply))
        return reply, data

    def _translate_error(self, failure: DwError) -> DwError:
        """Convert the remote node's error to a brick error, preserving the underlying OS error."""
        text = f"node {self.node}: {failure}"
        if isinstance(failure, VolumeMismatch):  # the brick was replaced; callers treat it as lost until it is probed
            fault = BrickFault(text)
            fault.__cause__ = failure
            return fault
        error_type = type(failure) if isinstance(failure, (BrickFault, CorruptShard, NoSpace, Refusal)) else BrickFault
        error = error_type(text)
        error.__cause__ = failure.__cause__
        return error


def ask_ticket_key(pool: BrickConnectionPool) -> TicketKey:
    """Return the ticket key of a node. Blocks. Raises DwError."""
    connection = pool.borrow(AskTicketKey.brick)
    try:
        connection.send(encode_brick(AskTicketKey()), (), _REPLY_TIMEOUT_S)
        reply = decode_brick_reply(connection.receive(BRICK_BODY_BYTES_MAX, 0, None)[0])
    finally:
        pool.give_back(AskTicketKey.brick, connection)
    if not isinstance(reply, TicketKey):
        raise BadRequest(f"node {pool.node} sent an unexpected reply: {type(reply).__name__}")
    return reply


def open_remote_brick(pool: BrickConnectionPool, brick: BrickId, uuid: bytes) -> RemoteBrick:
    """Open and probe a brick on another node. Blocks.

    Raises:
        BrickFault: the brick is missing, or its node is unreachable.
        VolumeMismatch: a different brick is in its place.
    """
    remote_brick = RemoteBrick(pool, brick, uuid)
    remote_brick.probe()
    return remote_brick


def _encode_request(connection: BrickConnection, request: BrickRequest) -> bytes:
    """Encode a request, in a trace envelope if it is traced and the peer supports tracing."""
    active, body = TRACE.get(), encode_brick(request)
    return body if active is None or connection.protocol < TRACED_SINCE else in_envelope(body, active.context)


def _no_route(text: str) -> OSError:
    """Return the cause that marks a fault as a network failure, which does not count against the brick."""
    return OSError(errno.EHOSTUNREACH, text)
