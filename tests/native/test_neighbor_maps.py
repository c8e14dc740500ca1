"""A batch of small files comes by one map, or from the daemon if that fails."""

import math
from contextlib import closing
from unittest.mock import AsyncMock, Mock

import pytest

from dwd.model.cluster_version import NEWEST
from dwd.servers.mount import prefetch
from dwd.statemachine.schema.commands import FileData, StoreData
from dwd.storage.files.read_maps import Recipient
from dwd.storage.segments.segments import new_buffer
from dwd.wire.messages import NeighborMap, Neighbors
from dwfs.client import mapped_ranges
from tests.harness.time_limits import HANG_S
from tests.native.mapped_volume import MappedVolume, mixed_data, new_reader
from tests.unit.fixtures.storage_node import flip

FILES, FILE_BYTES, SESSION = 60, 5000, b"s" * 16
DATA = mixed_data(FILES * FILE_BYTES, seed=5)


@pytest.fixture
async def volume(tmp_path, monkeypatch):
    monkeypatch.setattr(
        prefetch, "leases", Mock(**{"table.return_value.covering.return_value": [Mock(session=SESSION)]})
    )
    monkeypatch.setattr(mapped_ranges, "STALL_S", math.inf)
    monkeypatch.setattr(mapped_ranges, "new_reader", new_reader)
    with closing(MappedVolume(tmp_path)) as made:
        storage, buffer = made.storage, new_buffer(len(DATA))
        buffer[: len(DATA)] = DATA
        made.starts = {storage.make(b"%d" % index): index * FILE_BYTES for index in range(FILES)}
        segments = storage.segments
        made.segment = await segments.write(storage.metadata.new_segment_id(), buffer, len(DATA), segments.protection)
        files = tuple(FileData(number, ((0, FILE_BYTES, at),)) for number, at in made.starts.items())
        storage.do(StoreData(made.segment, files))
        yield made


async def replies_to_prefetch(volume, step=1, *, has_certificate=True):
    """Check the prefetch of a mount that may read every `step`-th file, and return the types of the replies."""
    first, *allowed = list(volume.starts)[::step]
    reader = Mock(read_segment=lambda _, at, length: volume.storage.segments.read(volume.segment, at, length))
    services, replies = Mock(metadata=volume, maps=volume.mapper, reader=reader), []
    authorizer = Mock(may_read=allowed.__contains__, recipient=Mock(return_value=Recipient(False, False, HANG_S)))

    async def wait_for_reply(call):
        if call.reply is None:
            call.reply, call.payload = await prefetch.serve_neighbors(services, authorizer, SESSION, call.request)
            replies.append(type(call.reply))
        return call.reply

    client = Mock(request=lambda request: Mock(request=request, reply=None), wait_for_reply=wait_for_reply)
    client.version = NEWEST
    client.data_identities.current = AsyncMock(return_value=volume if has_certificate else None)
    neighbors, data = await mapped_ranges.MappedRanges(client).read_neighbors(first)
    expected = {number: DATA[volume.starts[number] :][:FILE_BYTES] for number in allowed}
    assert {file.number: data[file.at :][: file.length] for file in neighbors.files} == expected
    assert len(data) == len(allowed) * FILE_BYTES
    if NeighborMap in replies:  # the tickets end with the earliest audit record
        authorizer.recipient.assert_called_once_with(*allowed)
    return replies


@pytest.mark.parametrize("step", [1, 7])
async def test_one_request_maps_all_permitted_files(volume, step):
    assert await replies_to_prefetch(volume, step) == [NeighborMap]


async def test_the_daemon_reads_scattered_or_unmappable_files_without_a_second_request(volume):
    assert await replies_to_prefetch(volume, step=2) == [Neighbors]
    assert await replies_to_prefetch(volume, has_certificate=False) == [Neighbors]


async def test_the_daemon_reads_around_a_damaged_shard(volume):
    flip(volume.storage.shard(volume.segment.id, 1))
    assert await replies_to_prefetch(volume) == [NeighborMap, Neighbors]
