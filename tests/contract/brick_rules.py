"""Rules that a brick on a disk, on another node and in a bucket all obey."""

import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio
import trio.testing

from dwd.codec.shard_header import decode_shard_header
from dwd.ec.segment_image import build_shards
from dwd.model.errors import CorruptShard, ShardMissing
from dwd.model.ids import SegmentId, ShardIndex
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.protection import Protection
from dwd.ports import Brick
from dwd.storage.bricks.io import quarantine
from dwd.storage.bricks.io.directory import BrickDirectory, create_brick
from dwd.storage.bricks.io.remote_brick import BrickConnectionPool, open_remote_brick
from tests.harness.time_limits import HANG_S
from tests.peers.fake_nodes import ONE, TWO, Cluster, Served, serving
from tests.unit.storage.bricks.io.brick import BRICK, INDEX, SEGMENT, VOLUME, shards


class Node:
    """A remote node whose event loop runs in its own thread."""

    def __init__(self, cluster: Cluster, brick: BrickDirectory) -> None:
        self._cluster = cluster
        self._brick = brick
        self._started = threading.Event()
        self._token: trio.lowlevel.TrioToken | None = None
        self._scope = trio.CancelScope()
        self.served: Served | None = None
        self._thread = threading.Thread(target=trio.run, args=(self._serve,))
        self._thread.start()
        assert self._started.wait(HANG_S)

    async def _serve(self) -> None:
        async with serving(self._cluster, ONE) as self.served:
            self.served.admin.bricks[BRICK] = self._brick
            self._token = trio.lowlevel.current_trio_token()
            self._started.set()
            with self._scope:
                await trio.sleep_forever()

    @property
    def address(self) -> str:
        """The node's listen address."""
        assert self.served is not None
        return self.served.address

    def end(self) -> None:
        """Stop the node."""
        assert self._token is not None
        if self._thread.is_alive():
            trio.from_thread.run_sync(self._scope.cancel, trio_token=self._token)
            self._thread.join(HANG_S)


class Subject:
    """A brick under test, and the directory behind it."""

    def __init__(self, kind: str, directory: Path) -> None:
        self.directory = create_brick(directory / "brick", VOLUME, BRICK)
        self.brick: Brick = self.directory
        if kind in {"remote", "older"}:
            self.cluster = Cluster(directory / "cluster", VOLUME)
            self.node = Node(self.cluster, self.directory)
            assert self.node.served is not None
            self.node.served.admin.has_data_connections = kind == "remote"
            self.lines = BrickConnectionPool(self.cluster.node(TWO), ONE, lambda: self.node.address)
            self.brick = open_remote_brick(self.lines, BRICK, self.directory.uuid)

    def close(self) -> None:
        """Close the brick, and stop its node if it is remote."""
        if self.brick is not self.directory:
            self.lines.close()
            self.node.end()
        self.directory.close()


def read_operations(brick: Brick, length: int) -> list[Callable[[], object]]:
    """Return a call for each operation that reads a shard's data."""
    return [
        lambda: brick.read(SEGMENT, INDEX, 0, 1, wait=True),
        lambda: brick.read_into(SEGMENT, INDEX, memoryview(bytearray(length))),
        lambda: brick.verify_shard(SEGMENT, INDEX),
    ]


def test_a_nonblocking_read_returns_the_data_or_none(subject: Subject) -> None:
    page, body = shards()[INDEX]
    subject.brick.write_shard(SEGMENT, INDEX, (page, body))
    found = subject.brick.read(SEGMENT, INDEX, 0, 10, wait=False)
    assert found is None or bytes(found) == body[:10]


def test_a_whole_body_is_read_into_a_buffer(subject: Subject) -> None:
    """The read fills a buffer of the body's length and nothing around it. Any other length is refused."""
    page, body = shards()[INDEX]
    subject.brick.write_shard(SEGMENT, INDEX, (page, body))
    buffer = bytearray(len(body) + 2)
    subject.brick.read_into(SEGMENT, INDEX, memoryview(buffer)[1:-1])
    assert buffer == b"\0" + body + b"\0"
    with pytest.raises(CorruptShard, match="its body has"):
        subject.brick.read_into(SEGMENT, INDEX, memoryview(buffer))


def test_a_shard_of_the_maximum_segment_size_is_stored(subject: Subject) -> None:
    buffer = bytearray(os.urandom(SEGMENT_BYTES_MAX + 4096))
    page, view = build_shards(VOLUME, SEGMENT, Protection(1, 0), buffer, SEGMENT_BYTES_MAX).shards[0]
    body = bytes(view)
    subject.brick.write_shard(SEGMENT, ShardIndex(0), (page, body))
    assert subject.brick.read(SEGMENT, ShardIndex(0), 0, len(body), wait=True) == body


def test_a_removed_shard_is_gone(subject: Subject) -> None:
    """Removing it again is not an error."""
    subject.brick.write_shard(SEGMENT, INDEX, shards()[INDEX])
    subject.brick.remove_shard(SEGMENT, INDEX)
    with pytest.raises(ShardMissing):
        subject.brick.read(SEGMENT, INDEX, 0, 1, wait=True)
    subject.brick.remove_shard(SEGMENT, INDEX)


def test_a_quarantined_shard_is_restored_only_with_a_matching_digest(
    subject: Subject, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In quarantine it is neither readable nor listed, even if it was open. Quarantining is idempotent."""
    monkeypatch.setattr(quarantine, "reserve_bytes", lambda _: 0)
    brick, (page, body) = subject.brick, shards()[INDEX]
    digest = decode_shard_header(page).digest
    brick.write_shard(SEGMENT, INDEX, (page, body))
    brick.read(SEGMENT, INDEX, 0, 1, wait=True)
    assert brick.quarantine(SEGMENT, INDEX)
    assert brick.quarantine(SEGMENT, INDEX)
    assert not brick.take_back(SEGMENT, INDEX, bytes(32))
    assert (list(brick.list_shards()), list(brick.list_quarantined())) == ([], [(SEGMENT, INDEX)])
    with pytest.raises(ShardMissing):
        brick.read(SEGMENT, INDEX, 0, 1, wait=True)
    assert brick.take_back(SEGMENT, INDEX, digest)
    assert brick.read(SEGMENT, INDEX, 0, len(body), wait=True) == body
    assert not brick.take_back(SEGMENT, INDEX, digest)


def test_a_range_outside_the_body_is_corrupt(subject: Subject) -> None:
    """An extent that claims more than the shard holds gets an error instead of a short read."""
    subject.brick.write_shard(SEGMENT, INDEX, shards()[INDEX])
    for offset, length in ((0, 1 << 20), (1 << 20, 1), (-1, 2)):
        with pytest.raises(CorruptShard, match=r"requested bytes .* are outside|invalid byte range -1 to 1"):
            subject.brick.read(SEGMENT, INDEX, offset, length, wait=True)


def test_concurrent_threads_read_back_their_own_shards(subject: Subject) -> None:
    """Twenty threads share the brick and its connections."""

    def work(number: int) -> bool:
        segment = SegmentId(number + 1)
        page, body = shards(segment, 200_000)[INDEX]
        subject.brick.write_shard(segment, INDEX, (page, body))
        return subject.brick.read(segment, INDEX, 7, 40_000, wait=True) == body[7:40_007]

    with ThreadPoolExecutor(20) as pool:
        assert all(pool.map(work, range(60)))
