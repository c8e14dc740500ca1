"""The pipeline of a download: its sources, the life of its maps, and its memory."""

import errno
from contextlib import AsyncExitStack, aclosing
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dwd.model.errors import Unreachable
from dwd.model.units import MIB
from dwfs.client.mapped_ranges import RangeMap
from dwfs.gateway.core.read_budget import ReadBudget
from dwfs.gateway.http.server import CONNECTIONS_MAX
from dwfs.gateway.range_reader import RangeReader

INODE, SPAN, VALID_S = Mock(number=9, size=200 * MIB), range(50 * MIB + 1, 80 * MIB + 7), 20


@pytest.fixture
async def reader(nursery):
    def map_range(*_):
        return RangeMap(Mock(until=trio.current_time() + VALID_S), VALID_S, 0)

    def read(_, places, *__):
        assert trio.current_time() < places.until
        return "map"

    ranges = Mock(map=AsyncMock(side_effect=map_range), read=AsyncMock(side_effect=read))
    return RangeReader(Mock(read=AsyncMock(return_value="daemon")), ranges, ReadBudget(), nursery)


async def sources(reader, wanted=SPAN, pause_s=0):
    found, position = set(), wanted.start
    async for span, source in reader.read(INODE, wanted):
        assert span.start == position
        position = span.stop
        found.add(source)
        await trio.sleep(pause_s)
    assert (position, reader.budget.held_bytes) == (wanted.stop, 0)
    return found


async def test_only_the_wanted_range_is_mapped_and_only_if_it_is_long(reader, autojump_clock):
    assert await sources(reader, range(2 * MIB - 5, 2 * MIB + 5)) == {"daemon"}
    assert await sources(reader) == {"map"}
    mapped = [call.args[1:3] for call in reader.ranges.map.call_args_list]
    assert mapped == [(SPAN.start, 64 * MIB - SPAN.start), (64 * MIB, SPAN.stop - 64 * MIB)]


@pytest.mark.parametrize("pause_s", [4, 100])
async def test_a_slow_download_renews_its_maps(reader, autojump_clock, pause_s):
    assert await sources(reader, pause_s=pause_s) == {"map"}


async def never(*_):
    await trio.sleep_forever()


@pytest.mark.parametrize(
    ("step", "effect"), [("map", lambda *_: None), ("map", never), ("read", OSError(errno.EIO, ""))]
)
async def test_the_daemon_reads_a_range_whose_map_fails(reader, autojump_clock, step, effect):
    getattr(reader.ranges, step).side_effect = effect
    assert await sources(reader) == {"daemon"}
    reader.client.read.side_effect = Unreachable("no reply")
    with pytest.raises(Unreachable):
        await sources(reader)
    assert reader.budget.held_bytes == 0


async def test_clients_that_stop_reading_hold_bounded_memory_and_stall_no_other(reader, autojump_clock):
    async with AsyncExitStack() as stack:
        for _ in range(CONNECTIONS_MAX):
            await anext(await stack.enter_async_context(aclosing(reader.read(INODE, SPAN))))
        assert sum(call.args[3] for call in reader.ranges.read.call_args_list) == reader.budget.held_bytes < 224 * MIB
    assert reader.budget.held_bytes == 0
