"""The server that exposes this node's bricks to other nodes.

Each connection carries one request at a time, which runs in a worker thread unless it is a small read that
the disk completes promptly. A shard is stored only after its header
and every block have been verified. A hung disk blocks only its own brick's threads, and the caller gets a fault before
it times out. A request that the caller has abandoned may still complete; the sweep for unreferenced shards finds what
it leaves behind.
"""

import errno
import mmap
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final, TypeAlias, TypeVar

import trio
import xxhash

from dwd.codec.blocks import verify_blocks
from dwd.codec.buffer_pool import Buffer
from dwd.codec.frame import Frame
from dwd.codec.shard_header import HEADER_BYTES, decode_shard_header
from dwd.ec.layout import ShardRange
from dwd.model.errors import BadRequest, BrickFault, CorruptShard, DwError, VolumeMismatch
from dwd.model.ids import BrickId, SegmentId, ShardIndex, VolumeId
from dwd.model.limits import STORED_BYTES_MAX
from dwd.ports import Brick
from dwd.servers.peer.frames import PeerFrames
from dwd.storage.segments.polling import POLL_BYTES_MAX, DiskPoller
from dwd.system.runtime.tracing import Tracing
from dwd.wire.brick_messages import (
    NAMES_MAX,
    AskSpace,
    BrickReply,
    BrickRequest,
    BrickSpaceReply,
    ListQuarantined,
    ListShards,
    ProbeBrick,
    QuarantineShard,
    ReadBody,
    ReadShard,
    RemoveShard,
    RestoreShard,
    ShardBytes,
    ShardNames,
    ShardRestored,
    VerifyShard,
    WriteShard,
    decode_traced_brick_request,
    encode_brick,
)
from dwd.wire.failures import failed
from dwd.wire.peer_messages import PeerDone

_THREADS_MAX: Final = 16  # per brick; further requests wait
_REPLY_TIMEOUT_S: Final = 12.0  # then return a fault, before the caller itself times out

_T = TypeVar("_T")
_Done: TypeAlias = WriteShard | VerifyShard | RemoveShard | QuarantineShard | ProbeBrick  # answered by PeerDone


class BrickServer:
    """The request handler for local bricks. `find_brick` must never return another node's brick."""

    def __init__(self, volume: VolumeId, find_brick: Callable[[BrickId], Brick | None], tracing: Tracing) -> None:
        self._volume = volume
        self._tracing = tracing
        self._find_brick = find_brick
        self._threads: dict[BrickId, trio.CapacityLimiter] = {}
        self._poller = DiskPoller()

    async def serve(self, frames: PeerFrames) -> None:
        """Serve a connection until it closes."""
        while received := await frames.receive():
            if len(received) > 1 or not await self._handle_frame(frames, received[0]):
                return
            await frames.stream.drained()

    async def _handle_frame(self, frames: PeerFrames, frame: Frame) -> bool:
        """Handle one request. Return False if the connection should be closed."""
        try:
            request, context = decode_traced_brick_request(frame.body)
        except BadRequest:
            return False
        with self._tracing.serving(type(request).__name__, context):
            return await self._reply(frames, frame, request)

    async def _reply(self, frames: PeerFrames, frame: Frame, request: BrickRequest) -> bool:
        reply: BrickReply
        payload: Buffer = b""
        try:
            brick = self._brick(request)
            if isinstance(request, ListShards | ListQuarantined):
                names = brick.list_shards() if isinstance(request, ListShards) else brick.list_quarantined()
                return await self._list(frames, frame.correlation, brick, names)
            if type(request) is ReadShard and (data := self._read_promptly(brick, request)) is not None:
                return _send(frames, frame.correlation, ShardBytes(xxhash.xxh3_64_intdigest(data)), data)
            image = memoryview(frame.payload)[: frame.payload_length]
            reply, payload = await self._in_thread(brick, lambda: self._perform(brick, request, image))
        except DwError as failure:
            reply = failed(failure)
        return _send(frames, frame.correlation, reply, payload)

    def _read_promptly(self, brick: Brick, request: ReadShard) -> Buffer | None:
        if not 0 < request.length <= POLL_BYTES_MAX:
            return None
        data = brick.read(request.segment, request.index, request.offset, request.length, wait=False)
        return data or self._poller.poll(
            brick, request.segment, ShardRange(request.index, request.offset, request.length)
        )

    def _brick(self, request: BrickRequest) -> Brick:
        brick = self._find_brick(request.brick)
        if brick is None:
            text = f"brick {request.brick} is not available"
            raise BrickFault(text) from OSError(errno.ENOENT, text)
        if request.uuid != brick.uuid:
            raise VolumeMismatch(f"brick {request.brick} on that node has a different uuid: {brick.uuid.hex()}")
        return brick

    async def _in_thread(self, brick: Brick, work: Callable[[], _T]) -> _T:
        limiter = self._threads.setdefault(brick.id, trio.CapacityLimiter(_THREADS_MAX))
        with trio.move_on_after(_REPLY_TIMEOUT_S):
            return await trio.to_thread.run_sync(work, limiter=limiter, abandon_on_cancel=True)
        raise BrickFault(f"brick {brick.id} has not responded for {_REPLY_TIMEOUT_S:.0f} s")

    async def _list(
        self, frames: PeerFrames, correlation: int, brick: Brick, names: Iterator[tuple[SegmentId, ShardIndex]]
    ) -> bool:
        while True:
            page = await self._in_thread(brick, lambda: _next_page(names))
            complete = len(page) < NAMES_MAX
            if not _send(frames, correlation, ShardNames(page, complete), b""):
                return False
            if complete:
                return True
            await frames.stream.drained()

    def _perform(self, brick: Brick, request: BrickRequest, image: memoryview) -> tuple[BrickReply, Buffer]:
        """Execute a request. Runs in a worker thread."""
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
            case ListShards() | ListQuarantined():
                raise BadRequest("a shard listing cannot be returned in a single reply")
            case _:
                self._perform_without_result(brick, request, image)
                return PeerDone(), b""

    def _perform_without_result(self, brick: Brick, request: _Done, image: memoryview) -> None:
        match request:
            case WriteShard():
                self._check_image(request, image)
                brick.write_shard(request.segment, request.index, [image[:HEADER_BYTES], image[HEADER_BYTES:]])
            case VerifyShard():
                brick.verify_shard(request.segment, request.index)
            case RemoveShard():
                brick.remove_shard(request.segment, request.index)
            case QuarantineShard():
                brick.quarantine(request.segment, request.index)
            case ProbeBrick():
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


def _send(frames: PeerFrames, correlation: int, reply: BrickReply, payload: Buffer) -> bool:
    broken: list[bool] = []
    frames.put(correlation, encode_brick(reply), payload)
    frames.flush(lambda: broken.append(True))
    return not broken


def _next_page(names: Iterator[tuple[SegmentId, ShardIndex]]) -> tuple[tuple[SegmentId, ShardIndex], ...]:
    return tuple(islice(names, NAMES_MAX))


def _check_length(length: int) -> None:
    if not 0 <= length <= STORED_BYTES_MAX:
        raise BadRequest(f"invalid shard read length {length}; the maximum is {STORED_BYTES_MAX} bytes")


def _read(brick: Brick, request: ReadShard) -> tuple[BrickReply, Buffer]:
    _check_length(request.length)
    data = brick.read(request.segment, request.index, request.offset, request.length, wait=True)
    if data is None:
        raise BrickFault(f"brick {brick.id} returned no data")
    return ShardBytes(xxhash.xxh3_64_intdigest(data)), data


def _read_body(brick: Brick, request: ReadBody) -> tuple[BrickReply, Buffer]:
    _check_length(request.length)
    if not request.length:
        return ShardBytes(xxhash.xxh3_64_intdigest(b"")), b""
    body = memoryview(mmap.mmap(-1, request.length))  # page-aligned for direct I/O
    brick.read_into(request.segment, request.index, body)
    return ShardBytes(xxhash.xxh3_64_intdigest(body)), body
