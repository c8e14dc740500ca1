"""Bit-identical rebuild of shards onto given bricks, used by healing, draining and brick replacement.

A shard that is intact elsewhere is copied; any other is reconstructed from k verified shards. The new shards are
durable when `rebuild` returns, and are removed if it fails. They are kept if leadership was lost, because the next
leader may have recorded an identical shard; the sweep removes unreferenced ones. This module does not update the
segment record.

The node of a target brick fetches and decodes the shard (`dwd.storage.segments.prepared_shards`). If that fails, or a
source is suspect, this node does it with every method of recovery.
"""

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Final

import attrs
import trio

from dwd.codec.buffer_pool import REBUILT, Buffer, joined
from dwd.ec.layout import ShardRange
from dwd.ec.segment_image import ShardImage, build_shards
from dwd.model.errors import BrickFault, DwError, SegmentLost
from dwd.model.ids import BrickId, SegmentId, ShardIndex, VolumeId
from dwd.model.segment import Segment
from dwd.ports import RebuildTarget
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.calls import BrickCalls, ShardWrite
from dwd.storage.segments.counters import SegmentStatistics
from dwd.storage.segments.partial_reconstruction import Problems, in_halves
from dwd.storage.segments.reader import SegmentReader, lost
from dwd.storage.segments.shard_builder import ShardBuilder, Source, shard_image
from dwd.system.runtime.pausable_timeout import allowing

_QUICK_S_MAX: Final = 10.0  # for the fast path; then the sources are read with hedging
_BUILDS_MAX: Final = 8  # in this process at once; each has a segment in memory
_PREPARED: Final[ShardImage] = b"", memoryview(b"")  # stands for an image that the target's node has
_WRITE_S_MAX: Final = 60.0  # timeout for all shards of one segment; only background work waits for it


@attrs.frozen
class Rebuild:
    """The shards of a segment to rebuild, and their target bricks."""

    segment: Segment
    targets: Mapping[ShardIndex, BrickId]
    margin: int | None = None  # the redundancy that is left; None for a move of intact shards
    preferred: tuple[BrickId, ...] = ()  # the segment's bricks, the best source first; by default, in shard order

    @property
    def id(self) -> SegmentId:
        """The segment id."""
        return self.segment.id

    @property
    def bricks(self) -> tuple[BrickId, ...]:
        """The segment's bricks after the rebuild."""
        return tuple(self.targets.get(ShardIndex(i), brick) for i, brick in enumerate(self.segment.bricks))

    @property
    def shard_length(self) -> int:
        """The length of each shard's body."""
        return self.segment.protection.shard_length(self.segment.stored_length)


class Rebuilder:
    """The shard rebuilder of a volume."""

    def __init__(
        self,
        volume: VolumeId,
        bricks: Bricks,
        calls: BrickCalls,
        reader: SegmentReader,
        counters: SegmentStatistics,
    ) -> None:
        self._volume = volume
        self._bricks = bricks
        self._calls = calls
        self._reader = reader
        self._counters = counters
        self._builds = trio.Semaphore(_BUILDS_MAX)

    def bricks_used(self, rebuild: Rebuild) -> list[BrickId]:
        """Return the brick of each shard that a rebuild is expected to read or write."""
        read = [source.brick.id for sources in self._sources(rebuild).values() for source in sources]
        return [*(read if self._remote_targets(rebuild) else dict.fromkeys(read)), *rebuild.targets.values()]

    async def rebuild(self, rebuild: Rebuild) -> int:
        """Rebuild one segment's shards, using every recovery method, and return the number written.

        Raises:
            SegmentLost: too few shards are readable.
            BrickFault: a target is offline, failed, or still has an abandoned write in progress.
            NoSpace: a target is full.
        """
        segment, sources = rebuild.segment, self._sources(rebuild)
        is_healthy = all(found and not self._bricks.is_suspect(found[-1].brick.id) for found in sources.values())
        images = await self._prepare(rebuild, sources) if is_healthy else {}
        if rest := {index: target for index, target in rebuild.targets.items() if index not in images}:
            async with self._builds:
                quick = await self._make_quickly(segment, {i: sources[i] for i in rest}) if is_healthy else None
                writes = await self._write(
                    segment, images | (quick or await self._make(segment, rest)), rebuild.targets
                )
        else:
            writes = await self._write(segment, images, rebuild.targets)
        written = _count_written(writes)
        self._count(rebuild.segment, written)
        return written

    async def reencode(self, old: Segment, new: Segment, stored: bytes | None = None) -> None:
        """Write all shards of a segment in another layout, on other bricks. Raises the same errors as `rebuild`."""
        buffer = bytearray(new.protection.k * new.protection.shard_length(old.stored_length))
        buffer[: old.stored_length] = stored or await self._reader.read(old, 0, old.stored_length)
        image = await self._calls.compute(
            lambda: build_shards(self._volume, old.id, new.protection, buffer, old.stored_length)
        )
        if image.digest != old.digest:
            raise SegmentLost(f"segment {old.id:016x}: its data does not match its digest; see `dwd fsck`")
        targets = {ShardIndex(index): brick for index, brick in enumerate(new.bricks)}
        await self._write(new, {index: image.shards[index] for index in targets}, targets)

    def _count(self, segment: Segment, written: int) -> None:
        self._counters.shards_rebuilt += written
        self._counters.bytes_rebuilt += written * segment.protection.shard_length(segment.stored_length)

    def _sources(self, rebuild: Rebuild) -> dict[ShardIndex, list[Source]]:
        """Return what to read for each shard: itself, k others with the suspect ones last, or nothing if too few."""
        segment, targets, k = rebuild.segment, rebuild.targets, rebuild.segment.protection.k
        online = {
            index: Source(ShardIndex(index), brick)
            for index, number in enumerate(segment.bricks)
            if (brick := self._bricks.find(number)) is not None and targets.get(ShardIndex(index)) != number
        }
        rank = (rebuild.preferred or segment.bricks).index
        others = sorted(online.values(), key=lambda s: (self._bricks.is_suspect(s.brick.id), rank(s.brick.id)))[:k]
        is_decodable = len(others) == k and not self._bricks.is_suspect(others[-1].brick.id)

        def of(index: ShardIndex) -> list[Source]:
            if index in online and not (is_decodable and self._bricks.is_suspect(segment.bricks[index])):
                return [online[index]]
            return others if len(others) == k else []

        return {index: of(index) for index in targets}

    def _remote_targets(self, rebuild: Rebuild) -> dict[ShardIndex, RebuildTarget]:
        found: dict[ShardIndex, object] = {i: self._bricks.find(target) for i, target in rebuild.targets.items()}
        return {index: brick for index, brick in found.items() if isinstance(brick, RebuildTarget)}

    async def _prepare(
        self, rebuild: Rebuild, sources: Mapping[ShardIndex, list[Source]]
    ) -> dict[ShardIndex, ShardImage]:
        """Have other nodes build the shards for their bricks, and return those that are ready."""
        images: dict[ShardIndex, ShardImage] = {}

        async def prepare(index: ShardIndex, target: RebuildTarget) -> None:
            indexes = [source.index for source in sources[index]]
            with suppress(DwError):  # this node then builds the shard, and reports any fault against the right brick
                if await self._calls.attempt(
                    lambda: target.prepare_shard(rebuild.segment, index, indexes), _QUICK_S_MAX
                ):
                    images[index] = _PREPARED
                    self._counters.shards_delegated += 1

        async with trio.open_nursery() as nursery:
            for index, target in self._remote_targets(rebuild).items():
                nursery.start_soon(prepare, index, target)
        return images

    async def _make_quickly(
        self, segment: Segment, sources: Mapping[ShardIndex, list[Source]]
    ) -> dict[ShardIndex, ShardImage] | None:
        """Build shards outside the event loop, because handoffs cost more than decoding. Return None on any problem."""
        copied = [found[0] for index, found in sources.items() if found[0].index == index]
        computed = sorted(sources.keys() - {source.index for source in copied})
        builder = ShardBuilder(self._volume, segment, copied, computed, sources[computed[0]] if computed else [])
        try:
            images = await self._calls.attempt(
                lambda: builder.perform(REBUILT.lend(builder.scratch_bytes)), _QUICK_S_MAX
            )
        finally:
            builder.give_up()
            for number, seconds in builder.read_durations():
                self._calls.note(number, seconds)
        self._counters.reconstructed += bool(images) and builder.computes
        self._counters.decoding_s += builder.decoding_s
        return images

    async def _make(self, segment: Segment, targets: Mapping[ShardIndex, BrickId]) -> dict[ShardIndex, ShardImage]:
        bodies = await self._bodies(segment, targets)
        return await self._calls.compute(
            lambda: {index: shard_image(self._volume, segment, index, body) for index, body in bodies.items()}
        )

    async def _bodies(self, segment: Segment, targets: Mapping[ShardIndex, BrickId]) -> dict[ShardIndex, Buffer]:
        length = segment.protection.shard_length(segment.stored_length)
        problems: Problems = []
        bodies: dict[ShardIndex, Buffer] = {}
        for index in targets:
            brick = self._bricks.find(segment.bricks[index])
            if brick is not None and targets[index] != brick.id:
                body = await self._reader.try_shard(segment, ShardRange(index, 0, length), brick, problems)
                bodies |= {} if body is None else {index: body}
        missing = [index for index in targets if index not in bodies]
        return bodies | (await self._computed(segment, missing, problems) if missing else {})

    async def _computed(
        self, segment: Segment, missing: Collection[ShardIndex], problems: Problems
    ) -> dict[ShardIndex, Buffer]:
        """Reconstruct from the other shards only, so a crash after removing the damaged files loses no data."""

        async def compute(span: range) -> dict[ShardIndex, Buffer] | None:
            return await self._reader.compute(segment, missing, span.start, len(span), problems)

        everything = range(segment.protection.shard_length(segment.stored_length))
        whole = await compute(everything)
        pieces = await in_halves(segment, everything, compute, problems) if whole is None else [whole]
        if pieces is None:
            raise lost(segment, problems)
        return {index: joined(piece[index] for piece in pieces) for index in missing}

    async def _write(
        self, segment: Segment, images: Mapping[ShardIndex, ShardImage], targets: Mapping[ShardIndex, BrickId]
    ) -> list[ShardWrite]:
        writes: list[ShardWrite] = []
        problems: list[DwError] = []

        async def write_one(index: ShardIndex, image: ShardImage) -> None:
            try:
                write = self._replacing(segment, index, targets[index])
            except BrickFault as fault:
                problems.append(fault)
                return
            writes.append(write)
            await self._calls.write(write, image)

        done = False
        try:
            async with allowing(_WRITE_S_MAX), trio.open_nursery() as nursery:
                for index, image in images.items():
                    nursery.start_soon(write_one, index, image)
            problems += [write.failure for write in writes if write.failure is not None]
            done = sum(write.stored for write in writes) == len(images)
        finally:
            if not done:
                await self._abandon(writes)
        if not done:
            raise problems[0] if problems else BrickFault(f"a shard write timed out after {_WRITE_S_MAX:.0f} s")
        return writes

    def _replacing(self, segment: Segment, index: ShardIndex, target: BrickId) -> ShardWrite:
        """Return a write that replaces any damaged shard on the target. Raises BrickFault."""
        brick = self._bricks.find(target)
        if brick is None:
            raise BrickFault(f"brick {target} is offline: {self._bricks.condition(target).evidence}")
        if self._bricks.is_late(target):
            raise BrickFault(f"brick {target} is still busy with a write that timed out")
        return ShardWrite(brick, segment.id, index, replaces=True)

    async def _abandon(self, writes: Collection[ShardWrite]) -> None:
        await self._calls.abandon([write.place for write in writes if write.undoable], while_leading=True)


def _count_written(writes: Iterable[ShardWrite]) -> int:
    """Count the shards actually written; the others were already present and intact."""
    return sum(write.undoable for write in writes)
