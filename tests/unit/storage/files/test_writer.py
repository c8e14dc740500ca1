"""Choice of the protection for the segment of a Store request."""

from contextlib import AbstractContextManager, nullcontext
from typing import cast

import pytest

from dwd.model.ids import RequestNumber, SessionId
from dwd.model.protection import Protection
from dwd.statemachine.schema.commands import FileData, SetProtection
from dwd.storage.files.space import SpaceTracker
from dwd.storage.files.writer import FileWriter
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.wire.messages import Store
from tests.unit.fixtures.fakes import DirectMetadata, MemorySegments
from tests.unit.statemachine.volume import MIRROR, NONE, RS, Volume


class UnlimitedSpace:
    """A space tracker for a volume that is never full."""

    async def wait_for_purge(self, *_):
        """Return at once."""

    def reserve(self, length: int, _session: bytes) -> AbstractContextManager[None]:
        """Always succeed."""
        assert length
        return nullcontext()


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ([None], MIRROR),
        ([RS], RS),
        ([NONE, NONE], NONE),
        ([None, RS, NONE], RS),
        ([RS, Protection(1, 2), Protection(10, 2)], Protection(1, 2)),
    ],
)
async def test_a_segment_gets_the_strongest_protection_of_its_files(
    files: list[Protection | None], expected: Protection
) -> None:
    """Each file has its own protection or the volume's, and none may get less than that."""
    volume = Volume()
    data = []
    for i, protection in enumerate(files):
        number = volume.make(b"%d" % i).number
        volume.do(SetProtection(number, protection))
        data.append(FileData(number, ((0, 5, 5 * i),)))
    late = volume.make(b"late").number
    volume.do(SetProtection(late, Protection(1, 5)))
    data.append(FileData(late, mtime=5))  # it has no bytes in the segment
    segments = MemorySegments(volume, MIRROR)
    writer = FileWriter(
        cast("Metadata", DirectMetadata(volume)), cast("Segments", segments), cast("SpaceTracker", UnlimitedSpace())
    )
    request = Store(RequestNumber(1), RequestNumber(0), tuple(data), durable=False)
    await writer.store(SessionId(b""), request, bytearray(b"bytes" * len(files)), 5 * len(files))
    assert segments.wanted == [expected]
    assert [segment.protection for segment in volume.state.segments(b"S")] == [expected]
    assert volume.read(data[0].number) == b"bytes"
    assert not segments.in_flight
