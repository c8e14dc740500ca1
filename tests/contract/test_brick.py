"""The contract of every Brick, tested on a local directory and on a remote brick over real TLS."""

import os
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from dwd.codec.shard_header import HEADER_BYTES, decode_shard_header
from dwd.model.errors import BrickFault, CorruptShard, ShardMissing, VolumeMismatch
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.limits import BLOCK_BYTES
from dwd.servers.peer import bricks, data
from dwd.storage.bricks.io import quarantine, remote_brick
from dwd.storage.bricks.io.remote_brick import RemoteBrick, open_remote_brick
from dwd.wire import peer_messages
from dwd.wire.brick_messages import NAMES_MAX, QUARANTINE_SINCE
from tests.contract.brick_rules import (
    Node,
    Subject,
    read_operations,
    test_a_nonblocking_read_returns_the_data_or_none,
    test_a_quarantined_shard_is_restored_only_with_a_matching_digest,
    test_a_range_outside_the_body_is_corrupt,
    test_a_removed_shard_is_gone,
    test_a_shard_of_the_maximum_segment_size_is_stored,
    test_a_whole_body_is_read_into_a_buffer,
    test_concurrent_threads_read_back_their_own_shards,
)
from tests.harness.time_limits import HANG_S
from tests.peers.fake_nodes import ONE, TWO
from tests.unit.storage.bricks.io.brick import BRICK, INDEX, OTHER, SEGMENT, file_of, flip, shards

__all__ = [
    "test_a_nonblocking_read_returns_the_data_or_none",
    "test_a_quarantined_shard_is_restored_only_with_a_matching_digest",
    "test_a_range_outside_the_body_is_corrupt",
    "test_a_removed_shard_is_gone",
    "test_a_shard_of_the_maximum_segment_size_is_stored",
    "test_a_whole_body_is_read_into_a_buffer",
    "test_concurrent_threads_read_back_their_own_shards",
]


@pytest.fixture(params=["directory", "remote", "older"])
def subject(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Subject]:
    """Each kind of brick."""
    subject = Subject(request.param, tmp_path)
    yield subject
    subject.close()


@pytest.fixture
def remote(tmp_path: Path) -> Iterator[Subject]:
    """A brick of another node."""
    subject = Subject("remote", tmp_path)
    yield subject
    subject.close()


def test_id_and_uuid_match_the_superblock_and_the_probe_succeeds(subject: Subject) -> None:
    assert (subject.brick.id, subject.brick.uuid) == (BRICK, subject.directory.uuid)
    subject.brick.probe()


def test_every_range_of_a_shard_is_read_back(subject: Subject) -> None:
    """Ranges may start or end on block boundaries, cross them, or be empty."""
    page, body = shards()[INDEX]
    subject.brick.write_shard(SEGMENT, INDEX, (page, memoryview(body)))
    size = len(body)
    edges = [0, 1, BLOCK_BYTES, BLOCK_BYTES + 1, size - 1, size]
    for start in edges:
        for end in [end for end in edges if end >= start]:
            assert subject.brick.read(SEGMENT, INDEX, start, end - start, wait=True) == body[start:end]
    assert file_of(subject.directory).read_bytes() == page + body
    subject.brick.verify_shard(SEGMENT, INDEX)


def test_a_shard_is_never_overwritten(subject: Subject) -> None:
    """A second write with the same name is refused, and the first stays intact."""
    image = shards()[INDEX]
    subject.brick.write_shard(SEGMENT, INDEX, image)
    with pytest.raises(BrickFault, match="File exists; existing files are never overwritten"):
        subject.brick.write_shard(SEGMENT, INDEX, shards(length=64)[INDEX])
    assert subject.brick.read(SEGMENT, INDEX, 0, len(image[1]), wait=True) == image[1]


def test_reading_a_missing_shard_raises_shard_missing(subject: Subject) -> None:
    """Its cause is ENOENT, which does not count as a brick failure."""
    for read in read_operations(subject.brick, 1):
        with pytest.raises(ShardMissing, match=r"shard 0000010000000123\.2: No such file") as caught:
            read()
        assert isinstance(caught.value.__cause__, OSError)


def test_every_shard_is_listed(subject: Subject) -> None:
    """The listing spans several pages, and abandoning one does not affect the next."""
    names = {(SegmentId(number), ShardIndex(number % 6)) for number in range(1, 9000)}
    for segment, index in names:
        (subject.directory.path / "shards" / f"{segment % 256:02x}" / f"{segment:016x}.{index}").touch()
    assert set(subject.brick.list_shards()) == names
    assert next(iter(subject.brick.list_shards())) in names
    assert set(subject.brick.list_shards()) == names


def test_a_shard_is_deleted_instead_of_quarantined_without_free_space(
    subject: Subject, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Unreferenced shards must not fill a volume."""
    monkeypatch.setattr(quarantine, "reserve_bytes", lambda total: total)
    subject.brick.write_shard(SEGMENT, INDEX, shards()[INDEX])
    assert subject.brick.quarantine(SEGMENT, INDEX)
    assert (list(subject.brick.list_shards()), list(subject.brick.list_quarantined())) == ([], [])


def test_every_quarantined_shard_is_listed(subject: Subject, monkeypatch: pytest.MonkeyPatch) -> None:
    """The listing spans several pages."""
    names = [(SegmentId(number), INDEX) for number in range(NAMES_MAX + 1)]
    monkeypatch.setattr(
        quarantine.QuarantineDirectory, "names", lambda _: [f"{segment:016x}.{index}" for segment, index in names]
    )
    assert list(subject.brick.list_quarantined()) == names


def test_reads_and_verification_detect_a_flipped_bit(subject: Subject) -> None:
    """The error names the shard and the block."""
    page, body = shards()[INDEX]
    subject.brick.write_shard(SEGMENT, INDEX, (page, body))
    flip(file_of(subject.directory), HEADER_BYTES + 5000)
    for read in read_operations(subject.brick, len(body)):
        with pytest.raises(CorruptShard, match=r"shard 0000010000000123\.2: block 0 "):
            read()


def test_space_matches_the_underlying_file_system(subject: Subject) -> None:
    expected = os.statvfs(subject.directory.path)
    space = subject.brick.space()
    assert space.total == expected.f_blocks * expected.f_frsize
    assert abs(space.free - expected.f_bavail * expected.f_frsize) < 1 << 30


def test_a_missing_brick_directory_raises_brick_fault(subject: Subject) -> None:
    subject.directory.path.rename(subject.directory.path.with_name("elsewhere"))
    with pytest.raises(BrickFault, match="the directory or its shards are missing"):
        subject.brick.probe()
    with pytest.raises(BrickFault):
        subject.brick.space()


# -- Remote bricks only ------------------------------------------------------------------------------------------------


def test_a_remote_device_id_includes_the_node_id(remote: Subject) -> None:
    """Bricks on different nodes never appear to share a disk."""
    assert remote.brick.space().device == ONE << 64 | remote.directory.space().device


def test_calls_to_a_replaced_brick_fail_as_for_a_lost_one(remote: Subject) -> None:
    """Until a node learns of the replacement, it must use the other bricks, which only a BrickFault makes it do."""
    brick = RemoteBrick(remote.lines, BRICK, b"x" * 16)
    for call in (
        brick.space,
        lambda: brick.read(SEGMENT, INDEX, 0, 1, wait=True),
        lambda: brick.write_shard(SEGMENT, INDEX, (b"header", b"body")),
        lambda: brick.verify_shard(SEGMENT, INDEX),
        lambda: brick.remove_shard(SEGMENT, INDEX),
        lambda: list(brick.list_shards()),
    ):
        with pytest.raises(BrickFault, match="has a different uuid"):
            call()


def test_a_wrong_uuid_or_unknown_brick_id_is_refused(remote: Subject) -> None:
    """Every request carries the uuid."""
    with pytest.raises(VolumeMismatch, match="has a different uuid"):
        open_remote_brick(remote.lines, BRICK, b"x" * 16)
    with pytest.raises(BrickFault, match="is not available"):
        open_remote_brick(remote.lines, BrickId(77), remote.directory.uuid)


def test_a_corrupt_or_mismatched_shard_is_not_stored(remote: Subject) -> None:
    """The remote node refuses corrupt data, a wrong index and a wrong volume, and leaves no file."""
    page, body = shards()[INDEX]
    wrong: list[tuple[bytes, bytes]] = [
        (page, body[:-1] + bytes([body[-1] ^ 1])),
        (page, body[:-1]),
        (page[:100] + b"?" + page[101:], body),
        shards()[1],
        shards(volume=OTHER)[INDEX],
    ]
    for image in wrong:
        with pytest.raises(CorruptShard):
            remote.brick.write_shard(SEGMENT, INDEX, image)
    assert list(remote.brick.list_shards()) == []


def test_data_corrupted_in_transit_is_rejected(remote: Subject, monkeypatch: pytest.MonkeyPatch) -> None:
    """Data can change in the remote node's memory after verification. Covers a range and a whole body."""
    remote.brick.write_shard(SEGMENT, INDEX, shards()[INDEX])
    monkeypatch.setattr(bricks, "checksum_of", lambda _: 7)
    for read in read_operations(remote.brick, len(shards()[INDEX][1]))[:2]:
        with pytest.raises(CorruptShard, match=r"shard 0000010000000123\.2: corrupted in transit from node 1"):
            read()


def test_a_node_too_old_for_quarantine_keeps_the_shard(remote: Subject, monkeypatch: pytest.MonkeyPatch) -> None:
    """No request is sent and nothing fails. The shard stays until that node is upgraded."""
    monkeypatch.setattr(peer_messages, "PEER_PROTOCOL_MOST", QUARANTINE_SINCE - 1)  # the server side
    remote.lines.close()
    page, body = shards()[INDEX]
    remote.brick.write_shard(SEGMENT, INDEX, (page, body))
    assert not remote.brick.quarantine(SEGMENT, INDEX)
    assert list(remote.brick.list_quarantined()) == []
    assert not remote.brick.take_back(SEGMENT, INDEX, decode_shard_header(page).digest)
    remote.brick.verify_shard(SEGMENT, INDEX)


def test_the_first_call_to_a_restarted_node_reconnects(remote: Subject) -> None:
    """The stale connection is not tried."""
    page, body = shards()[INDEX]
    remote.brick.write_shard(SEGMENT, INDEX, (page, body))
    remote.node.end()
    remote.node = Node(remote.cluster, remote.directory)
    assert remote.brick.read(SEGMENT, INDEX, 0, 10, wait=True) == body[:10]


def test_an_unreachable_node_does_not_count_as_a_brick_failure(remote: Subject) -> None:
    """The cause is EHOSTUNREACH, and the error names the node and address. The brick returns with the node."""
    page, body = shards()[INDEX]
    remote.brick.write_shard(SEGMENT, INDEX, (page, body))
    remote.node.end()
    for _ in range(3):
        with pytest.raises(BrickFault, match=r"node 1 at 127\.0\.0\.1") as caught:
            remote.brick.read(SEGMENT, INDEX, 0, 10, wait=True)
        assert isinstance(caught.value.__cause__, OSError)
        assert caught.value.__cause__.errno == 113
    remote.node = Node(remote.cluster, remote.directory)
    assert remote.brick.read(SEGMENT, INDEX, 0, 10, wait=True) == body[:10]


@pytest.mark.parametrize("kind", ["remote", "older"])
def test_a_hung_disk_is_a_fault_of_only_its_brick(kind: str, tmp_path: Path, monkeypatch) -> None:
    """The connection stays usable, and the late thread sends nothing on it."""
    monkeypatch.setattr(data, "_REVIEW_S", 0.02)
    gate, ended = threading.Event(), threading.Event()
    with closing(Subject(kind, tmp_path)) as subject:
        hung = Mock(id=77, uuid=b"hung", verify_shard=lambda *_: (gate.wait(HANG_S), ended.set()))
        subject.node.served.admin.bricks[hung.id] = hung
        connections = list(subject.lines._idle)
        with monkeypatch.context() as patch:
            patch.setattr(bricks, "_REPLY_TIMEOUT_S", 0.05)
            patch.setattr(bricks, "scaled", lambda *_: 1)
            for _ in ("on the disk", "waiting for its turn"):
                with pytest.raises(BrickFault, match="brick 77 has not responded") as caught:
                    RemoteBrick(subject.lines, hung.id, hung.uuid).verify_shard(SEGMENT, INDEX)
                assert caught.value.__cause__ is None, "a network failure would not count against the brick"
        subject.brick.write_shard(SEGMENT, INDEX, shards()[INDEX])
        gate.set()
        assert ended.wait(HANG_S)
        assert list(subject.brick.list_shards()) == [(SEGMENT, INDEX)]
        assert subject.lines._idle == connections


def test_shards_move_while_the_event_loop_of_the_node_is_blocked(remote: Subject) -> None:
    page, body = shards()[INDEX]

    def write_and_read():
        remote.brick.write_shard(SEGMENT, INDEX, (page, body))
        return remote.brick.read(SEGMENT, INDEX, 0, len(body), wait=True)

    assert trio.from_thread.run_sync(write_and_read, trio_token=remote.node._token) == body


def test_an_upgraded_node_gets_data_connections(tmp_path: Path, monkeypatch) -> None:
    with closing(Subject("older", tmp_path)) as subject:
        served = subject.node.served
        served.admin.has_data_connections = True
        monkeypatch.setattr(remote_brick, "_ORDINARY_S_MAX", 0)
        for expected in (set(), {TWO}):
            subject.brick.probe()
            assert served.gateway.data.connected == expected
