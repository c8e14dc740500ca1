"""What a process concludes from native reads that fail or are late."""

import errno
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dwd.codec.places import Source, SourceKind, encode_place, shard_identity
from dwd.model.cluster_version import NEWEST
from dwd.wire.messages import ReadMap
from dwfs.client.mapped_ranges import MappedRanges

INODE = Mock(number=9, content=3, size=4096)


@pytest.fixture
def client(tmp_path):
    source = Source(SourceKind.SHARD, 1, 0, 4096, bytes(tmp_path / "brick/shard"), shard_identity(bytes(32), 4, 0))
    reply = ReadMap(3, 4096, ((0, encode_place(4096, [source])),), 30)
    identities = Mock(current=AsyncMock(return_value=None))
    return Mock(version=NEWEST, call=AsyncMock(return_value=reply), data_identities=identities)


@pytest.mark.parametrize("is_visible", [True, False])
async def test_a_process_asks_for_tickets_only_if_it_cannot_see_the_brick(client, tmp_path, is_visible):
    if is_visible:
        (tmp_path / "brick").mkdir()
    ranges = MappedRanges(client)
    with pytest.raises(FileNotFoundError if is_visible else PermissionError):
        await ranges.read(9, (await ranges.map(INODE, 0, 4096)).places, 0, 4096)
    await ranges.map(INODE, 0, 4096)
    assert [call.args[0].reads_files for call in client.call.call_args_list] == [True, is_visible]


async def test_no_map_is_requested_or_used_during_congestion(client, autojump_clock):
    ranges = MappedRanges(client)
    places = (await ranges.map(INODE, 0, 4096)).places
    for _ in range(2):
        await trio.sleep(2)
        ranges.congestion.record_late(trio.current_time())
    assert await ranges.map(INODE, 0, 4096) is None
    with pytest.raises(OSError, check=lambda error: error.errno == errno.EBUSY):
        await ranges.read(9, places, 0, 4096)
    await trio.sleep_until(ranges.congestion.paused_until)
    assert await ranges.map(INODE, 0, 4096) is not None
