"""The server that exposes this node's bricks to other nodes.

Each connection carries one request at a time. A data connection serves it in its own thread. An ordinary peer
connection, which older releases use, is read by the event loop and serves it in a worker thread.

A shard is stored only after its header and every block have been verified. A hung disk blocks only its own brick's
threads, and the caller gets a fault before it times out. A request that the caller has abandoned may still complete;
the sweep for unreferenced shards finds what it leaves behind.
"""

import errno
import math
import threading
from collections.abc import Callable, Iterator
from itertools import islice
from time import monotonic
from typing import Final, TypeAlias

import attrs
import trio

from dwd.codec.blocks import checksum_of, verify_blocks
from dwd.codec.buffer_pool import STAGED, Buffer, uncleared
from dwd.codec.frame import Frame, decode_header
from dwd.codec.shard_header import HEADER_BYTES, decode_shard_header
from dwd.model.errors import BadRequest, BrickFault, CorruptShard, DwError, VolumeMismatch
from dwd.model.ids import BrickId, SegmentId, ShardIndex, VolumeId
from dwd.model.limits import STORED_BYTES_MAX
from dwd.model.units import KIB
from dwd.ports import Brick, OnDisk
from dwd.servers.peer.frames import PeerFrames
from dwd.storage.segments.prepared_shards import PreparedShards
from dwd.system.native._native import Connection
from dwd.system.native.frames import send_frame
from dwd.system.runtime.cores import scaled
from dwd.system.runtime.tracing import Tracing
from dwd.wire.brick_messages import (
    BRICK_BODY_BYTES_MAX,
    IMAGE_BYTES_MAX,
    NAMES_MAX,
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
    ShardRequest,
    ShardRestored,
    TicketKey,
    TrafficReply,
    VerifyShard,
    WriteShard,
    decode_traced_brick_request,
    encode_brick,
)
from dwd.wire.failures import failed
from dwd.wire.peer_messages import PeerDone

_THREADS_MAX: Final = 16  # per brick, on up to four cores; further requests wait
_ALIGNED_BYTES_MIN: Final = 128 * KIB  # a smaller shard does not use direct I/O
_TRANSFER_S_MAX: Final = 15.0  # for the rest of a frame
_REPLY_TIMEOUT_S: Final = 12.0  # then return a fault, before the caller itself times out

_Answer: TypeAlias = tuple[BrickReply, Buffer]
_Done: TypeAlias = WriteShard | VerifyShard | RemoveShard | RemoveShards | QuarantineShard | ProbeBrick
_Listing: TypeAlias = ListShards | ListShardsFrom | ListQuarantined
_OnDisk: TypeAlias = _Done | ReadShard | ReadBody | RestoreShard | AskSpace  # with one reply


class BrickServer:
    """The request handler for local bricks. `find_brick` must never return another node's brick."""

    def __init__(
        self,
        volume: VolumeId,
        find_brick: Callable[[BrickId], Brick | None],
        tracing: Tracing,
        ticket_key: Callable[[], TicketKey],
        prepared: PreparedShards,
    ) -> None:
        self._prepared = prepared
        self._ticket_key = ticket_key
        self._volume = volume
        self.tracing: Final = tracing
        self._find_brick = find_brick
        self._slots: dict[BrickId, threading.Semaphore] = {}
        self._workers = trio.CapacityLimiter(math.inf)  # a thread that gets no slot ends with its request

    async def serve(self, frames: PeerFrames) -> None:
        """Serve an ordinary peer connection until it closes."""
        while received := await frames.receive():
            if len(received) > 1 or not await self._handle_frame(frames, received[0]):
                return

    async def _handle_frame(self, frames: PeerFrames, frame: Frame) -> bool:
        """Handle one request. Return False if the connection should be closed."""
        try:
            request, context = decode_traced_brick_request(frame.body)
        except BadRequest:
            return False
        with self.tracing.serving(type(request).__name__, context):
            answers = self.answers(request, memoryview(frame.payload)[: frame.payload_length])
            while True:
                answer: _Answer = failed(_hung(request.brick)), b""
                with trio.move_on_after(_REPLY_TIMEOUT_S):
                    answer = await trio.to_thread.run_sync(
                        answers.__next__, limiter=self._workers, abandon_on_cancel=True
                    )
                if not _send(frames, frame.correlation, *answer):
                    return False
                await frames.stream.drained()
                if _is_last(answer[0]):
                    return True

    def answers(self, request: BrickRequest, image: memoryview) -> Iterator[_Answer]:
        """Execute a request, and yield its reply or the pages of its listing. Each step blocks."""
        if isinstance(request, AskTicketKey):
            yield self._ticket_key(), b""
            return
        try:
            brick = self._brick(request)
            if isinstance(request, PrepareShard):  # it waits for other disks, so it takes no slot of this one
                yield (
                    ShardPrepared(self._prepared.prepare(brick.id, request.segment, request.index, request.sources)),
                    b"",
                )
            elif isinstance(request, AskTraffic):
                traffic = _on_disk(brick).traffic()
                assert traffic is not None
                yield TrafficReply(traffic.bytes, traffic.device), b""
            elif isinstance(request, _Listing):
                names = _names(brick, request)
                while True:
                    yield self._with_slot(brick, lambda: _next_page(names))
            else:
                yield self._with_slot(brick, lambda: self._perform(brick, request, image))
        except DwError as failure:
            yield failed(failure), b""

    def _brick(self, request: ShardRequest) -> Brick:
        brick = self._find_brick(request.brick)
        if brick is None:
            text = f"brick {request.brick} is not available"
            raise BrickFault(text) from OSError(errno.ENOENT, text)
        if request.uuid != brick.uuid:
            raise VolumeMismatch(f"brick {request.brick} on that node has a different uuid: {brick.uuid.hex()}")
        return brick

    def _with_slot(self, brick: Brick, work: Callable[[], _Answer]) -> _Answer:
        slots = self._slots.get(brick.id) or self._slots.setdefault(
            brick.id, threading.Semaphore(scaled(_THREADS_MAX, 2))
        )
        if not slots.acquire(timeout=_REPLY_TIMEOUT_S):
            raise _hung(brick.id)
        try:
            return work()
        finally:
            slots.release()

    def _perform(self, brick: Brick, request: _OnDisk, image: memoryview) -> tuple[BrickReply, Buffer]:
        match request:
            case ReadShard():
                return _read(brick, request)
            case ReadBody():
                return _read_body(brick, request)
            case RestoreShard():
                return ShardRestored(brick.take_back(request.segment, request.index, request.digest)), b""
            case AskSpace():
                space = brick.space()
                return BrickSpaceReply(space.total, space.free, space.device, space.inodes), b""
            case _:
                self._perform_without_result(brick, request, image)
                return PeerDone(), b""

    def _perform_without_result(self, brick: Brick, request: _Done, image: memoryview) -> None:
        match request:
            case WriteShard() if not image:
                self._prepared.write(brick, request.segment, request.index)
            case WriteShard():
                self._check_image(request, image)
                brick.write_shard(request.segment, request.index, [image[:HEADER_BYTES], image[HEADER_BYTES:]])
            case VerifyShard():
                brick.verify_shard(request.segment, request.index)
            case RemoveShard():
                brick.remove_shard(request.segment, request.index)
            case RemoveShards():
                _on_disk(brick).remove_shards(request.shards)
            case QuarantineShard():
                brick.quarantine(request.segment, request.index)
            case ProbeBrick():
                self._prepared.expire()
                brick.probe()

    def _check_image(self, request: WriteShard, image: memoryview) -> None:
        """Verify a received shard against the request and its checksums. Raises CorruptShard, FormatTooNew."""
        header = decode_shard_header(bytes(image[:HEADER_BYTES]))
        if (header.volume, header.segment, header.index) != (self._volume, request.segment, request.index):
            raise CorruptShard(
                f"received the wrong shard: {header.segment:016x}.{header.index} of volume {header.volume.hex()}"
            )
        body = image[HEADER_BYTES:]
        if len(body) != header.shard_length:
            raise CorruptShard(f"the received shard has {len(body)} bytes, expected {header.shard_length}")
        verify_blocks(header.checksums, 0, body, header.shard_length)


@attrs.frozen(eq=False)
class _DiskWait:
    brick: BrickId
    correlation: int
    deadline: float


class BrickSession:
    """The brick requests of one data connection. When its thread hangs on a disk, another takes the connection over."""

    def __init__(self, server: BrickServer, connection: Connection) -> None:
        self._server = server
        self._connection = connection
        self._lock = threading.Lock()  # decides which thread replies
        self._waiting: _DiskWait | None = None
        self._abandoned: _DiskWait | None = None

    def serve(self, header: bytes) -> bool:
        """Serve the frame with this header. Return False if this thread has been abandoned.

        Raises:
            OSError, BadRequest: the caller must close the connection.
        """
        deadline = monotonic() + _TRANSFER_S_MAX
        correlation, body_length, image_length = decode_header(header, BRICK_BODY_BYTES_MAX, IMAGE_BYTES_MAX)
        request, context = decode_traced_brick_request(self._connection.receive(body_length, deadline))
        self._connection.receive_into(image := _buffer(image_length), deadline)
        with self._server.tracing.serving(type(request).__name__, context):
            answers = self._server.answers(request, image)
            while True:
                self._waiting = wait = _DiskWait(request.brick, correlation, monotonic() + _REPLY_TIMEOUT_S)
                reply, payload = next(answers)
                with self._lock:
                    if self._waiting is not wait:
                        return False
                    self._waiting = None
                self._reply(correlation, reply, payload)
                if _is_last(reply):
                    return True

    def abandon_if_overdue(self) -> bool:
        """Return whether the thread has lost the connection. Its successor must begin with report_hung_disk()."""
        with self._lock:
            if self._waiting is None or monotonic() < self._waiting.deadline:
                return False
            self._abandoned, self._waiting = self._waiting, None
            return True

    def report_hung_disk(self) -> None:
        """Reply to the abandoned request. Raises OSError."""
        assert self._abandoned is not None
        self._reply(self._abandoned.correlation, failed(_hung(self._abandoned.brick)), b"")

    def _reply(self, correlation: int, reply: BrickReply, payload: Buffer) -> None:
        send_frame(self._connection, correlation, encode_brick(reply), (payload,), monotonic() + _TRANSFER_S_MAX)


def _on_disk(brick: Brick) -> OnDisk:
    if not isinstance(brick, OnDisk):
        raise BadRequest(f"brick {brick.id} is not a directory")
    return brick


def _names(brick: Brick, request: _Listing) -> Iterator[tuple[SegmentId, ShardIndex]]:
    if isinstance(request, ListShardsFrom):
        return _on_disk(brick).list_shards_from(request.directory)
    return brick.list_shards() if isinstance(request, ListShards) else brick.list_quarantined()


def _hung(brick: BrickId) -> BrickFault:
    return BrickFault(f"brick {brick} has not responded for {_REPLY_TIMEOUT_S:.0f} s")


def _is_last(reply: BrickReply) -> bool:
    return not isinstance(reply, ShardNames) or reply.complete


def _buffer(length: int) -> memoryview:
    return STAGED.lend(length) if length >= _ALIGNED_BYTES_MIN else memoryview(uncleared(length))


def _send(frames: PeerFrames, correlation: int, reply: BrickReply, payload: Buffer) -> bool:
    broken: list[bool] = []
    frames.put(correlation, encode_brick(reply), payload)
    frames.flush(lambda: broken.append(True))
    return not broken


def _next_page(names: Iterator[tuple[SegmentId, ShardIndex]]) -> _Answer:
    page = tuple(islice(names, NAMES_MAX))
    return ShardNames(page, len(page) < NAMES_MAX), b""


def _check_length(length: int) -> None:
    if not 0 <= length <= STORED_BYTES_MAX:
        raise BadRequest(f"invalid shard read length {length}; the maximum is {STORED_BYTES_MAX} bytes")


def _read(brick: Brick, request: ReadShard) -> tuple[BrickReply, Buffer]:
    _check_length(request.length)
    data = brick.read(request.segment, request.index, request.offset, request.length, wait=True)
    if data is None:
        raise BrickFault(f"brick {brick.id} returned no data")
    return ShardBytes(checksum_of(data)), data


def _read_body(brick: Brick, request: ReadBody) -> tuple[BrickReply, Buffer]:
    _check_length(request.length)
    if not request.length:
        return ShardBytes(checksum_of(b"")), b""
    body = _buffer(request.length)
    brick.read_into(request.segment, request.index, body)
    return ShardBytes(checksum_of(body)), body
