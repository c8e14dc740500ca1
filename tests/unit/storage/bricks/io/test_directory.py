import os
import random
import re
import shutil
import struct
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import xxhash

from dwd.codec.shard_header import HEADER_BYTES, ShardHeader, decode_shard_header
from dwd.model.errors import BrickFault, CorruptShard, FormatTooNew
from dwd.model.ids import SegmentId, ShardIndex
from dwd.model.limits import BLOCK_BYTES
from dwd.ports import Brick
from dwd.storage.bricks.io import directory, shard_files
from dwd.storage.bricks.io.directory import BrickDirectory, open_brick
from tests.harness.time_limits import HANG_S
from tests.unit.storage.bricks.io.brick import (
    BRICK,
    INDEX,
    OTHER,
    SEGMENT,
    VOLUME,
    file_of,
    flip,
    open_descriptors,
    shards,
    uncached,
)

pytestmark = pytest.mark.disk

# -- Shards ------------------------------------------------------------------------------------------------------------


def test_a_brick_directory_implements_the_brick_protocol(brick: BrickDirectory) -> None:
    port: Brick = brick
    assert port.id == BRICK


def test_any_range_of_a_shard_is_read_back(brick: BrickDirectory) -> None:
    """This includes ranges at block boundaries, ranges across them and empty ranges."""
    page, body = shards()[INDEX]
    brick.write_shard(SEGMENT, INDEX, (page, body))
    size = len(body)
    edges = [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, 3 * BLOCK_BYTES, size - 1, size]
    for start in edges:
        for end in [end for end in edges if end >= start]:
            assert brick.read(SEGMENT, INDEX, start, end - start, wait=True) == body[start:end]
            assert brick.read(SEGMENT, INDEX, start, end - start, wait=False) == body[start:end]
    assert file_of(brick).read_bytes() == page + bytes(body)


def test_whole_body_is_read_into_a_buffer(brick: BrickDirectory) -> None:
    """A buffer of the body's length is filled and no file stays open. Any other length is refused."""
    page, body = shards()[INDEX]
    brick.write_shard(SEGMENT, INDEX, (page, body))
    buffer = bytearray(len(body) + 2)
    brick.read_into(SEGMENT, INDEX, memoryview(buffer)[1:-1])
    assert buffer == b"\0" + bytes(body) + b"\0"
    assert brick.statistics().open == 0
    with pytest.raises(CorruptShard, match="its body has"):
        brick.read_into(SEGMENT, INDEX, memoryview(buffer))
    with pytest.raises(BrickFault, match="cannot read shard"):
        brick.read_into(SegmentId(1), INDEX, memoryview(buffer))


def test_shard_survives_reopening(brick: BrickDirectory) -> None:
    """A restarted daemon finds the shard."""
    image = shards()[INDEX]
    brick.write_shard(SEGMENT, INDEX, image)
    again = open_brick(brick.path, VOLUME, BRICK)
    assert again.read(SEGMENT, INDEX, 0, len(image[1]), wait=True) == image[1]
    assert again.superblock == brick.superblock
    again.close()


def test_a_shard_is_never_overwritten(brick: BrickDirectory) -> None:
    """A second shard with the same name is refused, and the first stays intact."""
    image = shards()[INDEX]
    brick.write_shard(SEGMENT, INDEX, image)
    with pytest.raises(BrickFault, match="File exists; existing files are never overwritten"):
        brick.write_shard(SEGMENT, INDEX, shards(length=64)[INDEX])
    brick.verify_shard(SEGMENT, INDEX)
    assert brick.read(SEGMENT, INDEX, 0, len(image[1]), wait=True) == image[1]


def test_missing_shard_is_a_fault_that_names_it(brick: BrickDirectory) -> None:
    """The message has the brick, operation, cause and remedy, for both blocking and non-blocking reads."""
    name = rf"brick {brick.path}: cannot read shard 0000010000000123\.2: No such file.*; if the disk is not mounted"
    for wait in (True, False):
        with pytest.raises(BrickFault, match=name):
            brick.read(SEGMENT, INDEX, 0, 1, wait=wait)
    with pytest.raises(BrickFault, match="cannot verify shard"):
        brick.verify_shard(SEGMENT, INDEX)


def test_removed_shard_is_gone_at_once(brick: BrickDirectory) -> None:
    """Removal also closes the cached file, and is idempotent."""
    brick.write_shard(SEGMENT, INDEX, shards()[INDEX])
    brick.read(SEGMENT, INDEX, 0, 1, wait=True)
    before = open_descriptors()
    brick.remove_shard(SEGMENT, INDEX)
    assert open_descriptors() == before - 1
    with pytest.raises(BrickFault):
        brick.read(SEGMENT, INDEX, 0, 1, wait=True)
    brick.remove_shard(SEGMENT, INDEX)


def test_list_shards_skips_files_that_are_not_shards(brick: BrickDirectory) -> None:
    """Foreign names and shards in the wrong subdirectory are skipped."""
    expected = set()
    for number in (1, 2, 255, 256, 0xFF_FFFFFFFFFFFF):
        for index in (0, 5, 31):
            image = shards(SegmentId(number), 10)[0]
            brick.write_shard(SegmentId(number), ShardIndex(index), image)
            expected.add((number, index))
    for name in ("0000000000000001.05", "0000000000000002.0", "x", "000000000000000G.1", "0000000000000001.new"):
        (brick.path / "shards" / "01" / name).touch()
    assert sorted(brick.list_shards()) == sorted(expected)


def test_space_is_that_of_the_device(brick: BrickDirectory) -> None:
    """The values are those that the file system reports for unprivileged users."""
    fs_stats = os.statvfs(brick.path)
    space = brick.space()
    assert space.total == fs_stats.f_blocks * fs_stats.f_frsize
    assert abs(space.free - fs_stats.f_bavail * fs_stats.f_frsize) < 1 << 30  # other processes write to this disk too
    assert space.device == brick.path.stat().st_dev


def test_space_of_a_vanished_brick_is_a_fault(brick: BrickDirectory) -> None:
    """A brick whose directory is missing raises BrickFault."""
    shutil.rmtree(brick.path)
    with pytest.raises(BrickFault, match="cannot query its free space: No such file"):
        brick.space()
    with pytest.raises(BrickFault, match="cannot list its shards"):
        list(brick.list_shards())


# -- Damage ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("block", range(4))
def test_a_corrupt_block_fails_only_the_reads_that_touch_it(brick: BrickDirectory, block: int) -> None:
    """The error names the block."""
    page, body = shards()[INDEX]
    brick.write_shard(SEGMENT, INDEX, (page, body))
    at = min(block * BLOCK_BYTES + 5000, len(body) - 1)
    flip(file_of(brick), HEADER_BYTES + at)
    for wait in (True, False):
        for start in range(0, len(body), BLOCK_BYTES):
            if start // BLOCK_BYTES == block:
                with pytest.raises(CorruptShard, match=rf"brick 3 .*shard 0000010000000123\.2: block {block} "):
                    brick.read(SEGMENT, INDEX, start, 1, wait=wait)
            else:
                assert brick.read(SEGMENT, INDEX, start, 1, wait=wait) == body[start : start + 1]
    with pytest.raises(CorruptShard, match=f"block {block} "):
        brick.verify_shard(SEGMENT, INDEX)


def test_flipped_bytes_anywhere_in_the_file_are_found(brick: BrickDirectory) -> None:
    """Both a full read and verification detect a flipped byte in the header or the body."""
    page, body = shards()[INDEX]
    brick.write_shard(SEGMENT, INDEX, (page, body))
    rng = random.Random(1)
    body_sample = [HEADER_BYTES + at for at in rng.sample(range(len(body)), 20)]
    for at in [*rng.sample(range(HEADER_BYTES), 20), *body_sample]:
        flip(file_of(brick), at)
        again = BrickDirectory(brick.path, brick.superblock)
        with pytest.raises(CorruptShard):
            again.read(SEGMENT, INDEX, 0, len(body), wait=True)
        with pytest.raises(CorruptShard):
            again.verify_shard(SEGMENT, INDEX)
        with pytest.raises(CorruptShard):
            again.read_into(SEGMENT, INDEX, memoryview(bytearray(len(body))))
        again.close()
        flip(file_of(brick), at)
    brick.verify_shard(SEGMENT, INDEX)


@pytest.mark.parametrize("size", [0, 100, HEADER_BYTES, HEADER_BYTES + BLOCK_BYTES, -1, 1])
def test_a_truncated_or_extended_shard_file_is_detected(brick: BrickDirectory, size: int) -> None:
    """A shard that was torn by a power failure is never accepted."""
    page, body = shards()[INDEX]
    brick.write_shard(SEGMENT, INDEX, (page, body))
    full_size = HEADER_BYTES + len(body)
    os.truncate(file_of(brick), size if size > 1 else (full_size + size) * bool(size))
    with pytest.raises(CorruptShard, match=r"the file (ends|has)"):
        brick.read(SEGMENT, INDEX, 0, 1, wait=True)
    with pytest.raises(CorruptShard, match=r"the file (ends|has)"):
        brick.verify_shard(SEGMENT, INDEX)
    with pytest.raises(CorruptShard, match=r"the file (ends|has)"):
        brick.read_into(SEGMENT, INDEX, memoryview(bytearray(len(body))))


def test_a_shard_under_the_wrong_name_is_detected(brick: BrickDirectory) -> None:
    """An intact shard of another volume, segment or index counts as corrupt, and the message identifies it."""
    wrong = {
        "other volume": shards(volume=OTHER)[INDEX],
        "other segment": shards(SegmentId(77))[INDEX],
        "other index": shards()[1],
    }
    for image in wrong.values():
        brick.write_shard(SEGMENT, INDEX, image)
        with pytest.raises(CorruptShard, match=r"the file holds shard .* of volume"):
            brick.read(SEGMENT, INDEX, 0, 1, wait=True)
        with pytest.raises(CorruptShard, match=r"the file holds shard .* of volume"):
            brick.read_into(SEGMENT, INDEX, memoryview(bytearray(len(image[1]))))
        brick.remove_shard(SEGMENT, INDEX)


@pytest.mark.parametrize(("offset", "length"), [(0, 1 << 20), (1 << 20, 1), (-1, 2)])
def test_range_outside_the_body_is_corrupt(brick: BrickDirectory, offset: int, length: int) -> None:
    """An extent that claims more than the shard holds gets an error, not a short read."""
    brick.write_shard(SEGMENT, INDEX, shards()[INDEX])
    with pytest.raises(CorruptShard, match=r"requested bytes .* are outside the .* body"):
        brick.read(SEGMENT, INDEX, offset, length, wait=True)


def test_shard_of_a_newer_version_is_refused(brick: BrickDirectory) -> None:
    """A newer format is distinguished from corruption, and the message names the brick."""
    page, body = shards()[INDEX]
    newer = page[:8] + struct.pack("<I", 2) + page[12:-8]
    newer += struct.pack("<Q", xxhash.xxh3_64_intdigest(newer))
    brick.write_shard(SEGMENT, INDEX, (newer, body))
    with pytest.raises(FormatTooNew, match=r"brick 3 .*: format version 2"):
        brick.read(SEGMENT, INDEX, 0, 1, wait=True)


def test_a_repaired_shard_is_read_from_its_new_file(brick: BrickDirectory) -> None:
    """After a corrupt shard is removed and rewritten, no read sees the old file."""
    page, body = shards()[INDEX]
    brick.write_shard(SEGMENT, INDEX, (page, body))
    brick.read(SEGMENT, INDEX, 0, 1, wait=True)
    flip(file_of(brick), HEADER_BYTES)
    with pytest.raises(CorruptShard):
        brick.read(SEGMENT, INDEX, 0, 1, wait=True)
    brick.remove_shard(SEGMENT, INDEX)
    brick.write_shard(SEGMENT, INDEX, (page, body))
    assert brick.read(SEGMENT, INDEX, 0, len(body), wait=True) == body


# -- Reading without waiting -------------------------------------------------------------------------------------------


def test_a_non_blocking_read_returns_only_cached_data(brick: BrickDirectory) -> None:
    """It returns None while the header or body is not in the page cache."""
    page, body = shards()[INDEX]
    brick.write_shard(SEGMENT, INDEX, (page, body))
    with uncached():
        assert brick.read(SEGMENT, INDEX, 0, 10, wait=False) is None
        assert brick.read(SEGMENT, INDEX, 0, 10, wait=True) == body[:10]
        assert brick.read(SEGMENT, INDEX, 2 * BLOCK_BYTES, 10, wait=False) is None
        assert brick.read(SEGMENT, INDEX, 2 * BLOCK_BYTES, 10, wait=True) == body[2 * BLOCK_BYTES :][:10]
    assert brick.read(SEGMENT, INDEX, 2 * BLOCK_BYTES, 10, wait=False) == body[2 * BLOCK_BYTES :][:10]


def test_a_non_blocking_miss_leaks_no_descriptor(brick: BrickDirectory) -> None:
    segments = [SegmentId(number) for number in range(4)]
    for segment in segments:
        brick.write_shard(segment, INDEX, shards(segment)[INDEX])
    before = open_descriptors()
    with uncached():
        for segment in segments:
            assert brick.read(segment, INDEX, 0, 10, wait=False) is None
    assert open_descriptors() == before


# -- Open files --------------------------------------------------------------------------------------------------------


def test_open_files_are_bounded(brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Beyond the limit, the least recently read shard is closed; close() closes the rest."""
    monkeypatch.setattr(shard_files, "OPEN_SHARDS_MAX", 3)
    before = open_descriptors()
    for number in range(6):
        brick.write_shard(SegmentId(number), INDEX, shards(SegmentId(number), 64)[INDEX])
        brick.read(SegmentId(number), INDEX, 0, 1, wait=True)
        brick.read(SegmentId(0), INDEX, 0, 1, wait=True)
    assert open_descriptors() == before + 3
    assert brick.statistics() == shard_files.OpenShardsStatistics(open=3, hits=6, misses=6)
    brick.close()
    assert open_descriptors() == before


@pytest.mark.parametrize("damage_at", [100, HEADER_BYTES])
def test_a_corrupt_shard_leaks_no_descriptor(brick: BrickDirectory, damage_at: int) -> None:
    """A read that fails closes what it opened, whether the header or the body is damaged."""
    brick.write_shard(SEGMENT, INDEX, shards()[INDEX])
    flip(file_of(brick), damage_at)
    before = open_descriptors()
    for _ in range(3):
        with pytest.raises(CorruptShard):
            brick.read(SEGMENT, INDEX, 0, 1, wait=True)
        with pytest.raises(CorruptShard):
            brick.verify_shard(SEGMENT, INDEX)
    assert open_descriptors() == before


def test_file_is_not_closed_under_a_reader(brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    """A shard removed while another thread reads it is read to the end, and only then closed."""
    page, body = shards()[INDEX]
    brick.write_shard(SEGMENT, INDEX, (page, body))
    brick.read(SEGMENT, INDEX, 0, 1, wait=True)
    reading, removed = threading.Event(), threading.Event()
    read = directory._read

    def slow_read(fd: int, offset: int, length: int) -> bytes:
        reading.set()
        assert removed.wait(10)
        return read(fd, offset, length)

    monkeypatch.setattr(directory, "_read", slow_read)
    before = open_descriptors()
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(brick.read, SEGMENT, INDEX, 0, len(body), wait=True)
        assert reading.wait(HANG_S)
        brick.remove_shard(SEGMENT, INDEX)
        with (brick.path / "superblock").open("rb"):  # would reuse the descriptor number if it were free
            removed.set()
            assert result.result() == body
    assert open_descriptors() == before - 1


def test_a_shard_removed_while_being_opened_is_not_cached(
    brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Later readers must not find a file that was removed between its open and its insertion in the cache."""
    brick.write_shard(SEGMENT, INDEX, shards()[INDEX])
    decode = decode_shard_header

    def decode_while_removed(page: bytes) -> ShardHeader:
        brick.remove_shard(SEGMENT, INDEX)
        return decode(page)

    monkeypatch.setattr(directory, "decode_shard_header", decode_while_removed)
    before = open_descriptors()
    assert brick.read(SEGMENT, INDEX, 0, 1, wait=True) is not None
    assert open_descriptors() == before
    with pytest.raises(BrickFault):
        brick.read(SEGMENT, INDEX, 0, 1, wait=True)


def test_threads_read_write_and_remove_together(brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    """With six threads evicting and removing, each read returns the right bytes or reports a missing shard."""
    monkeypatch.setattr(shard_files, "OPEN_SHARDS_MAX", 4)
    images = {SegmentId(n): shards(SegmentId(n), 4 * 700)[INDEX] for n in range(12)}
    before = open_descriptors()
    faults: list[str] = []

    def work(seed: int) -> int:
        rng, successes = random.Random(seed), 0
        for _ in range(120):
            segment = SegmentId(rng.randrange(12))
            try:
                match rng.randrange(8):
                    case 0:
                        brick.write_shard(segment, INDEX, images[segment])
                    case 1:
                        brick.remove_shard(segment, INDEX)
                    case action:
                        data = brick.read(segment, INDEX, 5, 600, wait=action % 2 == 0)
                        assert data is None or data == images[segment][1][5:605]
                        successes += data is not None
            except (BrickFault, CorruptShard) as fault:
                faults.append(str(fault))
        return successes

    with ThreadPoolExecutor(6) as pool:
        assert sum(pool.map(work, range(6))) > 50
    # "the file ..." is a shard that another thread is still writing
    assert all(re.search("No such file|File exists|the file (ends|has)", fault) for fault in faults)
    brick.close()
    assert open_descriptors() == before
