"""Native reads return what Python has stored, or fail."""

import errno
import os
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from dwd.codec.encryption import SecretKey
from dwd.codec.places import Frames, Source, SourceKind, encode_place, place_length
from dwd.codec.segment_frames import FrameCodec
from dwd.codec.stored_names import cache_file_name, cache_seed
from dwd.model.errors import Unreachable
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.model.units import KIB, MIB
from dwd.storage.bricks.io.bucket_cache import DiskCache
from dwd.system.native._native import ExtentMap
from dwfs.engine.cache_file import CacheFile
from tests.native.mapped_volume import MappedVolume, mixed_data, new_reader, read
from tests.unit.fixtures.storage_node import flip

KEY = SecretKey(b"k" * 32)
CODECS = {
    "plain": FrameCodec(),
    "encrypted": FrameCodec(KEY),
    "compressed": FrameCodec(compresses=True),
    "both": FrameCodec(KEY, compresses=True),
}
DAMAGE = {
    "body": flip,
    "header": lambda path: flip(path, 200),
    "short": lambda path: os.truncate(path, 9000),
    "missing": os.unlink,
    "another shard": lambda path: path.write_bytes(next(path.parents[3].rglob(f"{path.stem}.1")).read_bytes()),
}


def fails_with(*numbers):
    return pytest.raises(OSError, check=lambda error: error.errno in numbers)


@pytest.fixture
async def volume(tmp_path):
    with closing(MappedVolume(tmp_path)) as made:
        yield made


@pytest.mark.parametrize("protection", [Protection(4, 2), Protection(1, 1)], ids=str)
@pytest.mark.parametrize("codec", CODECS)
async def test_every_range_equals_the_python_read(tmp_path, protection, codec):
    with closing(MappedVolume(tmp_path, protection, CODECS[codec])) as volume, ThreadPoolExecutor(4) as pool:
        for offset, length in ((0, 5 * MIB + 1), (MIB - 777, 300_001), (6 * MIB, 70_000), (12_345, 9)):
            await volume.storage.store(volume.number, mixed_data(length, offset), offset)
        expected, rng = await volume.storage.read(volume.number), random.Random(1)
        starts = [0, *(rng.randrange(len(expected)) for _ in range(30))]
        ends = [
            len(expected),
            *(min(len(expected), start + rng.choice((1, 4096, 70_000, MIB))) for start in starts[1:]),
        ]
        for is_local in (True, False):
            places = await volume.places(is_local=is_local)

            def is_right(start, end, places=places):
                return read(volume.reader, places, start, end - start) == expected[start:end]

            assert all(pool.map(is_right, starts, ends))


@pytest.mark.parametrize("damage", DAMAGE)
async def test_a_damaged_shard_fails_and_the_others_are_read(volume, damage):
    segment = await volume.storage.write(volume.number, MIB)
    DAMAGE[damage](volume.storage.shard(segment.id, 0))
    for is_local in (True, False):
        places = await volume.places(is_local=is_local)
        with fails_with(errno.EBADMSG, errno.ENOENT, errno.EREMOTEIO):
            read(volume.reader, places, 0, MIB)
        assert read(volume.reader, places, MIB // 2, 99) == volume.storage.model[volume.number][MIB // 2 :][:99]


async def test_a_cached_header_does_not_vouch_for_a_reused_file(volume):
    segment, places = await volume.storage.write(volume.number, MIB), await volume.places()
    read(volume.reader, places, 0, 4096)
    DAMAGE["another shard"](volume.storage.shard(segment.id, 0))
    with fails_with(errno.EREMOTEIO):
        read(volume.reader, places, 0, 4096)


async def test_an_offline_brick_is_a_gap_and_not_a_hole(volume):
    segment = await volume.storage.write(volume.number, MIB)
    await volume.storage.hide(segment.bricks[1])
    places = await volume.places()
    assert [offset for offset, _ in places] == [0, MIB // 2, 3 * MIB // 4]
    with fails_with(errno.ERANGE):
        read(volume.reader, places, 0, MIB)


async def test_a_node_without_data_connections_is_a_gap_and_is_not_asked_again_at_once(volume):
    segment = await volume.storage.write(volume.number, MIB)
    volume.ask.side_effect = Unreachable("an older release closes the connection")
    own_shards = sum(volume.storage.bricks.node_of(brick) == 1 for brick in segment.bricks[:4])
    for _ in range(3):
        assert sum(place_length(place) for _, place in await volume.places(is_local=True)) == own_shards * MIB // 4
    assert 1 <= volume.ask.call_count <= 2


def test_the_bucket_cache_supplies_only_intact_blocks(tmp_path):
    data = mixed_data(300_000)
    segment = Segment(1, 7, Protection(1, 0), len(data), len(data), (1001,), b"d" * 32)
    DiskCache(tmp_path, 8 * MIB).put(segment, 64 * KIB, data[64 * KIB :])
    path = tmp_path / cache_file_name(segment)
    seed = cache_seed(path.name).to_bytes(8, "little")
    places = (
        (5, encode_place(299_995, [Source(SourceKind.BUCKET_CACHE, 1, 5, 299_995, bytes(path), seed, len(data))])),
    )
    assert read(new_reader(), places, 70_000, 230_000) == data[70_000:]
    flip(path)
    for offset in (5, 299_000):
        with fails_with(errno.ENODATA):
            read(new_reader(), places, offset, 9)


def test_an_overwritten_piece_of_the_disk_cache_fails(tmp_path):
    file, data = CacheFile(tmp_path, b"volume", "label", 16 * MIB), mixed_data(600_000)
    piece = file.index().allocate(b"n" * 16, 4096, len(data), b"x" * 11)
    file.write([(piece, KEY.secret, memoryview(data))])
    places = ((70_000, file.place(KEY.secret, piece, 70_000)),)
    assert read(new_reader(), places, 70_000, 530_000) == data[70_000:]
    file.write([(piece, b"o" * 32, memoryview(data))])
    with fails_with(errno.EBADMSG):
        read(new_reader(), places, 70_000, 9)


def test_inconsistent_places_are_refused():
    hole = Source(SourceKind.HOLE, 0, 0, 9)
    valid, frames = encode_place(9, [hole]), Frames(9, 0, 0, bytes(12), b"")
    invalid = [*(valid[:end] for end in range(len(valid))), valid + b"\0", encode_place(8, [hole]), encode_place(9, [])]
    invalid += [encode_place(9, [hole._replace(kind=kind)]) for kind in (SourceKind.SHARD, SourceKind.DISK_CACHE, 99)]
    changes = ({"skipped": 1}, {"counter_at": 12}, {"key": b"short"}, {"sizes": bytes(4)}, {"length": 1 << 31})
    invalid += [encode_place(9, [hole], frames._replace(**change)) for change in changes]
    for places in [*(((0, place),) for place in invalid), ((0, valid), (8, valid))]:
        with pytest.raises(ValueError, match="unusable place"):
            ExtentMap(places)
