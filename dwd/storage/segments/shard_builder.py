"""The rebuild fast path: read shards, reconstruct the missing ones and build their headers in a worker thread.

Large shards are read by further threads, so that all their disks work at once. Only verified data is used. Any problem,
such as an unreadable shard or a slow brick, ends the attempt, and the caller falls back to the slow path.
"""

import mmap
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import count
from queue import Queue
from time import perf_counter
from typing import Final

import attrs
import outcome
import trio

from dwd.codec.blocks import block_checksums
from dwd.codec.buffer_pool import Buffer
from dwd.codec.shard_header import ShardHeader, encode_shard_header
from dwd.ec.reed_solomon import Codec
from dwd.ec.segment_image import ShardImage
from dwd.model.errors import BrickFault, CorruptShard, FormatTooNew
from dwd.model.ids import BrickId, ShardIndex, VolumeId
from dwd.model.segment import Segment
from dwd.model.units import KIB, round_up
from dwd.ports import Brick

_PARALLEL_BYTES_MIN: Final = 256 * KIB  # for a smaller shard, the handoff to a thread costs more than the read


@attrs.frozen
class Source:
    """A readable shard and the brick that holds it."""

    index: ShardIndex
    brick: Brick


def shard_image(volume: VolumeId, segment: Segment, index: ShardIndex, body: Buffer) -> ShardImage:
    """Return the header and body that make up a shard file."""
    header = ShardHeader(
        volume=volume,
        segment=segment.id,
        index=index,
        protection=segment.protection,
        segment_length=segment.stored_length,
        digest=segment.digest,
        checksums=block_checksums(memoryview(body)),
    )
    return encode_shard_header(header), memoryview(body)


class ShardBuilder:
    """The production of one segment's shards, each copied or reconstructed from k sources."""

    def __init__(
        self,
        volume: VolumeId,
        segment: Segment,
        copied: Sequence[Source],
        computed: Sequence[ShardIndex],
        sources: Sequence[Source],
    ) -> None:
        self._volume = volume
        self._segment = segment
        self._copied = copied
        self._computed = computed
        self._sources = sources
        self._length = segment.protection.shard_length(segment.stored_length)
        self._seconds: list[tuple[BrickId, float]] = []
        self._reading: dict[BrickId, float] = {}  # with the start time
        self._is_abandoned = False
        self.decoding_s = 0.0

    @property
    def computes(self) -> bool:
        """Whether any shard must be reconstructed."""
        return bool(self._computed)

    @property
    def scratch_bytes(self) -> int:
        """The size of the scratch buffer needed."""
        return self._stride * (len(self._copied) + len(self._sources) + len(self._computed))

    @property
    def _stride(self) -> int:
        """The distance between bodies in the scratch buffer; each is page-aligned."""
        return round_up(self._length, mmap.PAGESIZE)

    def perform(self, scratch: memoryview) -> dict[ShardIndex, ShardImage] | None:
        """Build the shard images in `scratch`, or return None on any problem. Runs in the worker thread."""
        free = (scratch[at : at + self._length] for at in count(0, self._stride))
        try:
            sources = {source.index: source for source in (*self._copied, *self._sources)}
            read = {index: next(free) for index in sources}
            self._read_all([(source, read[index]) for index, source in sources.items()])
            bodies = {source.index: read[source.index] for source in self._copied}
            if self._computed:
                available = {source.index: read[source.index] for source in self._sources}
                computed = {index: next(free) for index in self._computed}
                started_at = perf_counter()
                Codec(self._segment.protection).reconstruct_into(computed, available, self._length)
                self.decoding_s = perf_counter() - started_at
                bodies |= computed
        except (CorruptShard, BrickFault, FormatTooNew):
            return None  # the slow path meets the error again and reports it
        return {index: shard_image(self._volume, self._segment, index, body) for index, body in bodies.items()}

    def _read_all(self, reads: Sequence[tuple[Source, memoryview]]) -> None:
        """Fill the buffers. No thread uses one of them once this has ended, even with an error."""
        if self._length < _PARALLEL_BYTES_MIN or len(reads) == 1:
            for source, body in reads:
                self._read(source, body)
            return
        results = Queue[outcome.Outcome[None]]()
        for source, body in reads:
            trio.lowlevel.start_thread_soon(partial(self._read, source, body), results.put)
        for result in [results.get() for _ in reads]:
            result.unwrap()

    def _read(self, source: Source, body: memoryview) -> None:
        if self._is_abandoned:
            raise BrickFault("the rebuild was abandoned")
        brick = source.brick
        self._reading[brick.id] = started_at = perf_counter()
        try:
            brick.read_into(self._segment.id, source.index, body)
        finally:
            self._reading.pop(brick.id, None)
        self._seconds.append((brick.id, perf_counter() - started_at))

    def give_up(self) -> None:
        """Abandon the work, so that a running thread starts no further reads."""
        self._is_abandoned = True

    def read_durations(self) -> Iterator[tuple[BrickId, float]]:
        """Yield the seconds that each brick read took, or has taken so far."""
        yield from self._seconds.copy()
        for number, since in self._reading.copy().items():
            yield number, perf_counter() - since
