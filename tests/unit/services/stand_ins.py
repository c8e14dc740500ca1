"""A namespace without a log and segments without bricks, for services that stand between them."""

from collections.abc import Callable, Iterable

import trio
from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal, SegmentLost
from dwd.model.ids import RequestNumber, SegmentId, SessionId
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.namespace.commands import Operation
from dwd.namespace.outcomes import Done, Outcome, Refused
from dwd.services.metadata.routing import Asked
from dwd.services.timing.haste import Haste
from tests.unit.namespace.volume import Volume


class DirectMetadata:
    """Metadata whose commands are applied at once."""

    def __init__(self, volume: Volume) -> None:
        self._volume = volume
        self.state = volume.state
        self.haste = Haste()
        self.syncs = NoSyncs()

    def new_segment_id(self) -> SegmentId:
        """The number that the volume keeps the bytes under."""
        return SegmentId((1 << 40) + len(self._volume.written) + 1)

    def recalled(self, session: SessionId, request: RequestNumber) -> Outcome | None:
        """No request was made before."""

    def submit(self, operation: Operation, done: Callable[[Outcome], None]) -> None:
        """Apply."""
        done(self._volume.outcome(operation))

    def ask(self, asked: Asked, done: Callable[[Outcome], None]) -> None:
        """Apply."""
        self.submit(asked.operation, done)

    def pump(self) -> None:
        """Nothing waits."""

    async def perform(self, operation: Operation, then: Callable[[], None] = lambda: None) -> Done:
        """Apply. Raises NamespaceRefusal, as the real one does."""
        done = self._volume.outcome(operation)
        if isinstance(done, Refused):
            raise NamespaceRefusal(done.number)
        then()
        return done


class MemorySegments:
    """Segments in memory; `wanted` says what each was to have, in order."""

    def __init__(self, volume: Volume, protection: Protection) -> None:
        self._volume = volume
        self.protection = protection
        self.wanted: list[Protection] = []
        self.in_flight: set[SegmentId] = set()
        self.bricks: set[int] = set()
        self.lost: set[SegmentId] = set()

    async def write(
        self, segment: SegmentId, buffer: bytearray, length: int, wanted: Protection | None, _: int = 0
    ) -> Segment:
        """Keep the bytes."""
        wanted = wanted or self.protection
        self.wanted.append(wanted)
        self.in_flight.add(segment)
        return replace(self._volume.segment(bytes(buffer[:length]), wanted), id=segment)

    async def read_pieces(self, segment: Segment, at: int, length: int) -> list[bytes]:
        """In one."""
        return [await self.read(segment, at, length)]

    async def read(self, segment: Segment, at: int, length: int) -> bytes:
        """Bytes that were kept."""
        if segment.id in self.lost:
            raise SegmentLost(f"segment {segment.id:016x}")
        return self._volume.written[segment.id][at : at + length]

    async def abandon(self, segments: Iterable[Segment]) -> None:
        """Nothing: what was written is named."""
        assert not list(segments)


class NoSyncs:
    """Of a log that has no disk (durability.GatheredSyncs)."""

    hurried = 0

    def gather(self) -> None:
        """Nothing to put off."""

    def sync_beside(self, pump: Callable[[], None]) -> None:
        """Only that."""
        pump()

    def hurry(self) -> None:
        """It is counted."""
        self.hurried += 1

    def sync_gathered(self) -> None:
        """Nor to do."""


async def keep_syncing(haste: Haste) -> None:
    """A program that waits for one sync after the other, until cancelled."""
    while True:
        haste.note()
        await trio.sleep(0.05)
