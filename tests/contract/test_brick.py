"""What every Brick promises: a directory on this node, and one on another node over real TLS."""

import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio
import trio.testing

from dwd.bricks.bricks import Bricks
from dwd.bricks.calls import BrickCalls, ShardRead
from dwd.bricks.io import quarantine
from dwd.bricks.io.directory import BrickDirectory, create_brick
from dwd.bricks.io.remote_brick import BrickConnectionPool, open_remote_brick
from dwd.codec.shard_header import HEADER_BYTES, decode_shard_header
from dwd.ec.layout import ShardRange
from dwd.ec.segment_image import build_shards
from dwd.gateways.peer import bricks
from dwd.model.errors import BrickFault, CorruptShard, ShardMissing, VolumeMismatch
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.model.limits import BLOCK_BYTES, SEGMENT_BYTES_MAX
from dwd.model.protection import Protection
from dwd.ports import Brick
from dwd.wire import peer_messages
from dwd.wire.brick_messages import ASIDE_SINCE, NAMES_MAX
from tests.peers.plant import ONE, TWO, Cluster, Served, serving
from tests.unit.bricks.io.brick import BRICK, INDEX, OTHER, SEGMENT, VOLUME, file_of, flip, shards


class Node:
    """Another node, whose loop runs in a thread of its own; it can be ended and begun again."""

    def __init__(self, cluster: Cluster, brick: BrickDirectory) -> None:
        self._cluster = cluster
        self._brick = brick
        self._begun = threading.Event()
        self._token: trio.lowlevel.TrioToken | None = None
        self._scope = trio.CancelScope()
        self.served: Served | None = None
        self._thread = threading.Thread(target=trio.run, args=(self._serve,))
        self._thread.start()
        assert self._begun.wait(10)

    async def _serve(self) -> None:
        async with serving(self._cluster, ONE) as self.served:
            self.served.office.bricks[BRICK] = self._brick
            self._token = trio.lowlevel.current_trio_token()
            self._begun.set()
            with self._scope:
                await trio.sleep_forever()

    @property
    def address(self) -> str:
        """Where it listens."""
        assert self.served is not None
        return self.served.address

    def end(self) -> None:
        """End it."""
        assert self._token is not None
        if self._thread.is_alive():
            trio.from_thread.run_sync(self._scope.cancel, trio_token=self._token)
            self._thread.join(10)


class Subject:
    """A brick under test, and the directory behind it."""

    def __init__(self, kind: str, folder: Path) -> None:
        self.directory = create_brick(folder / "brick", VOLUME, BRICK)
        self.brick: Brick = self.directory
        if kind == "remote":
            self.cluster = Cluster(folder / "cluster", VOLUME)
            self.node = Node(self.cluster, self.directory)
            self.lines = BrickConnectionPool(self.cluster.node(TWO), ONE, lambda: self.node.address)
            self.brick = open_remote_brick(self.lines, BRICK, self.directory.uuid)

    def close(self) -> None:
        """End all of it."""
        if self.brick is not self.directory:
            self.lines.close()
            self.node.end()
        self.directory.close()


class Liar:
    """Checksums of something else."""

    def xxh3_64_intdigest(self, data: bytes) -> int:
        return 7


@pytest.fixture(params=["directory", "remote"])
def subject(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Subject]:
    """Each kind of brick."""
    made = Subject(request.param, tmp_path)
    yield made
    made.close()


@pytest.fixture
def remote(tmp_path: Path) -> Iterator[Subject]:
    """A brick of another node."""
    made = Subject("remote", tmp_path)
    yield made
    made.close()


def ways_to_read(brick: Brick, length: int) -> list[Callable[[], object]]:
    """All that look at a shard's bytes."""
    return [
        lambda: brick.read(SEGMENT, INDEX, 0, 1, wait=True),
        lambda: brick.read_into(SEGMENT, INDEX, memoryview(bytearray(length))),
        lambda: brick.verify_shard(SEGMENT, INDEX),
    ]


def test_is_the_brick_that_it_says(subject: Subject) -> None:
    """Id and uuid are those of the superblock, and it is there."""
    assert (subject.brick.id, subject.brick.uuid) == (BRICK, subject.directory.uuid)
    subject.brick.probe()


def test_a_shard_is_read_back_anywhere(subject: Subject) -> None:
    """Every range of the body comes back, at block borders, over them, and empty."""
    page, body = shards()[INDEX]
    subject.brick.write_shard(SEGMENT, INDEX, (page, memoryview(body)))
    size = len(body)
    edges = [0, 1, BLOCK_BYTES, BLOCK_BYTES + 1, size - 1, size]
    for start in edges:
        for end in [end for end in edges if end >= start]:
            assert subject.brick.read(SEGMENT, INDEX, start, end - start, wait=True) == body[start:end]
    assert file_of(subject.directory).read_bytes() == page + body
    subject.brick.verify_shard(SEGMENT, INDEX)


def test_without_waiting_it_is_the_bytes_or_none(subject: Subject) -> None:
    """Nobody is kept waiting who did not want to be."""
    page, body = shards()[INDEX]
    subject.brick.write_shard(SEGMENT, INDEX, (page, body))
    found = subject.brick.read(SEGMENT, INDEX, 0, 10, wait=False)
    assert found is None or bytes(found) == body[:10]


def test_a_whole_body_is_read_into_a_buffer(subject: Subject) -> None:
    """A buffer of the body's length gets all of it and nothing around it; another length is refused."""
    page, body = shards()[INDEX]
    subject.brick.write_shard(SEGMENT, INDEX, (page, body))
    buffer = bytearray(len(body) + 2)
    subject.brick.read_into(SEGMENT, INDEX, memoryview(buffer)[1:-1])
    assert buffer == b"\0" + body + b"\0"
    with pytest.raises(CorruptShard, match="its body has"):
        subject.brick.read_into(SEGMENT, INDEX, memoryview(buffer))


def test_the_largest_shard(subject: Subject) -> None:
    """A segment that is one shard fits."""
    buffer = bytearray(os.urandom(SEGMENT_BYTES_MAX + 4096))
    page, view = build_shards(VOLUME, SEGMENT, Protection(1, 0), buffer, SEGMENT_BYTES_MAX).shards[0]
    body = bytes(view)
    subject.brick.write_shard(SEGMENT, ShardIndex(0), (page, body))
    assert subject.brick.read(SEGMENT, ShardIndex(0), 0, len(body), wait=True) == body


def test_a_shard_is_never_written_over(subject: Subject) -> None:
    """A second one of the same name is refused, and the first stays whole."""
    image = shards()[INDEX]
    subject.brick.write_shard(SEGMENT, INDEX, image)
    with pytest.raises(BrickFault, match="File exists; existing files are never overwritten"):
        subject.brick.write_shard(SEGMENT, INDEX, shards(length=64)[INDEX])
    assert subject.brick.read(SEGMENT, INDEX, 0, len(image[1]), wait=True) == image[1]


def test_a_missing_shard_says_so(subject: Subject) -> None:
    """It is ShardMissing, which is not held against the brick: the cause is ENOENT."""
    for asking in ways_to_read(subject.brick, 1):
        with pytest.raises(ShardMissing, match=r"shard 0000010000000123\.2: No such file") as caught:
            asking()
        assert isinstance(caught.value.__cause__, OSError)


def test_a_removed_shard_is_gone(subject: Subject) -> None:
    """Removing again is no error."""
    subject.brick.write_shard(SEGMENT, INDEX, shards()[INDEX])
    subject.brick.remove_shard(SEGMENT, INDEX)
    with pytest.raises(ShardMissing):
        subject.brick.read(SEGMENT, INDEX, 0, 1, wait=True)
    subject.brick.remove_shard(SEGMENT, INDEX)


def test_every_shard_is_listed(subject: Subject) -> None:
    """More than one page of them, too; one who stops early breaks nothing."""
    names = {(SegmentId(number), ShardIndex(number % 6)) for number in range(1, 9000)}
    for segment, index in names:
        (subject.directory.path / "shards" / f"{segment % 256:02x}" / f"{segment:016x}.{index}").touch()
    assert set(subject.brick.list_shards()) == names
    assert next(iter(subject.brick.list_shards())) in names
    assert set(subject.brick.list_shards()) == names


def test_what_is_set_aside_comes_back_for_its_own_segment(subject: Subject, monkeypatch: pytest.MonkeyPatch) -> None:
    """Meanwhile it is neither read nor listed, also if it was open; setting it aside again is no error."""
    monkeypatch.setattr(quarantine, "reserve_bytes", lambda _: 0)
    brick, (page, body) = subject.brick, shards()[INDEX]
    digest = decode_shard_header(page).digest
    brick.write_shard(SEGMENT, INDEX, (page, body))
    brick.read(SEGMENT, INDEX, 0, 1, wait=True)
    assert brick.set_aside(SEGMENT, INDEX)
    assert brick.set_aside(SEGMENT, INDEX)
    assert not brick.take_back(SEGMENT, INDEX, bytes(32))
    assert (list(brick.list_shards()), list(brick.list_aside())) == ([], [(SEGMENT, INDEX)])
    with pytest.raises(ShardMissing):
        brick.read(SEGMENT, INDEX, 0, 1, wait=True)
    assert brick.take_back(SEGMENT, INDEX, digest)
    assert brick.read(SEGMENT, INDEX, 0, len(body), wait=True) == body
    assert not brick.take_back(SEGMENT, INDEX, digest)


def test_without_room_it_is_deleted_instead(subject: Subject, monkeypatch: pytest.MonkeyPatch) -> None:
    """Strays must not make a volume full."""
    monkeypatch.setattr(quarantine, "reserve_bytes", lambda total: total)
    subject.brick.write_shard(SEGMENT, INDEX, shards()[INDEX])
    assert subject.brick.set_aside(SEGMENT, INDEX)
    assert (list(subject.brick.list_shards()), list(subject.brick.list_aside())) == ([], [])


def test_all_that_is_aside_is_listed(subject: Subject, monkeypatch: pytest.MonkeyPatch) -> None:
    """More than one page of them, too."""
    names = [(SegmentId(number), INDEX) for number in range(NAMES_MAX + 1)]
    monkeypatch.setattr(
        quarantine.QuarantineDirectory, "names", lambda _: [f"{one:016x}.{index}" for one, index in names]
    )
    assert list(subject.brick.list_aside()) == names


def test_damage_is_found(subject: Subject) -> None:
    """A flipped byte of the body is found by reading and by verifying, and the message has its place."""
    page, body = shards()[INDEX]
    subject.brick.write_shard(SEGMENT, INDEX, (page, body))
    flip(file_of(subject.directory), HEADER_BYTES + 5000)
    for asking in ways_to_read(subject.brick, len(body)):
        with pytest.raises(CorruptShard, match=r"shard 0000010000000123\.2: block 0 "):
            asking()


def test_a_range_outside_the_body_is_corrupt(subject: Subject) -> None:
    """An extent that claims more than the shard holds gets an error, not a short answer."""
    subject.brick.write_shard(SEGMENT, INDEX, shards()[INDEX])
    for offset, length in ((0, 1 << 20), (1 << 20, 1), (-1, 2)):
        with pytest.raises(CorruptShard, match=r"requested bytes .* are outside|invalid byte range -1 to 1"):
            subject.brick.read(SEGMENT, INDEX, offset, length, wait=True)


def test_space_is_that_of_the_device(subject: Subject) -> None:
    """Total and free are those of the file system."""
    room = os.statvfs(subject.directory.path)
    space = subject.brick.space()
    assert space.total == room.f_blocks * room.f_frsize
    assert abs(space.free - room.f_bavail * room.f_frsize) < 1 << 30


def test_a_brick_that_is_gone_says_so(subject: Subject) -> None:
    """A probe finds it."""
    subject.directory.path.rename(subject.directory.path.with_name("elsewhere"))
    with pytest.raises(BrickFault, match="the directory or its shards are missing"):
        subject.brick.probe()
    with pytest.raises(BrickFault):
        subject.brick.space()


def test_threads_share_the_lines(subject: Subject) -> None:
    """Twenty threads, each with its own shards: every byte is right."""

    def work(number: int) -> bool:
        segment = SegmentId(number + 1)
        page, body = shards(segment, 200_000)[INDEX]
        subject.brick.write_shard(segment, INDEX, (page, body))
        return subject.brick.read(segment, INDEX, 7, 40_000, wait=True) == body[7:40_007]

    with ThreadPoolExecutor(20) as pool:
        assert all(pool.map(work, range(60)))


# -- What only a brick of another node can meet ------------------------------------------------------------------------


def test_devices_of_other_nodes_are_others(remote: Subject) -> None:
    """Bricks of two nodes never seem to share a disk."""
    assert remote.brick.space().device == ONE << 64 | remote.directory.space().device


def test_another_brick_in_its_place_is_refused(remote: Subject) -> None:
    """The uuid goes with every request."""
    with pytest.raises(VolumeMismatch, match="has a different uuid"):
        open_remote_brick(remote.lines, BRICK, b"x" * 16)
    with pytest.raises(BrickFault, match="is not available"):
        open_remote_brick(remote.lines, BrickId(77), remote.directory.uuid)


def test_what_is_not_a_sound_shard_is_not_stored(remote: Subject) -> None:
    """A flipped byte on the way, another shard, another volume: refused there, and no file is left."""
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


def test_bytes_that_changed_on_their_way_are_not_used(remote: Subject, monkeypatch: pytest.MonkeyPatch) -> None:
    """In the other node's memory, say, after they were verified: a range, and a whole body."""
    remote.brick.write_shard(SEGMENT, INDEX, shards()[INDEX])
    monkeypatch.setattr(bricks, "xxhash", Liar())
    for asking in ways_to_read(remote.brick, len(shards()[INDEX][1]))[:2]:
        with pytest.raises(CorruptShard, match=r"shard 0000010000000123\.2: corrupted in transit from node 1"):
            asking()


def test_a_node_that_is_too_old_to_set_aside_loses_nothing(remote: Subject, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is not asked, and nothing fails: the shard stays until that node is brought up to date."""
    monkeypatch.setattr(peer_messages, "PEER_PROTOCOL_MOST", ASIDE_SINCE - 1)  # the side that listens
    remote.lines.close()
    page, body = shards()[INDEX]
    remote.brick.write_shard(SEGMENT, INDEX, (page, body))
    assert not remote.brick.set_aside(SEGMENT, INDEX)
    assert list(remote.brick.list_aside()) == []
    assert not remote.brick.take_back(SEGMENT, INDEX, decode_shard_header(page).digest)
    remote.brick.verify_shard(SEGMENT, INDEX)


def test_a_node_that_was_restarted_is_called_anew(remote: Subject) -> None:
    """A connection to the one before is not tried: the first call succeeds."""
    page, body = shards()[INDEX]
    remote.brick.write_shard(SEGMENT, INDEX, (page, body))
    remote.node.end()
    remote.node = Node(remote.cluster, remote.directory)
    assert remote.brick.read(SEGMENT, INDEX, 0, 10, wait=True) == body[:10]


def test_a_node_that_is_away_says_nothing_against_its_bricks(remote: Subject) -> None:
    """The cause is EHOSTUNREACH, the message names node and address; when the node is back, so is the brick."""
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


@pytest.mark.parametrize("how", ["promptly", "late", "damaged", "disconnected"])
async def test_a_small_remote_read_waits_without_a_thread(remote: Subject, how: str, monkeypatch) -> None:
    page, body = shards()[INDEX]
    remote.directory.write_shard(SEGMENT, INDEX, (page, body))
    gate, read = threading.Event(), remote.directory.read

    def read_late(*arguments, wait):
        return read(*arguments, wait=True) if wait and gate.wait(10) else None

    if how == "damaged":
        flip(file_of(remote.directory), HEADER_BYTES)
    elif how != "promptly":
        monkeypatch.setattr(remote.directory, "read", read_late)
    monkeypatch.setattr(ShardRead, "perform", None)
    asked = ShardRead(remote.brick, SEGMENT, ShardRange(INDEX, 1, len(body) - 1))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(BrickCalls(Bricks()).ask, asked, 0.01 if how == "late" else 10)
        if how == "disconnected":
            await trio.testing.wait_all_tasks_blocked()
            await trio.to_thread.run_sync(remote.node.end)
    assert asked.ended == (how != "late")
    gate.set()
    if how == "late":
        await asked.answered.wait()
    if how in {"promptly", "late"}:
        assert asked.found == body[1:]
    else:
        assert isinstance(asked.failure, CorruptShard if how == "damaged" else BrickFault)
    assert remote.lines._used == []
