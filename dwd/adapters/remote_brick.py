"""Bricks of another node: the port Brick over connections to its daemon.

Rules: calls block, so they are made in threads; each is over in a bounded time. A daemon that cannot be reached is a
BrickFault that says nothing against the brick (its cause is EHOSTUNREACH), and where that takes time it is found to be
so once, not by everybody who asks. What was read is checked once more here.
"""

import errno
import ssl
import threading
from collections.abc import Callable, Iterator, Sequence
from time import monotonic
from typing import Final

import attrs
import xxhash

from dwd.adapters.blocking_line import BlockingLine
from dwd.adapters.credentials import Credentials
from dwd.adapters.peer_dialling import check_welcome, hello
from dwd.codec.memory import Buffer
from dwd.model.errors import BadRequest, BrickFault, CorruptShard, DwError, Fault, NoSpace, Refusal
from dwd.model.ids import BrickId, NodeId, SegmentId, ShardIndex
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.trace import TRACE, SpanKind, Stretch
from dwd.ports import BrickSpace
from dwd.wire.brick_messages import (
    ASIDE_SINCE,
    BRICK_BODY_BYTES_MAX,
    AskSpace,
    BrickReply,
    BrickRequest,
    ListAside,
    ListShards,
    ProbeBrick,
    ReadBody,
    ReadShard,
    RemoveShard,
    RoomThere,
    SetAside,
    ShardBytes,
    ShardNames,
    TakeBack,
    TakenBack,
    VerifyShard,
    WriteShard,
    decode_brick_reply,
    encode_brick,
)
from dwd.wire.failures import revived
from dwd.wire.peer_messages import TRACED_SINCE, PeerDone, PeerFailed, Purpose, encode_peer, in_envelope

_LINES_MAX: Final = 8  # to one node: the next call waits for one of these
_IDLE_S_MAX: Final = 30.0  # then a line is closed
_PATIENCE_S: Final = 5.0  # for a free line
_SHUN_S: Final = 1.0  # after a failed attempt to connect, nobody else tries
_REFUSED_S: Final = 30.0  # the same, of a node that wants nothing of us
_PROBE_S_MAX: Final = 4.0  # less than Bricks waits for it
_ANSWER_S_MAX: Final = 15.0  # more than the other node waits for its disk: then it says so
_DEVICE_BITS: Final = 64


@attrs.frozen
class _Idle:
    line: BlockingLine
    since: float


class BrickLines:
    """The connections to the daemon of one node, shared by the threads that call its bricks."""

    def __init__(self, credentials: Credentials, node: NodeId, address: Callable[[], str | None]) -> None:
        """`address`: where the node is now, HOST:PORT; None: nobody knows."""
        self.node: Final = node
        self._credentials = credentials
        self._address = address
        self._places = threading.BoundedSemaphore(_LINES_MAX)
        self._lock = threading.Lock()
        self._idle: list[_Idle] = []
        self._used: list[ssl.SSLContext] = []  # what the connections show that are dialled, or lent
        self._shunned_until = 0.0
        self._problem = ""

    def close(self) -> None:
        """Close the connections that nobody uses."""
        with self._lock:
            idle, self._idle = self._idle, []
        for one in idle:
            one.line.close()

    def renew(self) -> None:
        """Connections that show something else than this node shows now are closed, those in use when they are free."""
        with self._lock:
            old = [one for one in self._idle if one.line.context is not self._credentials.client]
            self._idle = [one for one in self._idle if one not in old]
        for one in old:
            one.line.close()

    @property
    def are_current(self) -> bool:
        """Whether every connection shows what this node shows now."""
        with self._lock:
            shown = [*self._used, *(one.line.context for one in self._idle)]
            return all(one is self._credentials.client for one in shown)

    def borrow(self) -> BlockingLine:
        """A greeted connection; to be given back.

        Raises:
            BrickFault: there is none.
        """
        if not self._places.acquire(timeout=_PATIENCE_S):
            text = f"node {self.node} has not answered {_LINES_MAX} calls to its bricks"
            raise BrickFault(text) from _no_route(text)
        try:
            return self._take_idle() or self._dial()
        except BaseException:
            self._places.release()
            raise

    def give_back(self, line: BlockingLine) -> None:
        """Nobody waits on it any more. One that failed is closed already."""
        with self._lock:
            self._used.remove(line.context)
            if line.is_usable and line.context is self._credentials.client:
                self._idle.append(_Idle(line, monotonic()))
            else:
                line.close()
        self._places.release()

    def _take_idle(self) -> BlockingLine | None:
        while True:
            with self._lock:
                if not self._idle:
                    return None
                one = self._idle.pop()
                if one.line.is_usable and monotonic() - one.since <= _IDLE_S_MAX:
                    self._used.append(one.line.context)
                    return one.line
            one.line.close()

    def _dial(self) -> BlockingLine:
        with self._lock:
            if self._problem and monotonic() < self._shunned_until:
                raise BrickFault(self._problem) from _no_route(self._problem)
            self._shunned_until = monotonic() + _SHUN_S  # while one tries, too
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
            self._note(failure)
            raise BrickFault(str(failure)) from _no_route(str(failure))
        self._note(None)
        return line

    def _note(self, failure: DwError | None) -> None:
        """That nobody listens is known in no time, so each may ask: a daemon that restarts is used when it is back."""
        is_shunned = failure is not None and not isinstance(failure.__cause__, ConnectionError | ssl.SSLEOFError)
        with self._lock:
            self._problem = str(failure) if is_shunned else ""
            self._shunned_until = monotonic() + (_REFUSED_S if isinstance(failure, Refusal) else _SHUN_S)

    def _greeted(self, address: str, where: str, context: ssl.SSLContext) -> BlockingLine:
        credentials = self._credentials
        line = BlockingLine(address, where, context, lambda s: credentials.check_peer(s, self.node))
        try:
            line.send(encode_peer(hello(credentials, Purpose.BRICKS)), (), _PROBE_S_MAX)
            line.protocol = check_welcome(line.receive(BRICK_BODY_BYTES_MAX, 0)[0])
        except DwError:
            line.close()
            raise
        return line


class RemoteBrick:
    """The port Brick. Made by open_remote_brick."""

    def __init__(self, lines: BrickLines, brick: BrickId, uuid: bytes) -> None:
        self._lines = lines
        self._brick = brick
        self._uuid = uuid

    @property
    def id(self) -> BrickId:
        """The identity in its superblock."""
        return self._brick

    @property
    def uuid(self) -> bytes:
        """What tells it from every other folder that was ever given its id."""
        return self._uuid

    @property
    def node(self) -> NodeId:
        """The node that it is on."""
        return self._lines.node

    def probe(self) -> None:
        """See that it is still there, and still this brick. Blocks. Raises BrickFault, VolumeMismatch."""
        self._do(ProbeBrick(self._brick, self._uuid), _PROBE_S_MAX)

    def close(self) -> None:
        """Nothing is kept open for one brick."""

    def write_shard(self, segment: SegmentId, index: ShardIndex, image: Sequence[bytes | memoryview]) -> None:
        """Store a shard (header page, then body), durable when this returns, its name too. Blocks.

        Raises:
            NoSpace: the device is full.
            BrickFault: anything else, also that the shard exists, or that nobody knows whether it was stored.
        """
        self._do(WriteShard(self._brick, self._uuid, segment, index), _ANSWER_S_MAX, image)

    def read(self, segment: SegmentId, index: ShardIndex, offset: int, length: int, *, wait: bool) -> Buffer | None:
        """A verified range of a shard's body. With wait=False: None, for nothing is in this node's memory.

        Raises:
            CorruptShard, ShardMissing, BrickFault, FormatTooNew: as the brick itself does.
        """
        if not wait:
            return None
        if not 0 <= offset <= offset + length:
            raise CorruptShard(f"brick {self._brick}: bytes {offset} to {offset + length} are asked for")
        request = ReadShard(self._brick, self._uuid, segment, index, offset, length)
        return self._read(request, length, None)

    def read_into(self, segment: SegmentId, index: ShardIndex, body: memoryview) -> None:
        """Fill a buffer, as long as the shard's body, with all of it, verified. Blocks. Raises as read()."""
        self._read(ReadBody(self._brick, self._uuid, segment, index, len(body)), len(body), body)

    def verify_shard(self, segment: SegmentId, index: ShardIndex) -> None:
        """Read all of a shard where it lies and check it. Blocks. Raises as read()."""
        self._do(VerifyShard(self._brick, self._uuid, segment, index), _ANSWER_S_MAX)

    def remove_shard(self, segment: SegmentId, index: ShardIndex) -> None:
        """Delete a shard; one that is not there is no error. Blocks."""
        self._do(RemoveShard(self._brick, self._uuid, segment, index), _ANSWER_S_MAX)

    def list_shards(self) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """Every shard, in no order. Blocks; one who stops in the midst of it costs a connection."""
        return self._list(ListShards(self._brick, self._uuid))

    def set_aside(self, segment: SegmentId, index: ShardIndex) -> bool:
        """Have a shard kept out of sight for a grace; False: its node is too old for that, and it stays. Blocks."""
        if not self._keeps_aside():
            return False
        self._do(SetAside(self._brick, self._uuid, segment, index), _ANSWER_S_MAX)
        return True

    def list_aside(self) -> Iterator[tuple[SegmentId, ShardIndex]]:
        """What was set aside, and may be there yet; a node that is too old tells of nothing. Blocks."""
        if self._keeps_aside():
            yield from self._list(ListAside(self._brick, self._uuid))

    def take_back(self, segment: SegmentId, index: ShardIndex, digest: bytes) -> bool:
        """Let what was set aside count again, if it is of the segment with this digest. Blocks. Raises BrickFault."""
        if not self._keeps_aside():
            return False
        reply, _ = self._exchange(TakeBack(self._brick, self._uuid, segment, index, digest), _ANSWER_S_MAX, (), None)
        if not isinstance(reply, TakenBack):
            raise BrickFault(f"brick {self._brick} answers {type(reply).__name__}")
        return reply.is_back

    def space(self) -> BrickSpace:
        """Room on the device, whose number no other node's device has. Raises BrickFault."""
        reply, _ = self._exchange(AskSpace(self._brick, self._uuid), _ANSWER_S_MAX, (), None)
        if not isinstance(reply, RoomThere):
            raise BrickFault(f"brick {self._brick} answers {type(reply).__name__}")
        return BrickSpace(reply.total, reply.free, self._lines.node << _DEVICE_BITS | reply.device)

    # -- The exchange --------------------------------------------------------------------------------------------------

    def _keeps_aside(self) -> bool:
        """Whether its node knows of that: an older one would hang up."""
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
                    raise BrickFault(f"brick {self._brick} answers {type(reply).__name__}")
                yield from reply.names
                complete = reply.complete
        except DwError:
            complete = True  # it was the answer, or the line is closed already
            raise
        finally:
            if not complete:
                line.close()
            self._lines.give_back(line)

    def _do(self, request: BrickRequest, within_s: float, payload: Sequence[bytes | memoryview] = ()) -> None:
        reply, _ = self._exchange(request, within_s, payload, None)
        if not isinstance(reply, PeerDone):
            raise BrickFault(f"brick {self._brick} answers {type(reply).__name__}")

    def _read(self, request: ReadShard | ReadBody, length: int, into: memoryview | None) -> Buffer:
        reply, data = self._exchange(request, _ANSWER_S_MAX, (), into)
        found: Buffer = data if into is None or data else into
        if not isinstance(reply, ShardBytes) or len(found) != length:
            raise BrickFault(f"brick {self._brick} answers {type(reply).__name__} of {len(found)} bytes")
        if xxhash.xxh3_64_intdigest(found) != reply.checksum:
            where = f"shard {request.segment:016x}.{request.index}"
            raise CorruptShard(f"brick {self._brick}, {where}: it was damaged on its way from node {self.node}")
        return found

    def _exchange(
        self,
        request: BrickRequest,
        within_s: float,
        payload: Sequence[bytes | memoryview],
        into: memoryview | None,
    ) -> tuple[BrickReply, bytearray]:
        with Stretch(type(request).__name__, SpanKind.CLIENT, {"node": self._lines.node, "brick": self._brick}):
            line = self._lines.borrow()
            try:
                self._ask(line, request, payload, within_s)
                return self._hear(line, into)
            finally:
                self._lines.give_back(line)

    def _ask(
        self, line: BlockingLine, request: BrickRequest, payload: Sequence[bytes | memoryview], within_s: float
    ) -> None:
        try:
            line.send(_said(line, request), payload, within_s)
        except (Fault, Refusal) as failure:
            raise BrickFault(f"brick {self._brick}: {failure}") from _no_route(str(failure))

    def _hear(self, line: BlockingLine, into: memoryview | None) -> tuple[BrickReply, bytearray]:
        """A reply and its payload. Raises what the brick raised there; BrickFault: there is no reply."""
        try:
            body, data = line.receive(BRICK_BODY_BYTES_MAX, SEGMENT_BYTES_MAX, into)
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
        """A failure of the other node as one of a brick; which system error was behind it stays known."""
        text = f"node {self.node}: {failure}"
        known = type(failure) if isinstance(failure, (BrickFault, CorruptShard, NoSpace, Refusal)) else BrickFault
        told = known(text)
        told.__cause__ = failure.__cause__
        return told


def open_remote_brick(lines: BrickLines, brick: BrickId, uuid: bytes) -> RemoteBrick:
    """Look for a brick of another node. Blocks.

    Raises:
        BrickFault: it is not there, or its node cannot be reached.
        VolumeMismatch: another brick lies in its place.
    """
    found = RemoteBrick(lines, brick, uuid)
    found.probe()
    return found


def _said(line: BlockingLine, request: BrickRequest) -> bytes:
    """The body of a frame; in an envelope if it is traced and the other node knows of traces."""
    active, body = TRACE.get(), encode_brick(request)
    return body if active is None or line.protocol < TRACED_SINCE else in_envelope(body, active.context)


def _no_route(text: str) -> OSError:
    """The cause that says nothing against a brick."""
    return OSError(errno.EHOSTUNREACH, text)
