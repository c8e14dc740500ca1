"""The file reader on real bricks: how many segment reads a range costs."""

import random

import trio

from dwd.files import scattered_cache
from dwd.files.reader import FileReader
from dwd.model.units import KIB, MIB
from dwd.segments.segments import new_buffer
from dwd.statemachine.schema.commands import FileData, SetAttributes, StoreData
from tests.unit.fixtures.plant import Plant

_PAGE = 4 * KIB
_SIZE = 4 * MIB
_PATCHES = 8


async def _fragmented(plant):
    chance, number = random.Random(1), plant.make(b"file")
    await plant.write(number, _SIZE)
    for _ in range(_PATCHES):
        offsets = chance.sample(range(0, _SIZE, _PAGE), 50)
        buffer = new_buffer(50 * _PAGE)
        buffer[: 50 * _PAGE] = chance.randbytes(50 * _PAGE)
        segment = await plant.segments.write(plant.metadata.new_segment_id(), buffer, 50 * _PAGE)
        ranges = tuple((offset, _PAGE, index * _PAGE) for index, offset in enumerate(offsets))
        plant.do(StoreData(segment, (FileData(number, ranges),)))
    return number, await plant.read(number)


async def _stream(reader, number):
    return b"".join([await reader.read(number, offset, MIB) for offset in range(0, _SIZE, MIB)])


async def test_a_fragmented_file_is_streamed_with_about_one_read_per_segment(tmp_path):
    plant = Plant(tmp_path)
    number, content = await _fragmented(plant)
    before = plant.segments.counters.reads
    assert await _stream(FileReader(plant.state, plant.segments), number) == content
    assert plant.segments.counters.reads - before <= 2 * (_PATCHES + 1)


async def test_the_cache_of_segments_is_bounded_and_expires(tmp_path, monkeypatch, mock_clock):
    monkeypatch.setattr(scattered_cache, "BYTES_MAX", MIB // 2)
    plant = Plant(tmp_path)
    number, content = await _fragmented(plant)
    reader = FileReader(plant.state, plant.segments)
    assert await _stream(reader, number) == content
    assert 0 < reader._scattered.held_bytes <= MIB // 2
    mock_clock.jump(scattered_cache.KEPT_S)
    await trio.lowlevel.checkpoint()
    reader.read_nowait(number, 0, 1)
    assert not reader._scattered.held_bytes


async def test_a_remembered_extent_is_not_used_after_a_change(tmp_path):
    plant = Plant(tmp_path)
    number, reader = plant.make(b"file"), FileReader(plant.state, plant.segments)
    await plant.write(number, MIB)
    await reader.read(number, 8 * _PAGE, _PAGE)
    await plant.store(number, b"n" * _PAGE, 8 * _PAGE)
    assert await reader.read(number, 8 * _PAGE, _PAGE) == b"n" * _PAGE
    plant.do(SetAttributes(number, size=0))
    plant.do(SetAttributes(number, size=MIB))
    assert await reader.read(number, _PAGE, _PAGE) == bytes(_PAGE)
