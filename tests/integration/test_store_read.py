"""Storing and reading data: sizes, holes, ranges, and lost or damaged shards."""

import errno
import json
import random
from collections.abc import Mapping
from pathlib import Path

import pytest

from dwd.codec.frame import encode_header
from dwd.model.errors import BadRequest, SegmentLost
from dwd.model.ids import RequestNumber
from dwd.model.limits import (
    BLOCK_BYTES,
    FILE_BYTES_MAX,
    FRAME_PAYLOAD_BYTES_MAX,
    INLINE_BYTES_MAX,
    READ_BYTES_MAX,
    SEGMENT_BYTES_MAX,
)
from dwd.model.units import KIB, MIB
from dwd.statemachine.schema.commands import FileData
from dwd.wire.messages import Read, Store, encode_message
from tests.harness.sizes import LONG
from tests.integration.daemon import Daemon, dwd, flip, wait_until
from tests.integration.mount_client import Refused

SIZES = (1, 63, 64, 65, 4 * BLOCK_BYTES - 1, 4 * BLOCK_BYTES, 4 * BLOCK_BYTES + 1, MIB, SEGMENT_BYTES_MAX)


def seeded_bytes(length: int, seed: int = 0) -> bytes:
    """Return pseudorandom bytes that depend only on the arguments."""
    return random.Random(seed * 10_000_019 + length).randbytes(length)


def test_every_size_reads_back_before_and_after_a_kill(daemon: Daemon) -> None:
    """The sizes cover an empty file, one byte, alignment and block boundaries, and a full segment."""
    client = daemon.client()
    empty = client.make(b"empty")
    numbers = {size: client.make(b"f%d" % size).number for size in SIZES}
    for size, number in numbers.items():
        assert client.store(number, 0, seeded_bytes(size)).inodes[0].size == size

    def check() -> None:
        assert client.read_all(empty.number) == b""
        for size, number in numbers.items():
            assert client.read_all(number) == seeded_bytes(size)

    check()
    daemon.restart()
    client.reconnect()
    check()
    daemon.assert_fsck_clean()


@pytest.mark.long
def test_random_writes_truncates_and_reads_match_a_bytearray(daemon: Daemon) -> None:
    """The operations cover overwrites, holes, inline data and segments."""
    rng = random.Random(7)
    client = daemon.client()
    number = client.make(b"f").number
    model = bytearray()
    for step in range(120):
        roll = rng.random()
        offset = rng.randrange(300_000)
        if roll < 0.2:
            client.truncate(number, offset)
            del model[offset:]
            model.extend(bytes(offset - len(model)))
            continue
        data = seeded_bytes(rng.choice([1, 100, 5000, 70_000]), step)
        inline = len(data) <= INLINE_BYTES_MAX and roll < 0.6
        (client.store_inline if inline else client.store)(number, offset, data)
        model.extend(bytes(max(0, offset + len(data) - len(model))))
        model[offset : offset + len(data)] = data
        if step % 10 == 0:
            start, length = rng.randrange(400_000), rng.randrange(400_000)
            assert client.read(number, start, length) == model[start : start + length]
    assert client.read_all(number) == model
    daemon.restart()
    client.reconnect()
    assert client.read_all(number) == model
    daemon.assert_fsck_clean()


@pytest.mark.long
def test_a_read_stops_at_the_end_of_the_file(daemon: Daemon) -> None:
    """A read beyond the end returns nothing, and a hole reads as zeros."""
    client = daemon.client()
    number = client.make(b"f").number
    client.truncate(number, 10 * KIB)
    assert client.read(number, 0, MIB) == bytes(10 * KIB)
    assert client.read(number, 10 * KIB - 1, 2) == b"\0"
    for offset in (10 * KIB, 10 * KIB + 1, 1 << 40, (1 << 63) - 1):
        assert client.read(number, offset, 100) == b""
    assert client.read(number, 5, 0) == b""


@pytest.mark.long
def test_one_store_writes_many_files_to_one_segment(daemon: Daemon) -> None:
    client = daemon.client()
    payload = seeded_bytes(64 * KIB)
    numbers = [client.make(b"f%d" % i).number for i in range(64)]
    files = tuple(FileData(number, ((0, KIB, i * KIB),)) for i, number in enumerate(numbers))
    client.call(Store(client.number(), RequestNumber(0), files, durable=False), payload)
    for i, number in enumerate(numbers):
        assert client.read_all(number) == payload[i * KIB : (i + 1) * KIB]
    assert len(daemon.shards()) == 6


RANGES = {
    "beyond the payload": ((0, 100, 1),),
    "of nothing": ((0, 0, 0),),
    "of less than nothing": ((0, -1, 0),),
    "before the payload": ((0, 10, -5),),
    "before the file": ((-1, 10, 0),),
    "twice the same bytes": ((0, 60, 0), (100, 60, 40)),
}


@pytest.mark.long
@pytest.mark.parametrize("case", RANGES)
def test_invalid_ranges_are_refused_and_the_connection_stays_open(daemon: Daemon, case: str) -> None:
    """Nothing is stored, and the request cannot crash the daemon now or at its next start."""
    client = daemon.client()
    number = client.make(b"f").number
    with pytest.raises(Refused, match=BadRequest.code):
        client.call(Store(client.number(), RequestNumber(0), (FileData(number, RANGES[case]),), False), b"x" * 100)
    assert client.store(number, 0, b"good").inodes[0].size == 4
    daemon.restart()
    client.reconnect()
    assert client.read_all(number) == b"good"


@pytest.mark.long
def test_oversized_requests_are_refused_and_the_connection_stays_open(daemon: Daemon) -> None:
    """This covers the limits on inline data, file size and read length."""
    client = daemon.client()
    number = client.make(b"f").number
    with pytest.raises(Refused, match=BadRequest.code):
        client.store_inline(number, 0, bytes(INLINE_BYTES_MAX + 1))
    with pytest.raises(Refused) as refusal:
        client.store_inline(number, FILE_BYTES_MAX - 1, b"xx")
    assert refusal.value.number == errno.EFBIG
    with pytest.raises(Refused) as refusal:
        client.store(number, FILE_BYTES_MAX, b"x")
    assert refusal.value.number == errno.EFBIG
    with pytest.raises(Refused) as refusal:
        client.truncate(number, FILE_BYTES_MAX + 1)
    assert refusal.value.number == errno.EFBIG
    with pytest.raises(Refused, match=BadRequest.code):
        client.call(Read(number, 0, READ_BYTES_MAX + 1))
    assert client.store(number, FILE_BYTES_MAX - 4, b"last").inodes[0].size == FILE_BYTES_MAX
    assert client.read(number, FILE_BYTES_MAX - 5, 100) == b"\0last"
    daemon.assert_fsck_clean()


@pytest.mark.long
def test_a_payload_over_the_limit_ends_the_connection(daemon: Daemon) -> None:
    """The frame is refused by its header, before the payload arrives, and the daemon keeps serving."""
    client = daemon.client()
    number = client.make(b"f").number
    body = encode_message(Store(client.number(), RequestNumber(0), (FileData(number, ((0, 1, 0),)),), False))
    client.socket.sendall(encode_header(5, len(body), FRAME_PAYLOAD_BYTES_MAX + 1) + body)
    with pytest.raises((ConnectionError, BrokenPipeError)):
        client.wait_for_push()
    client.reconnect()
    assert client.inode(number) is not None


@pytest.mark.long
def test_any_two_bricks_may_lose_their_shards(daemon: Daemon) -> None:
    """Fsck names the shards, reads reconstruct the data, and the shards are rebuilt. Losing three causes EIO."""
    client = daemon.client()
    data = seeded_bytes(SEGMENT_BYTES_MAX)
    number = client.make(b"f").number
    client.store(number, 0, data)
    kept = {path: path.read_bytes() for path in daemon.shards()}
    shards = list(kept)
    for pair in ((2, 5), (0, 1), (3, 4))[: 3 if LONG else 1]:
        daemon.kill()  # its open file descriptors would hide the loss
        for index in pair:
            shards[index].unlink()
        assert_damage_reported(daemon, *(shards[index] for index in pair))
        daemon.start()
        client.reconnect()
        assert client.read_all(number) == data
        assert_repaired(daemon, kept, 2)
    daemon.kill()
    for index in (0, 2, 4):
        shards[index].unlink()
    daemon.start()
    client.reconnect()
    with pytest.raises(Refused, match=SegmentLost.code) as refusal:
        client.read_all(number)
    assert refusal.value.number == errno.EIO
    assert "lost-segment" in daemon.fsck().out
    assert rebuilt(daemon) == 0
    assert daemon.shards() == [shards[1], shards[3], shards[5]]


@pytest.mark.long
def test_flipped_bits_are_detected_on_read_and_repaired(daemon: Daemon) -> None:
    """Fsck reports damage in a shard's body or header, and reads reconstruct the data from the other shards."""
    client = daemon.client()
    data = seeded_bytes(MIB)
    number = client.make(b"f").number
    client.store(number, 0, data)
    kept = {path: path.read_bytes() for path in daemon.shards()}
    body, header = sorted(kept, key=lambda path: path.suffix)[1:3]  # both are data shards, so a read uses them
    daemon.kill()
    flip(body, len(kept[body]) - 1000)
    flip(header, 40)
    assert_damage_reported(daemon, body, header)
    daemon.start()
    client.reconnect()
    assert client.read_all(number) == data
    assert daemon.statistics()["segments.damaged"] >= 2
    assert_repaired(daemon, kept, 2)
    assert client.read_all(number) == data


def assert_damage_reported(daemon: Daemon, *shards: Path) -> None:
    """Assert that fsck reports exactly these shards, each with its brick. Repair must not be running."""
    report = daemon.fsck()
    assert report.code == 1
    assert report.out.count("damaged-shard") == len(shards)
    for shard in shards:
        assert str(shard.parents[2]) in report.out


def assert_repaired(daemon: Daemon, kept: Mapping[Path, bytes], count: int) -> None:
    """Assert that `count` shards were rebuilt, that all shards match their originals, and that fsck is clean."""
    wait_until(lambda: rebuilt(daemon) >= count)
    daemon.assert_fsck_clean()
    assert {path: path.read_bytes() for path in daemon.shards()} == kept
    assert rebuilt(daemon) == count


def rebuilt(daemon: Daemon) -> int:
    """Return the number of shards rebuilt since the daemon started."""
    count = json.loads(dwd("heal", "status", "--json", "--data", daemon.data).out)["rebuilt_shards"]
    assert isinstance(count, int)
    return count


@pytest.mark.long
def test_damage_to_an_already_open_shard_file_is_detected(daemon: Daemon) -> None:
    client = daemon.client()
    data = seeded_bytes(MIB)
    number = client.make(b"f").number
    client.store(number, 0, data)
    assert client.read_all(number) == data
    for shard in daemon.shards()[:2]:
        flip(shard, 5000)
    assert client.read_all(number) == data
    assert daemon.statistics()["segments.reconstructed"] >= 1


@pytest.mark.long
def test_a_lookup_does_not_wait_for_pending_stores(daemon: Daemon) -> None:
    """Requests on one connection can complete out of order."""
    client = daemon.client()
    number = client.make(b"f").number
    data = seeded_bytes(SEGMENT_BYTES_MAX)
    stores = [client.send(client.store_request(number, i * SEGMENT_BYTES_MAX, data), data) for i in range(4)]
    assert client.lookup(b"f") is not None
    assert len(client._responses) < len(stores)
    for correlation in stores:
        client.wait_for_reply(correlation)
    assert client.read(number, 3 * SEGMENT_BYTES_MAX, 1000) == data[:1000]
